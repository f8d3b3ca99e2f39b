//! `millpond rules apply` and `millpond rules delete`: the commands that change rules.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use millpond_core::rules::file::parse_file;
use millpond_core::rules::spec::{GroupSpec, RuleSpec};

use super::client::RulesClient;
use super::files::{LoadedGroup, RuleFilesArgs};
use super::name_argument;
use super::text::{full_name, warn};
use crate::commands::{TenantScopedNodesArgs, pluralize};

/// Store the groups of rule files, replacing groups of the same name
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond rules apply api.yml
  millpond rules apply rules/ --prune --dry-run  show what would change
  millpond rules apply - --namespace api --tenant acme < api.yml

Nothing changes unless all files are valid. Then the groups are stored one by one, and --prune deletes last. If a request fails, the
command stops and lists what it has not applied. It is safe to run again.

A new group reads only the records that your credential may read. An updated group keeps its selector, and so do rules that this run
moves to a new group, unless you pass --selector. A rule that may come from a group with another selector gets a warning.

Exit codes: 0 success, 1 an invalid file or a failure, 2 usage error."#)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    files: RuleFilesArgs,
    /// Also delete the other groups of these files' namespaces
    #[arg(long)]
    prune: bool,
    /// Limit these groups to the streams of a selector, instead of the one that they have; '{}' means all that you may read
    #[arg(long, value_name = "SELECTOR")]
    selector: Option<String>,
    /// Print what would change, without changing it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

/// Delete a group, or all groups of a namespace
#[derive(Args, Debug)]
#[command(after_help = r#"Examples:
  millpond rules delete api errors  delete one group
  millpond rules delete api         delete all groups of the namespace

To keep a copy, first run `millpond rules list --yaml`.

Exit codes: 0 deleted, 1 it does not exist or a failure, 2 usage error."#)]
pub(crate) struct DeleteArgs {
    /// The namespace, from `millpond rules list`
    #[arg(value_parser = name_argument)]
    namespace: String,
    /// The group; defaults to all groups of the namespace
    #[arg(value_parser = name_argument)]
    group: Option<String>,
    #[command(flatten)]
    nodes: TenantScopedNodesArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Create,
    Update,
    Keep,
    Delete,
}

impl Change {
    const ALL: [Self; 4] = [Self::Create, Self::Update, Self::Keep, Self::Delete];

    fn word(self, is_dry_run: bool) -> &'static str {
        match (self, is_dry_run) {
            (Self::Create, false) => "created",
            (Self::Create, true) => "would create",
            (Self::Update, false) => "updated",
            (Self::Update, true) => "would update",
            (Self::Keep, _) => "unchanged",
            (Self::Delete, false) => "deleted",
            (Self::Delete, true) => "would delete",
        }
    }
}

/// A group's namespace and name.
type Key = (String, String);
type Groups = BTreeMap<Key, GroupSpec>;

#[derive(Debug)]
struct Step {
    change: Change,
    namespace: String,
    spec: GroupSpec,
    /// The rules that the group has so far.
    stored: Vec<RuleSpec>,
    /// The selector of the group from which a new one gets its rules.
    inherited: Option<String>,
}

impl Step {
    fn key(&self) -> Key {
        (self.namespace.clone(), self.spec.name.clone())
    }

    fn name(&self) -> String {
        full_name(&[&self.namespace, &self.spec.name])
    }

    /// Returns the rules that the group gains and those that it loses. An edited or renamed one stays.
    fn difference(&self) -> (Vec<&RuleSpec>, Vec<&RuleSpec>) {
        let (mut gained, mut lost) = match self.change {
            Change::Create | Change::Update => (Vec::from_iter(&self.spec.rules), Vec::from_iter(&self.stored)),
            Change::Delete => (Vec::new(), Vec::from_iter(&self.stored)),
            Change::Keep => Default::default(),
        };
        for wanted in [(false, false), (false, true), (true, false)] {
            gained.retain(|new| {
                lost.iter().position(|old| differences(old, new) == wanted).map(|at| lost.remove(at)).is_none()
            });
        }
        (gained, lost)
    }

    /// Makes the change, and returns the node's warnings.
    async fn run(&self, client: &RulesClient, select: Option<&str>) -> Result<Vec<String>> {
        match self.change {
            Change::Create | Change::Update => {
                client.put(&self.namespace, &self.spec, select.or(self.inherited.as_deref())).await
            }
            Change::Delete => client.delete(&self.namespace, Some(&self.spec.name)).await.map(|_| Vec::new()),
            Change::Keep => Ok(Vec::new()),
        }
    }
}

