//! Creates and cancels delete requests, on any node.
//!
//! The request goes into the catalogue, from which every scan takes what to hide. A fence in each shard's Raft log then makes every
//! linearizable read wait until its node knows the request. The response follows both, so no later query returns the records.

use std::sync::Arc;

use futures_util::future::join;
use millpond_core::backup::{SavedDelete, mixed_until};
use millpond_core::cluster::{
    ClusterCommand, ClusterCommandError, ClusterState, QuotaKind, Recovery, StorageReports, UndecodableObject,
    Versioned,
};
use millpond_core::deletion::{DeleteRequest, DeleteSelection, DeleteStage, DerivedRecords, Dialect, OriginalEnds};
use millpond_core::id::{ClusterVersion, RaftIndex};
use millpond_core::label::Spelling;
use millpond_core::limits;
use millpond_core::matcher::Matcher;
use millpond_core::query::QueryError;
use millpond_core::query::ast::LogQlExpr;
use millpond_core::query::deletion::Deletion;
use millpond_core::query::parser::{parse, parse_stored};
use millpond_core::query::search::{check_delete_for_older_nodes, needs_unicode};
use millpond_core::recovery::foreign_deletes;
use millpond_core::time::nanos;
use tokio::time::{sleep, timeout};

use crate::alerts::{has_rules, time_of_rules};
use crate::backup::deletes::save_everywhere;
use crate::context::compiled::{CompileError, Room, WorkerThread};
use crate::context::state::{HidingRequest, LEADER_POLL};
use crate::maintenance::StorageHandle;
use crate::maintenance::control::fence_all;
use crate::metadata::catalogue::{CatalogueError, change_catalogue};

/// What a client asks to delete. The caller has authorized it.
#[derive(Clone, Debug)]
pub struct NewDelete {
    pub tenant: String,
    pub requested_by: String,
    /// A LogQL log query.
    pub query: String,
    /// The stream selector of the client's grant.
    pub restriction: Vec<Matcher>,
    /// The timestamps of the oldest and newest records to delete, both inclusive, in nanoseconds since the Unix epoch.
    pub start: i64,
    pub end: i64,
}

/// The reason why a request was not created or cancelled.
#[derive(Debug, thiserror::Error)]
pub enum DeleteError {
    #[error(transparent)]
    Query(#[from] QueryError),
    #[error("the query has {bytes} bytes, but a delete request may have at most {}", limits::DELETE_QUERY_BYTES_MAX)]
    TooLong { bytes: usize },
    #[error("{}", ClusterCommandError::NoCatalogue)]
    UpgradeUnfinished,
    #[error(
        "{what} already has {max} unfinished delete requests; wait for one to finish, or combine several in one query"
    )]
    TooMany { what: &'static str, max: usize },
    /// The tenant's quota or memory has no room for it.
    #[error("{0}")]
    NoRoom(String),
    #[error("there is no delete request {id}")]
    NotFound { id: String },
    #[error(
        "delete request {id} cannot be cancelled: its grace period has ended, and its records are being erased or are gone"
    )]
    TooLate { id: String },
    #[error(
        "delete request {id} would also erase any matching records that arrived after it was made, and some may be stored \
         among the restored ones. Narrow it with --query if it hides any, and then pass --accept-data-loss"
    )]
    CoversLaterRecords { id: String },
    #[error("the query of delete request {id} is gone; repeat it with --query")]
    QueryLost { id: String },
    #[error("the query of delete request {id} cannot be changed, because it does not wait for a confirmation")]
    NotHeld { id: String },
    #[error("nothing was changed, because {0}; try again")]
    Unavailable(String),
    /// The change may have been made, or was made but is not in effect everywhere yet.
    #[error(
        "the change to delete request {id} is not confirmed, because {why}; list the requests to see whether it was made"
    )]
    Unconfirmed { id: String, why: String },
}

