//! Limits how many tests run clusters at once. A cluster keeps several cores busy, and starved nodes miss their timeouts. A single node has
//! no peer to time out, and its tests mostly wait, so it counts for less.

use std::cell::OnceCell;
use std::num::NonZero;
use std::sync::{Condvar, Mutex};

/// The slots that a test takes if it starts with several nodes.
const SLOTS_OF_CLUSTER: usize = 3;

static IN_USE: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();
/// Held while waiting, so that single nodes do not keep overtaking a cluster.
static TURN: Mutex<()> = Mutex::new(());

struct Slots(usize);

impl Slots {
    fn wait(wanted: usize) -> Self {
        let slots = SLOTS_OF_CLUSTER * (std::thread::available_parallelism().map_or(1, NonZero::get) / 2).max(4);
        let _turn = TURN.lock().unwrap();
        *RELEASED.wait_while(IN_USE.lock().unwrap(), |in_use| *in_use + wanted > slots).unwrap() += wanted;
        Self(wanted)
    }
}

impl Drop for Slots {
    fn drop(&mut self) {
        *IN_USE.lock().unwrap() -= self.0;
        RELEASED.notify_one();
    }
}

/// Blocks until the calling test has its slots. Its thread keeps them until it exits, so a test can start several clusters.
pub fn acquire(nodes: u64) {
    thread_local!(static HELD: OnceCell<Slots> = const { OnceCell::new() });
    HELD.with(|held| _ = held.get_or_init(|| Slots::wait(if nodes == 1 { 1 } else { SLOTS_OF_CLUSTER })));
}
