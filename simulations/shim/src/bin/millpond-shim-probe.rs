//! Test helper that prints the randomness and clock values that a process observes, one `name value` pair per line.
//!
//! Usage: `millpond-shim-probe free` or `millpond-shim-probe frozen SEED`. It is a separate binary because freezing cannot be undone.

use std::collections::HashMap;
use std::process::ExitCode;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["free"] => {}
        ["frozen", seed] => {
            let Ok(seed) = seed.parse() else { return ExitCode::from(2) };
            millpond_shim::freeze(seed);
        }
        _ => return ExitCode::from(2),
    }
    print_observations();
    ExitCode::SUCCESS
}

fn print_observations() {
    println!("effect {}", millpond_shim::is_active());
    println!("named {}", dlsym_finds_override());
    let map: HashMap<u32, ()> = (0..64).map(|key| (key, ())).collect();
    println!("order {:?}", map.keys().collect::<Vec<_>>());
    let elsewhere = std::thread::spawn(|| (0..64).collect::<std::collections::HashSet<u32>>());
    println!("elsewhere {:?}", elsewhere.join().expect("collecting numbers does not panic").iter().collect::<Vec<_>>());
    let began = Instant::now();
    let mut processor = cpu_time();
    // Spin until the CPU-time clock, which is never frozen, advances.
    let worked = (0..1_000_000).any(|_| std::mem::replace(&mut processor, cpu_time()) != processor);
    println!("processor {worked}");
    println!("elapsed {}", began.elapsed().as_nanos());
    println!("wall {}", wall());
    millpond_shim::set_now(millpond_shim::FROZEN_AT + 5);
    println!("set {} {}", began.elapsed().as_nanos(), wall());
    println!("calls {:?}", millpond_shim::calls());
}

/// Returns true if `dlsym` resolves `getrandom` to the shim's override. The `getrandom` crate looks it up this way.
fn dlsym_finds_override() -> bool {
    // SAFETY: the name is NUL-terminated, and the returned pointer is never called.
    let found = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"getrandom".as_ptr()) };
    std::ptr::eq(found, millpond_shim::getrandom as *const std::ffi::c_void)
}

fn wall() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos())
}

fn cpu_time() -> (i64, i64) {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is a valid `timespec` to write to.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    (time.tv_sec, time.tv_nsec)
}
