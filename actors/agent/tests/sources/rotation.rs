//! Rotations and losses that the random histories of `model.rs` do not reach, and the order of lines.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use crate::follower::{Follower, numbered};

fn assert_has(follower: &Follower, text: &str) {
    assert!(follower.lines().into_iter().eq(text.lines()), "{} lines: {:?}", follower.stored.len(), follower.warnings);
}

#[test]
fn files_that_were_rotated_while_the_agent_was_down_are_read_oldest_first_and_older_ones_never() {
    let mut follower = Follower::new(&["*.log"]);
    follower.append("app.log.9", "from before the first start\n");
    follower.backdate("app.log.9", 60);
    follower.append("app.log", numbered(0..10));
    follower.run(2).crash();
    follower.compress("app.log.9");
    for (generation, name) in [(1, "app.log.3"), (2, "app.log.2"), (3, "app.log.1")] {
        follower.append("app.log", numbered(generation * 10..generation * 10 + 10));
        follower.rename("app.log", name);
    }
    follower.compress("app.log.3");
    follower.append("app.log.2.zst", zstd::encode_all(fs::File::open(follower.path("app.log.2")).unwrap(), 1).unwrap());
    follower.remove("app.log.2");
    follower.append("app.log.1", numbered(40..41));
    follower.append("app.log", numbered(41..50));
    assert_has(follower.settle(), &numbered(0..50));
    assert!(follower.stored.iter().all(|stored| stored.labels == follower.stored[0].labels));
}

#[test]
fn a_large_archive_is_identified_in_steps_while_other_files_are_read() {
    let mut follower = Follower::new(&["*.log"]);
    let blank_lines = format!("{}\n", " ".repeat(1_000)).repeat(20_000);
    follower.append("big.log", numbered(0..100) + &blank_lines + &numbered(100..200));
    follower.run(2).crash();
    follower.append("big.log", "rest\n");
    follower.rename("big.log", "big.log.1");
    follower.compress("big.log.1");
    follower.append("other.log", "other\nnext\n");
    follower.step(0);
    assert_eq!(follower.lines()[200..], ["other"]);
    assert_eq!(follower.run(12).lines()[200..], ["other", "next", "rest"]);
}

#[test]
fn lines_that_were_read_between_the_copy_and_the_truncation_do_not_double_the_copy() {
    for copied in [1, 100] {
        let mut follower = Follower::new(&["app.log*"]);
        follower.append("app.log", numbered(0..copied));
        follower.copy("app.log", "app.log.1");
        follower.append("app.log", numbered(copied..200));
        follower.run(1).crash();
        follower.truncate("app.log");
        follower.append("app.log", numbered(200..500));
        assert_has(follower.settle(), &numbered(0..500));
    }
}

#[test]
fn a_stalled_agent_looks_for_the_copy_before_it_gives_a_log_up() {
    let mut follower = Follower::new(&[""]);
    follower.append("app.log", numbered(0..1));
    follower.settle().crash();
    follower.append("old/app.log-20270101", numbered(0..100));
    follower.truncate("app.log");
    follower.discover(0);
    follower.read(11_000);
    assert_has(follower.settle(), &numbered(0..100));
    assert_eq!(follower.counters().lost_files, 0);
}

#[test]
fn equal_files_are_all_read() {
    let mut follower = Follower::new(&["*.log"]);
    let names = ["a.log", "b.log", "worker-1.log", "worker-2.log", "10.0.0.1.log", "10.0.0.2.log"];
    names.iter().for_each(|name| follower.append(name, numbered(0..100)));
    assert_eq!(follower.settle().stored.len(), 600);

    // A job that logs the same every day.
    let mut follower = Follower::new(&["job.log*"]);
    for (name, days) in [("job.log.2", 2), ("job.log.1", 1), ("job.log", 0)] {
        follower.append(name, "the job is done\n");
        follower.backdate(name, days * 86_400);
    }
    assert_eq!(follower.settle().stored.len(), 3);
    follower.remove("job.log");
    follower.append("job.log", "the job is done\n");
    assert_eq!(follower.settle().stored.len(), 4);
}

