//! Per-tenant and total concurrency limits. The lock is held only to update the counts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// Limits the concurrent queries or tails of each tenant by counting permits. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct TenantConcurrencyLimiter(Arc<Mutex<BTreeMap<Arc<str>, usize>>>);

/// A tenant's permit for one running query or tail, released on drop.
#[derive(Debug)]
pub(super) struct TenantPermit {
    quota: TenantConcurrencyLimiter,
    tenant: Arc<str>,
}

impl TenantConcurrencyLimiter {
    /// Acquires a permit, unless the tenant already holds `tenant_max` or all tenants together hold `total_max`. Requests without a tenant share one
    /// count.
    pub(super) fn try_acquire(
        &self,
        tenant: Option<&Arc<str>>,
        tenant_max: usize,
        total_max: usize,
    ) -> Option<TenantPermit> {
        let tenant = tenant.cloned().unwrap_or_default();
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if open.values().sum::<usize>() >= total_max || open.get(&tenant).is_some_and(|count| *count >= tenant_max) {
            return None;
        }
        *open.entry(tenant.clone()).or_default() += 1;
        Some(TenantPermit { quota: self.clone(), tenant })
    }
}

impl Drop for TenantPermit {
    fn drop(&mut self) {
        let mut open = self.quota.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        let (quota, tenant) = (TenantConcurrencyLimiter::default(), Arc::from("acme"));
        let mut open: Vec<TenantPermit> = (0..3).map(|_| quota.try_acquire(Some(&tenant), 3, 9).unwrap()).collect();
        assert!(quota.try_acquire(Some(&tenant), 3, 9).is_none());
        assert!(
            quota.try_acquire(Some(&Arc::from("other")), 3, 9).is_some() && quota.try_acquire(None, 3, 3).is_none()
        );
        open.pop();
        assert!(quota.try_acquire(Some(&tenant), 3, 9).is_some());
        drop(open);
        assert!(quota.0.lock().unwrap().is_empty());
    }
}
