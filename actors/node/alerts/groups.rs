//! Lists, stores and deletes rule groups, on whichever node receives the request.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use millpond_api::config::{ConfigProblem, ProblemEffect, ProblemSubject};
use millpond_core::access::{StreamScope, tenant_share};
use millpond_core::cluster::{ClusterCommand, ClusterState};
use millpond_core::config::AlertSettings;
use millpond_core::id::ClusterVersion;
use millpond_core::limits;
use millpond_core::matcher::Matcher;
use millpond_core::rules::records::early_readers;
use millpond_core::rules::rule::{Rule, RuleQuery};
use millpond_core::rules::spec::RuleSpec;
use millpond_core::rules::stored::{self, OwnedGroup, StoredGroup};

use super::lineage::Removal;
use super::report::time;
use super::table::{CompiledGroup, RuleTable};
use super::{AlertsHandle, RuleFailure};
use crate::context::compiled::{CompileError, ObjectKey, Room};
use crate::metadata::catalogue::{CatalogueError, update_catalogue};
use crate::runtime::supervision::lock_unpoisoned;

#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    #[error("{0}")]
    Invalid(String),
    #[error("rules are available after `millpond upgrade finish`")]
    UpgradeUnfinished,
    #[error("a group of this name exists")]
    Exists,
    #[error("a group of this name belongs to an author with another selector; choose another name or namespace")]
    OtherAuthor,
    #[error("{0}")]
    Unavailable(String),
}

impl From<RuleFailure> for GroupError {
    fn from(failure: RuleFailure) -> Self {
        Self::Unavailable(failure.to_string())
    }
}

impl From<CompileError> for GroupError {
    fn from(error: CompileError) -> Self {
        match error {
            CompileError::Invalid(why) => Self::Invalid(why),
            CompileError::TooLarge { .. } => Self::Invalid(format!("the group is too large, because {error}")),
            CompileError::Panicked => Self::Unavailable(error.to_string()),
        }
    }
}

impl From<CatalogueError> for GroupError {
    fn from(error: CatalogueError) -> Self {
        if let CatalogueError::Refused(why) = error { Self::Invalid(why) } else { Self::Unavailable(error.to_string()) }
    }
}

/// How a group is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PutMode {
    Replace,
    /// Like `Replace`, but an existing group also gets the new selector.
    ReplaceSelector,
    /// An existing group is kept.
    Create,
    /// Like `Create`, but the group may name receivers that are not configured yet, and exceed its tenant's quota.
    Restore,
}

/// The groups that a caller may see.
#[derive(Clone, Debug)]
pub struct GroupVisibility {
    /// `None` means all tenants.
    pub tenants: Option<BTreeSet<String>>,
    pub selector: Vec<Matcher>,
}

impl GroupVisibility {
    pub(super) fn groups(&self, table: &RuleTable) -> Vec<Arc<CompiledGroup>> {
        let includes = |group: &OwnedGroup| {
            self.tenants.as_ref().is_none_or(|tenants| tenants.contains(&group.tenant))
                && StreamScope(&self.selector).includes(&group.selector)
        };
        let mut groups: Vec<_> = table.groups.values().filter(|group| includes(&group.owned)).cloned().collect();
        groups.sort_by_cached_key(|group| {
            (group.owned.tenant.clone(), group.owned.namespace.clone(), group.owned.spec.name.clone())
        });
        groups
    }
}

impl AlertsHandle {
    pub(super) async fn current_rules(&self) -> Result<(Arc<ClusterState>, Arc<RuleTable>), GroupError> {
        let cluster = self.context.current_cluster().await.map_err(CatalogueError::from)?;
        let table = self.table(cluster.catalogue()).await?;
        Ok((cluster, table))
    }

    /// Returns the visible groups, sorted by tenant, namespace and name.
    pub async fn groups(&self, visibility: &GroupVisibility) -> Result<Vec<Arc<CompiledGroup>>, GroupError> {
        Ok(visibility.groups(&self.current_rules().await?.1))
    }

    /// Runs work that compiles a group, and stops it when it needs more than the tenant has left without the group `name`. Without a
    /// name, it may take as much as a tenant can have.
    pub(super) async fn within_memory<T: Send + 'static, E: ToString>(
        &self,
        tenant: &str,
        name: Option<String>,
        compile: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, GroupError> {
        let (key, compiled) = (
            ObjectKey { tenant: tenant.to_owned(), name: name.clone().unwrap_or_default(), version: 0 },
            Arc::clone(&self.context.memory.compiled),
        );
        let room = if name.is_some() { Room::New } else { Room::Alone };
        Ok(self.compute(tenant, move || compiled.rules.measure(&key, room, compile)).await??.0)
    }

