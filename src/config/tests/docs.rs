//! Checks `docs/CONFIG.md` against the code: every key, its default and its range.
//!
//! The keys are not listed here. They are extracted from serde's error for an unknown field.

use std::collections::{BTreeMap, BTreeSet};

use toml::{Table, Value};

use super::*;

const CONFIG_DOCS: &str = include_str!("../../../docs/CONFIG.md");

/// A minimal cluster file with one table of each kind. It has three nodes, because defaults depend on the node count.
const MINIMAL_CLUSTER: &str = r#"
name = "least"
nodes = [
    { id = 1, name = "a", peer = "127.0.0.1:1", http = "127.0.0.1:2" },
    { id = 2, name = "b", peer = "127.0.0.1:3", http = "127.0.0.1:4" },
    { id = 3, name = "c", peer = "127.0.0.1:5", http = "127.0.0.1:6" },
]
retention = { rules = [{ selector = '{a="b"}', age = "1d" }] }
backup = { url = "s3://b" }
tier = { url = "s3://t" }
issuers = [{ issuer = "https://a", audience = "b", grants = [{ roles = ["read"] }] }]
certificates = [{ name = "a", roles = ["read"] }]
alerts = { receivers = [{ name = "a", kind = "webhook", url = "http://a" }] }
"#;

/// A minimal cluster file with the table that replaces `nodes`.
const MINIMAL_STATEFUL_SET: &str = r#"
name = "least"
stateful_set = { name = "a", domain = "b" }
"#;

/// A minimal node file with one table of each kind.
const MINIMAL_NODE: &str = r#"
tls = { certificate = "node.pem", key = "node.key", authority = "authority.pem" }
listeners = [{ protocol = "syslog", address = "127.0.0.1:514" }]
"#;

#[derive(Clone, Copy, Debug)]
enum ConfigFileKind {
    Node,
    Cluster,
}

/// A row of a table in `docs/CONFIG.md`.
#[derive(Debug)]
struct DocumentedSetting {
    kind: &'static str,
    default: &'static str,
    bounds: &'static str,
}

