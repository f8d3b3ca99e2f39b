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
    ("recovery", "backup consensus"),
];

/// The modules of `src/base/`.
const BASE: &[Rule] = &[
    ("class", ""),
    ("id", ""),
    ("label", ""),
    ("level", ""),
    ("limits", ""),
    ("matcher", ""),
    ("mutant", ""),
    ("units", ""),
    ("versioned", ""),
    ("access", "class id limits matcher"),
    ("deletion", "id limits matcher"),
    ("record", "label"),
    ("entry", "class id limits record versioned"),
    ("lib", "mutant"),
    ("memory", "limits"),
    ("time", "limits"),
    ("compaction", "entry id limits"),
    ("retention", "entry id matcher mutant"),
    ("routing", "id label limits record"),
];

/// The modules of `src/decode/`.
const DECODE: &[Rule] = &[
    ("encoding", ""),
    ("lib", ""),
    ("json", "encoding"),
    ("normalize", "encoding json"),
    ("reader", "encoding json normalize"),
    ("protocol", "encoding json normalize reader"),
];

/// The modules of `actors/`.
const ACTORS: &[Rule] = &[
    ("clock", ""),
    ("lib", ""),
    ("metrics", ""),
    ("secrets", ""),
    ("state_machine", ""),
    ("timestamp", ""),
    ("tree", ""),
    ("supervision", "clock metrics timestamp"),
    ("env", "clock supervision"),
    ("issuers", "supervision"),
    ("links", "env metrics supervision"),
    ("tls", "env metrics supervision timestamp"),
    ("messages", "links state_machine"),
    ("transport", "env links supervision tls"),
    ("state", "clock messages metrics supervision"),
    ("host", "clock env metrics state supervision"),
    ("testbed", "host tls"),
    ("wal_writer", "env messages metrics state supervision"),
    ("tier", "env metrics state"),
    ("context", "env links messages metrics state supervision tier wal_writer"),
    ("preflight", "host issuers secrets tls"),
    ("reload", "context host issuers metrics preflight"),
    ("ingest", "context env links messages metrics state supervision"),
    ("shards", "context env links messages metrics state state_machine supervision wal_writer"),
    ("audit", "env ingest metrics supervision"),
    ("metadata", "context env links messages shards state supervision"),
    ("ownership", "context env metadata"),
    ("backup", "context env links messages metadata metrics ownership shards supervision tier timestamp"),
    ("query", "context env links messages metrics shards state supervision tier"),
    (
        "storage",
        "backup context env links messages metadata metrics ownership shards state state_machine supervision tier timestamp wal_writer",
    ),
    ("live", "context links query state storage supervision"),
    ("alerts", "context env ingest links live messages metadata metrics query supervision"),
    ("kafka", "context links live messages metadata metrics query supervision"),
    ("inbound", "context links messages metadata shards supervision"),
    (
        "listeners",
        "alerts audit backup clock context env ingest issuers kafka links live messages metadata metrics ownership query reload secrets state storage \
         supervision tier timestamp tls",
    ),
    (
        "services",
        "alerts audit backup context host inbound ingest issuers kafka links listeners live messages metadata query reload shards storage supervision tls \
         transport wal_writer",
    ),
    (
        "node",
        "alerts audit backup context host issuers kafka listeners query reload services storage supervision transport",
    ),
    (
        "boot",
        "clock context env host links listeners metadata node secrets shards state supervision tier tls transport",
    ),
    ("recovery", "backup boot env host metadata ownership shards state_machine supervision tier"),
];

/// The modules of `actors/listeners/http/`.
const HTTP: &[Rule] = &[
    ("common", ""),
    ("mod", ""),
    ("routes", "common"),
    ("auth", "common routes"),
    ("ingest", "common routes"),
    ("web", "ingest routes"),
    ("websocket", "auth"),
    ("admin", "auth common routes websocket"),
    ("query", "auth common routes websocket"),
    ("rules", "auth common routes"),
    ("server", "auth common routes websocket"),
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

/// Returns the top-level module of `dir` that contains a file.
fn module_of(path: &Path, dir: &str) -> String {
    let first = path.strip_prefix(repository().join(dir)).unwrap().components().next().unwrap();
    first.as_os_str().to_string_lossy().trim_end_matches(".rs").to_owned()
}

/// Returns the modules named after `prefix`, including within braces as in `crate::{id, label::Labels}`.
fn imports(code: &str, prefix: &str) -> Vec<String> {
    let mut modules = Vec::new();
    let name = |text: &str| text.chars().take_while(|c| c.is_ascii_alphanumeric() || *c == '_').collect();
    for after in code.split(prefix).skip(1) {
        let Some(group) = after.strip_prefix('{') else {
            modules.push(name(after));
            continue;
        };
        let mut depth = 0;
        let mut fresh = true;
        for (at, c) in group.char_indices() {
            match c {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => fresh = true,
                _ if fresh && !c.is_whitespace() => {
                    modules.push(name(&group[at..]));
                    fresh = false;
                }
                _ => {}
            }
        }
    }
    modules
}

/// Returns the violations of a table: forbidden imports, unlisted modules, and allowed imports that are unused.
fn violations(dir: &str, prefix: &str, table: &[Rule]) -> Vec<String> {
    let table: BTreeMap<&str, BTreeSet<&str>> =
        table.iter().map(|(module, allowed)| (*module, allowed.split_whitespace().collect())).collect();
    let (mut errors, mut unused) = (Vec::new(), table.clone());
    for path in sources(dir).into_iter().filter(|path| !is_test(path)) {
        let module = module_of(&path, dir);
        if repository().join(dir).join(&module).join("Cargo.toml").exists() {
            continue;
        }
        let Some(allowed) = table.get(module.as_str()) else {
            errors.push(format!("{}: module `{module}` is missing from the table", path.display()));
            continue;
        };
        for import in imports(&code_of(&path), prefix).iter().filter(|import| **import != module) {
            unused.get_mut(module.as_str()).unwrap().remove(import.as_str());
            if table.contains_key(import.as_str()) && !allowed.contains(import.as_str()) {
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
        violations("src", "crate::", CORE),
        violations("src/base", "crate::", BASE),
        violations("src/decode", "crate::", DECODE),
        violations("actors", "crate::", ACTORS),
        violations("actors/listeners/http", "crate::listeners::http::", HTTP),
    ]
    .concat();
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn the_import_tables_have_no_cycles() {
    let errors = [CORE, BASE, DECODE, ACTORS, HTTP].map(out_of_order).concat();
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
    assert_eq!(imports(code, "crate::"), ["id", "label", "record", "limits", "class"]);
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
