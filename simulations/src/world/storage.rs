//! The end of a run with a tier or with erasure: after the cluster has converged, all that work must finish too.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use millpond_actors::context::messages::ReplicaMessage;
use millpond_core::cluster::Decoy;
use millpond_core::id::{ClusterVersion, ShardId};
use millpond_core::limits;
use millpond_core::placement::MemberState;
use millpond_core::query::ShardView;
use millpond_core::recovery::description::{Description as _, ShardDescription, description_dir};
use millpond_core::storage::segment::shard_dir;
use millpond_core::storage::segment_list::ListEntry;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::Simulation;
use crate::case::SimulationCase;
use crate::case::{OperatorAction, TierKnobs};
use crate::client::{call, escape, get};
use crate::erasure::Erasure;
use crate::membership;
use crate::node::SimNode;
use crate::workload::{MILLISECOND, streams_of};

/// Long enough for a request to the store to time out, for the pause after that, and for a lease on files to expire.
const TIMEOUT: Duration =
    limits::TIER_REQUEST_DEADLINE.saturating_add(limits::MAINTENANCE_RETRY_MAX).saturating_add(limits::TRANSFER_LEASE);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The tenant of the record that is written while the store is down.
pub(crate) const OUTAGE_TENANT: &str = "outage";

/// The view of each intact replica.
type Views = Vec<(Arc<SimNode>, ShardView)>;

async fn view(node: &SimNode, shard: ShardId) -> Option<ShardView> {
    let (reply, view) = ractor::concurrency::oneshot();
    let replica = node.up()?.context.state.shards().replica(shard)?;
    replica.cast(ReplicaMessage::Read { linearizable: false, reply: reply.into() }).ok()?;
    view.await.ok()?.ok()
}

impl Simulation {
    pub(super) async fn end_store_outage(&self, tier: Option<TierKnobs>) {
        if tier.is_some_and(|tier| tier.is_down_after_faults) && self.observer.has_no_violations() {
            self.check_without_store().await;
        }
        self.injector.store.heal();
    }

    /// After an upgrade, a shorter `free_after` than the default waits for a day, which no run lasts. This stands in for that day.
    pub(super) async fn end_waits(&self, case: &SimulationCase) {
        if case.older_version.is_none() || case.knobs.storage.is_none() {
            return;
        }
        self.wait_for("waits", async || {
            let cluster = membership::latest(&self.nodes);
            let up = self
                .intact_members(&cluster)
                .find_map(|node| node.up().filter(|_| cluster.version() >= ClusterVersion::TIERING))?;
            up.storage.end_waits().await.err().map(|error| error.to_string())
        })
        .await;
    }

    pub(super) async fn finish_storage(&self, tier: Option<TierKnobs>, erasure: Option<&Erasure>) {
        if membership::latest(&self.nodes).version() >= ClusterVersion::TIERING {
            if let Some(erasure) = erasure {
                self.finish_deletes(erasure).await;
            }
            if let Some(tier) = tier {
                self.finish_tiering(tier).await;
            }
            if let Some(erasure) = erasure {
                self.wait_for("freed", async || self.unfreed_records(erasure).await).await;
            }
        }
        if let Some(erasure) = erasure.filter(|_| self.observer.has_no_violations()) {
            let cluster = membership::latest(&self.nodes);
            erasure.check_at_rest(&self.intact_members(&cluster).cloned().collect::<Vec<_>>()).await;
        }
    }

