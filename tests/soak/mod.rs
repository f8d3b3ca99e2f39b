//! The soak test: every feature at once on five secured nodes, through an upgrade and a seeded schedule of faults. `just soak` runs it.
//!
//! | variable | meaning |
//! |---|---|
//! | `SOAK_DURATION` | how long faults are injected; each kind occurs at least once |
//! | `SOAK_SEED` | chooses the faults, their order and their nodes |
//! | `SOAK_BINARY` | the build to upgrade to, instead of the one of this test |
//! | `MUTANT` | a bug to plant in the nodes, which the run should find |

mod faults;
mod ledger;
mod levels;
mod probes;
mod readers;
mod site;
mod writers;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use millpond_core::random::SeededRng;
use tokio::time::Instant;

use self::faults::Fault;
use self::ledger::Ledger;
use self::levels::Levels;
use self::readers::Readers;
use self::site::{NODES, Site};
use self::writers::Writers;
use crate::harness::MILLPOND;

/// Prints a line of progress.
fn note(text: impl std::fmt::Display) {
    println!("{} {text}", jiff::Timestamp::now().strftime("%T"));
}

fn setting(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn shuffled<T>(mut items: Vec<T>, rng: &mut SeededRng) -> Vec<T> {
    (1..items.len()).for_each(|at| items.swap(at, rng.below(at as u64 + 1) as usize));
    items
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, the binaries of earlier releases and a quiet host; see `just soak`"]
async fn every_feature_keeps_its_promises_through_an_upgrade_and_faults() {
    let duration: jiff::SignedDuration = setting("SOAK_DURATION").as_deref().unwrap_or("5m").parse().unwrap();
    let seed = setting("SOAK_SEED").map_or(0, |seed| seed.parse().unwrap());
    let binary = PathBuf::from(setting("SOAK_BINARY").unwrap_or_else(|| MILLPOND.to_owned()));
    let planted = setting("MUTANT").map(|_| Path::new(MILLPOND).with_file_name("examples").join("millpond-next"));
    let (mut rng, ledger) = (SeededRng::new(seed), Arc::new(Ledger::default()));
    let mut site = Site::start(&binary).await;
    note(format_args!("seed {seed}, in {}", site.world.dir.path().display()));
    let (writers, began) = (Writers::start(&site, &ledger), Instant::now());
    let readers = Readers::start(&site, &ledger, rng.next_u64());

    // The release does not promise to serve beside a sick node.
    for fault in shuffled(vec![Fault::Kill, Fault::Freeze], &mut rng) {
        fault.endure(&mut site, 1 + rng.below(NODES), Duration::from_secs(8)).await;
    }
    site.upgrade(planted.as_deref().unwrap_or(&binary)).await;

    readers.begin_deletes();
    // A restart would hide a leak, so one node keeps running.
    let mut levels = Levels::of(1 + rng.below(NODES));
    let mut rounds = 0;
    while rounds == 0 || began.elapsed() < duration.unsigned_abs() {
        for fault in shuffled(Fault::ALL.into(), &mut rng) {
            if rounds > 0 && (fault == Fault::AddShards || began.elapsed() >= duration.unsigned_abs()) {
                continue;
            }
            let spared = fault.restarts().then_some(levels.node);
            let node = shuffled((1..=NODES).filter(|id| Some(*id) != spared).collect(), &mut rng)[0];
            let lasts = Duration::from_secs(8 + rng.below(if rounds == 0 { 5 } else { 30 }));
            fault.endure_while_serving(&mut site, &ledger, node, lasts).await;
            levels.sample(&mut site).await;
        }
        site.check_backup(&ledger).await;
        rounds += 1;
    }

    writers.stop().await;
    readers.finish(&mut site).await;
    levels.check(&ledger);
    note(ledger.summary());
    site.world.dir.disable_cleanup(!ledger.violations().is_empty());
    assert!(ledger.violations().is_empty(), "seed {seed}:\n{}", ledger.violations().join("\n"));
}
