//! Lets each tenant do a few things of one kind at once. Its others wait in a queue of their own.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::supervision::lock_unpoisoned;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct TenantSlots {
    per_tenant: usize,
    tenants: Arc<Mutex<BTreeMap<String, Weak<Semaphore>>>>,
}

impl TenantSlots {
    pub fn new(per_tenant: usize) -> Self {
        Self { per_tenant, tenants: Arc::default() }
    }

    pub async fn acquire(&self, tenant: &str) -> OwnedSemaphorePermit {
        self.semaphore(tenant).acquire_owned().await.expect("the semaphore is never closed")
    }

    fn semaphore(&self, tenant: &str) -> Arc<Semaphore> {
        let mut tenants = lock_unpoisoned(&self.tenants);
        tenants.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let semaphore = Arc::new(Semaphore::new(self.per_tenant));
            tenants.retain(|_, other| other.strong_count() > 0);
            tenants.insert(tenant.to_owned(), Arc::downgrade(&semaphore));
            semaphore
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_tenant_waits_only_for_its_own_slots() {
        let slots = TenantSlots::new(1);
        let held = slots.acquire("noisy").now_or_never().unwrap();
        assert!(slots.acquire("noisy").now_or_never().is_none() && slots.acquire("quiet").now_or_never().is_some());
        drop(held);
        assert!(slots.acquire("noisy").now_or_never().is_some());
        assert_eq!(slots.tenants.lock().unwrap().len(), 1);
    }
}
