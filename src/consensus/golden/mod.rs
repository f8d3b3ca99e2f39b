//! Golden script tests of small Raft groups. Each script in this directory lists commands and the replicas' responses, and documents a
//! guarantee of Raft or of this module.
//!
//! A script consists of blocks separated by blank lines. Lines that start with `#` are comments. The lines above `---` are commands, and
//! those below are their output:
//!
//! ```text
//! # The leader sends the entry while its own write is still in progress.
//! propose 1 a
//! ---
//! 1->2 append t1 after 1@1: 2@1 a; commit 1
//! 1->3 append t1 after 1@1: 2@1 a; commit 1
//! 1 persists 2@1 a
//! ```
//!
//! | command | effect |
//! |---|---|
//! | `group N [learners=L] [seed=S] [KNOB=VALUE]` | starts N voters and L learners with empty logs; the first command of every script |
//! | `tick R\|all [N]` | ticks one replica, or each in turn, N times; delivers nothing |
//! | `pass N` | ticks N times, delivering and persisting everything after each tick |
//! | `run` | delivers and persists until the group is idle |
//! | `lead R` | elects R and informs all replicas; prints nothing |
//! | `campaign R`, `transfer R TO`, `evict R I` | sends the event of that name; `I` is inclusive |
//! | `snapshot R I`, `trim R I` | R takes a snapshot through I; `trim` also trims the log |
//! | `join R` | starts a replica with an empty membership |
//! | `add R ID`, `forget R ID`, `replace R [add=ID] [remove=ID]` | proposes to R to add a learner, remove a learner, or change voters |
//! | `install R` | recreates R from the snapshot it was offered |
//! | `propose R NAME [bytes=N] [times=N]`, `read R NAME [times=N]` | the name is also the payload, unless `bytes` is given |
//! | `deliver [A->B] [KIND] [first\|last]` | delivers the messages now in flight, in order, optionally filtered by link and kind |
//! | `drop ..`, `repeat ..` | drops those messages, or queues duplicates after all others |
//! | `forge A->B KIND [at=R] [FIELD=VALUE]` | delivers a forged message to B, or to R |
//! | `partition A.. \| B..`, `lose KIND`, `heal` | drops messages across the partition, or of one kind, until `heal` |
//! | `persist R [all]` | completes the oldest write of R, or all of them |
//! | `fetched R [nothing]` | completes the oldest fetch of R from its disk, or with no entries |
//! | `stuck R` | stalls the disk of R for later `run` and `pass` commands |
//! | `crash R`, `restart R` | crashes R, losing all that is not durable; restarts it from its disk |
//! | `tear R N` | crashes R during its oldest write; the first N records of hard state, truncation and entries survive |
//! | `status [R..]`, `members [R..]`, `disk R`, `wire` | prints indexes, membership, durable state or messages in flight |
//!
//! `run` and `pass` omit messages and writes from the output. An entry is printed as `index@term payload`, with `-` for an empty payload. A
//! membership change is printed as `index@term {voters, from outgoing, learners ..}`.

mod runner;
mod show;
mod tests;

use self::runner::ScriptRunner;

const SEPARATOR: &str = "---";
const NOTHING: &str = "nothing";

/// Runs a script and returns it with the actual output below each separator.
///
/// # Panics
/// Panics with the line number if the script is malformed, and if a replica violates an invariant.
fn run_script(script: &str) -> String {
    let mut played = Vec::new();
    let mut stage = ScriptRunner::default();
    let mut output: Option<Vec<String>> = None;
    let mut below = false;
    for (number, line) in (1..).zip(script.lines()) {
        if below && !line.is_empty() {
            continue;
        }
        below = line == SEPARATOR;
        played.push(line.to_owned());
        if below {
            let lines = output.take().unwrap_or_else(|| panic!("line {number}: no command before the separator"));
            played.extend(if lines.is_empty() { vec![NOTHING.to_owned()] } else { lines });
        } else if !line.is_empty() && !line.starts_with('#') {
            let result = stage.execute(line).unwrap_or_else(|why| panic!("line {number}: `{line}`: {why}"));
            output.get_or_insert_default().extend(result);
        }
    }
    assert!(output.is_none(), "the last commands are not followed by `{SEPARATOR}`");
    played.join("\n") + "\n"
}
