//! Keeps this node's spare keys current, also for the stores that it rarely uses. Checking a store's keys saves them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt as _, Shared, join, join_all};
use millpond_core::config::BackupStoreUrl;
use millpond_core::limits;
use millpond_store::{KeyFile, MasterKeyName};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use crate::backup::locations::{known_urls, open_store};
use crate::maintenance::job::{Job, Worker};

#[derive(Debug, Default, PartialEq, Eq)]
struct Setup {
    master_keys: Vec<MasterKeyName>,
    tier: Option<String>,
    backup_stores: Vec<BackupStoreUrl>,
}

#[derive(Debug, Default)]
pub(crate) struct SpareKeys {
    setup: Setup,
    /// The last check and the pause after it, which is short after a change, because a rotation or a first write is likely to follow.
    checked: Option<(Instant, Duration)>,
    /// An unfinished check is continued, because each new one would block another thread on a hung share.
    checks: BTreeMap<BackupStoreUrl, Shared<BoxFuture<'static, Option<()>>>>,
}

impl Job for SpareKeys {
    async fn run(&mut self, worker: &Worker) -> bool {
        let context = worker.context();
        let Some(path) = context.config().node.encryption.key_file.as_ref().map(PathBuf::from) else { return false };
        let Ok(Ok(file)) = spawn_blocking(move || KeyFile::read(&path)).await else { return false };
        let backup_stores = known_urls(&context.state.cluster().current()).unwrap_or_default();
        let setup = Setup { master_keys: file.names().collect(), tier: context.tier.recorded_url(), backup_stores };
        let pause = match self.checked.filter(|_| setup == self.setup) {
            Some((at, pause)) if at.elapsed() < pause => return false,
            Some((_, pause)) => limits::TIER_OWNER_INTERVAL.min(2 * pause),
            None => limits::TIER_OWNER_RETRY,
        };
        let tier = setup.tier.clone().map(|_| async { context.tier.store().await?.check_keys().await });
        self.checks.retain(|url, check| check.peek().is_none() && setup.backup_stores.contains(url));
        for url in setup.backup_stores.clone() {
            let (entry, context) = (self.checks.entry(url.clone()), context.clone());
            let check =
                async move { open_store(&context, url, false).await.ok()?.markers().check_keys().await.ok().map(drop) };
            entry.or_insert_with(|| check.boxed().shared());
        }
        let backups = join_all(self.checks.values().cloned());
        // The jobs that use a store report its failures.
        drop(timeout(limits::BACKUP_DELETES_DEADLINE, join(join_all(tier), backups)).await);
        (self.setup, self.checked) = (setup, Some((Instant::now(), pause)));
        false
    }
}
