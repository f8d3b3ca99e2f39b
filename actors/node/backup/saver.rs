//! Decides when the leader of the metadata group saves the delete requests. Each backup store has its own task, so that a slow one does
//! not delay the others.

use std::pin::pin;

use millpond_core::backup::ancestors;
use millpond_core::deletion::DeleteRequest;
use millpond_core::id::{ClusterVersion, RaftIndex};
use millpond_core::limits;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::deletes::{save_at, share_inherited};
use super::locations::{self, BackupLocation, OriginStore};
use crate::context::NodeContext;
use crate::runtime::supervision::{AbortOnDrop, NoMessage, SelfRef};
use crate::tier::TierDirectory;

#[derive(Debug, Default)]
pub(crate) struct DeleteSaver {
    stores: Vec<(BackupLocation, watch::Receiver<Saved>, AbortOnDrop)>,
    /// The time after which every store must be visited again.
    wanted: watch::Sender<Option<Instant>>,
    /// The task that passes inherited requests on to the stores that lack them, and its last error.
    sharing: Option<(watch::Receiver<Option<String>>, AbortOnDrop)>,
}

/// When a store's last visit began, or why it failed.
type Saved = Result<Option<Instant>, String>;

/// The catalogue's versions of the requests and of the stores, the cluster version, and the number of ancestors.
type Versions = (RaftIndex, RaftIndex, ClusterVersion, usize);

impl DeleteSaver {
    /// Keeps the known stores up to date until it is dropped. Returns true if each has been updated since the given time.
    pub(crate) fn save(
        &mut self,
        context: &NodeContext,
        owner: &SelfRef<NoMessage>,
        since: Option<Instant>,
    ) -> Result<bool, String> {
        let mut new = locations::all(context).map_err(|error| error.to_string())?;
        if new.len() != self.stores.len() {
            let (report, error) = watch::channel(None);
            self.sharing = Some((error, owner.spawn_task(keep_shared(context.clone(), report))));
        }
        self.stores.retain(|(location, ..)| new.contains(location));
        new.retain(|location| self.stores.iter().all(|(known, ..)| known != location));
        for location in new {
            let (report, saved) = watch::channel(Ok(None));
            let task = owner.spawn_task(keep_saved(context.clone(), location.clone(), self.wanted.subscribe(), report));
            self.stores.push((location, saved, task));
        }
        self.wanted.send_modify(|wanted| *wanted = since.max(*wanted));
        self.stores.iter().try_fold(true, |all, (_, saved, _)| Ok(saved.borrow().clone()? >= since && all))
    }

    pub(crate) fn sharing_error(&self) -> Option<String> {
        self.sharing.as_ref()?.0.borrow().clone()
    }
}

async fn keep_shared(context: NodeContext, report: watch::Sender<Option<String>>) {
    loop {
        let visited = versions(&context);
        let error = share_inherited(&context).await.err();
        let retries = error.is_some();
        drop(report.send(error));
        pause(retries, || versions(&context) != visited).await;
    }
}

async fn pause(retries: bool, is_due: impl Fn() -> bool) {
    let until = Instant::now() + if retries { limits::BACKUP_DELETES_RETRY } else { limits::BACKUP_DELETES_INTERVAL };
    while Instant::now() < until && !is_due() {
        sleep(limits::MAINTENANCE_INTERVAL).await;
    }
}

async fn keep_saved(
    context: NodeContext,
    location: BackupLocation,
    wanted: watch::Receiver<Option<Instant>>,
    report: watch::Sender<Saved>,
) {
    loop {
        let (visited, began) = (versions(&context), Instant::now());
        // Without requests, only a store from before an upgrade or a recovery needs a visit, to be marked, and nothing waits for it.
        let has_requests = visited.0 > RaftIndex(0);
        let is_due = has_requests || location.ownership(&context).is_unclaimed() && location.is_recorded(&context);
        let mut save = pin!(async { if is_due { save_at(&context, &location).await } else { Ok(()) } });
        let outcome = if let Ok(outcome) = timeout(2 * limits::BACKUP_DELETES_DEADLINE, &mut save).await {
            outcome
        } else {
            drop(report.send(Err(format!("the backup store {} is slow to take the delete requests", location.url))));
            save.await
        };
        let is_saved = outcome.is_ok();
        drop(report.send(outcome.map(|()| Some(began))));
        let has_changed = || versions(&context) != visited || is_saved && *wanted.borrow() > Some(began);
        pause(has_requests && !is_saved, has_changed).await;
    }
}

fn versions(context: &NodeContext) -> Versions {
    let cluster = context.state.cluster().current();
    let catalogue = cluster.catalogue();
    let stores = catalogue.version::<BackupLocation>().max(catalogue.version::<OriginStore>());
    let stores = stores.max(catalogue.version::<TierDirectory>());
    (catalogue.version::<DeleteRequest>(), stores, cluster.version(), ancestors(catalogue).map_or(0, |all| all.len()))
}
