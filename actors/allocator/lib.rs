//! Configures jemalloc as the allocator of the `millpond` binary. Under load, the C library's allocator retained half of the memory that a
//! node had freed.
//!
//! The settings are compiled in, so that `cargo install` builds have them too. The `MALLOC_CONF` environment variable overrides them.

use std::ffi::{CStr, c_char};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Returns freed memory to the system after two seconds instead of ten. Uses one arena per two cores instead of eight, so that writing a
/// segment reuses the pages freed after the previous one was written on another thread. This saves both memory and page faults.
const SETTINGS: &CStr = c"dirty_decay_ms:2000,muzzy_decay_ms:0,narenas_ratio:0.5";

/// jemalloc reads its settings from here before `main`.
// SAFETY: jemalloc declares this name weakly as a `const char *`, and only reads it.
#[unsafe(export_name = "malloc_conf")]
pub static MALLOC_CONF: Option<&'static c_char> =
    // SAFETY: a `CStr` has at least one byte, and this one is `'static`.
    Some(unsafe { &*SETTINGS.as_ptr() });