#[test]
fn a_truncated_log_does_not_continue_in_the_archive_of_another_that_begins_alike() {
    let mut follower = Follower::new(&["app.log*"]);
    follower.append("app.log", numbered(0..50) + "new\n");
    follower.append("app.log.2", numbered(0..50) + "old and longer\n");
    follower.discover(0);
    follower.copy("app.log", "app.log.1");
    follower.truncate("app.log");
    follower.append("app.log.2.gz", follower.gzipped("app.log.2"));
    assert_eq!(follower.settle().sorted_lines()[100..], ["new", "old and longer"]);
}

#[test]
fn a_new_file_on_a_reused_inode_is_read_from_its_start() {
    let mut follower = Follower::new(&["*.log"]);
    follower.append("app.log", numbered(0..50));
    follower.run(2).crash();
    // Rewriting in place stands in for a file system that reuses the inode and has no birth times.
    fs::write(follower.path("app.log"), numbered(0..40) + &numbered(50..100)).unwrap();
    assert_has(follower.settle(), &(numbered(0..50) + &numbered(0..40) + &numbered(50..100)));
    assert!(follower.has_warning("while it was not followed") && follower.counters().lost_files == 1);
}

#[test]
fn a_file_that_is_replaced_with_a_longer_version_continues() {
    let mut follower = Follower::new(&["app.log"]);
    follower.append("app.log", numbered(0..100));
    follower.run(2).append(".app.log.rsync", numbered(0..150));
    follower.rename(".app.log.rsync", "app.log");
    assert_has(follower.settle(), &numbered(0..150));
}

#[test]
fn a_file_keeps_its_position_under_any_name_and_after_an_absence() {
    let mut follower = Follower::new(&["logs/*.log"]);
    follower.append("logs/app.log", numbered(0..5));
    follower.run(2).crash();
    follower.append("logs/app.log", numbered(5..6));
    follower.rename("logs/app.log", "logs/kept");
    follower.run(2).rename("logs/kept", "logs/other.log");
    follower.run(2).crash();
    follower.rename("logs", "unmounted");
    follower.settle().crash();
    follower.rename("unmounted", "logs");
    follower.append("logs/other.log", numbered(6..7));
    assert_has(follower.settle(), &numbered(0..7));
}

#[test]
fn copies_in_a_selected_subdirectory_belong_to_the_file_above() {
    let mut follower = Follower::new(&[""]);
    follower.append("app.log", numbered(0..5));
    follower.run(2).append("app.log", numbered(5..10));
    fs::create_dir(follower.path("old")).unwrap();
    follower.copy("app.log", "old/app.log.1");
    follower.discover(1_000);
    follower.truncate("app.log");
    assert_has(follower.settle(), &numbered(0..10));
}

#[test]
fn a_log_is_recognized_in_another_directory_and_in_an_archive_of_any_name() {
    for (moved, is_copied) in
        [("old/app.log.N", false), ("old/app.log.N", true), ("logs/2026-12/app-12-27-2026-N.log", false)]
    {
        let mut follower = Follower::new(&["logs", "old"]);
        for generation in 0..4 {
            let (first, moved) = (generation * 10, moved.replace('N', &generation.to_string()));
            follower.append("logs/app.log", numbered(first..first + 5));
            follower.run(7).append("logs/app.log", numbered(first + 5..first + 10));
            if generation % 2 == 1 {
                follower.crash();
            }
            fs::create_dir_all(follower.path(&moved).parent().unwrap()).unwrap();
            if is_copied {
                follower.copy("logs/app.log", &moved);
                follower.discover(1_000);
                follower.truncate("logs/app.log");
            } else {
                follower.rename("logs/app.log", &moved);
            }
            follower.compress(&moved);
        }
        assert_eq!(follower.settle().sorted_lines(), numbered(0..40).lines().collect::<Vec<_>>(), "{moved}");
        assert!(follower.stored.iter().all(|stored| stored.labels == follower.stored[0].labels), "{moved}");
    }
}

