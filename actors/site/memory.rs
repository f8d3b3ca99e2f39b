//! What requests and queries take of a node's memory. Each use has an account with its part of the plan, and charges bytes before
//! it takes them.
//!
//! A [`Charge`] gives its bytes back when it is dropped. So an error, a panic or a client that left costs nothing for ever. Nobody
//! waits here: where there is no room, the caller decides what to refuse.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use millpond::limits;
use millpond::memory::MemoryPlan;

/// The accounts of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Accounts {
    /// What each use may take.
    pub plan: MemoryPlan,
    /// Requests to store, until their outcome is known.
    pub requests: Account,
    /// Queries, until their answers are sent.
    pub queries: Account,
}

impl Accounts {
    /// Accounts to which nothing is charged.
    pub fn new(plan: MemoryPlan) -> Self {
        Self { plan, requests: Account::new(plan.requests), queries: Account::new(plan.queries) }
    }
}

impl Default for Accounts {
    /// Those of a node whose operator chose nothing.
    fn default() -> Self {
        Self::new(MemoryPlan::of(limits::MEMORY_BYTES))
    }
}

/// One part of the memory of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Account(Arc<Balance>);

#[derive(Debug)]
struct Balance {
    planned: u64,
    used: AtomicU64,
}

impl Account {
    /// An account of so many bytes.
    pub fn new(planned: u64) -> Self {
        Self(Arc::new(Balance { planned, used: AtomicU64::new(0) }))
    }

    /// The bytes that may be charged.
    pub fn planned(&self) -> u64 {
        self.0.planned
    }

    /// The bytes that are charged.
    pub fn used(&self) -> u64 {
        self.0.used.load(Ordering::Relaxed)
    }

    /// The bytes that may still be charged.
    pub fn left(&self) -> u64 {
        self.planned().saturating_sub(self.used())
    }

    /// Charges so many bytes; `None` where that is more than is left.
    pub fn charge(&self, bytes: u64) -> Option<Charge> {
        let mut charge = self.nothing();
        charge.grow(bytes).then_some(charge)
    }

    /// A charge of no bytes, which may grow.
    pub fn nothing(&self) -> Charge {
        Charge { account: self.clone(), bytes: 0 }
    }

    fn take(&self, bytes: u64) -> bool {
        let fits = |used: u64| used.checked_add(bytes).filter(|used| *used <= self.0.planned);
        self.0.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).is_ok()
    }
}

/// Bytes that are charged to an account until this is dropped.
#[derive(Debug)]
pub struct Charge {
    account: Account,
    bytes: u64,
}

impl Charge {
    /// How many they are.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The account that they are charged to.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// Charges so many more; `false` where that is more than is left, and then nothing changed.
    #[must_use]
    pub fn grow(&mut self, by: u64) -> bool {
        let fits = self.account.take(by);
        if fits {
            self.bytes += by;
        }
        fits
    }

    /// Counts so many from now on, also where that is more than was planned: they are there already.
    pub fn count(&mut self, bytes: u64) {
        self.shrink_to(bytes);
        self.account.0.used.fetch_add(bytes - self.bytes, Ordering::Relaxed);
        self.bytes = bytes;
    }

    /// Gives back what exceeds so many bytes.
    pub fn shrink_to(&mut self, bytes: u64) {
        let back = self.bytes.saturating_sub(bytes);
        self.account.0.used.fetch_sub(back, Ordering::Relaxed);
        self.bytes -= back;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_account_takes_no_more_than_its_part_and_gets_back_what_is_dropped() {
        let account = Account::new(100);
        let mut one = account.charge(60).unwrap();
        assert!(account.charge(41).is_none() && account.used() == 60);
        let other = account.charge(40).unwrap();
        assert!(!one.grow(1) && one.bytes() == 60);
        drop(other);
        assert!(one.grow(40) && account.used() == 100);
        one.shrink_to(200);
        assert_eq!(one.bytes(), 100);
        one.shrink_to(7);
        assert_eq!((one.bytes(), account.used()), (7, 7));
        drop(one);
        assert_eq!(account.used(), 0);
        assert!(account.charge(u64::MAX).is_none());
        let mut there = account.charge(0).unwrap();
        there.count(130);
        assert!(account.used() == 130 && account.charge(1).is_none());
        there.count(30);
        assert_eq!((there.bytes(), account.used()), (30, 30));
    }
}
