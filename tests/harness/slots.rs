//! Limits how many tests run clusters at once. A cluster keeps several cores busy, and starved nodes miss their timeouts.

use std::num::NonZero;
use std::sync::{Condvar, Mutex};

static IN_USE: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

struct Slot;

impl Slot {
    fn wait() -> Self {
        let slots = (std::thread::available_parallelism().map_or(1, NonZero::get) / 2).max(4);
        *RELEASED.wait_while(IN_USE.lock().unwrap(), |in_use| *in_use >= slots).unwrap() += 1;
        Self
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        *IN_USE.lock().unwrap() -= 1;
        RELEASED.notify_one();
    }
}

/// Blocks until the calling test has a slot. Its thread keeps the slot until it exits, so a test can start several clusters.
pub fn acquire() {
    thread_local!(static SLOT: Slot = Slot::wait());
    SLOT.with(|_| {});
}
