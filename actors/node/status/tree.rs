//! Renders a node's actor tree for a terminal, with box-drawing lines, aligned columns and a colour per state.
//!
//! A healthy subtree is collapsed into one line. Actors that were restarted or are not running are highlighted.

use std::fmt::Write as _;

use millpond_api::tree::{ActorReport, ActorState, ActorTreeReport, STALLED};

const HEADERS: [&str; 6] = ["ACTOR", "STATE", "FOR", "RESTARTS", "MAILBOX", "HANDLED"];
const DIM: &str = "\x1b[2m";
const BOLD: &str = "\x1b[1m";
const RESET: &str = "\x1b[0m";

struct ActorTreeRow {
    cells: [String; 6],
    notes: String,
    state: ActorState,
    restarted: bool,
    prefix_chars: usize,
}

/// The level of detail of a rendered tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TreeDetail {
    /// Healthy subtrees are collapsed.
    Folded,
    /// Every actor, with its restart policy.
    Full,
}

/// Renders the tree, truncating each line at `width` columns. Emits escape sequences only if `colour` is set.
pub fn render(report: &ActorTreeReport, detail: TreeDetail, colour: bool, width: usize) -> String {
    let mut rows = Vec::new();
    for actor in &report.actors {
        collect(actor, detail, ["", ""], &mut rows);
    }
    let mut widths = HEADERS.map(str::len);
    for row in &rows {
        for (width, cell) in widths.iter_mut().zip(&row.cells) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let (bold, dim, plain) = if colour { (BOLD, DIM, RESET) } else { ("", "", "") };
    let mut out = String::new();
    let title = format!(
        "{} · node {} · boot {} · up {}",
        printable(&report.name),
        report.node,
        report.boot,
        format_duration(report.seconds)
    );
    line(&mut out, &[(bold, &title)], plain, width);
    let header = aligned(&HEADERS.map(str::to_owned), &widths);
    line(&mut out, &[(dim, &format!("{}  NOTES", header.concat()))], plain, width);
    for row in &rows {
        let cells = aligned(&row.cells, &widths);
        let (lines, name) = split_at_char(&cells[0], row.prefix_chars);
        let notes = format!("  {}", row.notes);
        let state = if colour { paint(row.state) } else { "" };
        let restarted = if colour && row.restarted { "\x1b[33m" } else { "" };
        let parts: [(&str, &str); 8] = [
            (dim, lines),
            ("", name),
            (state, &cells[1]),
            ("", &cells[2]),
            (restarted, &cells[3]),
            ("", &cells[4]),
            ("", &cells[5]),
            (dim, notes.trim_end()),
        ];
        line(&mut out, &parts, plain, width);
    }
    out
}

/// Writes the parts of a line, truncated to `width`.
fn line(out: &mut String, parts: &[(&str, &str)], plain: &str, width: usize) {
    let mut text = String::new();
    let mut left = width;
    for (paint, part) in parts {
        let part = truncate(part, left);
        left -= part.chars().count();
        if part.is_empty() {
            continue;
        }
        // Writing to a string cannot fail.
        let _ = if paint.is_empty() { write!(text, "{part}") } else { write!(text, "{paint}{part}{plain}") };
    }
    out.push_str(text.trim_end());
    out.push('\n');
}

fn paint(state: ActorState) -> &'static str {
    match state {
        ActorState::Running => "\x1b[32m",
        ActorState::Starting => "\x1b[36m",
        ActorState::BackingOff => "\x1b[33m",
        ActorState::Down => "\x1b[1;31m",
        ActorState::Stopped => "\x1b[2m",
    }
}

