//! Stale reads, which use only this node's replicas and so need no majority.
//!
//! A node without a leader cannot tell whether the last entries of a Raft log were committed. A stale read takes the useful side for
//! records, which it shows, and the safe side for deletes and tokens, which it checks both with and without those entries.

use millpond_core::deletion::DeleteRequest;
use millpond_core::id::ShardId;
use millpond_core::query::QueryError;
use millpond_core::time::to_rfc3339;

use crate::context::NodeContext;
use crate::context::preview::logged_cluster;
use crate::context::state::ActiveDeletes;

/// What the shard reads of one stale request share.
#[derive(Debug)]
pub struct StaleRead {
    /// The result has every record that was acknowledged before this time.
    pub as_of: Option<i64>,
    /// Tells the user how old the result may be.
    pub notice: String,
    /// The delete requests at the end of the metadata group's Raft log, if they differ from the applied ones.
    pub(super) logged_deletes: Option<ActiveDeletes>,
}

impl StaleRead {
    pub async fn begin(context: &NodeContext) -> Result<Self, QueryError> {
        let unavailable = |why| QueryError::Unavailable { shard: ShardId::METADATA, why };
        let logged = logged_cluster(&context.state).await.map_err(|refusal| unavailable(refusal.to_string()))?;
        let applied = context.state.cluster().current().catalogue().version::<DeleteRequest>();
        let differs = logged.catalogue().version::<DeleteRequest>() > applied;
        let deletes = differs.then(|| ActiveDeletes::of(logged.catalogue())).transpose().map_err(unavailable)?;
        let as_of = context.replicas_as_of();
        let lacks = as_of.map_or_else(
            || "cannot tell how far behind they are".to_owned(),
            |time| format!("may lack records written after {:.0} ({} ago)", to_rfc3339(time), age(context.now(), time)),
        );
        let notice = format!(
            "stale result: node {} read only its own replicas and {lacks}; it applies only the deletes that it knows",
            context.env.node
        );
        Ok(Self { as_of, notice, logged_deletes: deletes })
    }
}

/// Formats the time since `then`, rounded up.
fn age(now: i64, then: i64) -> String {
    match now.saturating_sub(then).max(0).unsigned_abs().div_ceil(1_000_000_000) {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds.div_ceil(60)),
        seconds => format!("{} h", seconds.div_ceil(3_600)),
    }
}
