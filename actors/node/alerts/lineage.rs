//! Finds the predecessors of a group's new rules, and keeps what its removed rules leave to a successor.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use millpond_core::cluster::{Catalogue, ClusterCommand, ClusterState, UndecodableObject};
use millpond_core::id::{ClusterVersion, RaftIndex};
use millpond_core::rules::lineage::{Handover, Likeness, Predecessor, Predecessors, RemovedRules};
use millpond_core::rules::rule::{Rule, RuleIdentity};
use millpond_core::rules::state::{Ending, RuleState};
use millpond_core::rules::stored::{Checkpoint, OwnedGroup, StoredGroup, tenant_prefix};

use super::table::RuleTable;
use super::term::{Term, state_in};
use super::{AlertsHandle, RuleFailure};
use crate::metadata::catalogue::{CatalogueError, change_catalogue, update_catalogue};

/// The number of match rules whose end is stored concurrently.
const ENDINGS_AT_ONCE: usize = 8;

/// The rules that a change removes from a group.
pub(super) struct Removal {
    pub(super) rules: Vec<Predecessor>,
    /// See [`Ending::offsets`]. `None` while an older evaluator may run, which would ignore an ending.
    pub(super) ends: Option<Vec<u64>>,
}

fn removed_rules(catalogue: &Catalogue, tenant: &str) -> Result<Vec<RemovedRules>, UndecodableObject> {
    let prefix = tenant_prefix(tenant);
    let stored = catalogue.list::<RemovedRules>(&prefix).filter_map(|(name, ..)| catalogue.get(name).transpose());
    stored.map(|stored| Ok(stored?.value)).collect()
}

