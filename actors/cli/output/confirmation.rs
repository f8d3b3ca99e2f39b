//! Reports a change that is stored, and that every node should have confirmed.

use anyhow::{Result, bail};

/// Says which nodes have not confirmed the change to `object`, or returns `None` if all have.
pub(crate) fn describe_unconfirmed(nodes: &[u64], object: &str) -> Option<String> {
    let ids: Vec<String> = nodes.iter().map(u64::to_string).collect();
    let nodes = match &ids[..] {
        [] => return None,
        [id] => format!("node {id} has"),
        ids => format!("nodes {} have", ids.join(", ")),
    };
    Some(format!("{nodes} not confirmed the change to {object}"))
}

/// Fails if a node has not confirmed a change. `risk` says what such a node may do.
pub(crate) fn require_confirmed(nodes: &[u64], object: &str, risk: &str) -> Result<()> {
    let Some(unconfirmed) = describe_unconfirmed(nodes, object) else { return Ok(()) };
    bail!(
        "{unconfirmed}. The change is stored, but such a node may {risk} until it reaches the others. Check `millpond node list`, and \
         run this command again to confirm"
    )
}
