//! The rule groups of this node's cluster state, compiled once for the evaluator and all requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use millpond_core::cluster::Catalogue;
use millpond_core::id::RaftIndex;
use millpond_core::rules::rule::Rule;
use millpond_core::rules::stored::{OwnedGroup, StoredGroup};

use super::{AlertsHandle, RuleFailure};

#[derive(Debug)]
pub struct CompiledGroup {
    pub(super) version: RaftIndex,
    pub owned: OwnedGroup,
    pub(super) rules: Vec<Arc<Rule>>,
}

#[derive(Debug, Default)]
pub struct RuleTable {
    pub(super) version: RaftIndex,
    /// By their names in the catalogue.
    pub groups: BTreeMap<String, Arc<CompiledGroup>>,
    /// By their ids.
    pub(super) rules: BTreeMap<String, Arc<Rule>>,
}

impl RuleTable {
    /// Compiles only the groups that have changed.
    fn updated(&self, catalogue: &Catalogue) -> Result<Self, RuleFailure> {
        let mut table = Self { version: catalogue.version::<StoredGroup>(), ..Self::default() };
        for (name, version, _) in catalogue.list::<StoredGroup>("") {
            let group = match self.groups.get(name).filter(|group| group.version == version) {
                Some(group) => Arc::clone(group),
                None => {
                    let stored = catalogue.get::<StoredGroup>(name)?.expect("the catalogue has listed it").value;
                    let invalid = |why| {
                        RuleFailure::Transient(format!(
                            "cannot compile the rule group {name} ({why}); upgrade this node"
                        ))
                    };
                    let rules = Rule::all_of(&stored).map_err(invalid)?.into_iter().map(Arc::new).collect();
                    Arc::new(CompiledGroup { version, owned: stored.group, rules })
                }
            };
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
            *table = Arc::new(self.compute(move || old.updated(&catalogue)).await??);
        }
        Ok(Arc::clone(&table))
    }
}
