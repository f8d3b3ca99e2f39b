//! Reports a change that is stored, and that every node should have confirmed.

use anyhow::{Result, bail};
use serde::Serialize;

use super::escape::print_json;

pub(crate) trait StoredChange: Serialize + Sized {
    /// What a node that has not confirmed the change may do.
    const RISK: &str;

    fn object(&self) -> String;

    fn unconfirmed_nodes(&self) -> &[u64];

    /// Says which nodes have not confirmed the change, or returns `None` if all have.
    fn describe_unconfirmed(&self) -> Option<String> {
        let ids: Vec<String> = self.unconfirmed_nodes().iter().map(u64::to_string).collect();
        let nodes = match &ids[..] {
            [] => return None,
            [id] => format!("node {id} has"),
            ids => format!("nodes {} have", ids.join(", ")),
        };
        Some(format!("{nodes} not confirmed the change to the {}", self.object()))
    }

    /// Prints the change as JSON or its `outcome`, and fails unless every node has confirmed it.
    fn report(&self, json: bool, outcome: &str) -> Result<()> {
        // A closed pipe counts as success, so it must not hide a missing confirmation.
        let printed = if json { print_json(self) } else { say!("{outcome}").map_err(Into::into) };
        let Some(unconfirmed) = self.describe_unconfirmed() else { return printed };
        bail!(
            "{unconfirmed}. The change is stored, but such a node may {} until it reaches the others. Check `millpond node list`, and \
             run this command again to confirm",
            Self::RISK
        )
    }
}
