//! Source rules that the compiler does not enforce: the allowed imports between modules, and conventions for every file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::harness::repository;

/// A module and the modules that it may import, which must all be listed before it. A module may always import itself.
type Rule = (&'static str, &'static str);

/// The modules of `src/` that are not crates of their own. Cargo checks the imports between crates.
const CORE: &[Rule] = &[
    ("backup", ""),
    ("config", ""),
    ("consensus", ""),
    ("health", ""),
    ("lib", ""),
    ("link", ""),
    ("rule_record", ""),
    ("recovery", "backup consensus"),
];

/// The modules of `src/base/`.
const BASE: &[Rule] = &[
    ("class", ""),
    ("consumer", ""),
    ("id", ""),
    ("label", ""),
    ("level", ""),
    ("limits", ""),
    ("matcher", ""),
    ("mutant", ""),
    ("random", ""),
    ("text", ""),
    ("units", ""),
    ("versioned", ""),
    ("time", "limits"),
    ("words", ""),
    ("deletion", "id limits matcher time"),
    ("record", "label"),
    ("entry", "class id limits record versioned"),
    ("lib", "mutant"),
    ("memory", "limits"),
    ("compaction", "entry id limits"),
    ("retention", "entry id limits matcher mutant time"),
    ("access", "class id label limits matcher retention text"),
    ("routing", "id label limits record"),
];

/// The modules of `src/decode/`.
const DECODE: &[Rule] = &[
    ("legacy_encoding", ""),
    ("encoding", "legacy_encoding"),
    ("lib", ""),
    ("json", "encoding"),
    ("normalize", "encoding json"),
    ("reader", "encoding json legacy_encoding normalize"),
    ("protocol", "encoding json normalize reader"),
];

/// The modules of `actors/node/`. The `routes` of all features count as one module, and so do their `service` modules.
const NODE: &[Rule] = &[
    ("http", ""),
    ("ingest::streams::heartbeat", ""),
    ("lib", ""),
    ("listeners::warnings", ""),
    ("peers", ""),
    ("runtime", ""),
    ("runtime::clock", ""),
    ("runtime::metrics", ""),
    ("runtime::timestamp", ""),
    ("security", ""),
    ("security::secrets", ""),
    ("shards::state_machine", ""),
    ("ingest::streams::handshake", "security::secrets"),
    ("listeners::metrics", "runtime::metrics"),
    ("runtime::supervision", "runtime::clock runtime::metrics runtime::timestamp"),
    ("listeners::port", "ingest::streams::handshake ingest::streams::heartbeat runtime::clock"),
    ("runtime::tenant_slots", "runtime::supervision"),
    ("runtime::env", "runtime::clock runtime::supervision"),
    ("security::issuers", "runtime::supervision"),
    ("peers::links", "runtime::env runtime::metrics runtime::supervision"),
    ("runtime::host", "runtime::clock runtime::env runtime::tenant_slots"),
    ("security::tls", "runtime::env runtime::metrics runtime::supervision runtime::timestamp"),
    ("boot::preflight", "runtime::host security::issuers security::secrets security::tls"),
    ("context::messages", "peers::links runtime::supervision shards::state_machine"),
    ("peers::transport", "peers::links runtime::env runtime::supervision security::tls"),
    ("context::state", "context::messages runtime::clock runtime::metrics runtime::supervision"),
    ("disk_health", "context::state runtime::env runtime::metrics runtime::supervision"),
    ("shards::wal_writer", "context::messages context::state runtime::env runtime::metrics runtime::supervision"),
    ("tier", "context::state runtime::env runtime::metrics"),
    (
        "context",
        "context::messages context::state peers::links runtime::env runtime::metrics runtime::supervision \
         runtime::tenant_slots shards::wal_writer tier",
    ),
    (
        "ingest",
        "context context::messages context::state peers::links runtime::env runtime::metrics runtime::supervision",
    ),
    ("peers::call", "context peers::links runtime::supervision"),
    (
        "shards",
        "context context::messages context::state peers::links runtime::env runtime::metrics runtime::supervision \
         shards::state_machine shards::wal_writer",
    ),
    ("metadata", "context context::messages context::state peers::links runtime::env runtime::supervision shards"),
    (
        "query",
        "context context::messages context::state peers::call peers::links runtime::env runtime::metrics \
         runtime::supervision shards tier",
    ),
    ("security::audit", "context::state ingest runtime::env runtime::metrics runtime::supervision"),
    (
        "alerts",
        "context ingest metadata peers::call query runtime::env runtime::metrics runtime::supervision runtime::tenant_slots",
    ),
    ("boot::reload", "alerts boot::preflight context runtime::host runtime::metrics security::issuers"),
    ("http::error", "context query security::audit"),
    (
        "kafka",
        "context context::messages metadata peers::call query runtime::env runtime::metrics runtime::supervision \
         runtime::tenant_slots",
    ),
    (
        "maintenance",
        "context context::messages context::state metadata peers::call peers::links runtime::env runtime::metrics \
         runtime::supervision runtime::timestamp shards shards::state_machine",
    ),
    ("peers::inbound", "context context::messages metadata peers::call peers::links runtime::supervision shards"),
    ("store_ownership::check", "context metadata runtime::env"),
    (
        "backup",
        "context context::messages metadata peers::links runtime::env runtime::metrics runtime::supervision \
         runtime::timestamp shards store_ownership::check tier",
    ),
    ("http::common", "context http::error metadata runtime::supervision"),
    ("ingest::handler", "context http::error ingest runtime::env"),
    ("status", "context maintenance metadata peers::call runtime::supervision"),
    (
        "deletes",
        "alerts backup context context::messages context::state maintenance metadata shards::state_machine \
         shards::wal_writer tier",
    ),
    ("http::route_table", "http::common http::error"),
    ("ingest::streams", "context http::error ingest ingest::handler listeners::warnings runtime::env"),
    (
        "http::auth",
        "context context::state http::common http::error http::route_table listeners::metrics runtime::clock \
         security::issuers security::secrets security::tls",
    ),
    (
        "store_ownership",
        "backup context context::state deletes maintenance metadata runtime::env store_ownership::check tier",
    ),
    (
        "tier::jobs",
        "backup deletes maintenance metadata runtime::env shards shards::state_machine store_ownership::check tier",
    ),
    ("http::websocket", "http::auth http::error"),
    (
        "http::server",
        "context context::state http::auth http::common http::error http::route_table http::websocket \
         ingest::handler listeners::metrics listeners::port runtime::supervision security::audit security::tls",
    ),
    (
        "routes",
        "alerts backup context context::messages context::state http::auth http::common http::error \
         http::route_table http::websocket ingest ingest::handler ingest::streams kafka listeners::port maintenance \
         metadata peers::call peers::links query runtime::metrics runtime::supervision runtime::timestamp \
         security::audit status tier",
    ),
    ("http::web", "http::route_table routes"),
    (
        "kafka::listener",
        "context http::auth http::server ingest ingest::handler kafka listeners::warnings query runtime::metrics \
         runtime::supervision security::audit security::tls",
    ),
    (
        "listeners",
        "http::auth http::server ingest::handler ingest::streams kafka kafka::listener runtime::supervision \
         security::tls",
    ),
    (
        "service",
        "backup context context::messages deletes http::route_table http::server http::web ingest kafka maintenance \
         peers::call peers::inbound peers::links routes runtime::host runtime::supervision store_ownership tier::jobs",
    ),
    (
        "boot::node",
        "alerts backup boot::reload context disk_health http::auth http::server ingest::handler kafka maintenance \
         peers::transport query runtime::supervision security::audit security::issuers service",
    ),
    (
        "boot",
        "boot::node context context::state disk_health http::server listeners::port metadata peers::links \
         peers::transport runtime::clock runtime::env runtime::host runtime::supervision security::secrets \
         security::tls shards tier",
    ),
    (
        "recovery",
        "backup boot disk_health metadata runtime::env runtime::host runtime::supervision shards shards::state_machine \
         store_ownership::check tier",
    ),
];

