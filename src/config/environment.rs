//! Overrides the settings of a file with environment variables.
//!
//! A variable's name is a prefix and the setting's path, joined by two underscores: `MILLPOND_NODE__TLS__KEY`. Single underscores would
//! collide with the variables that Kubernetes defines for each service, such as `MILLPOND_CLUSTER_PORT`.

use serde::de::DeserializeOwned;
use toml::{Table, Value};

use super::{ClusterConfigFile, ClusterSettings, ConfigError, NodeConfigFile, parse};
use crate::units::parse_duration;

pub const NODE_VARIABLE_PREFIX: &str = "MILLPOND_NODE__";
pub const CLUSTER_VARIABLE_PREFIX: &str = "MILLPOND_CLUSTER__";

/// The settings whose text may look like a number, a list or a table.
const TEXT_KEYS: [&str; 5] = ["cluster", "cookie", "data", "host_name", "name"];
/// The lists that may also be written with commas only.
const WORD_LISTS: [&str; 2] = ["allowed_origins", "hosts"];

/// An environment variable that overrides a setting. It has no `Debug`, because its value may be a secret.
#[derive(Clone)]
pub struct SettingVariable {
    /// The variable's name, for error messages.
    pub name: String,
    /// The setting's path, with `__` between tables and keys.
    pub path: String,
    pub value: String,
}

impl SettingVariable {
    fn error(&self, message: impl Into<String>) -> ConfigError {
        ConfigError::Variable { name: self.name.clone(), message: message.into() }
    }

    fn typed_value(&self, key: &str) -> Result<Value, ConfigError> {
        let text = self.value.trim();
        if TEXT_KEYS.contains(&key) {
            return Ok(self.value.as_str().into());
        }
        if text.starts_with(['[', '{']) {
            // An IPv6 address starts like a list.
            let is_address = text.parse::<std::net::SocketAddr>().is_ok();
            let invalid = |error: toml::de::Error| self.error(format!("not a TOML list or table: {}", error.message()));
            return if is_address { Ok(text.into()) } else { text.parse().map_err(invalid) };
        }
        if WORD_LISTS.contains(&key) {
            return Ok(text.split(',').map(str::trim).filter(|word| !word.is_empty()).collect::<Vec<_>>().into());
        }
        let scalar = text.parse().map(Value::Boolean).or_else(|_| text.parse().map(Value::Integer));
        Ok(scalar.unwrap_or_else(|_| text.into()))
    }

    fn apply(&self, mut table: &mut Table) -> Result<(), ConfigError> {
        let path = self.path.to_ascii_lowercase();
        let mut keys: Vec<&str> = path.split("__").collect();
        let last = keys.pop().unwrap_or_default();
        for key in keys {
            let inner = table.entry(key).or_insert_with(|| Table::new().into()).as_table_mut();
            table = inner.ok_or_else(|| self.error(format!("`{key}` is not a table; set it as a whole")))?;
        }
        table.insert(last.to_owned(), self.typed_value(last)?);
        Ok(())
    }
}

fn apply<'v>(mut table: Table, variables: impl Iterator<Item = &'v SettingVariable>) -> Result<Table, ConfigError> {
    let mut variables: Vec<_> = variables.collect();
    // A whole table comes before its keys.
    variables.sort_by_key(|variable| variable.path.len());
    variables.into_iter().try_for_each(|variable| variable.apply(&mut table))?;
    Ok(table)
}

/// Parses a file with its overrides. `complete` adds defaults to the result. An error names the variable or the line that causes it.
fn parse_overridden<T: DeserializeOwned>(
    text: &str,
    file: &str,
    variables: &[SettingVariable],
    complete: impl Fn(&mut Table),
) -> Result<T, ConfigError> {
    let table: Table = parse(text, file)?;
    let decode = |skipped: Option<usize>| {
        let used = variables.iter().enumerate().filter(|(at, _)| Some(*at) != skipped).map(|(_, variable)| variable);
        let mut table = apply(table.clone(), used)?;
        complete(&mut table);
        Ok(table.try_into::<T>())
    };
    let error = match decode(None)? {
        Ok(settings) => return Ok(settings),
        Err(error) => error,
    };
    if let Err(in_file @ ConfigError::Syntax { .. }) = parse::<T>(text, file)
        && !text.is_empty()
        && in_file.to_string().contains(error.message())
    {
        return Err(in_file);
    }
    // Leaving out a required key causes another error, which is not a sign that its variable is wrong.
    let is_cause = |at: &usize| match decode(Some(*at)) {
        Ok(Err(other)) => other != error && !other.message().starts_with("missing field"),
        Ok(Ok(_)) | Err::<_, ConfigError>(_) => true,
    };
    Err(match (0..variables.len()).find(is_cause) {
        Some(at) => variables[at].error(error.message()),
        None => {
            let message = error.to_string().trim_end().replace('\n', " ");
            ConfigError::Variable { name: "the environment".to_owned(), message }
        }
    })
}

impl NodeConfigFile {
    /// Like [`Self::parse`], but `variables` override the text.
    pub fn parse_overridden(text: &str, file: &str, variables: &[SettingVariable]) -> Result<Self, ConfigError> {
        parse_overridden(text, file, variables, |_| {})
    }
}

