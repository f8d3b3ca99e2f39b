//! Measures the memory that one thread allocates, so that a fuzz target can compare it with what was reserved.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;

thread_local! {
    /// The bytes that this thread has allocated and not freed since the measurement began, and their maximum. It has no destructor, so it
    /// is available while the thread exits.
    static BYTES: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
}

/// An allocator that counts what passes through it to another one.
#[derive(Debug)]
pub struct CountingAllocator<A>(pub A);

#[inline]
fn count(allocated: usize, freed: usize) {
    BYTES.with(|bytes| {
        let (before, peak) = bytes.get();
        let now = before.wrapping_add_unsigned(allocated).wrapping_sub_unsigned(freed);
        bytes.set((now, peak.max(now)));
    });
}

/// Runs `work`, and returns the most memory that it held at once. That is 0 unless a [`CountingAllocator`] is the global allocator.
pub fn peak_of<T>(work: impl FnOnce() -> T) -> (T, usize) {
    BYTES.set((0, 0));
    let result = work();
    (result, BYTES.get().1.unsigned_abs())
}

// SAFETY: every call is forwarded unchanged, and counting neither allocates nor panics.
unsafe impl<A: GlobalAlloc> GlobalAlloc for CountingAllocator<A> {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller has the same obligations.
        unsafe { self.0.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size(), 0);
        // SAFETY: the caller has the same obligations.
        unsafe { self.0.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(0, layout.size());
        // SAFETY: the caller has the same obligations.
        unsafe { self.0.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size, layout.size());
        // SAFETY: the caller has the same obligations.
        unsafe { self.0.realloc(pointer, layout, size) }
    }
}