/// Says whether two rules have different queries, and different names.
fn differences(old: &RuleSpec, new: &RuleSpec) -> (bool, bool) {
    (old.query != new.query, old.name != new.name)
}

/// Groups that gain rules come before those that lose some, so that a failure does not leave a moved rule missing, or a second run without
/// its selector.
fn plan(wanted: Groups, mut stored: Groups) -> Vec<Step> {
    let mut steps = Vec::new();
    for (key, spec) in wanted {
        let (change, stored) = match stored.remove(&key) {
            None => (Change::Create, Vec::new()),
            Some(old) => (if old == spec { Change::Keep } else { Change::Update }, old.rules),
        };
        steps.push(Step { change, namespace: key.0, spec, stored, inherited: None });
    }
    steps.sort_by_cached_key(|step| {
        let (gained, lost) = step.difference();
        (step.change != Change::Create, !lost.is_empty(), gained.is_empty())
    });
    steps.extend(stored.into_iter().map(|((namespace, _), spec)| Step {
        change: Change::Delete,
        namespace,
        stored: spec.rules.clone(),
        spec,
        inherited: None,
    }));
    steps
}

/// Gives each new group the selector of the groups from which its rules move. Fails if a rule would otherwise read other streams, or if it
/// is unclear where one comes from. Returns what to tell the user.
fn keep_selectors(steps: &mut [Step], selectors: &BTreeMap<Key, String>, prune: bool) -> Result<Vec<String>> {
    let selector_of = |step: &Step| selectors.get(&step.key());
    let changes = Vec::from_iter(steps.iter().map(|step| (step, step.difference())));
    let leaving =
        Vec::from_iter(changes.iter().flat_map(|(step, (_, lost))| lost.iter().map(move |rule| (*step, *rule))));
    let (mut inherited, mut warnings) = (Vec::new(), Vec::new());
    for (new, (gained, _)) in &changes {
        let mut origins = BTreeMap::from_iter((new.change == Change::Update).then(|| (selector_of(new), *new)));
        for rule in gained {
            // Without --prune, a group that the files lack may just be in another file.
            let is_alike = |(old, it): &&(&Step, &RuleSpec)| match differences(it, rule) {
                (false, false) => prune || old.change != Change::Delete || new.change == Change::Create,
                (true, true) => false,
                _ => prune || old.change != Change::Delete,
            };
            let distance = |(old, it): &(&Step, &RuleSpec)| (differences(it, rule), old.namespace != new.namespace);
            let least = leaving.iter().filter(is_alike).map(distance).min();
            let closest = leaving.iter().filter(is_alike).filter(|it| Some(distance(it)) == least);
            origins.extend(closest.map(|(old, _)| (selector_of(old), *old)));
        }
        let names = || Vec::from_iter(origins.values().map(|old| old.name())).join(" and ");
        ensure!(
            origins.len() <= 1,
            "{} may have rules of {}, whose selectors differ; first apply it alone without --prune, and pass --selector, or --selector '{{}}' \
             for all streams",
            new.name(),
            names()
        );
        let selector = origins.keys().next().copied().flatten().filter(|_| new.change == Change::Create);
        warnings.extend(selector.map(|it| format!("{} gets rules of {}, and its selector {it}", new.name(), names())));
        inherited.push(selector.cloned());
    }
    steps.iter_mut().zip(inherited).for_each(|(step, selector)| step.inherited = selector);
    Ok(warnings)
}

/// Warns of each new or edited rule that has the name or the query of one in a group with another selector, from which it may have come.
fn warn_of_other_selectors(steps: &[Step], groups: &[(Key, &str, Vec<[&str; 2]>)]) -> Vec<String> {
    let losing = BTreeSet::from_iter(steps.iter().filter(|step| !step.difference().1.is_empty()).map(Step::key));
    let mut warnings = Vec::new();
    for step in steps.iter().filter(|step| matches!(step.change, Change::Create | Change::Update)) {
        let stored = groups.iter().find(|(key, ..)| *key == step.key()).map(|(_, selector, _)| *selector);
        let own = step.inherited.as_deref().or(stored).unwrap_or_default();
        let is_new = |new: &&RuleSpec| step.stored.iter().all(|old| differences(old, new) != (false, false));
        let texts = step.spec.rules.iter().filter(is_new).flat_map(|rule| [rule.name.as_str(), &rule.query]);
        let texts = BTreeSet::from_iter(texts);
        let may_be_renamed = |key: &Key| step.change == Change::Create && own.is_empty() && losing.contains(key);
        let others = groups.iter().filter(|(key, selector, rules)| {
            *selector != own && (rules.iter().flatten().any(|text| texts.contains(text)) || may_be_renamed(key))
        });
        warnings.extend(others.map(|((namespace, name), selector, _)| {
            let selector = if selector.is_empty() { "no selector".to_owned() } else { format!("the selector {selector}") };
            let (new, old) = (step.name(), full_name(&[namespace, name]));
            format!("{new} may not read the same streams as {old}, which has {selector}; if rules come from there, see --selector")
        }));
    }
    warnings
}

