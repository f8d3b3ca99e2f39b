//! The allocator of the `millpond` binary, and its settings. That of the C library kept half of what a loaded node had freed.
//!
//! The settings are in the binary, so that a build by `cargo install` has them as well. `MALLOC_CONF` in the environment changes them.

use std::ffi::{CStr, c_char};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// What is freed goes back to the system after two seconds, not ten. There is one arena for two cores, not eight, so a seal finds the
/// pages that the one before it freed on another thread. That saves both memory and page faults.
const SETTINGS: &CStr = c"dirty_decay_ms:2000,muzzy_decay_ms:0,narenas_ratio:0.5";

/// jemalloc reads its settings from here before `main`.
// SAFETY: jemalloc declares this name weakly as a `const char *`, and only reads it.
#[unsafe(export_name = "malloc_conf")]
pub static MALLOC_CONF: Option<&'static c_char> =
    // SAFETY: a `CStr` begins with at least one byte, and this one lives for ever.
    Some(unsafe { &*SETTINGS.as_ptr() });
