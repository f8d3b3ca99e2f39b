//! Makes randomness and clocks deterministic for simulations, by overriding libc's `getrandom` and `clock_gettime` at link time.
//!
//! After [`freeze`], the standard library's `RandomState`, `Instant` and `SystemTime`, and every crate that gets random bytes through libc,
//! depend only on the seed. Before it, both functions forward to the kernel.
//!
//! This is a fallback: simulated code should use its injected clock and random generator. [`calls`] counts the calls that bypassed them.
//! The shim cannot cover crates that make the system calls directly, or behaviour that depends on memory addresses (ASLR).
//!
//! All state is in atomics, because libc functions can be called before `main` and during thread exit, when thread-locals are unavailable.
//! Random values are assigned in call order, so they are only deterministic within one thread.
//!
//! The frozen time is decades ahead of the kernel's monotonic clock. A wait with a deadline computed from it, such as
//! `Condvar::wait_timeout`, never times out and only returns when notified.

#[cfg(not(target_os = "linux"))]
compile_error!("the shim only supports Linux");

pub mod allocations;

use std::ffi::{c_int, c_uint, c_void};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// The value of all clocks after [`freeze`], until [`set_now`] changes it: the start of 2026, in nanoseconds since the Unix epoch.
pub const FROZEN_AT: u64 = 1_767_225_600 * 1_000_000_000;

const NANOSECONDS: u64 = 1_000_000_000;
/// The splitmix64 state increment.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

static FROZEN: AtomicBool = AtomicBool::new(false);
static RANDOM: AtomicU64 = AtomicU64::new(0);
static NOW: AtomicU64 = AtomicU64::new(FROZEN_AT);
static RANDOM_CALLS: AtomicU64 = AtomicU64::new(0);
static CLOCK_CALLS: AtomicU64 = AtomicU64::new(0);

/// Number of calls to the overridden `getrandom` and `clock_gettime` since [`freeze`] made them deterministic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LibcCallCounts {
    /// Number of `getrandom` calls.
    pub random: u64,
    /// Number of `clock_gettime` calls that returned the fixed (frozen) time.
    pub clock: u64,
}

/// Seeds the random generator, sets the clocks to [`FROZEN_AT`] and resets the call counters. Can be called again to reseed.
///
/// `RandomState` generates its keys once per thread, so a thread that already has keys keeps them.
pub fn freeze(seed: u64) {
    RANDOM.store(seed, Ordering::SeqCst);
    NOW.store(FROZEN_AT, Ordering::SeqCst);
    RANDOM_CALLS.store(0, Ordering::SeqCst);
    CLOCK_CALLS.store(0, Ordering::SeqCst);
    FROZEN.store(true, Ordering::SeqCst);
}

/// Sets all frozen clocks, including `Instant`, in nanoseconds since the Unix epoch. Frozen clocks never advance otherwise.
pub fn set_now(nanoseconds: u64) {
    NOW.store(nanoseconds, Ordering::SeqCst);
}

/// Returns the number of `getrandom` and `clock_gettime` calls since [`freeze`] made them deterministic.
pub fn calls() -> LibcCallCounts {
    LibcCallCounts { random: RANDOM_CALLS.load(Ordering::SeqCst), clock: CLOCK_CALLS.load(Ordering::SeqCst) }
}

/// Returns true if [`freeze`] was called and the standard library's clocks return the fixed time. This detects a linker that dropped the
/// libc overrides. The clock reads of this check are not counted.
pub fn is_active() -> bool {
    let counted = calls();
    let now = NOW.load(Ordering::SeqCst);
    let still = Instant::now() == Instant::now();
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).is_ok_and(|since| since.as_nanos() == u128::from(now));
    CLOCK_CALLS.store(counted.clock, Ordering::SeqCst);
    FROZEN.load(Ordering::SeqCst) && still && wall
}

/// Returns the next eight random bytes (splitmix64).
fn next_random_bytes() -> [u8; 8] {
    let mut mixed = RANDOM.fetch_add(GAMMA, Ordering::SeqCst).wrapping_add(GAMMA);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31)).to_le_bytes()
}

/// Overrides libc's `getrandom`. Returns the number of bytes written, or -1 and sets `errno`.
///
/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut c_void, length: usize, flags: c_uint) -> isize {
    if !FROZEN.load(Ordering::SeqCst) {
        // SAFETY: the system call has the same contract as this function, which the caller upholds.
        let filled = unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, flags) };
        return filled as isize;
    }
    RANDOM_CALLS.fetch_add(1, Ordering::SeqCst);
    let mut filled = 0;
    while filled < length {
        let bytes = next_random_bytes();
        let part = bytes.len().min(length - filled);
        // SAFETY: `filled` is below `length`, so this stays within the buffer.
        let to = unsafe { buffer.cast::<u8>().add(filled) };
        // SAFETY: the `part` bytes at `to` are within the buffer, which cannot overlap the local `bytes`.
        unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, part) };
        filled += part;
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}

/// Overrides libc's `clock_gettime`. Returns 0, or -1 and sets `errno`. CPU-time clocks are never frozen.
///
/// # Safety
/// `time` must be valid for writes of a `timespec`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> c_int {
    let is_freezable = matches!(
        clock,
        libc::CLOCK_REALTIME
            | libc::CLOCK_REALTIME_COARSE
            | libc::CLOCK_MONOTONIC
            | libc::CLOCK_MONOTONIC_RAW
            | libc::CLOCK_MONOTONIC_COARSE
            | libc::CLOCK_BOOTTIME
            | libc::CLOCK_TAI
    );
    if !is_freezable || !FROZEN.load(Ordering::SeqCst) {
        // SAFETY: the system call has the same contract as this function, which the caller upholds.
        let outcome = unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) };
        return outcome as c_int;
    }
    CLOCK_CALLS.fetch_add(1, Ordering::SeqCst);
    let now = NOW.load(Ordering::SeqCst);
    let reading =
        libc::timespec { tv_sec: (now / NANOSECONDS) as libc::time_t, tv_nsec: (now % NANOSECONDS) as libc::c_long };
    // SAFETY: the caller guarantees that `time` is valid for writes.
    unsafe { time.write(reading) };
    0
}
