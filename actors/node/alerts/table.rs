//! The rule groups of this node's cluster state, compiled once for the evaluator and all requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millpond_core::cluster::Catalogue;
use millpond_core::id::RaftIndex;
use millpond_core::rules::rule::Rule;
use millpond_core::rules::state::RuleState;
use millpond_core::rules::stored::{OwnedGroup, StoredGroup, tenant_prefix};

use super::{AlertsHandle, RuleFailure};
use crate::context::compiled::{CompileError, CompiledCache, ObjectKey, Room};

#[derive(Debug)]
pub struct CompiledGroup {
    pub(super) version: RaftIndex,
    pub owned: OwnedGroup,
    pub(super) rules: Arc<Vec<Arc<Rule>>>,
    /// Set if this node cannot compile it. It then has no rules, not even in `owned`, which may be what is too large.
    pub(super) error: Option<CompileError>,
    /// The ids of the rules that it would otherwise have.
    suspended: Vec<String>,
}

impl CompiledGroup {
    fn new(cache: &CompiledCache<Vec<Arc<Rule>>>, key: ObjectKey, mut stored: StoredGroup) -> Self {
        let version = RaftIndex(key.version);
        let compile = || Rule::all_of(&stored).map(|rules| rules.into_iter().map(Arc::new).collect());
        match cache.get_or_compile(key, Room::Stored, compile) {
            Ok(rules) => Self { version, owned: stored.group, rules, error: None, suspended: Vec::new() },
            Err(error) => {
                (stored.group.spec.rules, stored.group.spec.labels) = Default::default();
                let suspended = stored.origins.into_iter().map(|origin| origin.id).collect();
                Self { version, owned: stored.group, rules: Arc::default(), error: Some(error), suspended }
            }
        }
    }

    /// Tells its tenant why it is not evaluated.
    pub(super) fn warning(&self) -> Option<String> {
        let OwnedGroup { namespace, spec, .. } = &self.owned;
        let (name, error) = (&spec.name, self.error.as_ref()?);
        Some(format!(
            "the rule group {namespace}/{name} is not evaluated until it is replaced or others are deleted: {error}"
        ))
    }
}

#[derive(Debug, Default)]
pub struct RuleTable {
    pub(super) version: RaftIndex,
    /// By their names in the catalogue.
    pub groups: BTreeMap<String, Arc<CompiledGroup>>,
    /// By their ids.
    pub(super) rules: BTreeMap<String, Arc<Rule>>,
    /// The ids of the rules that cannot be compiled. They keep their states, unlike deleted ones.
    pub(super) suspended: BTreeSet<String>,
}

impl RuleTable {
    pub(super) fn rules_of<'a, 't>(&'a self, tenant: &'t str) -> impl Iterator<Item = &'a Arc<Rule>> + use<'a, 't> {
        let prefix = tenant_prefix(tenant);
        let rules = self.rules.range(prefix.clone()..).take_while(move |(id, _)| id.starts_with(&prefix));
        rules.map(|(_, rule)| rule).filter(move |rule| rule.identity.tenant == tenant)
    }

    /// Returns the rule itself, or if it is deleted, those that may have taken its place.
    pub(super) fn continuing(&self, state: &RuleState) -> Vec<&Arc<Rule>> {
        let stored = &state.rule;
        // A metric rule with another name has other alerts.
        let is_successor = |rule: &&Arc<Rule>| {
            rule.origin.is_successor_of(state) && (rule.is_match_rule() || rule.identity.name == stored.name)
        };
        let successors = || self.rules_of(&stored.tenant).filter(is_successor).collect();
        self.rules.get(&stored.id).map_or_else(successors, |rule| vec![rule])
    }

    /// Compiles only the groups that have changed, or that have room now.
    fn updated(&self, catalogue: &Catalogue, cache: &CompiledCache<Vec<Arc<Rule>>>) -> Result<Self, RuleFailure> {
        let mut table = Self { version: catalogue.version::<StoredGroup>(), ..Self::default() };
        cache.sweep(table.version, |name| catalogue.version_of::<StoredGroup>(name) > RaftIndex(0));
        for (name, version, _) in catalogue.list::<StoredGroup>("") {
            let key = |group: &OwnedGroup| ObjectKey {
                tenant: group.tenant.clone(),
                name: name.to_owned(),
                version: version.0,
            };
            let is_current = |group: &&Arc<CompiledGroup>| {
                group.version == version
                    && (group.error.is_none() || cache.get(&key(&group.owned), Room::Stored).is_some())
            };
            let group = match self.groups.get(name).filter(is_current) {
                Some(group) => Arc::clone(group),
                None => {
                    let stored = catalogue.get::<StoredGroup>(name)?.expect("the catalogue has listed it").value;
                    Arc::new(CompiledGroup::new(cache, key(&stored.group), stored))
                }
            };
            table.suspended.extend(group.suspended.iter().cloned());
            table.rules.extend(group.rules.iter().map(|rule| (rule.identity.id.clone(), Arc::clone(rule))));
            table.groups.insert(name.to_owned(), group);
        }
        Ok(table)
    }
}

impl AlertsHandle {
    /// Returns the rules of `catalogue`, or newer ones.
    pub(super) async fn table(&self, catalogue: &Catalogue) -> Result<Arc<RuleTable>, RuleFailure> {
        let mut table = self.table.lock().await;
        if table.version < catalogue.version::<StoredGroup>() {
            let (old, catalogue) = (Arc::clone(&table), catalogue.clone());
            let compiled = Arc::clone(&self.context.memory.compiled);
            *table = Arc::new(self.compute("", move || old.updated(&catalogue, &compiled.rules)).await??);
        }
        Ok(Arc::clone(&table))
    }
}