impl ConfigFileKind {
    /// Returns the section of `docs/CONFIG.md` that describes this kind of configuration file (node or cluster).
    fn section(self) -> &'static str {
        let title = match self {
            Self::Node => "The node file\n",
            Self::Cluster => "The cluster file\n",
        };
        CONFIG_DOCS.split("\n## ").find(|section| section.starts_with(title)).unwrap()
    }

    /// Returns a minimal file that has the table of `path`.
    fn minimal(self, path: &str) -> Table {
        match self {
            Self::Node => MINIMAL_NODE.parse().unwrap(),
            Self::Cluster if path.starts_with("stateful_set.") => MINIMAL_STATEFUL_SET.parse().unwrap(),
            // A receiver needs one of the two keys.
            Self::Cluster if path == "alerts.receivers.url" => {
                MINIMAL_CLUSTER.replace(r#""webhook", url"#, r#""webhook", url_file"#).parse().unwrap()
            }
            Self::Cluster => MINIMAL_CLUSTER.parse().unwrap(),
        }
    }

    /// Resolves `text` and returns the settings as a TOML table.
    fn settings(self, text: &str) -> Result<Table, ConfigError> {
        let (table, config) = match self {
            Self::Node => ("node", NodeConfigFile::parse(text, "node.toml")?.resolve("node.toml", None)?),
            Self::Cluster => ("cluster", resolve("id = 1\ninsecure = true", text)?),
        };
        let mut shown: Table = config.to_toml().parse().unwrap();
        let Some(Value::Table(mut settings)) = shown.remove(table) else {
            panic!("the output has a table for each file")
        };
        if matches!(self, Self::Cluster) {
            // The cookie is redacted in the output, but still has a default to check.
            settings.insert("cookie".to_owned(), config.cluster.cookie.reveal().into());
        }
        Ok(settings)
    }

    /// Returns the keys that a TOML table accepts. `shape` is a TOML document with `@` in place of that table's contents. Returns `None` if
    /// no table is expected there.
    fn fields(self, shape: &str) -> Option<Vec<String>> {
        let refused = self.settings(&shape.replace('@', "no_such_key = 0")).unwrap_err().to_string();
        let (_, expected) = refused.lines().next()?.split_once("unknown field `no_such_key`, expected ")?;
        Some(expected.split('`').skip(1).step_by(2).map(str::to_owned).collect())
    }

    /// Returns all keys below `prefix`, including those of nested tables.
    fn keys(self, prefix: &str, shape: &str) -> BTreeSet<String> {
        let mut keys = BTreeSet::new();
        for key in self.fields(shape).unwrap_or_default() {
            let path = format!("{prefix}{key}");
            for inner in ["{ @ }", "[{ @ }]"] {
                keys.extend(self.keys(&format!("{path}."), &shape.replace('@', &format!("{key} = {inner}"))));
            }
            keys.insert(path);
        }
        keys
    }

    /// Returns the default of a key in the documentation's format.
    fn default_of(self, path: &str) -> String {
        let mut least = self.minimal(path);
        let mut settings = self.settings(&least.to_string()).unwrap();
        let (table, key) = parent_table(&mut least, path);
        if table.remove(key).is_some() {
            let refused = self.settings(&least.to_string()).unwrap_err().to_string();
            assert!(refused.contains(&format!("missing field `{key}`")), "{path}: {refused}");
            return "required".to_owned();
        }
        let (table, key) = parent_table(&mut settings, path);
        table.get(key).map_or_else(|| "none".to_owned(), |value| format!("`{value}`"))
    }

    /// Returns the allowed range of a setting, formatted as in `docs/CONFIG.md`. The range is read from the error for setting it to zero,
    /// so this returns `None` if zero is allowed.
    fn bounds_of(self, path: &str, kind: &str) -> Option<String> {
        let (nothing, written): (Value, fn(u64) -> String) = match kind {
            "size" => (0.into(), |bytes| format!("`\"{}\"`", ByteSize(bytes))),
            "time" => ("0s".into(), |millis| format!("`\"{}\"`", ConfigDuration(Duration::from_millis(millis)))),
            "number" => (0.into(), |number| format!("`{number}`")),
            _ => return None,
        };
        let mut file = self.minimal(path);
        let (table, key) = parent_table(&mut file, path);
        table.insert(key.to_owned(), nothing);
        let Err(ConfigError::OutOfRange { least, most, .. }) = self.settings(&file.to_string()) else { return None };
        Some(match most {
            u64::MAX => format!("from {}", written(least)),
            _ => format!("{} to {}", written(least), written(most)),
        })
    }

    /// Returns the documented row of each key. A TOML table has a heading instead of a row.
    fn rows(self) -> BTreeMap<String, Option<DocumentedSetting>> {
        let (mut rows, mut prefix, mut of_keys) = (BTreeMap::new(), String::new(), false);
        for line in self.section().lines() {
            if let Some(table) = line.strip_prefix("### `[") {
                let table = table.trim_matches(['[', ']', '`']);
                assert!(rows.insert(table.to_owned(), None).is_none(), "{table} is documented twice");
                prefix = format!("{table}.");
            }
            of_keys = line.starts_with("| key |") || of_keys && line.starts_with('|');
            if let (true, Some(cells)) = (of_keys, line.strip_prefix("| `")) {
                let cells: Vec<&str> = cells.split('|').map(str::trim).collect();
                let path = format!("{prefix}{}", cells[0].trim_end_matches('`'));
                let row = DocumentedSetting { kind: cells[1], default: cells[2], bounds: cells[3] };
                assert!(rows.insert(path.clone(), Some(row)).is_none(), "{path} is documented twice");
            }
        }
        rows
    }

    fn example(self) -> &'static str {
        let (_, example) = self.section().split_once("```toml\n").unwrap();
        example.split("```").next().unwrap()
    }
}

/// Returns the table that contains `path`, using the first element of any array, and the last component of the path.
fn parent_table<'t, 'p>(table: &'t mut Table, path: &'p str) -> (&'t mut Table, &'p str) {
    let Some((first, rest)) = path.split_once('.') else { return (table, path) };
    let inner = table.entry(first).or_insert_with(|| Table::new().into());
    let inner = if inner.is_array() { &mut inner[0] } else { inner };
    parent_table(inner.as_table_mut().unwrap(), rest)
}

#[test]
fn the_docs_list_exactly_the_supported_keys() {
    for file in [ConfigFileKind::Node, ConfigFileKind::Cluster] {
        let (known, written) = (file.keys("", "@"), file.rows().into_keys().collect::<BTreeSet<_>>());
        let missing: Vec<_> = known.difference(&written).collect();
        let unknown: Vec<_> = written.difference(&known).collect();
        assert!(missing.is_empty(), "{file:?} file: docs/CONFIG.md lacks {missing:?}");
        assert!(unknown.is_empty(), "{file:?} file: docs/CONFIG.md has {unknown:?}, which the code does not know");
    }
}

#[test]
fn the_documented_defaults_and_ranges_match_the_code() {
    for file in [ConfigFileKind::Node, ConfigFileKind::Cluster] {
        for (path, row) in file.rows().into_iter().filter_map(|(path, row)| Some((path, row?))) {
            assert_eq!(row.default, file.default_of(&path), "the default of `{path}` in docs/CONFIG.md");
            let bounds = file.bounds_of(&path, row.kind).unwrap_or_default();
            assert!(row.bounds.starts_with(&bounds), "docs/CONFIG.md: `{path}` is {bounds}, not {}", row.bounds);
        }
    }
}

#[test]
fn the_documented_examples_form_a_valid_configuration() {
    let config = resolve(ConfigFileKind::Node.example(), ConfigFileKind::Cluster.example()).unwrap();
    assert_eq!((config.node.id, config.cluster.nodes.len()), (NodeId(1), 3));
}
