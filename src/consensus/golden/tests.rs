//! Runs every script and compares its output. `UPDATE_GOLDEN=1` writes the output to the files instead. Review those changes: they show
//! what the code does, not what it should do.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use super::run_script;

fn script_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src/consensus/golden")
}

#[expect(clippy::disallowed_methods, reason = "UPDATE_GOLDEN is a setting of the test run, not of the library")]
fn should_update() -> bool {
    std::env::var("UPDATE_GOLDEN").is_ok_and(|value| value == "1")
}

fn compare(name: &str) {
    let path = script_dir().join(name).with_extension("txt");
    let script = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let played = run_script(&script);
    if should_update() {
        std::fs::write(&path, played).unwrap();
    } else {
        assert!(
            played == script,
            "the output of {} differs (`-` expected, `+` actual):\n{}",
            path.display(),
            diff(&script, &played)
        );
    }
}

/// Returns a line diff with three lines of context. Lines are numbered as in `old`.
fn diff(old: &str, new: &str) -> String {
    let (old, new): (Vec<&str>, Vec<&str>) = (old.lines().collect(), new.lines().collect());
    let mut common = vec![vec![0_usize; new.len() + 1]; old.len() + 1];
    for at in (0..old.len()).rev() {
        for other in (0..new.len()).rev() {
            common[at][other] = if old[at] == new[other] {
                common[at + 1][other + 1] + 1
            } else {
                common[at + 1][other].max(common[at][other + 1])
            };
        }
    }
    let (mut at, mut other, mut lines) = (0, 0, Vec::new());
    while at < old.len() || other < new.len() {
        if at < old.len() && other < new.len() && old[at] == new[other] {
            lines.push(format!("{:4}   {}", at + 1, old[at]));
            (at, other) = (at + 1, other + 1);
        } else if other == new.len() || at < old.len() && common[at + 1][other] >= common[at][other + 1] {
            lines.push(format!("{:4} - {}", at + 1, old[at]));
            at += 1;
        } else {
            lines.push(format!("     + {}", new[other]));
            other += 1;
        }
    }
    let changed = |line: &String| &line[5..6] != " ";
    let near = |at: usize| lines[at.saturating_sub(3)..(at + 4).min(lines.len())].iter().any(changed);
    (0..lines.len()).filter(|at| near(*at)).map(|at| lines[at].as_str()).collect::<Vec<_>>().join("\n")
}

macro_rules! scripts {
    ($($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                compare(stringify!($name));
            }
        )*

        const SCRIPTS: &[&str] = &[$(stringify!($name)),*];
    };
}

scripts! {
    a_majority_elects_a_leader
    a_dead_leader_is_replaced_after_a_timeout_and_returns_as_a_follower
    pre_vote_keeps_a_partitioned_replica_from_disrupting_the_group
    a_shorter_log_wins_no_vote
    an_entry_is_committed_once_it_is_durable_on_a_majority
    a_follower_responds_in_the_order_of_its_writes
    the_uncommitted_entries_of_a_deposed_leader_are_truncated
    a_replica_votes_once_per_term_even_across_a_crash
    leadership_is_transferred_on_request
    a_read_waits_for_the_first_commit_of_the_term_and_for_a_majority
    a_read_fails_on_loss_of_leadership_or_timeout
    a_slow_follower_catches_up_from_the_leaders_disk
    a_follower_that_needs_trimmed_entries_is_offered_a_snapshot
    invalid_or_excess_proposals_are_rejected
    invalid_messages_are_rejected
    a_delayed_append_does_not_truncate_the_log
    an_entry_of_an_older_term_commits_only_with_one_of_the_current_term
    an_entry_durable_only_on_followers_survives_its_leader
    a_torn_write_loses_nothing_that_was_acknowledged
    a_torn_write_does_not_commit_entries_it_would_have_truncated
    a_learner_is_added_and_catches_up
    a_replica_is_replaced_by_a_joint_change
    a_leader_does_not_remove_itself
    only_one_membership_change_runs_at_a_time
    a_new_replica_learns_the_membership_from_the_log
    a_follower_is_recreated_from_a_snapshot
    an_unanswered_snapshot_offer_is_repeated
    a_restart_in_the_middle_of_a_joint_configuration
    a_removed_replica_does_not_disrupt_the_group
    a_leader_that_inherits_its_removal_resigns
}

#[test]
fn every_script_in_the_directory_has_a_test() {
    let listed = std::fs::read_dir(script_dir()).unwrap().map(|entry| entry.unwrap().path());
    let there: BTreeSet<String> = listed
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .map(|path| path.file_stem().unwrap().to_str().unwrap().to_owned())
        .collect();
    assert_eq!(there, SCRIPTS.iter().map(|name| (*name).to_owned()).collect());
}

#[test]
fn running_a_script_replaces_only_its_output_sections() {
    let script = "# A story.\ngroup 1\n---\nnonsense\nmore of it\n\n# Its end.\nstatus 1\nwire\n---\n";
    let played = "# A story.\ngroup 1\n---\nnothing\n\n# Its end.\nstatus 1\nwire\n---\n\
                  1 is follower in term 0, applied 0, committed 0, persisted 0, last 0\n";
    assert_eq!(run_script(script), played);
    assert_eq!(run_script(played), played);
}

#[test]
#[should_panic(expected = "line 4: `propse 1 a`: unknown command `propse`")]
fn an_unknown_command_is_reported_with_its_line_number() {
    run_script("group 1\n---\n\npropse 1 a\n---\n");
}

#[test]
fn a_diff_includes_context_lines() {
    let old = "1\n2\n3\n4\n5\n6\n7\n8\n9\n";
    let new = "1\n2\n3\n4\nfive\n6\n7\n8\n9\n";
    let expected = "   2   2\n   3   3\n   4   4\n   5 - 5\n     + five\n   6   6\n   7   7\n   8   8";
    assert_eq!(diff(old, new), expected);
}
