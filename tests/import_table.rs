//! The house rules that a compiler does not hold: which room may import which, and what every file looks like.

#![allow(clippy::unwrap_used, clippy::expect_used, unreachable_pub, reason = "a test that cannot go on has failed")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// A room and the rooms it may import, all of which stand above it. A room may always import itself.
type Rule = (&'static str, &'static str);

/// The rooms of `src/`.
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

/// The rooms of `actors/`.
const ACTORS: [Rule; 32] = [
    ("clock", ""),
    ("moment", ""),
    ("tree", ""),
    ("supervision", "clock moment"),
    ("env", "clock supervision"),
    ("metrics", "clock supervision"),
    ("links", "env supervision"),
    ("tls", "env metrics supervision"),
    ("transport", "env links supervision tls"),
    ("secrets", ""),
    ("issuers", "supervision"),
    ("machine", ""),
    ("messages", "links machine"),
    ("board", "messages supervision"),
    ("log_writer", "board env messages metrics supervision"),
    ("site", "board clock env links log_writer messages metrics supervision"),
    ("host", "board clock env supervision"),
    ("shards", "board env links log_writer machine messages metrics site supervision"),
    ("metadata", "board env links messages shards site supervision"),
    ("ingest", "board env links messages metrics site supervision"),
    ("query", "board env links messages metrics shards site supervision"),
    ("backup", "env links messages moment shards site supervision"),
    ("audit", "env ingest supervision"),
    ("live", "board links site supervision"),
    (
        "listeners",
        "audit backup board clock env ingest issuers links live messages metadata metrics moment query secrets site supervision tls",
    ),
    ("testbed", "tls"),
    (
        "node",
        "audit backup host ingest issuers links listeners log_writer metadata query shards site supervision tls transport",
    ),
    ("inbound", "backup links live messages metadata query shards site supervision"),
    (
        "boot",
        "audit backup board clock env host inbound ingest issuers links listeners live metadata metrics node query secrets \
         shards site supervision tls transport",
    ),
    ("lib", ""),
    ("commands", "backup boot env host moment secrets supervision testbed tls tree"),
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

/// What makes a core that is told the time and its draws depend on where it runs.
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

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace").to_owned()
}

fn sources(folder: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![root().join(folder)];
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

/// Whether a file holds the tests of a room, which may look further than the room does.
fn is_test(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name == "tests.rs")
}

/// The text without what stands in comments, in tests at the end of the file, and in string literals that span a line.
fn code_of(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap();
    let text = text.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or(&text).to_owned();
    text.lines().map(|line| line.split("//").next().unwrap_or("")).collect::<Vec<_>>().join("\n")
}

/// The folder or file below `folder` that a file belongs to.
fn room_of(path: &Path, folder: &str) -> String {
    let first = path.strip_prefix(root().join(folder)).unwrap().components().next().unwrap();
    first.as_os_str().to_string_lossy().trim_end_matches(".rs").to_owned()
}

/// The rooms named after `crate::`, also within braces: `crate::{id, label::Labels}`. The binary names those of its library after
/// `millpond_actors::`.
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

/// Where a folder does not keep to its table: imports that it does not allow, rooms that it lacks, and what it allows and no
/// file needs.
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
            wrong.push(format!("{}: the table has no room `{room}`", path.display()));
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
    wrong.extend(unused.map(|(room, imports)| format!("`{room}` may import {imports:?} and does not")));
    wrong
}

/// What a table allows a room to import that does not stand above it. Where there is none there is no circle.
fn upside_down(table: &[Rule]) -> Vec<String> {
    let mut above = BTreeSet::new();
    let mut wrong = Vec::new();
    for (room, may) in table {
        let below = may.split_whitespace().filter(|import| !above.contains(import));
        wrong.extend(below.map(|import| format!("`{import}` does not stand above `{room}`")));
        above.insert(*room);
    }
    wrong
}

#[test]
fn rooms_import_only_what_the_table_allows() {
    let wrong = [
        breaches("src", "crate::", &CORE),
        breaches("actors", "crate::", &ACTORS),
        breaches("actors/listeners/http", "crate::listeners::http::", &HTTP),
    ]
    .concat();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn no_room_reaches_itself_through_others() {
    let wrong = [upside_down(&CORE), upside_down(&ACTORS), upside_down(&HTTP)].concat();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn a_circle_in_a_table_is_found() {
    let chain = [("ground", ""), ("walls", "ground"), ("roof", "ground walls")];
    assert!(upside_down(&chain).is_empty());
    let circle = [("ground", "roof"), ("walls", "ground"), ("roof", "ground walls")];
    assert_eq!(upside_down(&circle), ["`roof` does not stand above `ground`"]);
}

#[test]
fn imports_are_read_also_within_braces() {
    let code = "use crate::{id::{A, B}, label, record::Record};\nlet x = crate::limits::Y; use crate::class::Class;";
    assert_eq!(imports(code, "crate::"), ["id", "label", "record", "limits", "class"]);
}

/// Whether a word, or the beginning of a path, stands in the code by itself.
fn names(code: &str, word: &str) -> bool {
    let within = |before: char| before.is_ascii_alphanumeric() || before == '_';
    code.match_indices(word).any(|(at, _)| !code[..at].ends_with(within))
}

#[test]
fn a_word_is_found_by_itself_and_not_within_another() {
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
fn every_file_opens_with_what_it_is_for() {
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
fn no_file_speaks_of_what_is_outside_the_project() {
    // Put together here, so that this file does not name them either.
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