/// Whether a change would outlast the loss of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreDelivery {
    Confirmed,
    /// The tier or a backup store is slow or down, and gets the change later.
    Pending,
}

/// Checks the limits of a cluster that has no quotas yet.
fn check_room(cluster: &ClusterState, tenant: &str) -> Result<(), DeleteError> {
    if cluster.version() < ClusterVersion::TIERING {
        return Err(DeleteError::UpgradeUnfinished);
    }
    if cluster.version() >= ClusterVersion::RECOVERY {
        return Ok(());
    }
    let usage = cluster.usage(QuotaKind::Delete);
    if usage.of(tenant).objects >= limits::DELETES_OPEN_PER_TENANT_MAX as u64 {
        return Err(DeleteError::TooMany { what: "this tenant", max: limits::DELETES_OPEN_PER_TENANT_MAX });
    }
    if usage.by_owner.values().map(|own| own.objects).sum::<u64>() >= limits::DELETES_OPEN_MAX as u64 {
        return Err(DeleteError::TooMany { what: "the cluster", max: limits::DELETES_OPEN_MAX });
    }
    Ok(())
}

impl StorageHandle {
    /// Creates a request and returns its ID. Its records are hidden on return.
    pub async fn create_delete(&self, new: NewDelete) -> Result<(String, StoreDelivery), DeleteError> {
        let NewDelete { tenant, requested_by, query, restriction, start, end } = new;
        let _admission = self.context.memory.compiled.admission.acquire(&tenant).await;
        let cluster = self.current_cluster().await?;
        let (query, dialect) = self.with_meaning(&tenant, query, cluster.version()).await?;
        let (created, id) = (self.now(), format!("{:016x}", self.context.env.random.next_u64()));
        let (erase_at, deadline) = self.times_from(created);
        let mut selection =
            DeleteSelection { query, restriction, ends: Vec::new(), original: None, dialect, derived: None };
        let mut request = DeleteRequest {
            tenant,
            requested_by,
            start,
            end,
            created,
            erase_at,
            renewed: None,
            deadline,
            stage: DeleteStage::Hidden(selection.clone()),
        };
        // Both wait behind the tenant's other work, and its next request waits for this one.
        let (checked, earlier) =
            join(self.check_query(&id, request.clone()), time_of_rules(&self.context, &request.tenant)).await;
        checked?;
        check_room(&cluster, &request.tenant)?;
        let ends = fence_all(&self.context, RaftIndex(0), "").await.map_err(DeleteError::Unavailable)?;
        selection.ends = ends.iter().map(|end| end.next_offset.0).collect();
        let may_derive =
            dialect.is_some() && has_rules(self.context.state.cluster().current().catalogue(), &request.tenant);
        if may_derive {
            let now = self.context.state.time().estimate(self.context.env.clock.now()).max(earlier);
            let until = now.saturating_add(nanos(limits::DERIVED_WRITES_END));
            selection.derived = Some(DerivedRecords { until, known_at: until, ends: None });
        }
        request.stage = DeleteStage::Hidden(selection);
        let create = cluster.within_quota([request.tenant.clone()], ClusterCommand::create_object(&id, &request));
        self.add(&id, create).await.map(|delivery| (id, delivery))
    }

