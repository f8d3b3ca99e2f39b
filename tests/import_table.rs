//! Source rules that the compiler does not enforce: the allowed imports between modules, and conventions for every file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::harness::repository;

/// A module and the modules that it may import, which must all be listed before it. A module may always import itself.
type Rule = (&'static str, &'static str);

/// The modules of `src/`.
const CORE: [Rule; 32] = [
    ("id", ""),
    ("limits", ""),
    ("memory", "limits"),
    ("time", "limits"),
    ("class", ""),
    ("versioned", ""),
    ("entry", "id limits class versioned"),
    ("label", ""),
    ("matcher", ""),
    ("access", "class id limits matcher"),
    ("record", "label"),
    ("encoding", "record"),
    ("json", "encoding record limits"),
    ("normalize", "encoding json record label time limits"),
    ("reader", "encoding json normalize record label time limits"),
    ("protocol", "encoding json normalize record label reader time limits class"),
    ("placement", "id limits class"),
    ("routing", "record label id limits"),
    ("cluster", "access id entry limits placement class"),
    ("link", "id limits class versioned"),
    ("consensus", "id entry limits class"),
    ("storage", "id entry record limits class"),
    ("transfer", "id entry storage limits class versioned"),
    ("block", "record label limits class"),
    ("shard", "id entry limits label block class"),
    ("retention", "id entry matcher"),
    ("query", "id block storage shard label time limits class matcher retention versioned"),
    ("merging", "id entry limits"),
    ("config", "access id limits class matcher query retention time"),
    ("backup", "access id entry label record block storage limits class versioned"),
    ("mutant", ""),
    ("lib", "mutant"),
];

/// The modules of `actors/`.
const ACTORS: [Rule; 33] = [
    ("clock", ""),
    ("moment", ""),
    ("tree", ""),
    ("metrics", ""),
    ("supervision", "clock metrics moment"),
    ("env", "clock supervision"),
    ("links", "env metrics supervision"),
    ("tls", "env metrics supervision"),
    ("transport", "env links supervision tls"),
    ("secrets", ""),
    ("issuers", "supervision"),
    ("machine", ""),
    ("messages", "links machine"),
    ("board", "clock messages metrics supervision"),
    ("log_writer", "board env messages metrics supervision"),
    ("site", "board env links log_writer messages metrics supervision"),
    ("host", "board clock env metrics supervision"),
    ("shards", "board env links log_writer machine messages metrics site supervision"),
    ("metadata", "board env links messages shards site supervision"),
    ("ingest", "board env links messages metrics site supervision"),
    ("query", "board env links messages metrics shards site supervision"),
    ("backup", "env links messages metrics moment shards site supervision"),
    ("audit", "env ingest supervision"),
    ("live", "board links site supervision"),
    (
        "listeners",
        "audit backup board clock env ingest issuers links live messages metadata metrics moment query secrets site supervision tls",
    ),
    ("testbed", "tls"),
    ("inbound", "links messages metadata shards site supervision"),
    (
        "services",
        "audit backup host inbound ingest issuers links listeners live log_writer messages metadata query shards site supervision tls transport",
    ),
    ("node", "audit backup issuers listeners metadata query services site supervision transport"),
    ("boot", "board clock env host links listeners metadata node secrets shards site supervision tls transport"),
    ("lib", ""),
    ("commands", "backup boot env host moment node secrets supervision testbed tls tree"),
    ("main", ""),
];

/// The directories of `actors/` that are crates of their own. Cargo checks their imports.
const NESTED_CRATES: [&str; 3] = ["allocator", "api", "client"];

