//! `millpond doctor`: checks a cluster, and says what to do about each problem. It changes nothing.

mod cluster_checks;
mod finding;
mod health;
mod majority;
mod node_checks;
mod observe;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_core::id::NodeId;
use serde::Serialize;

use self::finding::{Check, Finding, Severity};
use self::observe::Observations;
use crate::commands::{NodesArgs, TextStyle, format_error_chain, pluralize};

/// The exit code if there are warnings but no errors. Code 2 is a usage error.
const ONLY_WARNINGS: u8 = 3;

/// Check a cluster and say what to fix
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond doctor
  millpond doctor --skip backups,redundancy     for a single node whose records you can afford to lose
  millpond doctor --json | jq '.findings[] | select(.severity == "error")'

The command learns the cluster's nodes from the first one that responds, and then asks each of them. It needs the role
`operate`, and changes nothing. Each node also checks its files, as `millpond config check` does.

Exit codes: 0 no problems, 1 errors or no node responded, 2 usage error, 3 only warnings."#)]
pub(crate) struct Args {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Checks to leave out, separated by commas
    #[arg(long, value_name = "CHECK", value_delimiter = ',')]
    skip: Vec<Check>,
    /// Print the findings as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Diagnosis {
    /// The nodes that responded.
    checked: Vec<NodeId>,
    /// Errors come first.
    findings: Vec<Finding>,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let diagnosis = match observe::observe(&args.nodes).await {
        Ok(seen) => diagnose(&seen, &args.skip),
        // This finding cannot be skipped, because nothing else was checked.
        Err(error) => {
            let action = if observe::cannot_check_tokens(&args.nodes).await {
                "A node that is cut off from the majority cannot check tokens. Repeat this with the admin certificate, or with \
                 --token-file and the `admin.key` in that node's data directory."
            } else {
                "Start the nodes, check the URL, and use a credential with the role `operate`. If a certificate is at fault, \
                 `millpond config check` on the node's host names the remedy."
            };
            let finding = Check::Reachability.error(format_error_chain(&error)).fix(action, "OPERATIONS.md#monitoring");
            Diagnosis { checked: Vec::new(), findings: vec![finding] }
        }
    };
    if args.json {
        say!("{}", serde_json::to_string_pretty(&diagnosis)?)?;
    } else {
        print(&diagnosis, TextStyle::stdout())?;
    }
    Ok(match diagnosis.findings.first().map(|finding| finding.severity) {
        None => ExitCode::SUCCESS,
        Some(Severity::Error) => ExitCode::FAILURE,
        Some(Severity::Warning) => ExitCode::from(ONLY_WARNINGS),
    })
}

fn diagnose(seen: &Observations, skip: &[Check]) -> Diagnosis {
    let of_nodes = seen
        .responding()
        .flat_map(|(id, node)| node_checks::check(node, seen).into_iter().map(move |finding| finding.on(id)));
    let outage = majority::check(seen);
    let all = cluster_checks::check(seen).into_iter().chain(of_nodes).map(|finding| finding.during(outage.as_ref()));
    let all = all.chain(outage.clone());
    let mut findings = finding::merge(all.filter(|finding| !skip.contains(&finding.check)));
    findings.sort_by_key(|finding| (finding.severity, finding.check));
    Diagnosis { checked: seen.responding().map(|(id, _)| id).collect(), findings }
}

fn print(Diagnosis { checked, findings }: &Diagnosis, paint: TextStyle) -> Result<()> {
    for Finding { severity, check, nodes, problem, action, docs, .. } in findings {
        let place = if nodes.is_empty() { String::new() } else { format!("{}: ", finding::name_nodes(nodes)) };
        let level = severity.as_str();
        say!("{} [{check}] {place}{}", paint.level(level, level), paint.sanitize(problem))?;
        say!("  {}\n  {}\n", paint.sanitize(action), paint.dim(&format!("See {docs}")))?;
    }
    let count = |severity| findings.iter().filter(|finding| finding.severity == severity).count() as u64;
    let result = match (count(Severity::Error), count(Severity::Warning)) {
        (0, 0) => "no problems".to_owned(),
        (errors, warnings) => format!("{}, {}", pluralize(errors, "errors"), pluralize(warnings, "warnings")),
    };
    Ok(say!("checked {}: {result}", pluralize(checked.len() as u64, "nodes"))?)
}
