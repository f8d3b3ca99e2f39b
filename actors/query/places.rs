//! Per-tenant and total concurrency limits. The lock is held only to update the counts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Counts the permits held by each tenant. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Places(Arc<Mutex<BTreeMap<Arc<str>, usize>>>);

/// A permit, released on drop.
#[derive(Debug)]
pub(super) struct Taken {
    places: Places,
    tenant: Arc<str>,
}

impl Places {
    /// Acquires a permit, unless the tenant already holds `most` or all tenants together hold `of_all`. Requests without a tenant share one
    /// count.
    pub(super) fn take(&self, tenant: Option<&Arc<str>>, most: usize, of_all: usize) -> Option<Taken> {
        let tenant = tenant.cloned().unwrap_or_default();
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if open.values().sum::<usize>() >= of_all || open.get(&tenant).is_some_and(|count| *count >= most) {
            return None;
        }
        *open.entry(tenant.clone()).or_default() += 1;
        Some(Taken { places: self.clone(), tenant })
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        let mut open = self.places.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = open.get_mut(&self.tenant) {
            *count -= 1;
            if *count == 0 {
                open.remove(&self.tenant);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_limited_per_tenant_and_released_on_drop() {
        let (places, tenant) = (Places::default(), Arc::from("acme"));
        let mut open: Vec<Taken> = (0..3).map(|_| places.take(Some(&tenant), 3, 9).unwrap()).collect();
        assert!(places.take(Some(&tenant), 3, 9).is_none());
        assert!(places.take(Some(&Arc::from("other")), 3, 9).is_some() && places.take(None, 3, 3).is_none());
        open.pop();
        assert!(places.take(Some(&tenant), 3, 9).is_some());
        drop(open);
        assert!(places.0.lock().unwrap().is_empty());
    }
}