    /// Stores a valid group, and returns warnings for its author. A group that exists keeps its selector, because its receivers may not be
    /// meant to see more. `caller` is the caller's selector.
    pub async fn put_group(
        &self,
        group: OwnedGroup,
        caller: &[Matcher],
        mode: PutMode,
    ) -> Result<Vec<String>, GroupError> {
        let mut warnings = self.check_receivers(&group, mode)?;
        let _admission = self.context.memory.compiled.admission.acquire(&group.tenant).await;
        let (key, spec) = (group.key(), group.spec.clone());
        let is_upgrading = self.context.state.cluster().version() < ClusterVersion::RECOVERY;
        let kinds = self.compute(&group.tenant, move || {
            let queries: Vec<_> = spec.rules.iter().map(RuleQuery::parse).collect();
            let is_match = queries.iter().map(|query| matches!(query, Ok(RuleQuery::Match { .. })));
            let mut valid =
                queries.iter().zip(&spec.rules).filter_map(|(query, rule)| Some((query.as_ref().ok()?, rule)));
            let too_new =
                is_upgrading.then(|| valid.find_map(|(query, rule)| query.check_for_older_nodes(rule).err())).flatten();
            (is_match.collect::<Vec<_>>(), too_new)
        });
        let (is_match, too_new) = kinds.await?;
        let kept = Mutex::new(Vec::new());
        let decide = async |cluster: Arc<ClusterState>| {
            let table = self.table(cluster.catalogue()).await?;
            if cluster.version() < ClusterVersion::ALERTS {
                return Err(GroupError::UpgradeUnfinished);
            }
            if let Some(error) = too_new.as_ref().filter(|_| cluster.version() < ClusterVersion::RECOVERY) {
                return Err(GroupError::Invalid(error.to_string()));
            }
            let old = cluster.catalogue().get::<StoredGroup>(&key).map_err(RuleFailure::from)?;
            match old.as_ref().map(|old| &old.value.group) {
                Some(old) if !StreamScope(caller).includes(&old.selector) => return Err(GroupError::OtherAuthor),
                Some(old) if *old == group => return Ok(None),
                Some(_) if matches!(mode, PutMode::Create | PutMode::Restore) => return Err(GroupError::Exists),
                Some(_) | None => check_room(&table, &group, mode)?,
            }
            let selector = old
                .as_ref()
                .filter(|_| mode != PutMode::ReplaceSelector)
                .map_or(&group.selector, |old| &old.value.group.selector)
                .clone();
            let (owned, before) = (OwnedGroup { selector, ..group.clone() }, old.as_ref().map(|old| &old.value));
            let (new, removal) = self.prepare(&owned, before, &is_match, (&cluster, &table)).await?;
            *lock_unpoisoned(&kept) = describe_kept(&group, &new, &table, self.now());
            let command =
                old.as_ref().map_or_else(|| ClusterCommand::create_object(&key, &new), |old| old.replace(&new));
            if mode == PutMode::Restore {
                return Ok(Some(command));
            }
            let compile = move || Rule::all_of(&new).map(|_| new);
            let new = self.within_memory(&group.tenant, Some(key.clone()), compile).await?;
            if let Some(before) = before {
                self.retire(&table, (before, Some(&new)), &removal).await?;
            }
            Ok(Some(cluster.within_quota([group.tenant.clone()], command)))
        };
        update_catalogue(&self.context, self.current_rules().await?.0, decide).await?;
        if mode == PutMode::Restore {
            warnings.extend(self.current_rules().await?.1.groups.get(&key).and_then(|stored| stored.warning()));
        }
        warnings.append(&mut lock_unpoisoned(&kept));
        warnings.extend(self.early_readers_beside(&group, caller).await.into_iter().flatten());
        Ok(warnings)
    }

    /// Returns the warnings of [`early_readers`] about a group that is stored, so a failure only leaves them out.
    async fn early_readers_beside(&self, group: &OwnedGroup, caller: &[Matcher]) -> Option<BTreeSet<String>> {
        let reads_or_records = |rule: &RuleSpec| rule.is_recording || rule.query.contains("metric");
        group.spec.rules.iter().find(|rule| reads_or_records(rule))?;
        let table = self.current_rules().await.ok()?.1;
        let rules = Vec::from_iter(table.rules_of(&group.tenant).map(Arc::as_ref));
        let visible = rules.iter().copied().filter(|it| StreamScope(caller).includes(&it.identity.selector));
        Some(early_readers(visible, |it| {
            (&it.identity.namespace, &it.identity.group) == (&group.namespace, &group.spec.name)
        }))
    }