impl ClusterConfigFile {
    /// Like [`Self::parse`], but `variables` override the text. Without a text, they override the settings of a single node.
    pub fn parse_overridden(
        text: Option<&str>,
        file: &str,
        variables: &[SettingVariable],
    ) -> Result<Self, ConfigError> {
        let complete = |table: &mut Table| {
            if text.is_none() && !table.contains_key("nodes") && !table.contains_key("stateful_set") {
                let ClusterSettings { name, nodes, .. } = ClusterSettings::single();
                table.entry("name").or_insert(name.as_str().into());
                table.insert("nodes".to_owned(), Value::try_from(nodes).expect("nodes can be serialized as TOML"));
            }
        };
        let text = text.unwrap_or_default();
        let settings = parse_overridden(text, file, variables, complete)?;
        let ambiguous_durations = ambiguous_durations("", &apply(parse(text, file)?, variables.iter())?.into());
        Ok(Self { ambiguous_durations, ..settings })
    }
}

/// Returns the key and text of each duration at or below `path` that has the unit `M`.
fn ambiguous_durations(path: &str, value: &Value) -> Vec<(String, String)> {
    match value {
        Value::Table(table) => {
            let settings = table.iter().filter(|(key, _)| !TEXT_KEYS.contains(&key.as_str()));
            settings.flat_map(|(key, value)| ambiguous_durations(&format!("{path}{key}."), value)).collect()
        }
        Value::Array(items) => items.iter().flat_map(|item| ambiguous_durations(path, item)).collect(),
        Value::String(text)
            if parse_duration(text).is_some() && text.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M") =>
        {
            vec![(path.trim_end_matches('.').to_owned(), text.clone())]
        }
        Value::String(_) | Value::Integer(_) | Value::Float(_) | Value::Boolean(_) | Value::Datetime(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::config::{ByteSize, Config};

    fn variables(pairs: &[(&str, &str)]) -> Vec<SettingVariable> {
        let variable = |(path, value): &(&str, &str)| SettingVariable {
            name: format!("X__{path}"),
            path: (*path).to_owned(),
            value: (*value).to_owned(),
        };
        pairs.iter().map(variable).collect()
    }

    fn node(text: &str, pairs: &[(&str, &str)]) -> Result<NodeConfigFile, String> {
        NodeConfigFile::parse_overridden(text, "node.toml", &variables(pairs)).map_err(|error| error.to_string())
    }

    #[test]
    fn every_duration_that_may_be_meant_as_months_is_noted() {
        let text = "name = '1M'\nrehome_after = '5m'\nretention.rules = [{ selector = '{a=\"b\"}', age = '6M' }]";
        let cluster = ClusterConfigFile::parse_overridden(Some(text), "", &variables(&[("DELETES__GRACE", "1M")]));
        let expected = [("deletes.grace", "1M"), ("retention.rules.age", "6M")];
        assert_eq!(cluster.unwrap().ambiguous_durations, expected.map(|(key, text)| (key.into(), text.into())));
    }

    #[test]
    fn variables_of_every_type_override_the_file() {
        let pairs = [
            ("DATA", "2024"),
            ("HTTP", "[::1]:80"),
            ("HOSTS", "a.example, b.example"),
            ("OPEN_METRICS", "true"),
            ("MEMORY_BYTES", "1073741824"),
            ("LIMITS__CONNECTIONS_MAX", "7"),
            ("LIMITS", "{ connections_max = 5, head_bytes_max = '2 MiB' }"),
            ("LISTENERS", "[{ protocol = 'syslog', address = '127.0.0.1:514' }]"),
        ];
        let node = node("data = 'file'\nid = 1", &pairs).unwrap().resolve("node.toml", None).unwrap().node;
        assert_eq!((node.data.as_str(), node.http.port(), node.hosts.len(), node.listeners.len()), ("2024", 80, 2, 1));
        assert_eq!((node.open_metrics, node.memory_bytes), (true, ByteSize(1 << 30)));
        assert_eq!((node.limits.connections_max, node.limits.head_bytes_max), (7, ByteSize(2 << 20)));
    }

    #[test]
    fn an_error_names_the_variable_or_the_line_that_causes_it() {
        let error = |text, pairs| node(text, pairs).unwrap_err();
        assert!(error("", &[("DATA", "d"), ("MEMROY", "1")]).starts_with("X__MEMROY: unknown field `memroy`"));
        assert!(error("", &[("DATA", "d"), ("ID", "one")]).starts_with("X__ID: invalid type"));
        assert!(error("", &[("LISTENERS", "[{")]).starts_with("X__LISTENERS: not a TOML list"));
        assert!(error("id = 1", &[("ID__X", "1")]).starts_with("X__ID__X: `id` is not a table"));
        assert!(error("\nmemroy = 1", &[("DATA", "d")]).starts_with("node.toml:2:1: unknown field"));
        let tls = [("TLS__KEY", "k"), ("TLS__CERTIFICATE", "c"), ("TLS__AUTHORITY", "a"), ("TLS__NODES", "yes")];
        assert!(error("", &tls).starts_with("X__TLS__NODES: unknown variant"));
        assert!(error("", &tls[..2]).contains("missing field `authority`"));
    }

    #[test]
    fn a_single_node_takes_cluster_settings_without_a_file() {
        let cluster = ClusterConfigFile::parse_overridden(None, "", &variables(&[("COOKIE", "12345")])).unwrap();
        let cluster = cluster.resolve("").unwrap();
        assert_eq!((cluster.cookie.reveal(), &cluster.nodes), ("12345", &Config::single().cluster.nodes));
    }

    proptest! {
        #[test]
        fn arbitrary_variables_never_panic(path in "(ID|LIMITS|TLS|HOSTS|__|_|\\PC){0,5}", value in "[\\[\\]{}'\"=,a1 ]{0,20}") {
            let _ = node("id = 1", &[(&path, &value)]);
        }
    }
}