/// APIs that would make the core nondeterministic. Time and random numbers are passed to it instead.
const BANNED_IN_CORE: [&str; 14] = [
    "std::time::Instant",
    "SystemTime",
    "std::thread",
    "TcpListener",
    "TcpStream",
    "UdpSocket",
    "std::fs",
    "HashMap",
    "HashSet",
    "tokio::",
    "ractor",
    "tracing",
    "rand::",
    "println!",
];

fn sources(dir: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![repository().join(dir)];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target" && name != "node_modules") {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

/// Returns true for a test file, which may import more than its module.
fn is_test(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name == "tests.rs")
}

/// Returns a file's source without comments and without its trailing test module.
fn code_of(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap().replace("pub(crate) mod tests {", "mod tests {");
    let text = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or(&text).to_owned();
    text.lines().map(|line| line.split("//").next().unwrap_or("")).collect::<Vec<_>>().join("\n")
}

/// Returns the row that covers a path such as `tier::jobs::upload`: its layer, or else its longest listed prefix.
fn row_of(path: &str, table: &[Rule]) -> Option<&'static str> {
    let layer = path.split("::").find(|name| ["routes", "service"].contains(name) && !path.starts_with("http::"));
    let path = format!("{}::", layer.unwrap_or(path));
    table.iter().map(|(module, _)| *module).filter(|module| path.starts_with(&format!("{module}::"))).max()
}

/// Returns the paths named after `crate::`, including within braces as in `crate::{id, label::Labels}`.
fn imports(code: &str) -> Vec<String> {
    let mut paths = Vec::new();
    for after in code.split("crate::").skip(1) {
        let (mut path, mut groups) = (String::new(), Vec::new());
        for c in after.chars() {
            if c.is_ascii_alphanumeric() || c == '_' || c == ':' {
                path.push(c);
            } else if c == '{' {
                groups.push(path.clone());
            } else {
                if groups.last() != Some(&path) {
                    paths.push(path.clone());
                }
                if c == '}' {
                    groups.pop();
                }
                let Some(prefix) = groups.last() else { break };
                path.clone_from(prefix);
            }
        }
    }
    paths
}