/// The modules of `actors/listeners/http/`.
const HTTP: [Rule; 10] = [
    ("common", ""),
    ("routes", "common"),
    ("auth", "common routes"),
    ("websocket", "auth"),
    ("server", "auth common routes websocket"),
    ("ingest", "common routes"),
    ("query", "auth common routes websocket"),
    ("admin", "auth common routes websocket"),
    ("web", "ingest routes"),
    ("mod", ""),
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

fn sources(folder: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![repository().join(folder)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() && path.file_name().is_some_and(|name| name != "target" && name != "node_modules") {
                folders.push(path);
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
    let text = fs::read_to_string(path).unwrap();
    let text = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or(&text).to_owned();
    text.lines().map(|line| line.split("//").next().unwrap_or("")).collect::<Vec<_>>().join("\n")
}

/// Returns the top-level module of `folder` that contains a file.
fn room_of(path: &Path, folder: &str) -> String {
    let first = path.strip_prefix(repository().join(folder)).unwrap().components().next().unwrap();
    first.as_os_str().to_string_lossy().trim_end_matches(".rs").to_owned()
}

/// Returns the modules named after `prefix`, including within braces as in `crate::{id, label::Labels}`. The binary's `millpond_actors::`
/// counts as `crate::`.
fn imports(code: &str, prefix: &str) -> Vec<String> {
    let code = code.replace("millpond_actors::", "crate::");
    let mut rooms = Vec::new();
    let name =
        |text: &str| text.chars().take_while(|letter| letter.is_ascii_alphanumeric() || *letter == '_').collect();
    for after in code.split(prefix).skip(1) {
        let Some(group) = after.strip_prefix('{') else {
            rooms.push(name(after));
            continue;
        };
        let mut depth = 0;
        let mut fresh = true;
        for (at, letter) in group.char_indices() {
            match letter {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => fresh = true,
                _ if fresh && !letter.is_whitespace() => {
                    rooms.push(name(&group[at..]));
                    fresh = false;
                }
                _ => {}
            }
        }
    }
    rooms
}

/// Returns the violations of a table: forbidden imports, unlisted modules, and allowed imports that are unused.
fn breaches(folder: &str, prefix: &str, table: &[Rule]) -> Vec<String> {
    let table: BTreeMap<&str, BTreeSet<&str>> =
        table.iter().map(|(room, may)| (*room, may.split_whitespace().collect())).collect();
    let (mut wrong, mut unused) = (Vec::new(), table.clone());
    for path in sources(folder).into_iter().filter(|path| !is_test(path)) {
        let room = room_of(&path, folder);
        if folder == "actors" && NESTED_CRATES.contains(&room.as_str()) {
            continue;
        }
        let Some(may) = table.get(room.as_str()) else {
            wrong.push(format!("{}: module `{room}` is missing from the table", path.display()));
            continue;
        };
        for import in imports(&code_of(&path), prefix).iter().filter(|import| **import != room) {
            unused.get_mut(room.as_str()).unwrap().remove(import.as_str());
            if table.contains_key(import.as_str()) && !may.contains(import.as_str()) {
                wrong.push(format!("{}: `{room}` imports `{import}`", path.display()));
            }
        }
    }
    let unused = unused.into_iter().filter(|(_, imports)| !imports.is_empty());
    wrong.extend(unused.map(|(room, imports)| format!("`{room}` may import {imports:?} but does not")));
    wrong
}

/// Returns the allowed imports that are not listed before their importer. If there are none, the table has no cycle.
fn upside_down(table: &[Rule]) -> Vec<String> {
    let mut above = BTreeSet::new();
    let mut wrong = Vec::new();
    for (room, may) in table {
        let below = may.split_whitespace().filter(|import| !above.contains(import));
        wrong.extend(below.map(|import| format!("`{import}` is not listed before `{room}`")));
        above.insert(*room);
    }
    wrong
}

#[test]
fn modules_import_only_what_the_table_allows() {
    let wrong = [
        breaches("src", "crate::", &CORE),
        breaches("actors", "crate::", &ACTORS),
        breaches("actors/listeners/http", "crate::listeners::http::", &HTTP),
    ]
    .concat();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_import_tables_have_no_cycles() {
    let wrong = [upside_down(&CORE), upside_down(&ACTORS), upside_down(&HTTP)].concat();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_cycle_in_a_table_is_detected() {
    let chain = [("ground", ""), ("walls", "ground"), ("roof", "ground walls")];
    assert!(upside_down(&chain).is_empty());
    let circle = [("ground", "roof"), ("walls", "ground"), ("roof", "ground walls")];
    assert_eq!(upside_down(&circle), ["`roof` is not listed before `ground`"]);
}

#[test]
fn imports_within_braces_are_parsed() {
    let code = "use crate::{id::{A, B}, label, record::Record};\nlet x = crate::limits::Y; use crate::class::Class;";
    assert_eq!(imports(code, "crate::"), ["id", "label", "record", "limits", "class"]);
}

/// Returns true if the code contains `word` at the start of an identifier or path.
fn names(code: &str, word: &str) -> bool {
    let within = |before: char| before.is_ascii_alphanumeric() || before == '_';
    code.match_indices(word).any(|(at, _)| !code[..at].ends_with(within))
}

#[test]
fn a_word_is_not_matched_inside_another_word() {
    assert!(names("use ractor::Actor;", "ractor") && names("(ractor)", "ractor"));
    assert!(!names("let extractor = Extractor::new();", "ractor"));
}

#[test]
fn the_core_has_no_clock_no_threads_and_no_hash_maps() {
    let mut wrong = Vec::new();
    for path in sources("src") {
        let code = code_of(&path);
        for banned in BANNED_IN_CORE.iter().filter(|_| !is_test(&path)) {
            if names(&code, banned) {
                wrong.push(format!("{}: {banned}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn every_file_starts_with_a_module_doc() {
    let folders = ["src", "actors", "simulations", "tests"];
    let headless: Vec<PathBuf> = folders
        .into_iter()
        .flat_map(sources)
        .filter(|path| {
            let text = fs::read_to_string(path).unwrap();
            !text.starts_with("//!") && !is_test(path)
        })
        .collect();
    assert!(headless.is_empty(), "{headless:?}");
}

#[test]
fn no_file_has_outside_references_or_unfinished_work() {
    // Concatenated so that this file does not contain them either.
    let outside = [["..", "/shared"].concat(), ["/wo", "rk/"].concat(), ["DESIGN", ".md"].concat()];
    let unfinished = [["to", "do!("].concat(), ["FIX", "ME"].concat(), ["#[ig", "nore"].concat()];
    let mut wrong = Vec::new();
    for path in ["src", "actors", "simulations", "tests"].into_iter().flat_map(sources) {
        let text = fs::read_to_string(&path).unwrap();
        for word in outside.iter().chain(&unfinished).filter(|word| text.contains(word.as_str())) {
            wrong.push(format!("{}: {word}", path.display()));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