/// Appends the table rows of an actor and its descendants. `before` holds the tree-drawing prefixes for the actor's own row and for the
/// rows below it.
fn collect(actor: &ActorReport, detail: TreeDetail, before: [&str; 2], rows: &mut Vec<ActorTreeRow>) {
    let [first, rest] = before;
    let folds = |actor: &ActorReport| detail == TreeDetail::Folded && is_healthy(actor);
    // The root is never collapsed.
    let folded = actor.parent.is_some() && !actor.children.is_empty() && folds(actor);
    let notes = if folded { summarize(&actor.children) } else { notes(actor, detail) };
    rows.push(row(actor, first, notes));
    if folded {
        return;
    }
    // Healthy siblings of an unhealthy actor share one row.
    let (healthy, shown): (Vec<&ActorReport>, Vec<&ActorReport>) =
        actor.children.iter().partition(|child| actor.parent.is_some() && folds(child));
    let (healthy, shown) =
        if healthy.len() > 1 { (healthy, shown) } else { (Vec::new(), actor.children.iter().collect()) };
    for (at, child) in shown.iter().enumerate() {
        let last = healthy.is_empty() && at + 1 == shown.len();
        let (branch, below) = if last { ("└─ ", "   ") } else { ("├─ ", "│  ") };
        collect(child, detail, [&format!("{rest}{branch}"), &format!("{rest}{below}")], rows);
    }
    if !healthy.is_empty() {
        let others: Vec<ActorReport> = healthy.into_iter().cloned().collect();
        let mut line = row(&others[0], &format!("{rest}└─ "), summarize(&others));
        line.cells[0] = format!("{rest}└─ others");
        line.cells[2..].fill(String::new());
        rows.push(line);
    }
}

fn row(actor: &ActorReport, first: &str, notes: String) -> ActorTreeRow {
    let leaf = actor.name.rsplit('/').next().unwrap_or(&actor.name);
    ActorTreeRow {
        cells: [
            format!("{first}{}", printable(leaf)),
            actor.state.to_string(),
            format_duration(actor.seconds),
            actor.restarts.to_string(),
            actor.mailbox.to_string(),
            actor.handled.to_string(),
        ],
        notes,
        state: actor.state,
        restarted: actor.restarts > 0,
        prefix_chars: first.chars().count(),
    }
}

/// Returns whether an actor and all its descendants are running, make progress and were never restarted.
fn is_healthy(actor: &ActorReport) -> bool {
    actor.state == ActorState::Running
        && actor.restarts == 0
        && !actor.details.contains_key(STALLED)
        && actor.children.iter().all(is_healthy)
}

/// Summarizes healthy actors, for example `16 shards, 80 actors, all running`.
fn summarize(actors: &[ActorReport]) -> String {
    fn all(actor: &ActorReport) -> usize {
        1 + actor.children.iter().map(all).sum::<usize>()
    }
    let (here, all) = (actors.len(), actors.iter().map(all).sum::<usize>());
    let several = if here == 1 { "" } else { "s" };
    let kind = actors.first().map_or("actor", |first| first.kind.as_str());
    let alike = actors.iter().all(|actor| actor.kind == kind) && !kind.is_empty();
    match (alike, here == all) {
        (true, true) => format!("{here} {kind}{several}, all running"),
        (true, false) => format!("{here} {kind}{several}, {all} actors, all running"),
        (false, _) => format!("{all} actors, all running"),
    }
}

fn notes(actor: &ActorReport, detail: TreeDetail) -> String {
    let mut notes: Vec<String> =
        actor.details.iter().map(|(name, value)| printable(&format!("{name}={value}"))).collect();
    if let Some(reason) = &actor.last_reason {
        notes.push(format!("last: {}", printable(reason)));
    }
    if let Some(restart) = actor.restart.as_ref().filter(|_| detail == TreeDetail::Full || actor.restarts > 0) {
        notes.push(format!("[{restart}]"));
    }
    notes.join(" ")
}

/// Pads the cells: text is left-aligned and numbers are right-aligned, with two spaces between columns.
fn aligned(cells: &[String; 6], widths: &[usize; 6]) -> [String; 6] {
    std::array::from_fn(|at| {
        let (cell, width) = (&cells[at], widths[at]);
        match at {
            0 => format!("{cell:<width$}"),
            1 => format!("  {cell:<width$}"),
            _ => format!("  {cell:>width$}"),
        }
    })
}

fn split_at_char(text: &str, chars: usize) -> (&str, &str) {
    let at = text.char_indices().nth(chars).map_or(text.len(), |(at, _)| at);
    text.split_at(at)
}

fn truncate(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }
    let mut kept: String = text.chars().take(width.saturating_sub(1)).collect();
    if width > 0 {
        kept.push('…');
    }
    kept
}

