//! `millpond tree`: prints the supervision tree of one node or all nodes, once or continuously.

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args as ClapArgs;
use millpond_actors::status::tree::{TreeDetail, render};
use millpond_api::tree::{ActorTreeReport, NodeActorTree};

use crate::commands::{NodesArgs, fetch_json, format_error_chain};
use crate::output::screen::OutputTerminal;

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Show the supervision tree: each actor's state, uptime and restarts
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond tree                                show the local node
  millpond tree --full                         show every actor and its restart policy
  millpond tree --node http://10.0.0.2:3100    show another node
  millpond tree --all --watch                  show the whole cluster, refreshed every second
  millpond tree --json | jq '.. | select(.state? == "down")'

Exit codes: 0 success, 1 the node (or, with --all, any node) did not respond."#)]
pub(crate) struct Args {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Show every node of the cluster, as seen from the queried node
    #[arg(long = "all", visible_alias = "all-nodes")]
    all_nodes: bool,
    /// Show every actor; by default healthy actors are collapsed into one line
    #[arg(long)]
    full: bool,
    /// Refresh every second until interrupted
    #[arg(long, conflicts_with = "json")]
    watch: bool,
    /// Print the node's JSON response
    #[arg(long)]
    json: bool,
    /// Do not use a pager
    #[arg(long)]
    no_pager: bool,
}

pub(crate) async fn run(args: Args) -> Result<ExitCode> {
    let screen = OutputTerminal::stdout();
    if !args.watch {
        let (text, complete) = render_tree(&args, &screen).await?;
        screen.show(text.as_bytes(), !args.no_pager)?;
        return Ok(if complete { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
    let mut ticks = tokio::time::interval(WATCH_INTERVAL);
    loop {
        ticks.tick().await;
        // The terminal may have been resized.
        let screen = OutputTerminal::stdout();
        // Show errors and keep watching, because an unreachable node may come back.
        let text = render_tree(&args, &screen)
            .await
            .map_or_else(|error| format!("{}\n", format_error_chain(&error)), |(text, _)| text);
        // To avoid flicker, move the cursor home, overwrite each line and erase its rest, then erase the rest of the screen.
        let text = match screen.height() {
            Some(height) => format!("\x1b[H{}\x1b[J", truncate_to_height(&text, height).replace('\n', "\x1b[K\n")),
            None => text,
        };
        let mut out = io::stdout();
        out.write_all(text.as_bytes())?;
        out.flush()?;
    }
}

/// Truncates text to the terminal height and notes the number of omitted lines.
fn truncate_to_height(text: &str, height: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    if lines.len() < height {
        return text.to_owned();
    }
    let kept = height.saturating_sub(2);
    format!("{}\n({} more lines)\n", lines[..kept].join("\n"), lines.len() - kept)
}

/// Returns the output, and whether every node returned its tree.
async fn render_tree(args: &Args, screen: &OutputTerminal) -> Result<(String, bool)> {
    let (paint, width) = (screen.paint, screen.width().unwrap_or(usize::MAX));
    let detail = if args.full { TreeDetail::Full } else { TreeDetail::Folded };
    let render = |tree: &ActorTreeReport| render(tree, detail, paint.colour(), width);
    if !args.all_nodes {
        let tree: ActorTreeReport = fetch_json(&args.nodes, "/api/v1/tree").await?;
        let text = if args.json { json(&tree)? } else { render(&tree) };
        return Ok((text, true));
    }
    let trees: Vec<NodeActorTree> = fetch_json(&args.nodes, "/api/v1/tree?all=true").await?;
    let complete = trees.iter().all(|node| node.tree.is_some());
    if args.json {
        return Ok((json(&trees)?, complete));
    }
    let rendered = trees.iter().map(|node| match &node.tree {
        Some(tree) => render(tree),
        None => {
            let reason = node.error.as_deref().unwrap_or("no reason given");
            format!("{}\n", paint.level("error", &format!("node {} at {}: {reason}", node.node, node.url)))
        }
    });
    Ok((rendered.collect::<Vec<_>>().join("\n"), complete))
}

fn json(value: &impl serde::Serialize) -> Result<String> {
    Ok(format!("{}\n", serde_json::to_string_pretty(value)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_taller_than_the_terminal_is_truncated_with_a_note() {
        assert_eq!(truncate_to_height("1\n2\n3\n", 4), "1\n2\n3\n");
        assert_eq!(truncate_to_height("1\n2\n3\n4\n", 4), "1\n2\n(2 more lines)\n");
    }
}