    /// Returns the group to store, and the rules that it removes.
    async fn prepare(
        &self,
        group: &OwnedGroup,
        old: Option<&StoredGroup>,
        is_match: &[bool],
        (cluster, table): (&ClusterState, &RuleTable),
    ) -> Result<(StoredGroup, Removal), GroupError> {
        let now = self.now();
        let mut new = StoredGroup::new(group.clone(), old, now, is_match.iter().map(|is| is.then(Vec::new)).collect());
        if let Some(old) = old.filter(|_| has_endings(cluster)) {
            new.renew_edited(old, now);
        }
        let is_adding = new.origins.iter().any(|origin| origin.offsets.as_ref().is_some_and(Vec::is_empty));
        let ends = self.ends_for_change(is_adding, old, Some(&new)).await?;
        let added = new.origins.iter_mut().filter_map(|origin| origin.offsets.as_mut().filter(|it| it.is_empty()));
        added.for_each(|offsets| offsets.clone_from(&ends));
        let ends = has_endings(cluster).then_some(ends);
        let predecessors = self.predecessors((cluster.catalogue(), table), group, Some(&new), ends.as_deref()).await?;
        let (old, is_upgrading) = (old.cloned(), cluster.version() < ClusterVersion::RECOVERY);
        let take_over = move || {
            new.take_over(old.as_ref(), &predecessors);
            // An older evaluator would not note that it has used the new offset, so a later one would shift the rule again.
            new.origins.iter_mut().filter(|_| is_upgrading).for_each(|origin| origin.queried = None);
            (new, predecessors.removed)
        };
        let (new, rules) = self.compute(&group.tenant, take_over).await?;
        // A backup holds the group as YAML, which a restore must be able to read.
        if !stored::fits(&new) || group.spec.to_yaml().len() > limits::RULE_GROUP_BYTES_MAX {
            return Err(GroupError::Invalid(
                "the group is too large to store; split it into several groups".to_owned(),
            ));
        }
        Ok((new, Removal { rules, ends }))
    }

    /// Returns the offsets at which the match rules of a change begin and end. Only a new one needs every shard, so other changes also work
    /// while one is unavailable.
    async fn ends_for_change(
        &self,
        is_adding: bool,
        old: Option<&StoredGroup>,
        new: Option<&StoredGroup>,
    ) -> Result<Vec<u64>, GroupError> {
        if !is_adding && old.is_none_or(|old| old.ended_by(new).next().is_none()) {
            return Ok(Vec::new());
        }
        let known = |end: Result<u64, _>| if is_adding { end } else { Ok(end.unwrap_or(u64::MAX)) };
        let ends = self.queries.shard_ends().await.and_then(|ends| ends.into_iter().map(known).collect());
        ends.map_err(|error| GroupError::Unavailable(format!("a new match rule or query needs every shard: {error}")))
    }

    fn check_receivers(
        &self,
        OwnedGroup { tenant, spec, .. }: &OwnedGroup,
        mode: PutMode,
    ) -> Result<Vec<String>, GroupError> {
        let settings = &self.context.config().cluster.alerts;
        let known: Vec<_> = settings.receivers_of(tenant).map(|receiver| receiver.name.as_str()).collect();
        let mut named = spec.receivers.iter().chain(spec.rules.iter().flat_map(|rule| &rule.receivers));
        if let Some(name) = named.find(|name| !known.contains(&name.as_str())) {
            let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
            let why = format!(
                "`{name}` is not one of this tenant's receivers ({known}); an operator adds them to the cluster file"
            );
            return if mode == PutMode::Restore { Ok(vec![why]) } else { Err(GroupError::Invalid(why)) };
        }
        let uses_default =
            spec.receivers.is_empty() && spec.rules.iter().any(|rule| !rule.is_recording && rule.receivers.is_empty());
        let silent = "this tenant has no default receiver, so these alerts notify nobody; see [[alerts.receivers]] in the cluster file";
        Ok((uses_default && settings.selected(tenant, &[]).is_empty()).then(|| silent.to_owned()).into_iter().collect())
    }

