//! Limits the bytes per second that each tenant's rules handle, so that large ones leave the cores to other tenants.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use millpond_core::limits;
use tokio::time::{Instant, sleep_until};

use crate::runtime::supervision::lock_unpoisoned;
use crate::runtime::tenant_slots::TenantSlots;

#[derive(Debug)]
pub(super) struct Budget {
    turns: TenantSlots,
    /// When each tenant's earlier work is paid for.
    paid_at: Mutex<BTreeMap<String, Instant>>,
}

impl Default for Budget {
    fn default() -> Self {
        Self { turns: TenantSlots::new(1), paid_at: Mutex::default() }
    }
}

impl Budget {
    /// Waits until the tenant's earlier work is paid for, and then charges `bytes`. Small work is free, and never waits.
    pub(super) async fn spend(&self, tenant: &str, bytes: usize) {
        if bytes < limits::RULE_WORK_FREE_BYTES {
            return;
        }
        let _turn = self.turns.acquire(tenant).await;
        let paid_at = lock_unpoisoned(&self.paid_at).get(tenant).copied();
        if let Some(paid_at) = paid_at {
            sleep_until(paid_at).await;
        }
        let (now, cost) = (Instant::now(), Duration::from_millis((bytes / limits::RULE_WORK_BYTES_PER_MS) as u64));
        let mut tenants = lock_unpoisoned(&self.paid_at);
        tenants.retain(|_, paid_at| *paid_at > now);
        tenants.insert(tenant.to_owned(), now + cost);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_large_work_waits_and_only_for_that_of_its_own_tenant() {
        let (budget, began, second) = (Budget::default(), Instant::now(), 1_000 * limits::RULE_WORK_BYTES_PER_MS);
        for (tenant, bytes, seconds) in [
            ("noisy", 2 * second, 0),
            ("quiet", second, 0),
            ("noisy", limits::RULE_WORK_FREE_BYTES - 1, 0),
            ("noisy", second, 2),
            ("noisy", second, 3),
            ("quiet", second, 3),
        ] {
            budget.spend(tenant, bytes).await;
            assert_eq!(began.elapsed().as_secs(), seconds, "{tenant} {bytes}");
        }
    }
}
