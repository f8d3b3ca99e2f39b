//! Which files are read, and with which labels.

use std::os::unix::fs::symlink;

use millpond_agent::sources::{SourceSettings, Sources};

use crate::follower::Follower;

/// Creates files whose only line is their name.
fn create(follower: &Follower, names: &[&str]) {
    names.iter().for_each(|name| follower.append(name, format!("{name}\n")));
}

#[test]
fn patterns_and_exclusions_select_files_that_appear_at_any_time() {
    let all = [".hidden.log", "a.log", "b.txt", "c[1].log", "d/e.log", "d/f/g.log", "d/f/h.txt", "ü.log"];
    let cases: [(&str, &[&str], &[&str]); 10] = [
        ("*.log", &[], &["a.log", "c[1].log", "ü.log"]),
        ("?.{log,t{x,y}t}", &[], &["a.log", "b.txt", "ü.log"]),
        ("[!b-z].*", &["ü*"], &["a.log"]),
        (r"c\[1\].log", &[], &["c[1].log"]),
        (".*", &[], &[".hidden.log"]),
        ("**/*.log", &["?.log"], &["c[1].log"]),
        ("*/*/*", &[], &["d/f/g.log", "d/f/h.txt"]),
        ("d", &["*.txt"], &["d/e.log", "d/f/g.log"]),
        ("*/", &["f"], &["d/e.log"]),
        ("d/**", &["**/f/*.log"], &["d/e.log", "d/f/h.txt"]),
    ];
    for (pattern, exclusions, expected) in cases {
        let mut follower = Follower::new(&[&format!("logs/{pattern}")]);
        let root = follower.path("logs").display().to_string();
        let absolute = |text: &&str| if text.contains('/') { format!("{root}/{text}") } else { (*text).to_owned() };
        follower.settings.files[0].exclude = exclusions.iter().map(absolute).collect();
        assert!(follower.run(1).has_warning("no file matches"));
        all.iter().for_each(|name| follower.append(&format!("logs/{name}"), format!("{name}\n")));
        assert_eq!(follower.run(3).sorted_lines(), expected, "{pattern}");
    }
}

#[test]
fn a_file_whose_name_is_not_utf_8_is_read_with_a_warning() {
    use std::os::unix::ffi::OsStrExt as _;

    let mut follower = Follower::new(&["*.log"]);
    std::fs::write(follower.path("").join(std::ffi::OsStr::from_bytes(b"\xb6\xa9.log")), "a\n").unwrap();
    let output = follower.run(3);
    assert!(output.has_warning("is not UTF-8"));
    assert_eq!(output.sorted_lines(), ["a"]);
}

#[test]
fn a_file_with_several_names_is_read_once_and_followed_where_it_is_rotated() {
    let mut follower = Follower::new(&["links/**/*.log", "alias/*.log"]);
    create(&follower, &["real/app.log", "links/own.log"]);
    symlink("../real/app.log", follower.path("links/current.log")).unwrap();
    symlink(".", follower.path("links/cycle")).unwrap();
    symlink("links", follower.path("alias")).unwrap();
    std::fs::hard_link(follower.path("links/own.log"), follower.path("links/twin.log")).unwrap();
    follower.run(2).crash();
    follower.append("real/app.log", "rest\n");
    follower.rename("real/app.log", "real/app.log.1");
    follower.compress("real/app.log.1");
    follower.append("real/app.log", "new\n");
    assert_eq!(follower.settle().sorted_lines(), ["links/own.log", "new", "real/app.log", "rest"]);
}