    /// Runs work for a tenant off the async threads, because it compiles regular expressions.
    async fn compute<T: Send + 'static>(
        &self,
        tenant: &str,
        work: impl FnOnce(&dyn WorkerThread) -> T + Send + 'static,
    ) -> Result<T, DeleteError> {
        let outcome = self.context.env.compute_on(tenant, work).await;
        outcome.ok_or_else(|| DeleteError::Unavailable(CompileError::Panicked.to_string()))
    }

    /// Checks that a request's query is valid, and that it fits in memory beside the tenant's others.
    async fn check_query(&self, id: &str, request: DeleteRequest) -> Result<(), DeleteError> {
        let (tenant, compiled) = (request.tenant.clone(), Arc::clone(&self.context.memory.compiled));
        let new = HidingRequest::new(id.to_owned(), RaftIndex(0), request).expect("it hides records");
        let selection = new.request.selection().expect("it hides records").clone();
        if selection.query.len() > limits::DELETE_QUERY_BYTES_MAX {
            return Err(DeleteError::TooLong { bytes: selection.query.len() });
        }
        let others = self.context.active_deletes().map_err(DeleteError::Unavailable)?.of_tenants(Some(&tenant));
        self.context.deletions(others).await.map_err(|error| DeleteError::NoRoom(error.to_string()))?;
        let check = move |thread: &dyn WorkerThread| match compiled
            .deletes
            .measure(&new.key, Room::New, || new.compile(thread))
        {
            Ok(_) => Ok(()),
            Err(error) => {
                // This gives the error of an invalid query its type and position.
                if matches!(error, CompileError::Invalid(_)) {
                    Deletion::of_request(&new.request, &selection)?;
                }
                Err(DeleteError::NoRoom(format!("cannot store the request, because {error}")))
            }
        };
        self.compute(&tenant, check).await?
    }

    /// Returns a query as it is stored, and its dialect. It gets `| unicode()` if its search needs that, and the spelling of
    /// regular expressions that all releases read alike. During an upgrade, it has the meaning that older nodes give it.
    async fn with_meaning(
        &self,
        tenant: &str,
        query: String,
        version: ClusterVersion,
    ) -> Result<(String, Option<Dialect>), DeleteError> {
        let text = query.clone();
        let (parsed, as_stored) = self.compute(tenant, move |_| (parse(&text), parse_stored(&text))).await?;
        let is_respelled = parsed != as_stored;
        let LogQlExpr::Logs(logs) = parsed? else { return Ok((query, None)) };
        let query = if is_respelled { logs.to_string() } else { query };
        let (has_stage, needs_stage) = (logs.spelling() == Spelling::Unicode, needs_unicode(&logs));
        let is_upgraded = version >= ClusterVersion::RECOVERY;
        if !is_upgraded && (has_stage || needs_stage) {
            return Err(QueryError::UnicodeUnavailable.into());
        }
        if !is_upgraded {
            check_delete_for_older_nodes(&logs)?;
        }
        // A line break ends a comment.
        let gap = if query.contains('#') { '\n' } else { ' ' };
        let query = if needs_stage && !has_stage { format!("{query}{gap}| unicode()") } else { query };
        Ok((query, is_upgraded.then(Dialect::default)))
    }

    /// Takes over a store's requests that this cluster has never known, with a new grace period. Repeating it completes an interrupted call.
    pub(crate) async fn inherit_deletes(&self, saved: &[SavedDelete]) -> Result<(), DeleteError> {
        let undecodable = |error: UndecodableObject| DeleteError::Unavailable(error.to_string());
        for foreign in
            foreign_deletes(self.current_cluster().await?.catalogue(), saved.to_vec()).map_err(undecodable)?
        {
            self.inherit_delete(foreign).await?;
        }
        // A cancellation must then reach the predecessor's copies of a request too.
        let catalogue = self.current_cluster().await?.catalogue().clone();
        let is_open = |id: &str| matches!(catalogue.get::<DeleteRequest>(id), Ok(Some(own)) if !own.value.is_done());
        for mut recovery in catalogue.all::<Recovery>().map_err(undecodable)? {
            let (predecessor, before) = (recovery.value.predecessor.0, recovery.value.deletes.len());
            let inherited = saved.iter().filter(|it| it.cluster == predecessor && is_open(&it.id));
            recovery.value.deletes.extend(inherited.map(|it| it.id.clone()));
            if recovery.value.deletes.len() > before {
                let recorded = change_catalogue(&self.context, recovery.replace(&recovery.value)).await;
                recorded.map_err(|error| DeleteError::Unavailable(error.to_string()))?;
            }
        }
        Ok(())
    }

    /// Replaces the query of a held request. It stays held, so that a mistake can be seen and corrected before anything is erased.
    pub(super) async fn set_delete_query(
        &self,
        request: &Versioned<DeleteRequest>,
        query: &str,
    ) -> Result<StoreDelivery, DeleteError> {
        let held = request.value.selection().filter(|_| request.value.is_held());
        let held = held.ok_or_else(|| DeleteError::NotHeld { id: request.name.clone() })?;
        let version = self.current_cluster().await?.version();
        let (query, dialect) = self.with_meaning(&request.value.tenant, query.to_owned(), version).await?;
        let selection = DeleteSelection { query, dialect, ..held.clone() };
        let new = DeleteRequest { stage: DeleteStage::Hidden(selection), ..request.value.clone() };
        self.check_query(&request.name, new.clone()).await?;
        self.replace_delete(request, new).await
    }

    /// Starts the grace period of a held request. Does nothing to another.
    pub(super) async fn confirm_delete(
        &self,
        request: &Versioned<DeleteRequest>,
        accepts_loss: bool,
    ) -> Result<StoreDelivery, DeleteError> {
        let id = request.name.clone();
        if !request.value.is_held() {
            return Ok(StoreDelivery::Confirmed);
        }
        if request.value.has_lost_query() {
            return Err(DeleteError::QueryLost { id });
        }
        let mixed = mixed_until(self.current_cluster().await?.catalogue());
        let mixed = mixed.map_err(|error| DeleteError::Unavailable(error.to_string()))?;
        if !accepts_loss && mixed.is_none_or(|until| request.value.created <= until) {
            return Err(DeleteError::CoversLaterRecords { id });
        }
        self.replace_delete(request, self.with_new_times(request.value.clone())).await
    }

    async fn replace_delete(
        &self,
        old: &Versioned<DeleteRequest>,
        new: DeleteRequest,
    ) -> Result<StoreDelivery, DeleteError> {
        let is_replaced = |cluster: &ClusterState| {
            matches!(
                cluster.catalogue().get::<DeleteRequest>(&old.name),
                Ok(Some(it)) if it.version > old.version || it.value == new
            )
        };
        self.publish(&old.name, old.replace(&new), is_replaced).await
    }

    /// Takes over a request. One that is held stays so.
    pub(super) async fn inherit_delete(&self, saved: SavedDelete) -> Result<(), DeleteError> {
        let SavedDelete { id, request, .. } = saved;
        let Some(mut selection) = request.selection().cloned() else { return Ok(()) };
        Deletion::of_request(&request, &selection)?;
        // After a rollback, new records take offsets that the request covers.
        let fences = fence_all(&self.context, RaftIndex(0), "").await.map_err(DeleteError::Unavailable)?;
        let lowered =
            |ends: &[u64]| ends.iter().zip(&fences).map(|(end, fence)| fence.next_offset.0.min(*end)).collect();
        let ends: Vec<u64> = lowered(&selection.ends);
        selection.derived =
            selection.derived.and_then(|it| Some(DerivedRecords { ends: Some(lowered(it.ends.as_ref()?)), ..it }));
        if ends != selection.ends {
            let ends = std::mem::replace(&mut selection.ends, ends);
            selection.original.get_or_insert(OriginalEnds { until: self.now(), ends });
        }
        let is_held = request.is_held();
        let request = self.with_new_times(DeleteRequest { stage: DeleteStage::Hidden(selection), ..request });
        self.add(&id, ClusterCommand::create_object(&id, &if is_held { request.hold() } else { request }))
            .await
            .map(drop)
    }

    fn with_new_times(&self, request: DeleteRequest) -> DeleteRequest {
        let now = self.now();
        let (erase_at, deadline) = self.times_from(now);
        DeleteRequest { erase_at, renewed: Some(now), deadline, ..request }
    }

    /// Returns the end of the grace period and the deadline.
    fn times_from(&self, now: i64) -> (i64, i64) {
        let settings = self.context.config().cluster.deletes;
        (now.saturating_add(nanos(settings.grace.0)), now.saturating_add(nanos(settings.deadline.0)))
    }

    async fn add(&self, id: &str, create: ClusterCommand) -> Result<StoreDelivery, DeleteError> {
        let exists = |cluster: &ClusterState| matches!(cluster.catalogue().get::<DeleteRequest>(id), Ok(Some(_)));
        self.publish(id, create, exists).await
    }

    /// Cancels a request in its grace period, if `is_visible` accepts it. Its records are visible again on return.
    pub async fn cancel_delete(
        &self,
        id: &str,
        is_visible: impl Fn(&DeleteRequest) -> bool,
    ) -> Result<StoreDelivery, DeleteError> {
        let cluster = self.current_cluster().await?;
        let request = cluster
            .catalogue()
            .get::<DeleteRequest>(id)
            .map_err(|error| DeleteError::Unavailable(error.to_string()))?;
        let request = request
            .filter(|request| is_visible(&request.value))
            .ok_or_else(|| DeleteError::NotFound { id: id.to_owned() })?;
        if !matches!(request.value.stage, DeleteStage::Hidden(_)) {
            return Err(DeleteError::TooLate { id: id.to_owned() });
        }
        let is_gone = |cluster: &ClusterState| matches!(cluster.catalogue().get::<DeleteRequest>(id), Ok(None));
        self.publish(id, request.remove(), is_gone).await
    }

    /// Returns the cluster state, including every change that was made before the call.
    pub async fn current_cluster(&self) -> Result<Arc<ClusterState>, DeleteError> {
        self.context.current_cluster().await.map_err(|error| DeleteError::Unavailable(error.to_string()))
    }

    /// Changes the catalogue, and waits until every read obeys the change. `is_applied` recognizes a state that has it.
    async fn publish(
        &self,
        id: &str,
        command: ClusterCommand,
        is_applied: impl Fn(&ClusterState) -> bool,
    ) -> Result<StoreDelivery, DeleteError> {
        let unconfirmed = |why: String| DeleteError::Unconfirmed { id: id.to_owned(), why };
        change_catalogue(&self.context, command).await.map_err(|error| {
            if let CatalogueError::Refused(why) = error {
                DeleteError::NoRoom(why)
            } else {
                unconfirmed(error.to_string())
            }
        })?;
        let mut changes = self.context.state.cluster().subscribe();
        let applied = timeout(limits::SHARD_COMMAND_DEADLINE, changes.wait_for(|cluster| is_applied(cluster))).await;
        let version = applied.ok().and_then(Result::ok).map(|cluster| cluster.catalogue().version::<DeleteRequest>());
        let version = version.ok_or_else(|| unconfirmed("this node is behind the metadata group".to_owned()))?;
        fence_all(&self.context, version, "").await.map_err(unconfirmed)?;
        // Tails and local reads do not go through a shard's leader. A node that does not respond in time learns of the change when it
        // reconnects.
        let is_everywhere = |reports: StorageReports| {
            reports.values().all(|report| report.applied >= version)
                && (self.destination().is_none() || reports.values().any(|report| report.described >= version))
        };
        let everywhere = async {
            while !is_everywhere(self.reports().await) {
                sleep(LEADER_POLL).await;
            }
        };
        let deadline = limits::STORAGE_REPORT_DEADLINE;
        let (reported, saved) =
            join(timeout(deadline, everywhere), timeout(deadline, save_everywhere(&self.context))).await;
        let is_confirmed = saved == Ok(true) && (reported.is_ok() || self.destination().is_none());
        Ok(if is_confirmed { StoreDelivery::Confirmed } else { StoreDelivery::Pending })
    }
}