async fn prepare(args: &ApplyArgs) -> Result<(RulesClient, Vec<Step>)> {
    let (mut wanted, mut stored) = (Groups::new(), Groups::new());
    for LoadedGroup { namespace, spec } in args.files.load()? {
        let namespace = namespace.context("standard input has no `namespace:`; pass --namespace")?;
        wanted.insert((namespace, spec.name.clone()), spec);
    }
    let client = RulesClient::new(&args.nodes)?;
    for namespace in wanted.keys().map(|(namespace, _)| namespace).collect::<BTreeSet<_>>() {
        let groups = parse_file(&client.rule_file(Some(namespace)).await?)
            .with_context(|| format!("cannot read the stored groups of {}", full_name(&[namespace])))?;
        stored.extend(groups.into_iter().map(|group| ((namespace.clone(), group.spec.name.clone()), group.spec)));
    }
    let mut steps = plan(wanted, stored);
    let may_move =
        args.selector.is_none() && steps.iter().any(|it| matches!(it.change, Change::Create | Change::Update));
    let reports = if may_move { client.groups().await? } else { Vec::new() };
    let groups = Vec::from_iter(reports.iter().map(|group| {
        let rules = group.rules.iter().map(|rule| [rule.name.as_str(), &rule.query]).collect();
        ((group.file.clone(), group.name.clone()), group.selector.as_str(), rules)
    }));
    let limited = groups.iter().filter(|(_, selector, _)| !selector.is_empty());
    let selectors = BTreeMap::from_iter(limited.map(|(key, selector, _)| (key.clone(), (*selector).to_owned())));
    if !selectors.is_empty() {
        keep_selectors(&mut steps, &selectors, args.prune)?.iter().for_each(|warning| warn(warning));
    }
    steps.retain(|step| args.prune || step.change != Change::Delete);
    warn_of_other_selectors(&steps, &groups).iter().for_each(|warning| warn(warning));
    // A listing does not show selectors.
    let kept = steps.iter_mut().filter(|step| args.selector.is_some() && step.change == Change::Keep);
    kept.for_each(|step| step.change = Change::Update);
    Ok((client, steps))
}

pub(super) async fn apply(args: &ApplyArgs) -> Result<()> {
    let (client, steps) = prepare(args).await.context("nothing was changed")?;
    for (at, step) in steps.iter().enumerate() {
        let outcome = if args.dry_run { Ok(Vec::new()) } else { step.run(&client, args.selector.as_deref()).await };
        let warnings = outcome.with_context(|| report_rest(&steps, at, client.is_outcome_unknown()))?;
        let rules = pluralize(step.spec.rules.len() as u64, "rules");
        // A closed pipe must not end the command early, because it would then exit with 0.
        let _ = say!("{} {} ({rules})", step.change.word(args.dry_run), step.name());
        warnings.iter().for_each(|warning| warn(&format!("{}: {warning}", step.name())));
    }
    if args.dry_run {
        say!("nothing was changed, because of --dry-run")?;
    } else if steps.len() > 1 {
        let counts = Change::ALL.map(|change| (steps.iter().filter(|step| step.change == change).count(), change));
        let counts = counts.iter().filter(|(count, _)| *count > 0);
        let parts: Vec<_> = counts.map(|(count, change)| format!("{count} {}", change.word(false))).collect();
        say!("{}", parts.join(", "))?;
    }
    Ok(())
}

/// Lists the changes that remain after step `failed`, and returns a summary.
fn report_rest(steps: &[Step], failed: usize, is_unknown: bool) -> String {
    let is_change = |step: &&Step| step.change != Change::Keep;
    for (at, step) in steps[failed..].iter().filter(is_change).enumerate() {
        let not = if at == 0 && is_unknown { "possibly not" } else { "not" };
        eprintln!("{not} {}: {}", step.change.word(false), step.name());
    }
    let (done, all) = (steps[..failed].iter().filter(is_change).count(), steps.iter().filter(is_change).count());
    format!("stopped at {} after {done} of {}", steps[failed].name(), pluralize(all as u64, "changes"))
}