impl AlertsHandle {
    /// Returns the rules that matter when `group` is replaced with `new`, or deleted.
    pub(super) async fn predecessors(
        &self,
        (catalogue, table): (&Catalogue, &RuleTable),
        group: &OwnedGroup,
        new: Option<&StoredGroup>,
        ends: Option<&[u64]>,
    ) -> Result<Predecessors, CatalogueError> {
        let (tenant, now) = (&group.tenant, self.now());
        let rules = new.into_iter().flat_map(|new| new.group.spec.rules.iter().zip(&new.origins));
        let added = rules.filter(|(_, origin)| !table.rules.contains_key(&origin.id));
        let added = added.map(|(rule, _)| Likeness::of(group, rule));
        let (queries, alerts): (BTreeSet<_>, BTreeSet<_>) = added.map(|it| (it.query, it.alerts)).unzip();
        let old = table.groups.get(&group.key()).into_iter().flat_map(|old| old.rules.iter());
        let removed = Vec::from_iter(old.filter(|rule| new.is_none_or(|new| !new.has_rule(&rule.identity.id))));
        let is_other = |rule: &&Arc<Rule>| {
            (queries.contains(&rule.likeness.query) || alerts.contains(&rule.likeness.alerts))
                && removed.iter().all(|removed| !Arc::ptr_eq(removed, rule))
        };
        let others = Vec::from_iter(table.rules_of(tenant).filter(is_other));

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
            Ok::<_, CatalogueError>(Predecessor::of(rule, state.as_ref(), through, ends, now))
        };
        let earlier = if queries.is_empty() { Vec::new() } else { removed_rules(catalogue, tenant)? };
        let mut earlier = Vec::from_iter(earlier.into_iter().flat_map(|rules| rules.needed(now)));
        let is_active = |id: &String| matches!(catalogue.get::<RuleState>(id), Ok(Some(it)) if it.value.is_active());
        earlier
            .iter_mut()
            .for_each(|rule| rule.active.retain(|id| alerts.contains(&rule.likeness.alerts) && is_active(id)));
        Ok(Predecessors {
            removed: removed.iter().map(describe).collect::<Result<_, _>>()?,
            others: others.iter().map(describe).collect::<Result<_, _>>()?,
            earlier,
        })
    }

    /// Notes the rules that a change removes from `old`, and prepares the end of the match rules among them.
    ///
    /// This comes before the change of the group, so that a crash loses nothing.
    pub(super) async fn retire(
        &self,
        table: &RuleTable,
        (old, new): (&StoredGroup, Option<&StoredGroup>),
        Removal { rules, ends }: &Removal,
    ) -> Result<(), CatalogueError> {
        let prepare_end = async |group: StoredGroup| {
            let Some((rule, ends)) = table.rules.get(&group.origins[0].id).zip(ends.as_ref()) else { return Ok(()) };
            let ending = Ending { group, offsets: ends.clone(), at: self.now() };
            let decide = async |cluster: Arc<ClusterState>| {
                let (identity, ending) = (rule.identity.clone(), ending.clone());
                let edit = move || {
                    let mut stored = state_in(cluster.catalogue(), &identity)?;
                    stored.value.prepare_end(ending);
                    Ok(Some(stored.replace(&stored.value)))
                };
                let edited = self.compute(&old.group.tenant, edit).await;
                edited.map_err(|failure| CatalogueError::Refused(failure.to_string()))?
            };
            self.note(&old.group, decide).await
        };
        let mut endings = stream::iter(old.ended_by(new)).map(prepare_end).buffer_unordered(ENDINGS_AT_ONCE).boxed();
        while endings.try_next().await?.is_some() {}
        if rules.is_empty() {
            return Ok(());
        }
        let decide = async |cluster: Arc<ClusterState>| {
            let (catalogue, name) = (cluster.catalogue(), old.group.key());
            let earlier = catalogue.get::<RemovedRules>(&name)?.map(|stored| stored.value).unwrap_or_default();
            Ok(Some(catalogue.put(&name, &earlier.with(rules, self.now()))))
        };
        self.note(&old.group, decide).await
    }

    async fn note<F: Future<Output = Result<Option<ClusterCommand>, CatalogueError>>>(
        &self,
        group: &OwnedGroup,
        decide: impl FnMut(Arc<ClusterState>) -> F,
    ) -> Result<(), CatalogueError> {
        match update_catalogue(&self.context, self.context.state.cluster().current(), decide).await {
            // Rules can always be removed.
            Err(CatalogueError::Refused(why)) => {
                tracing::warn!(name: "removed_rules_forgotten", tenant = group.tenant, why, "removed rules may skip their last matches, and begin anew if they are added again");
                Ok(())
            }
            outcome => outcome.map(drop),
        }
    }

    /// Compiles a match rule that has been removed.
    pub(super) async fn ended_rule(&self, Ending { group, .. }: &Ending) -> Result<Rule, RuleFailure> {
        let own = group.clone();
        let rules = self.within_memory(&group.group.tenant, None, move || Rule::all_of(&own)).await;
        let rule = rules.map_err(|error| RuleFailure::Permanent(error.to_string()))?.pop();
        rule.ok_or_else(|| RuleFailure::Permanent("the state lacks its rule".to_owned()))
    }

    /// Returns when another match rule with this one's name may last have notified, because Alertmanager cannot tell them apart. One that
    /// still exists may do so at any time.
    pub(super) async fn notified_at(&self, catalogue: &Catalogue, rule: &Rule) -> Result<i64, RuleFailure> {
        let (table, RuleIdentity { id, tenant, name, .. }) = (self.table(catalogue).await?, &rule.identity);
        let mut others = table.rules_of(tenant).filter(|other| other.is_match_rule()).map(|other| &other.identity);
        if others.any(|other| other.id != *id && other.name == *name) {
            return Ok(self.now());
        }
        let (catalogue, own, likeness) = (catalogue.clone(), tenant.clone(), rule.likeness);
        let find = move || {
            Ok(removed_rules(&catalogue, &own)?.iter().filter_map(|it| it.notified_at(likeness)).max().unwrap_or(0))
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

impl Term {
    /// Returns the handover for which a rule waits. An older evaluator would notify of the alerts under another key.
    pub(super) fn handover<'r>(&self, rule: &'r Rule) -> Option<&'r Handover> {
        let handover = rule.origin.handover.as_ref().filter(|it| self.alerts.now() < it.until)?;
        let cluster = self.alerts.context.state.cluster().current();
        let is_possible =
            cluster.version() >= ClusterVersion::RECOVERY && !self.alerts.is_from_wrong_clock(rule.origin.since);
        let has_state = |id: &String| cluster.catalogue().version_of::<RuleState>(id) > RaftIndex(0);
        (is_possible && !has_state(&rule.identity.id) && handover.ids.iter().any(has_state)).then_some(handover)
    }

    /// Moves the state of a deleted rule to a rule that waits for it. Returns false if there is none.
    pub(super) async fn hand_over(&self, deleted: &RuleIdentity) -> Result<bool, RuleFailure> {
        let catalogue = self.catalogue();
        let table = self.alerts.table(&catalogue).await?;
        let waiting = table.rules_of(&deleted.tenant).filter_map(|rule| Some((rule, self.handover(rule)?)));
        let closest = waiting.filter(|(_, it)| it.ids.contains(&deleted.id)).min_by_key(|(_, it)| it.difference);
        let Some((heir, _)) = closest else { return Ok(false) };
        let (old, mut new) = (state_in(&catalogue, deleted)?, state_in(&catalogue, &heir.identity)?);
        new.value.rule = heir.identity.clone();
        let Some(moved) = old.value.moved_to(&new.value) else { return Ok(false) };
        self.commit::<RuleState>(&old.name, old.version, old.remove_into(&new, &moved)).await.map(|()| true)
    }
}