/// Returns the violations of a table: forbidden imports, unlisted modules, and allowed imports that are unused.
fn violations(dir: &str, rules: &[Rule]) -> Vec<String> {
    let table: BTreeMap<&str, BTreeSet<&str>> =
        rules.iter().map(|(module, allowed)| (*module, allowed.split_whitespace().collect())).collect();
    let (mut errors, mut unused) = (Vec::new(), table.clone());
    for path in sources(dir).into_iter().filter(|path| !is_test(path)) {
        let relative = path.strip_prefix(repository().join(dir)).unwrap().with_extension("");
        if repository().join(dir).join(relative.iter().next().unwrap()).join("Cargo.toml").exists() {
            continue;
        }
        let Some(module) = row_of(&relative.to_string_lossy().replace('/', "::"), rules) else {
            errors.push(format!("{}: its module is missing from the table", path.display()));
            continue;
        };
        for import in imports(&code_of(&path)).iter().filter_map(|import| row_of(import, rules)) {
            unused.get_mut(module).unwrap().remove(import);
            if import != module && !table[module].contains(import) {
                errors.push(format!("{}: `{module}` imports `{import}`", path.display()));
            }
        }
    }
    let unused = unused.into_iter().filter(|(_, imports)| !imports.is_empty());
    errors.extend(unused.map(|(module, imports)| format!("`{module}` may import {imports:?} but does not")));
    errors
}

/// Returns the allowed imports that are not listed before their importer. If there are none, the table has no cycle.
fn out_of_order(table: &[Rule]) -> Vec<String> {
    let mut above = BTreeSet::new();
    let mut errors = Vec::new();
    for (module, allowed) in table {
        let below = allowed.split_whitespace().filter(|import| !above.contains(import));
        errors.extend(below.map(|import| format!("`{import}` is not listed before `{module}`")));
        above.insert(*module);
    }
    errors
}

#[test]
fn modules_import_only_what_the_table_allows() {
    let errors = [
        violations("src", CORE),
        violations("src/base", BASE),
        violations("src/decode", DECODE),
        violations("actors/node", NODE),
    ]
    .concat();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn the_import_tables_have_no_cycles() {
    let errors = [CORE, BASE, DECODE, NODE].map(out_of_order).concat();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn a_cycle_in_a_table_is_detected() {
    let chain = [("ground", ""), ("walls", "ground"), ("roof", "ground walls")];
    assert!(out_of_order(&chain).is_empty());
    let cycle = [("ground", "roof"), ("walls", "ground"), ("roof", "ground walls")];
    assert_eq!(out_of_order(&cycle), ["`roof` is not listed before `ground`"]);
}

#[test]
fn imports_within_braces_are_parsed() {
    let code = "use crate::{id::{A, B}, label, record::Record};\nlet x = crate::limits::Y; use crate::class::Class;";
    assert_eq!(imports(code), ["id::A", "id::B", "label", "record::Record", "limits::Y", "class::Class"]);
}

/// Returns true if the code contains `word` at the start of an identifier or path.
fn contains_word(code: &str, word: &str) -> bool {
    let within = |before: char| before.is_ascii_alphanumeric() || before == '_';
    code.match_indices(word).any(|(at, _)| !code[..at].ends_with(within))
}

#[test]
fn a_word_is_not_matched_inside_another_word() {
    assert!(contains_word("use ractor::Actor;", "ractor") && contains_word("(ractor)", "ractor"));
    assert!(!contains_word("let extractor = Extractor::new();", "ractor"));
}

#[test]
fn the_core_has_no_clock_no_threads_and_no_hash_maps() {
    let mut errors = Vec::new();
    for path in sources("src") {
        let code = code_of(&path);
        for banned in BANNED_IN_CORE.iter().filter(|_| !is_test(&path)) {
            if contains_word(&code, banned) {
                errors.push(format!("{}: {banned}", path.display()));
            }
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn every_file_starts_with_a_module_doc() {
    let dirs = ["src", "actors", "simulations", "tests"];
    let undocumented: Vec<PathBuf> = dirs
        .into_iter()
        .flat_map(sources)
        .filter(|path| {
            let text = fs::read_to_string(path).unwrap();
            !text.starts_with("//!") && !is_test(path)
        })
        .collect();
    assert!(undocumented.is_empty(), "{undocumented:?}");
}

#[test]
fn no_file_has_outside_references_or_unfinished_work() {
    // The forbidden strings are built from pieces, so that this file passes its own check.
    let outside = [["..", "/shared"].concat(), ["/wo", "rk/"].concat(), ["DESIGN", ".md"].concat()];
    // A test may be ignored only with a reason that names its prerequisite.
    let unfinished = [["to", "do!("].concat(), ["FIX", "ME"].concat(), ["#[ig", "nore]"].concat()];
    let mut errors = Vec::new();
    for path in ["src", "actors", "simulations", "tests"].into_iter().flat_map(sources) {
        let text = fs::read_to_string(&path).unwrap();
        for word in outside.iter().chain(&unfinished).filter(|word| text.contains(word.as_str())) {
            errors.push(format!("{}: {word}", path.display()));
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}