pub(super) async fn delete(DeleteArgs { namespace, group, nodes }: &DeleteArgs) -> Result<()> {
    let what = match group {
        Some(group) => format!("group {}", full_name(&[namespace, group])),
        None => format!("namespace {}", full_name(&[namespace])),
    };
    let existed = RulesClient::new(nodes)?.delete(namespace, group.as_deref()).await?;
    ensure!(existed, "the tenant has no {what}; see `millpond rules list`");
    Ok(say!("deleted {what}")?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the groups of rules that each have a group, a name and a query.
    fn groups(rules: &[[&str; 3]]) -> Groups {
        let mut groups = Groups::new();
        for [group, name, query] in rules.iter().map(|rule| rule.map(str::to_owned)) {
            let spec = GroupSpec { name: group.clone(), ..GroupSpec::default() };
            groups.entry(("n".to_owned(), group)).or_insert(spec).rules.push(RuleSpec {
                name,
                query,
                ..RuleSpec::default()
            });
        }
        groups
    }

    /// Returns the selectors that the steps inherit, and the warnings. The stored groups `a` and `b` have selectors.
    fn moved(wanted: &[[&str; 3]], stored: &[[&str; 3]], prune: bool) -> Result<(Vec<String>, Vec<String>)> {
        let mut steps = plan(groups(wanted), groups(stored));
        let selectors = ["a", "b"].map(|name| (("n".to_owned(), name.to_owned()), format!("t={name}")));
        let warnings = keep_selectors(&mut steps, &selectors.into(), prune)?;
        let inherited = steps.into_iter().filter_map(|step| Some(format!("{} {}", step.spec.name, step.inherited?)));
        Ok((inherited.collect(), warnings))
    }

    #[test]
    fn a_renamed_group_keeps_its_selector_with_or_without_prune() {
        for prune in [false, true] {
            let moved = moved(&[["c", "Errors", "x"], ["d", "Other", "y"]], &[["a", "Errors", "x"]], prune);
            assert_eq!(moved.unwrap().0, ["c t=a"]);
        }
    }

    #[test]
    fn a_new_rule_gets_a_warning_if_it_may_come_from_a_group_with_another_selector() {
        let stored = [(("n".to_owned(), "a".to_owned()), "t=a", vec![["E", "x"]])];
        let warnings = |rule, old: &[_]| warn_of_other_selectors(&plan(groups(&[rule]), groups(old)), &stored).len();
        assert_eq!(
            [["c", "E", "y"], ["c", "F", "x"], ["c", "F", "y"], ["a", "E", "y"]].map(|it| warnings(it, &[])),
            [1, 1, 0, 0]
        );
        assert_eq!(warnings(["c", "F", "y"], &[["a", "E", "x"]]), 1);
    }

    #[test]
    fn a_rule_that_moves_keeps_its_selector_or_is_refused() {
        let stored = [["a", "E", "x"], ["b", "E", "y"], ["all", "E", "z"]];
        let renamed = [["c", "E", "y"], ["d", "E", "x"], ["e", "E", "z"]];
        assert_eq!(moved(&renamed, &stored, true).unwrap().0, ["c t=b", "d t=a"]);
        for name in ["E", "Renamed"] {
            let split = moved(&[["a", "E", "x"], ["c", name, "y"]], &[["a", "E", "x"], ["a", "E", "y"]], false);
            assert_eq!(split.unwrap().0, ["c t=a"]);
        }
        let edited = moved(&[["a", "E", "v"], ["b", "E", "w"], ["c", "E", "u"]], &stored[..2], true);
        assert_eq!(edited.unwrap(), (Vec::new(), Vec::new()));
        let unclear = moved(&[["c", "E", "w"]], &stored[..2], true);
        let widened = moved(&[["all", "E", "x"]], &[["a", "E", "x"], ["all", "Other", "y"]], true);
        for outcome in [unclear, widened] {
            assert!(outcome.unwrap_err().to_string().contains("whose selectors differ"));
        }
    }

    #[test]
    fn groups_gain_rules_before_others_lose_them() {
        let wanted = groups(&[["b", "E", "x"], ["c", "E", "x"], ["c", "F", "y"], ["d", "E", "x"]]);
        let steps = plan(wanted, groups(&[["a", "E", "x"], ["b", "E", "x"], ["b", "F", "y"], ["c", "E", "x"]]));
        let changes = Vec::from_iter(steps.iter().map(|step| format!("{} {}", step.change.word(false), step.name())));
        assert_eq!(changes, ["created n/d", "updated n/c", "updated n/b", "deleted n/a"]);
    }
}
