//! Finds the predecessors of a group's new rules, and keeps what its removed rules leave to a successor.

use std::collections::BTreeSet;
use std::sync::Arc;

use millpond_core::cluster::{Catalogue, ClusterState};
use millpond_core::rules::lineage::{Likeness, Predecessor, Predecessors, RemovedRules};
use millpond_core::rules::rule::{Rule, RuleIdentity};
use millpond_core::rules::state::RuleState;
use millpond_core::rules::stored::{Checkpoint, OwnedGroup, StoredGroup, tenant_prefix};

use super::table::RuleTable;
use super::{AlertsHandle, RuleFailure};
use crate::metadata::catalogue::{CatalogueError, change_catalogue, update_catalogue};

impl AlertsHandle {
    /// Returns the rules that matter when `group` is replaced with `new`, or deleted.
    pub(super) async fn predecessors(
        &self,
        (catalogue, table): (&Catalogue, &RuleTable),
        group: &OwnedGroup,
        new: Option<&StoredGroup>,
    ) -> Result<Predecessors, CatalogueError> {
        let (tenant, now) = (&group.tenant, self.now());
        let rules = new.into_iter().flat_map(|new| new.group.spec.rules.iter().zip(&new.origins));
        let added = rules.filter(|(_, origin)| !table.rules.contains_key(&origin.id));
        let queries = BTreeSet::from_iter(added.map(|(rule, _)| Likeness::of(group, rule).query));
        let old = table.groups.get(&group.key()).into_iter().flat_map(|old| old.rules.iter());
        let removed = Vec::from_iter(old.filter(|rule| new.is_none_or(|new| !new.has_rule(&rule.identity.id))));
        let is_other = |rule: &&Arc<Rule>| {
            queries.contains(&rule.likeness.query) && removed.iter().all(|removed| !Arc::ptr_eq(removed, rule))
        };
        let others = Vec::from_iter(table.rules.values().filter(is_other));

        // An evaluator that does not answer is being replaced by one that begins at the checkpoint.
        let statuses = if removed.iter().chain(&others).all(|rule| rule.is_match_rule()) {
            Default::default()
        } else {
            self.fetch_statuses(Some(&[tenant.clone()].into())).await.unwrap_or_default()
        };
        let checkpoint = Checkpoint::stored(catalogue, Checkpoint::NAME)?;
        let describe = |rule: &&Arc<Rule>| {
            let (id, resumed) = (&rule.identity.id, checkpoint.resume(&rule.origin, 0));
            // An evaluator of 0.2.0 tells only its last attempt, but never waits for senders.
            let known = statuses.get(id).and_then(|it| it.progress.map(|(at, _)| at).or(it.last.map(|(at, _)| at)));
            let through = known.unwrap_or(resumed);
            let state = catalogue.get::<RuleState>(id)?.map(|stored| stored.value);
            Ok::<_, CatalogueError>(Predecessor::of(rule, state.as_ref(), through, now))
        };
        let mut earlier = Vec::new();
        for (name, ..) in catalogue.list::<RemovedRules>(&tenant_prefix(tenant)).filter(|_| !queries.is_empty()) {
            earlier.extend(catalogue.get::<RemovedRules>(name)?.into_iter().flat_map(|it| it.value.needed(now)));
        }
        Ok(Predecessors {
            removed: removed.iter().map(describe).collect::<Result<_, _>>()?,
            others: others.iter().map(describe).collect::<Result<_, _>>()?,
            earlier,
        })
    }

    /// This comes before the change of the group. If that then fails, the rules are preferred to their record.
    pub(super) async fn note_removed(&self, group: &OwnedGroup, removed: &[Predecessor]) -> Result<(), CatalogueError> {
        if removed.is_empty() {
            return Ok(());
        }
        let decide = async |cluster: Arc<ClusterState>| {
            let (catalogue, name) = (cluster.catalogue(), group.key());
            let earlier = catalogue.get::<RemovedRules>(&name)?.map(|stored| stored.value).unwrap_or_default();
            Ok(Some(catalogue.put(&name, &earlier.with(removed, self.now()))))
        };
        match update_catalogue(&self.context, self.context.state.cluster().current(), decide).await {
            // Rules can always be removed.
            Err(CatalogueError::Refused(why)) => {
                tracing::warn!(name: "removed_rules_forgotten", tenant = group.tenant, why, "rules that are added again will begin anew");
                Ok(())
            }
            outcome => outcome.map(drop),
        }
    }

    /// Returns when another match rule with this one's name may last have notified, because Alertmanager cannot tell them apart. One that
    /// still exists may do so at any time.
    pub(super) async fn notified_at(&self, catalogue: &Catalogue, rule: &Rule) -> Result<i64, RuleFailure> {
        let (table, RuleIdentity { id, tenant, name, .. }) = (self.table(catalogue).await?, &rule.identity);
        let mut others = table.rules.values().filter(|other| other.is_match_rule()).map(|other| &other.identity);
        if others.any(|other| other.id != *id && (&other.tenant, &other.name) == (tenant, name)) {
            return Ok(self.now());
        }
        let (catalogue, prefix, likeness) = (catalogue.clone(), tenant_prefix(tenant), rule.likeness);
        let find = move || {
            let mut last = None;
            for (name, ..) in catalogue.list::<RemovedRules>(&prefix) {
                last = last.max(catalogue.get::<RemovedRules>(name)?.and_then(|it| it.value.notified_at(likeness)));
            }
            Ok(last.unwrap_or(0))
        };
        self.compute(tenant, find).await?
    }

    /// Removes the records that no successor can use any more.
    pub(super) async fn forget_removed(&self, catalogue: &Catalogue) -> Result<(), CatalogueError> {
        for stored in catalogue.all::<RemovedRules>()? {
            let remove = stored.remove();
            if stored.value.needed(self.now()).next().is_none() {
                change_catalogue(&self.context, remove).await?;
            }
        }
        Ok(())
    }
}