#[test]
fn labels_come_from_the_first_source_that_matches_and_omit_dates() {
    let mut follower = Follower::new(&[]);
    let root = follower.dir.path().display().to_string();
    let text = format!(
        "host = 'web-1'\nlabels = {{ env = 'prod', team = 'all' }}\n\
         [[files]]\npaths = ['{root}/shop*']\nlabels = {{ team = 'a\"b' }}\nmultiline = 'off'\nformat = 'plain'\n\
         [[files]]\npaths = ['{root}']"
    );
    follower.settings = toml::from_str(&text).unwrap();
    create(&follower, &["shop-2026-01-21.log", "worker-1.log"]);
    let mut labels: Vec<String> =
        follower.run(2).stored.iter().map(|stored| stored.labels.replace(&root, "")).collect();
    labels.sort();
    let shop = r#"{env="prod",team="a\"b",filename="/shop.log",service_name="shop",host="web-1"}"#;
    assert_eq!(
        labels,
        [shop, r#"{env="prod",team="all",filename="/worker-1.log",service_name="worker-1",host="web-1"}"#]
    );
}

#[test]
fn labels_keep_the_numbers_that_tell_files_apart() {
    let names = [
        ("10.0.0.1.log", "10.0.0.1.log", "10.0.0.1"),
        ("api.2026-01-21.log.gz", "api.log", "api"),
        ("job_1766833200.log", "job.log", "job"),
        ("node-12345678.log", "node-12345678.log", "node-12345678"),
        ("runs/2025-11-03T10:00:00+00:00/task_0b8e6f1c-52a4-4d3e-9f70-1a2b3c4d5e6f.log", "runs/*/task_*.log", "task"),
        ("shop/2025/11/03/9f86d081884c7d65.log", "shop/*/*.log", "shop"),
        ("web.log.3", "web.log", "web"),
        ("worker.2.log", "worker.2.log", "worker"),
    ];
    let mut follower = Follower::new(&[""]);
    create(&follower, &names.map(|(name, ..)| name));
    follower.run(2).stored.sort_by(|one, other| one.line.cmp(&other.line));
    let expected = names.map(|(_, file, service)| {
        format!(r#"{{filename="{}",service_name="{service}",host="here"}}"#, follower.path(file).display())
    });
    assert_eq!(follower.stored.iter().map(|stored| stored.labels.as_str()).collect::<Vec<_>>(), expected);
}

#[test]
fn positions_outlast_settings_that_do_not_select_their_files() {
    let mut follower = Follower::new(&["a.log", "b.log"]);
    create(&follower, &["a.log", "b.log"]);
    let second = follower.run(2).settings.files[0].paths.pop().unwrap();
    follower.crash();
    follower.append("b.log", "later\n");
    assert_eq!(follower.settle().stored.len(), 2);
    follower.settings.files[0].paths.push(second);
    follower.crash();
    assert_eq!(follower.settle().sorted_lines(), ["a.log", "b.log", "later"]);
}

#[test]
fn a_pattern_can_be_spelled_differently_after_a_restart() {
    let mut follower = Follower::new(&["logs/app.log"]);
    follower.append("logs/app.log", "one\n");
    follower.run(2).crash();
    for (name, next) in [("logs/app.log.2", "two\n"), ("logs/app.log.1", "three\n")] {
        follower.rename("logs/app.log", name);
        follower.append("logs/app.log", next);
    }
    // The pattern was first used a minute ago, and the files were written since.
    let since = follower.saved.iter_mut().find(|(name, _)| name.starts_with("since:")).unwrap().1;
    *since = (i64::from_be_bytes(since[..].try_into().unwrap()) - 60_000_000_000).to_be_bytes().into();
    follower.backdate("logs/app.log.1", 30);
    follower.settings.files[0].paths = vec![follower.path("logs/../logs/*.log").display().to_string()];
    assert_eq!(follower.settle().sorted_lines(), ["one", "three", "two"]);
    assert!(follower.stored.iter().all(|stored| stored.labels == follower.stored[0].labels));
}

#[test]
fn a_hosts_usual_logs_have_no_line_twice_and_nothing_binary() {
    let syslog = ["var/log/auth.log", "var/log/syslog"];
    let others = ["var/lib/docker/containers/1/1-json.log", "var/log/httpd/access_log", "var/log/pods/a_b_c/d/0.log"];
    for has_journal in [false, true] {
        let mut follower = Follower::new(&[]);
        create(
            &follower,
            &[&syslog[..], &others, &["var/log/kern.log", "var/log/messages", "run/log/journal/id/system.journal"]]
                .concat(),
        );
        for name in ["var/log/wtmp", "var/log/lastlog", "var/log/binary.log"] {
            follower.append(name, [7, 0, 0, 0, 1, 2, 10, 0].repeat(100));
        }
        let settings = SourceSettings::of_root(follower.dir.path(), has_journal);
        assert_eq!(settings.journal.is_some(), has_journal);
        follower.settings.files = settings.files;
        let mut expected = [&others[..], if has_journal { &[] } else { &syslog }].concat();
        expected.sort_unstable();
        assert_eq!(follower.settle().sorted_lines(), expected);
        assert!(
            follower.counters().skipped_files == 1 && follower.has_warning("binary.log is skipped: this is not text")
        );
    }
}

#[test]
fn mistakes_in_the_settings_are_named() {
    let cases = [
        ("[[files]]\npaths = ['a[']", "`[` is not closed"),
        ("[[files]]\npaths = ['a']\nexclude = ['{a,b']", "`{` is not closed"),
        ("[[files]]\npaths = ['{a,b}{a,b}{a,b}{a,b}{a,b}{a,b}{a,b}{a,b}{a,b}']", "more than 256"),
        ("[[files]]\nexclude = ['a']", "needs `paths`"),
        ("[[files]]\npath = ['a']", "unknown field `path`"),
        ("[[files]]\npaths = ['a']\nmultiline = '('", "multiline:"),
        ("[[files]]\npaths = ['a']\nmultiline = 'a'\nformat = 'plain'", "never joins"),
        ("[[files]]\npaths = ['/a']\nignore_older = 'old'", "ignore_older: expected"),
        ("[[files]]\npaths = ['/a']\nignore_older = '0s'", "more than zero"),
        ("[journal]\nlabels = { 'a-b' = 'c' }", "not a label name"),
    ];
    for (text, expected) in cases {
        let settings = toml::from_str::<SourceSettings>(text).map_err(|error| error.to_string());
        let sources =
            settings.and_then(|settings| Sources::new(settings, &[].into()).map_err(|error| error.to_string()));
        let error = sources.err().unwrap();
        assert!(error.contains(expected), "{text}: {error}");
    }
}
