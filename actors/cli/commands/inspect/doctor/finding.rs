//! A problem that `millpond doctor` has found, with its remedy. The field names and values are those of `--json`.

use std::fmt;

use clap::ValueEnum;
use millpond_core::id::NodeId;
use serde::Serialize;

/// The subject of a finding. Causes come before their effects, and findings are printed in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Check {
    Majority,
    Reachability,
    Membership,
    Leaders,
    Disk,
    Readiness,
    Replication,
    Redundancy,
    Integrity,
    Upgrade,
    Settings,
    Clock,
    Certificates,
    Security,
    Backups,
    Tier,
    Deletes,
    Alerts,
    Ingest,
    Restarts,
    OpenFiles,
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_possible_value().map_or(Ok(()), |value| f.write_str(value.get_name()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Severity {
    /// Clients or records are affected, or will be within days.
    Error,
    Warning,
}

impl Severity {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Error => "error",
            Self::Warning => "warning",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    pub(super) check: Check,
    /// Empty if the problem is the whole cluster's.
    pub(super) nodes: Vec<NodeId>,
    pub(super) problem: String,
    pub(super) action: String,
    /// The section of the manual, as a path in the repository.
    pub(super) docs: String,
    /// The action that replaces `action` while the cluster has no majority.
    #[serde(skip)]
    fallback: Option<&'static str>,
}

/// A finding that still lacks its remedy.
pub(super) struct Problem(Severity, Check, String);

impl Check {
    pub(super) fn error(self, problem: impl Into<String>) -> Problem {
        Problem(Severity::Error, self, problem.into())
    }

    pub(super) fn warning(self, problem: impl Into<String>) -> Problem {
        Problem(Severity::Warning, self, problem.into())
    }
}

impl Problem {
    pub(super) fn fix(self, action: impl Into<String>, section: &str) -> Finding {
        let Self(severity, check, problem) = self;
        Finding {
            severity,
            check,
            nodes: Vec::new(),
            problem,
            action: action.into(),
            docs: format!("docs/{section}"),
            fallback: None,
        }
    }
}

impl Finding {
    /// Marks a remedy that needs a majority, and gives the one to use without.
    pub(super) fn without_majority(self, action: &'static str) -> Self {
        Self { fallback: Some(action), ..self }
    }

    /// Marks a remedy that must wait for a majority.
    pub(super) fn needs_majority(self) -> Self {
        self.without_majority("Restore the majority first, and then check again.")
    }

    /// Chooses the remedy. `outage` is the finding that the majority is missing.
    pub(super) fn during(self, outage: Option<&Self>) -> Self {
        match self.fallback.zip(outage) {
            Some((action, outage)) => Self { action: action.to_owned(), docs: outage.docs.clone(), ..self },
            None => self,
        }
    }

    pub(super) fn on(self, node: NodeId) -> Self {
        Self { nodes: vec![node], ..self }
    }
}

/// Combines the findings that differ only in their node.
pub(super) fn merge(findings: impl Iterator<Item = Finding>) -> Vec<Finding> {
    let mut merged: Vec<Finding> = Vec::new();
    for finding in findings {
        match merged.iter_mut().find(|known| (&known.problem, &known.action) == (&finding.problem, &finding.action)) {
            Some(known) => known.nodes.extend(finding.nodes),
            None => merged.push(finding),
        }
    }
    merged
}

/// Formats `node 1` or `nodes 1, 2`.
pub(super) fn name_nodes(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}