    /// Returns a warning if rules name receivers that this node's configuration lacks.
    pub async fn receivers_warning(&self) -> Option<ConfigProblem> {
        let catalogue = self.context.state.cluster().current().catalogue().clone();
        let (table, config) = (self.table(&catalogue).await.ok()?, self.context.config());
        let missing = missing_receivers(table.rules.values(), &config.cluster.alerts)?;
        Some(ConfigProblem {
            effect: ProblemEffect::Warning,
            subject: ProblemSubject::Settings,
            problem: missing,
            action: "Add them to the cluster file, or change the rules.".to_owned(),
        })
    }

    /// Deletes a group. Its firing alerts resolve.
    pub async fn delete_group(&self, group: &OwnedGroup, selector: &[Matcher]) -> Result<(), GroupError> {
        let decide = async |cluster: Arc<ClusterState>| {
            let stored = cluster.catalogue().get::<StoredGroup>(&group.key()).map_err(RuleFailure::from)?;
            let Some(stored) = stored else { return Ok(None) };
            if !StreamScope(selector).includes(&stored.value.group.selector) {
                return Err(GroupError::OtherAuthor);
            }
            let table = self.table(cluster.catalogue()).await?;
            let ends = self.ends_for_change(false, Some(&stored.value), None).await?;
            let ends = has_endings(&cluster).then_some(ends);
            let rules = self.predecessors((cluster.catalogue(), &table), group, None, ends.as_deref()).await?.removed;
            self.retire(&table, (&stored.value, None), &Removal { rules, ends }).await?;
            Ok(Some(stored.remove()))
        };
        let cluster = self.context.state.cluster().current();
        update_catalogue(&self.context, cluster, decide).await.map(drop)
    }
}

/// Returns true if every node lets a removed match rule notify of its last matches.
fn has_endings(cluster: &ClusterState) -> bool {
    cluster.version() >= ClusterVersion::RECOVERY
}

/// Describes the receivers that alerting rules name, and that are not configured for their tenants.
pub(super) fn missing_receivers<'a>(
    rules: impl Iterator<Item = &'a Arc<Rule>>,
    settings: &AlertSettings,
) -> Option<String> {
    let missing = rules.map(|rule| &rule.identity).filter(|rule| !rule.is_recording).flat_map(|rule| {
        rule.receivers.iter().map(String::as_str).filter(|name| settings.receiver(&rule.tenant, name).is_none())
    });
    let names = Vec::from_iter(BTreeSet::from_iter(missing)).join(", ");
    (!names.is_empty()).then(|| {
        format!("rules name receivers that are not configured ({names}); a rule without another notifies the default ones, if any")
    })
}

/// Returns warnings about what the group that is stored for `wanted` keeps of earlier rules.
fn describe_kept(wanted: &OwnedGroup, new: &StoredGroup, table: &RuleTable, now: i64) -> Vec<String> {
    let narrower = "the group keeps its selector, which is narrower than yours; to change that, use `millpond rules apply --selector`";
    let is_narrower = !StreamScope(&new.group.selector).includes(&wanted.selector);
    let rules = new.group.spec.rules.iter().zip(&new.origins);
    let silenced = rules.filter(|(_, origin)| !table.rules.contains_key(&origin.id)).filter_map(|(rule, origin)| {
        let (name, until) = (&rule.name, time(origin.silence.filter(|silence| silence.covers(now))?.until));
        Some(format!("{name} is silenced until {until}, like the rule that it continues; see `millpond rules silence`"))
    });
    is_narrower.then(|| narrower.to_owned()).into_iter().chain(silenced).collect()
}

fn check_room(table: &RuleTable, group: &OwnedGroup, mode: PutMode) -> Result<(), GroupError> {
    let key = group.key();
    // An empty group also takes a place in the catalogue.
    let size = |group: &OwnedGroup| group.spec.rules.len().max(1);
    let others = || table.groups.iter().filter(|(name, _)| **name != key).map(|(_, other)| &other.owned);
    let of_tenant: usize = others().filter(|other| other.tenant == group.tenant).map(size).sum();
    let rest = others().map(size).sum::<usize>() - of_tenant;
    let share = if mode == PutMode::Restore {
        limits::RULES_MAX.saturating_sub(rest) as u64
    } else {
        tenant_share(limits::RULES_MAX as u64, rest as u64)
    };
    let before = table.groups.get(&key).map_or(0, |old| size(&old.owned));
    for (owner, max) in [("a tenant", limits::RULES_PER_TENANT_MAX as u64), ("beside the others, this tenant", share)] {
        if size(group) > before && (of_tenant + size(group)) as u64 > max {
            return Err(GroupError::Invalid(format!("{owner} may have at most {max} rules; delete some first")));
        }
    }
    Ok(())
}