    /// Waits until `problem` finds none. Does nothing after a violation, which it would only repeat.
    pub(super) async fn wait_for(&self, invariant: &str, problem: impl AsyncFn() -> Option<String>) {
        let deadline = Instant::now() + TIMEOUT;
        while self.observer.has_no_violations()
            && let Some(problem) = problem().await
        {
            if Instant::now() >= deadline {
                self.observer.violation(format_args!("{invariant}: {TIMEOUT:?} after convergence, {problem}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn views(&self) -> Result<Views, String> {
        let (cluster, mut views) = (membership::latest(&self.nodes), Vec::new());
        for node in self.intact_members(&cluster) {
            for shard in (0..self.shards()).map(ShardId).filter(|shard| membership::has_replica(&cluster, node, *shard))
            {
                let view = view(node, shard).await.ok_or_else(|| format!("node {} does not serve {shard}", node.id))?;
                views.push((Arc::clone(node), view));
            }
        }
        Ok(views)
    }

    /// Checks that a new record can be written and queried while the store is down.
    async fn check_without_store(&self) {
        let (Ok(views), now) = (self.views().await, self.workload.now()) else { return };
        let Some((node, _)) = views.first() else { return };
        let body = json!({"streams": [{"stream": {"outage": "yes"}, "values": [[now.to_string(), "written"]]}]});
        let headers = [("content-type", "application/json"), ("x-scope-orgid", OUTAGE_TENANT)];
        let response = call(node, Method::POST, "/loki/api/v1/push", &headers, body.to_string().into()).await;
        if response.is_none_or(|response| !response.status.is_success()) {
            return self.observer.violation("outage: a write failed while only the store was down");
        }
        let mut entries = views.iter().flat_map(|(_, view)| view.segments.iter());
        // A timestamp in the future makes its bundle part of every query for recent records.
        if entries.any(|entry| entry.tiered().is_some() && entry.meta().max_timestamp >= now) {
            return;
        }
        let uri = format!("/loki/api/v1/query_range?query={}&start={now}&end={}", escape("{outage=\"yes\"}"), now + 1);
        match get(node, &uri).await.and_then(|response| streams_of(&response.body)) {
            Some(lines) if lines == ["written"] => self.observer.saw("local query while the store is down"),
            lines => self.observer.violation(format_args!("outage: a query for a local record returned {lines:?}")),
        }
    }

    /// Returns the action that each member without its data needs before a delete request can finish.
    fn absent_members(&self) -> Vec<OperatorAction> {
        let cluster = membership::latest(&self.nodes);
        let is_absent = |node: &&Arc<SimNode>| {
            cluster.members().get(&node.id).is_some_and(|member| member.state != MemberState::Removed)
                && membership::state(&cluster, node).is_none()
        };
        let action = |node: &Arc<SimNode>| match node.up() {
            Some(_) => OperatorAction::ReplaceStore { node: node.id.0 },
            None => OperatorAction::Remove { node: node.id.0 },
        };
        self.nodes.iter().filter(is_absent).map(action).collect()
    }

    async fn finish_deletes(&self, erasure: &Erasure) {
        if erasure.unfinished_request().is_some()
            && !self.absent_members().is_empty()
            && self.observer.has_no_violations()
        {
            for action in self.absent_members() {
                self.operators.perform(action).await;
            }
            self.converge().await;
            // A lost node cannot be removed while no other node can take its replicas.
            if !self.absent_members().is_empty() {
                return self.observer.saw("delete waits for a lost node");
            }
        }
        let problem = async || {
            let (request, cluster) = (erasure.unfinished_request()?, membership::latest(&self.nodes));
            let Some(up) = self.intact_members(&cluster).find_map(|node| node.up()) else { return Some(request) };
            Some(format!("{request}: {:?}", up.storage.reports().await))
        };
        self.wait_for("erased", problem).await;
    }

    pub(super) async fn finish_tiering(&self, tier: TierKnobs) {
        let untiered = async || match self.views().await {
            Ok(views) => views.iter().find_map(|(node, view)| self.untiered(node, view, tier)),
            Err(problem) => Some(problem),
        };
        self.wait_for("tier", untiered).await;
        self.wait_for("tier", async || (!self.injector.store.is_idle()).then(|| "the store is busy".to_owned())).await;
        // The next regular sweep is a day away, but a tierer also sweeps when it starts.
        if self.injector.store.objects().values().any(|object| object.landed_late.is_some()) {
            self.nodes.iter().filter_map(|node| node.up()).for_each(|up| drop(up.context.tree.crash("storage/tierer")));
        }
        let mismatch = async || match self.views().await {
            Ok(views) => views
                .iter()
                .find_map(|(node, view)| self.object_mismatch(node, view).or_else(|| self.undescribed(view))),
            Err(problem) => Some(problem),
        };
        self.wait_for("tier", mismatch).await;
    }

    /// Describes a replica's segment that should be in the tier by every clock, or a file that it no longer needs.
    fn untiered(&self, node: &SimNode, view: &ShardView, tier: TierKnobs) -> Option<String> {
        let slowest = self.nodes.iter().map(|node| node.clock.bounds().0).min()?;
        let due_before = slowest - 2 * tier.after_ms.cast_signed() * MILLISECOND;
        let oldest = view.segments.iter().find(|entry| entry.tiered().is_none()).map(ListEntry::meta);
        if let Some(due) = oldest.filter(|oldest| oldest.max_timestamp < due_before) {
            return Some(format!("{} of {} on node {} is not in the tier", due.name(), view.shard, node.id));
        }
        let last_tiered = view.segments.iter().map_while(ListEntry::tiered).last()?.meta().span.to;
        let dir = format!("{}/", shard_dir(view.shard));
        let last_offset = |path: &str| path.strip_prefix(&dir)?.split(['-', '.']).nth(1)?.parse::<u64>().ok();
        let is_data = |path: &String| path.contains(".blocks") || path.contains(".bundle");
        let mut files = node.disk().paths(&dir).into_iter().filter(is_data);
        let left = files.find(|path| last_offset(path).is_some_and(|last| last <= last_tiered.0))?;
        Some(format!("node {} still has {left}, which is in the tier", node.id))
    }

    /// Describes a difference between the bundles that a replica lists and the objects of its shard. An unfinished upgrade keeps decoys.
    fn object_mismatch(&self, node: &SimNode, view: &ShardView) -> Option<String> {
        let (shard, mut stored) = (view.shard, BTreeMap::<String, usize>::new());
        for name in self.injector.store.objects().keys() {
            if let [_, of, dir, _] = name.split('/').collect::<Vec<_>>()[..]
                && of == shard.0.to_string()
            {
                *stored.entry(dir.to_owned()).or_default() += 1;
            }
        }
        for bundle in view.segments.iter().filter_map(ListEntry::tiered) {
            let (dir, expected) = (bundle.entry.dir(), bundle.meta().segments as usize + bundle.index_parts().count());
            let found = stored.remove(&dir).unwrap_or(0);
            if found != expected {
                return Some(format!(
                    "{shard} lists {dir} on node {}, which has {found} of {expected} objects",
                    node.id
                ));
            }
        }
        if membership::latest(&self.nodes).version() < ClusterVersion::RECOVERY {
            stored.retain(|dir, _| Decoy::partition(vec![dir.clone()]).0.is_empty());
        }
        stored.keys().next().map(|dir| format!("{shard} has the orphan {dir}"))
    }

    /// Says so if a new cluster would attach other bundles than a replica lists.
    fn undescribed(&self, view: &ShardView) -> Option<String> {
        let (cluster, objects) = (membership::latest(&self.nodes), self.injector.store.objects());
        let dir = format!("{}/{}/", cluster.id()?, description_dir(view.shard));
        let current = objects.iter().rev().find_map(|(name, object)| Some((name.strip_prefix(&dir)?, object)));
        let described =
            current.map(|(name, object)| ShardDescription::decode(name, &object.bytes).map(|it| it.bundles));
        let listed: Vec<_> = view.segments.iter().filter_map(ListEntry::tiered).map(|bundle| bundle.entry).collect();
        (cluster.version() >= ClusterVersion::RECOVERY && described.unwrap_or(Ok(Vec::new())) != Ok(listed))
            .then(|| format!("the description of {} does not have its bundles", view.shard))
    }

    /// Describes a file or object with records that the retention rule should have freed, in a shard whose segments have all expired.
    async fn unfreed_records(&self, erasure: &Erasure) -> Option<String> {
        let cutoff = erasure.expired_before()?;
        let views = match self.views().await {
            Ok(views) => views,
            Err(problem) => return Some(problem),
        };
        let has_expired = |view: &ShardView| view.segments.iter().all(|entry| entry.meta().max_timestamp < cutoff);
        let mut expired = views.iter().filter(|(_, view)| has_expired(view)).peekable();
        expired.peek()?;
        let left = expired.find_map(|(node, view)| {
            let file = erasure.file_with_expiring_records(node, view.shard)?;
            Some(format!("{file} has expired records, seen from node {}", node.id))
        });
        if left.is_none() {
            self.observer.saw("expired records freed");
        }
        left
    }
}
