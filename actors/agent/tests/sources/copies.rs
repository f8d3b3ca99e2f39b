//! Copies whose names do not show their original, and files that only look like copies.

use std::fs;
use std::ops::Range;

use crate::follower::{Follower, numbered, timestamp};

const NAMES: [&str; 3] = ["archive/old.log", "20270102_app.log.gz", "archive/kept.gz"];

fn timed(numbers: Range<usize>) -> String {
    numbers.map(|number| format!("{} request {number} is done\n", timestamp(number))).collect()
}

fn copy_to(follower: &Follower, name: &str) {
    let bytes =
        if name.ends_with(".gz") { follower.gzipped("app.log") } else { fs::read(follower.path("app.log")).unwrap() };
    fs::create_dir_all(follower.path("archive")).unwrap();
    fs::write(follower.path(name), bytes).unwrap();
}

fn assert_is_one_log(follower: &mut Follower, text: &str, name: &str) {
    assert_eq!(follower.settle().sorted_lines(), text.lines().collect::<Vec<_>>(), "{name}");
    assert!(follower.stored.iter().all(|stored| stored.labels == follower.stored[0].labels), "{name}");
    assert_eq!(follower.counters().lost_files, 0, "{name}");
}

#[test]
fn a_truncated_log_without_timestamps_continues_in_a_copy_that_each_rotation_overwrites() {
    for name in NAMES {
        let mut follower = Follower::new(&[""]);
        for (first, read, end) in [(0, 3, 3), (3, 50, 60), (60, 100, 110)] {
            follower.append("app.log", numbered(first..read));
            follower.run(2).append("app.log", numbered(read..end));
            if first == 3 {
                follower.crash();
            }
            copy_to(&follower, name);
            follower.truncate("app.log");
            assert_is_one_log(&mut follower, &numbered(0..end), name);
        }
    }
}

#[test]
fn a_copy_is_not_read_if_the_original_has_grown_or_stays() {
    for (name, is_truncated) in NAMES.into_iter().flat_map(|name| [(name, false), (name, true)]) {
        let mut follower = Follower::new(&[""]);
        follower.append("app.log", timed(0..100));
        follower.backdate("app.log", 60);
        copy_to(follower.run(2), name);
        follower.append("app.log", timed(100..110));
        follower.run(2);
        if is_truncated {
            follower.truncate("app.log");
        }
        follower.settle().crash();
        assert_is_one_log(&mut follower, &timed(0..110), name);
        assert_eq!(follower.has_warning("it is a copy of"), !is_truncated);
    }
}

#[test]
fn a_slow_copy_is_awaited_but_a_file_that_gets_the_same_lines_is_read() {
    let mut follower = Follower::new(&[""]);
    follower.append("app.log", timed(0..20));
    (0..20).for_each(|line| follower.run(1).append("old.log", timed(line..line + 1)));
    follower.remove("app.log");
    assert_is_one_log(&mut follower, &timed(0..20), "old.log");

    let mut follower = Follower::new(&[""]);
    for first in (0..500).step_by(50) {
        ["app.log", "all.log"].iter().for_each(|name| follower.append(name, timed(first..first + 50)));
        follower.run(1);
    }
    assert_eq!(follower.run(1).stored.len(), 1_000);
}

#[test]
fn a_file_does_not_continue_a_lost_log_that_had_only_the_same_banner() {
    for (banner, own, is_truncated) in [(1, 0, false), (1, 5, false), (1, 5, true), (60, 0, false), (60, 5, false)] {
        let mut follower = Follower::new(&[""]);
        follower.append("a.log", timed(0..1) + &numbered(1..banner));
        follower.run(2).append("b.log", timed(0..1) + &numbered(1..banner) + &timed(0..own));
        if is_truncated {
            follower.truncate("a.log")
        } else {
            follower.remove("a.log")
        }
        let of_b = follower.settle().stored.iter().filter(|stored| stored.labels.contains("b.log"));
        assert_eq!(of_b.count(), banner + own);
    }
}

#[test]
fn a_shorter_archive_with_the_same_banner_is_not_the_copy_of_a_lost_log() {
    let mut follower = Follower::new(&["*.log", "*.gz"]);
    follower.append("app.log", numbered(0..60) + &timed(0..20));
    follower.run(2).append("other", numbered(0..60) + &timed(20..25));
    follower.compress("other");
    follower.truncate("app.log");
    assert_eq!(follower.settle().stored.len(), 145);
}

#[test]
fn a_file_that_is_deleted_while_it_waits_is_still_read() {
    let mut follower = Follower::new(&[""]);
    follower.append("a.log", "done\n");
    follower.run(2).append("b.log", "done\n");
    follower.run(1).remove("b.log");
    assert_eq!(follower.settle().lines(), ["done"; 2]);
}
