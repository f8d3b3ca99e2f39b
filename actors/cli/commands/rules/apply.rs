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

A new group reads only the records that your credential may read. An updated group keeps its selector, and so do rules that move
between these groups, unless you pass --selector.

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

/// Groups by their namespace and name.
type Groups = BTreeMap<(String, String), GroupSpec>;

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
    fn name(&self) -> String {
        full_name(&[&self.namespace, &self.spec.name])
    }

    /// Returns the rules that the group gains and those that it loses.
    fn difference(&self) -> [Vec<&RuleSpec>; 2] {
        let wanted = if self.change == Change::Delete { &[][..] } else { &self.spec.rules };
        [(wanted, &self.stored[..]), (&self.stored, wanted)].map(|(all, others)| {
            let names = BTreeSet::from_iter(others.iter().map(|rule| &rule.name));
            all.iter().filter(|rule| !names.contains(&rule.name)).collect()
        })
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

/// Deletions come last, so that a failure cannot leave a renamed group missing.
fn plan(wanted: Groups, mut stored: Groups, prune: bool) -> Vec<Step> {
    let mut steps = Vec::new();
    for (key, spec) in wanted {
        let (change, stored) = match stored.remove(&key) {
            None => (Change::Create, Vec::new()),
            Some(old) => (if old == spec { Change::Keep } else { Change::Update }, old.rules),
        };
        steps.push(Step { change, namespace: key.0, spec, stored, inherited: None });
    }
    if prune {
        steps.extend(stored.into_iter().map(|((namespace, _), spec)| Step {
            change: Change::Delete,
            namespace,
            stored: spec.rules.clone(),
            spec,
            inherited: None,
        }));
    }
    steps
}

/// Gives each new group the selector of the groups from which its rules move. Fails if a rule would otherwise read other streams, or if it
/// is unclear where one comes from. Returns what to tell the user.
fn keep_selectors(steps: &mut [Step], selectors: &BTreeMap<(String, String), String>) -> Result<Vec<String>> {
    let selector_of = |step: &Step| selectors.get(&(step.namespace.clone(), step.spec.name.clone()));
    let mut leaving = BTreeMap::<&str, Vec<(&Step, &RuleSpec)>>::new();
    for step in steps.iter() {
        let [_, lost] = step.difference();
        lost.into_iter().for_each(|rule| leaving.entry(&rule.name).or_default().push((step, rule)));
    }
    let (mut inherited, mut warnings) = (Vec::new(), Vec::new());
    for new in steps.iter() {
        let mut origins = BTreeMap::from_iter((new.change == Change::Update).then(|| (selector_of(new), new)));
        let [gained, _] = new.difference();
        for rule in gained {
            let namesakes = leaving.get(rule.name.as_str()).into_iter().flatten();
            let difference = |(old, it): &(&Step, &RuleSpec)| (it.query != rule.query, old.namespace != new.namespace);
            let least = namesakes.clone().map(difference).min();
            origins
                .extend(namesakes.filter(|it| Some(difference(it)) == least).map(|(old, _)| (selector_of(old), *old)));
        }
        let names = || Vec::from_iter(origins.values().map(|old| old.name())).join(" and ");
        ensure!(
            origins.len() <= 1,
            "{} may have rules of {}, whose selectors differ; first apply it alone, with --selector and without --prune",
            new.name(),
            names()
        );
        let selector = origins.keys().next().copied().flatten().filter(|_| new.change == Change::Create);
        warnings.extend(selector.map(|it| format!("{} gets rules of {}, and its selector {it}", new.name(), names())));
        if new.change == Change::Create && origins.is_empty() {
            let deleted = steps.iter().filter(|old| old.change == Change::Delete);
            warnings.extend(deleted.filter_map(|old| {
                Some(format!(
                    "{} does not get the selector {} of {}; see --selector",
                    new.name(),
                    selector_of(old)?,
                    old.name()
                ))
            }));
        }
        inherited.push(selector.cloned());
    }
    steps.iter_mut().zip(inherited).for_each(|(step, selector)| step.inherited = selector);
    Ok(warnings)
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
    let mut steps = plan(wanted, stored, args.prune);
    let moves_rules = [0, 1].iter().all(|side| steps.iter().any(|step| !step.difference()[*side].is_empty()));
    if args.selector.is_none() && moves_rules {
        keep_selectors(&mut steps, &client.selectors().await?)?.iter().for_each(|warning| warn(warning));
    }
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

    /// Returns the selectors that the steps inherit, and the warnings. Each group has one rule, and the stored ones `a` and `b` have selectors.
    fn moved(wanted: &[[&str; 3]], stored: &[[&str; 3]]) -> Result<(Vec<String>, Vec<String>)> {
        let groups = |names: &[[&str; 3]]| -> Groups {
            let file = |[name, rule, word]: [&str; 3]| {
                format!("groups: [{{name: {name}, rules: [{{alert: {rule}, search: {word}}}]}}]")
            };
            let specs = names.iter().flat_map(|names| parse_file(&file(*names)).unwrap()).map(|group| group.spec);
            specs.map(|spec| (("n".to_owned(), spec.name.clone()), spec)).collect()
        };
        let mut steps = plan(groups(wanted), groups(stored), true);
        let selectors = ["a", "b"].map(|name| (("n".to_owned(), name.to_owned()), format!("t={name}")));
        let warnings = keep_selectors(&mut steps, &selectors.into())?;
        Ok((
            steps.into_iter().filter_map(|step| Some(format!("{} {}", step.spec.name, step.inherited?))).collect(),
            warnings,
        ))
    }

    #[test]
    fn a_renamed_group_keeps_its_selector_and_another_new_one_gets_a_warning() {
        let (inherited, warnings) =
            moved(&[["c", "Errors", "x"], ["d", "Other", "x"]], &[["a", "Errors", "x"]]).unwrap();
        assert_eq!(inherited, ["c t=a"]);
        assert!(warnings[1].starts_with("n/d does not get"), "{warnings:?}");
    }

    #[test]
    fn a_rule_that_moves_keeps_its_selector_or_is_refused() {
        let (stored, renamed) = (
            [["a", "E", "x"], ["b", "E", "y"], ["all", "E", "z"]],
            [["c", "E", "y"], ["d", "E", "x"], ["e", "E", "z"]],
        );
        assert_eq!(moved(&renamed, &stored).unwrap().0, ["c t=b", "d t=a"]);
        assert_eq!(moved(&[["a", "Other", "x"], ["c", "E", "x"]], &stored[..1]).unwrap().0, ["c t=a"]);
        let unclear = moved(&[["c", "E", "w"]], &stored[..2]);
        let widened = moved(&[["all", "E", "x"]], &[["a", "E", "x"], ["all", "Other", "x"]]);
        for outcome in [unclear, widened] {
            assert!(outcome.unwrap_err().to_string().contains("whose selectors differ"));
        }
    }

    #[test]
    fn other_groups_are_deleted_last_and_only_with_prune() {
        let groups = |limits: &[(&str, u32)]| -> Groups {
            let spec = |name: &str, limit| GroupSpec { name: name.to_owned(), limit, ..GroupSpec::default() };
            limits.iter().map(|(name, limit)| (("n".to_owned(), (*name).to_owned()), spec(name, *limit))).collect()
        };
        let changes = |prune| -> Vec<_> {
            let steps = plan(groups(&[("b", 1), ("c", 2), ("d", 1)]), groups(&[("a", 1), ("c", 1), ("d", 1)]), prune);
            steps.iter().map(|step| format!("{} {}", step.change.word(false), step.name())).collect()
        };
        assert_eq!(changes(true), ["created n/b", "updated n/c", "unchanged n/d", "deleted n/a"]);
        assert_eq!(changes(false), changes(true)[..3]);
    }
}