#[test]
fn an_archive_that_grows_is_continued() {
    let mut follower = Follower::new(&["*.gz"]);
    for first in [0, 10, 20] {
        fs::write(follower.path("part"), numbered(first..first + 10)).unwrap();
        follower.append("app.log.gz", follower.gzipped("part"));
        assert_has(follower.run(4), &numbered(0..first + 10));
    }
}

#[test]
fn files_that_are_deleted_while_the_spool_is_full_are_still_read() {
    let mut follower = Follower::new(&["*.log"]);
    follower.run(1);
    for generation in 0..3 {
        follower.append("app.log", numbered(generation * 10..generation * 10 + 10));
        follower.discover(1_000);
        follower.remove("app.log");
        follower.discover(70_000);
    }
    assert_has(follower.settle(), &numbered(0..30));
    assert_eq!((follower.losses().len(), follower.counters().open_files), (0, 0));
}

#[test]
fn known_losses_are_counted_and_reported() {
    let mut follower = Follower::new(&["*.log"]);
    follower.append("app.log", numbered(0..10));
    follower.run(2).append("app.log", numbered(10..20));
    follower.discover(1_000);
    follower.truncate("app.log");
    let counters = follower.settle().counters();
    assert_eq!((counters.lost_files, counters.lost_bytes), (1, numbered(10..20).len() as u64));

    follower.append("app.log.1", numbered(20..9_000));
    let archive = follower.gzipped("app.log.1");
    follower.remove("app.log.1");
    follower.append("app.log.1.gz", &archive[..archive.len() / 2]);
    assert_eq!(follower.settle().stored.len(), 10, "the archive may be unfinished");
    assert!(follower.settle().stored.len() > 1_000);
    let losses = follower.losses();
    assert!(losses.len() == 2 && losses[0].contains("truncated") && losses[1].contains("damaged"), "{losses:?}");
}

#[test]
fn a_checkpoint_of_an_earlier_release_is_continued() {
    let mut follower = Follower::new(&["orders.csv"]);
    let sent = "time,order\n2026-01-21T20:00:01Z,17\n";
    follower.append("orders.csv", format!("{sent}2026-01-21T20:00:02Z,18\n"));
    let (path, mark) =
        (follower.path("orders.csv"), sent.bytes().map(|byte| format!("{byte:02x}")).collect::<String>());
    let found = path.metadata().unwrap();
    let json =
        format!(r#"[{{"device":{},"inode":{},"offset":{},"mark":"{mark}"}}]"#, found.dev(), found.ino(), sent.len());
    follower.rename("orders.csv", "orders.csv.1");
    follower.sources().import_checkpoint(&path, json.as_bytes());
    follower.sources().import_checkpoint(&path, b"[{");
    follower.settle().crash();
    assert_eq!(follower.settle().stored.iter().map(|stored| &stored.fields["order"]).collect::<Vec<_>>(), ["18"]);
    assert!(follower.has_warning("cannot be decoded"));
}

#[test]
fn a_damaged_position_does_not_stop_the_sources() {
    let mut follower = Follower::new(&["*.log"]);
    follower.append("app.log", numbered(0..3));
    let saved = follower.run(1).saved.clone();
    let (name, position) = saved.iter().find(|(name, _)| name.starts_with("file:")).unwrap();
    for (at, byte) in (0..position.len()).flat_map(|at| [(at, 0), (at, 0x7f), (at, 0xff)]) {
        follower.saved = saved.clone();
        follower.saved.get_mut(name).unwrap()[at] = byte;
        follower.crash();
        follower.run(2);
    }
    assert!(follower.has_warning("cannot be decoded"));
}
