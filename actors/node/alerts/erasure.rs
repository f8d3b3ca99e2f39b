//! Erases what a delete request covers from the alerts and waiting notifications of its tenant.

use std::sync::Arc;

use millpond_core::cluster::{Catalogue, UndecodableObject};
use millpond_core::limits;
use millpond_core::query::deletion::Deletion;
use millpond_core::rules::state::RuleState;
use millpond_core::rules::stored::{StoredGroup, tenant_prefix};

use super::term::stored_bytes;
use crate::context::NodeContext;
use crate::metadata::catalogue::change_catalogue;

/// Returns true if rules may store history or samples in the tenant. A deleted rule does so as long as it has a state.
pub fn has_rules(catalogue: &Catalogue, tenant: &str) -> bool {
    let prefix = tenant_prefix(tenant);
    catalogue.list::<StoredGroup>(&prefix).next().is_some() || catalogue.list::<RuleState>(&prefix).next().is_some()
}

/// Returns a time that no alert of the tenant has begun after. Rules follow the median clock of the cluster, but that may have gone back.
pub async fn time_of_rules(context: &NodeContext, tenant: &str) -> i64 {
    let (cluster, prefix) = (context.state.cluster().current(), tenant_prefix(tenant));
    let is_small = stored_bytes(cluster.catalogue(), &prefix) < limits::RULE_WORK_FREE_BYTES;
    let find = move || {
        let catalogue = cluster.catalogue();
        // The erasure reports a state that cannot be decoded.
        let states = catalogue.list::<RuleState>(&prefix).filter_map(|(id, ..)| catalogue.get(id).ok()?);
        let latest = |RuleState { alerts, outbox, .. }| {
            let waiting = outbox.into_iter().flat_map(|it| it.transitions).map(|transition| transition.alert);
            alerts.into_iter().chain(waiting).map(|alert| alert.active_at).max()
        };
        states.filter_map(|stored| latest(stored.value)).max()
    };
    let latest = if is_small { find() } else { context.env.compute_for(tenant, find).await.flatten() };
    context.state.time().estimate(context.env.clock.now()).max(latest.unwrap_or(i64::MIN))
}

/// Succeeds once no state has anything that the request covers. It fails if the evaluator has changed one meanwhile.
pub async fn erase(context: &NodeContext, tenant: &str, deletion: Arc<Deletion>, now: i64) -> Result<(), String> {
    let (cluster, prefix) = (context.state.cluster().current(), tenant_prefix(tenant));
    if cluster.catalogue().list::<RuleState>(&prefix).next().is_none() {
        return Ok(());
    }
    let find = move || {
        let (catalogue, deletions, mut changes) = (cluster.catalogue(), [deletion], Vec::new());
        for (id, ..) in catalogue.list::<RuleState>(&prefix) {
            let mut stored = catalogue.get::<RuleState>(id)?.expect("the catalogue has listed it");
            changes.extend(stored.value.erase(&deletions, now).then(|| stored.replace(&stored.value)));
        }
        Ok::<_, UndecodableObject>(changes)
    };
    let changes = context.env.compute_for(tenant, find).await.ok_or("erasing alerts panicked")?;
    let mut outcome = Ok(());
    for change in changes.map_err(|error| error.to_string())? {
        outcome = change_catalogue(context, change).await.and(outcome);
    }
    outcome.map_err(|error| format!("cannot erase the records from alerts: {error}"))
}