/// Replaces control characters, so that arbitrary text such as a panic message cannot affect the terminal.
fn printable(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Formats a duration with its two largest units.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a saturating cast of a duration")]
fn format_duration(seconds: f64) -> String {
    let whole = seconds as u64;
    match whole {
        0..60 => format!("{whole}s"),
        60..3_600 => format!("{}m{:02}s", whole / 60, whole % 60),
        3_600..86_400 => format!("{}h{:02}m", whole / 3_600, whole / 60 % 60),
        _ => format!("{}d{:02}h", whole / 86_400, whole / 3_600 % 24),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use millpond_core::id::{BootId, NodeId};

    use super::*;

    fn actor(name: &str, state: ActorState, children: Vec<ActorReport>) -> ActorReport {
        ActorReport {
            name: name.to_owned(),
            kind: String::new(),
            parent: None,
            state,
            since: String::new(),
            seconds: 75.0,
            restarts: 0,
            last_reason: None,
            last_exit: None,
            last_exit_planned: None,
            mailbox: 0,
            handled: 12_345,
            restart: None,
            details: BTreeMap::new(),
            children,
        }
    }

    fn report() -> ActorTreeReport {
        let mut replica = actor("shard-0/replica", ActorState::BackingOff, vec![]);
        replica.restarts = 2;
        replica.last_reason = Some("boom\n\x1b[2J".to_owned());
        replica.details.insert("role".to_owned(), "leader".to_owned());
        let shard = actor("shard-0", ActorState::Running, vec![replica]);
        let shards = actor("shards", ActorState::Running, vec![shard]);
        let listeners = actor("listeners", ActorState::Down, vec![]);
        ActorTreeReport {
            node: NodeId(1),
            name: "node-1".to_owned(),
            boot: BootId(3),
            started: String::new(),
            seconds: 7_260.0,
            actors: vec![actor("node", ActorState::Running, vec![shards, listeners])],
        }
    }

    #[test]
    fn the_tree_is_rendered_with_lines_and_columns() {
        let expected = "\
node-1 · node 1 · boot 3 · up 2h01m
ACTOR             STATE          FOR  RESTARTS  MAILBOX  HANDLED  NOTES
node              running      1m15s         0        0    12345
├─ shards         running      1m15s         0        0    12345
│  └─ shard-0     running      1m15s         0        0    12345
│     └─ replica  backing-off  1m15s         2        0    12345  role=leader last: boom  [2J
└─ listeners      down         1m15s         0        0    12345
";
        assert_eq!(render(&report(), TreeDetail::Full, false, 200), expected);
    }

    #[test]
    fn healthy_subtrees_are_collapsed_and_unhealthy_ones_are_expanded() {
        let shard = |at: u32, state| {
            let replica = ActorReport { kind: "replica".to_owned(), ..actor("replica", state, vec![]) };
            let parent = Some("shards".to_owned());
            ActorReport {
                kind: "shard".to_owned(),
                parent,
                ..actor(&format!("shard-{at}"), ActorState::Running, vec![replica])
            }
        };
        let tree = |first| {
            let shards = [shard(0, first)].into_iter().chain((1..16).map(|at| shard(at, ActorState::Running)));
            let shards = ActorReport {
                parent: Some("node".to_owned()),
                ..actor("shards", ActorState::Running, shards.collect())
            };
            let rendered =
                ActorTreeReport { actors: vec![actor("node", ActorState::Running, vec![shards])], ..report() };
            render(&rendered, TreeDetail::Folded, false, 200)
        };
        let lines = |text: &str| {
            text.lines().skip(3).map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect::<Vec<_>>()
        };
        assert_eq!(
            lines(&tree(ActorState::Running)),
            ["└─ shards running 1m15s 0 0 12345 16 shards, 32 actors, all running"]
        );
        assert_eq!(
            lines(&tree(ActorState::Down)),
            [
                "└─ shards running 1m15s 0 0 12345",
                "├─ shard-0 running 1m15s 0 0 12345",
                "│ └─ replica down 1m15s 0 0 12345",
                "└─ others running 15 shards, 30 actors, all running",
            ]
        );
    }

    #[test]
    fn lines_are_truncated_to_the_terminal_width() {
        for width in [80, 40, 20, 1, 0] {
            let rendered = render(&report(), TreeDetail::Full, false, width);
            assert!(rendered.lines().all(|line| line.chars().count() <= width), "{rendered}");
            assert!(rendered.contains('…') || width == 0, "{rendered}");
        }
    }

    #[test]
    fn only_colours_are_escape_sequences() {
        assert!(!render(&report(), TreeDetail::Full, false, 200).contains('\x1b'));
        let coloured = render(&report(), TreeDetail::Full, true, 200);
        assert!(coloured.contains("\x1b[33mbacking-off") || coloured.contains("\x1b[33m  backing-off"), "{coloured}");
        assert!(!coloured.contains("\x1b[2J"));
    }
}
