//! Exports, counts and deletes users during the faults. At the end, reads everything from the cluster and from its last backup, and
//! searches the files for what must be gone.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use millpond_api::deletes::DeletesReport;
use millpond_core::random::SeededRng;
use millpond_store::{Store, StoreErrorKind, StoreOptions};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::ledger::{Ledger, TENANTS, User};
use super::note;
use super::site::{Operator, RETENTION_SETTINGS, Site};
use crate::harness::remains::found_in;
use crate::harness::{TestCluster, files, now, wait_until};

const PAUSE: Duration = Duration::from_secs(2);
/// One in this many users that are read is deleted.
const DELETE_EVERY: u64 = 8;
const ERASURE_TIMEOUT: Duration = Duration::from_secs(300);
/// The writers' streams, without those that rules write.
const STREAMS: &str = r#"{service_name=~"soak.*"}"#;

struct Reader {
    operator: Operator,
    ledger: Arc<Ledger>,
    rng: SeededRng,
    /// The exports and the counts that succeeded.
    answered: [usize; 2],
}

impl Reader {
    fn choose(&mut self) -> Option<User> {
        let users = self.ledger.settled_users();
        users.get(self.rng.below(users.len().max(1) as u64) as usize).copied()
    }

    /// Reads may fail during a fault, but those that succeed must be right.
    async fn read(&mut self, user: User) {
        let (tenant, began) = (user.writer.tenant(), now());
        let scope = ["--tenant", tenant, "--since", "30d", "service:soak*", &user.name()];
        if let Ok(lines) = self.operator.attempt(&[&["search", "--raw", "--limit", "all"], &scope[..]].concat()).await {
            self.ledger.check("an export", tenant, Some(user), began, &lines);
            self.answered[0] += 1;
        }
        let table = self.operator.attempt(&[&["stats", "-o", "csv"], &scope[..]].concat()).await;
        self.answered[1] += usize::from(table.is_ok());
        if let Ok(table) = table
            && table.lines().last() != Some(&user.records().to_string())
        {
            self.ledger.violation(format!(
                "{} has {} records, but the count is {table:?}",
                user.name(),
                user.records()
            ));
        }
    }

    async fn delete(&self, user: User) {
        let query = format!(r#"{{service_name=~".+"}} |= "{}""#, user.name());
        self.operator.run(&["delete", &query, "--tenant", user.writer.tenant(), "--since", "30d", "--yes"]).await;
        self.ledger.delete(user);
    }

    async fn run(mut self, stop: Arc<AtomicBool>) -> Self {
        while !stop.load(Ordering::SeqCst) {
            if let Some(user) = self.choose() {
                self.read(user).await;
                if self.rng.below(DELETE_EVERY) == 0 {
                    self.delete(user).await;
                }
            }
            sleep(PAUSE).await;
        }
        self
    }

    async fn read_all(&self, what: &str, operator: &Operator) {
        for tenant in TENANTS {
            let began = now();
            let lines = operator
                .run(&["query", STREAMS, "--tenant", tenant, "--since", "30d", "--raw", "--limit", "all"])
                .await;
            self.ledger.check(what, tenant, None, began, &lines);
        }
    }

    fn search(&self, name: impl std::fmt::Display, content: impl Into<bytes::Bytes>) {
        let texts = self.ledger.erased_texts();
        let found = found_in(&content.into(), &Vec::from_iter(texts.iter().map(String::as_str)));
        if !found.is_empty() {
            self.ledger.violation(format!("{name} still has {found:?}"));
        }
    }

    fn search_nodes(&self, world: &TestCluster) {
        let paths = world
            .cluster
            .nodes
            .iter()
            .flat_map(|node| files(&node.data, "").into_iter().chain([node.log_file.clone()]));
        // A running node may have removed a file since it was listed.
        paths.for_each(|path| self.search(path.display(), std::fs::read(&path).unwrap_or_default()));
    }

    async fn search_tier(&self, site: &Site) {
        let options =
            StoreOptions { key_file: Some(PathBuf::from(site.world.path_of("master.key"))), ..StoreOptions::default() };
        let tier =
            Store::open_with_variables(&format!("{}/tier", site.bucket.url()), options, &site.bucket.variables())
                .unwrap();
        let mut segments = 0;
        let objects = site.bucket.list().await;
        let names = objects.keys().filter_map(|name| name.strip_prefix("tier/"));
        // The key ring is not encrypted with the keys that it holds.
        for name in names.filter(|name| !name.starts_with("keyring/")) {
            match tier.get(name).await {
                Ok(content) => self.search(format_args!("the tier's {name}"), content),
                Err(error) if error.kind() == StoreErrorKind::Missing => {}
                Err(error) => panic!("{name}: {error}"),
            }
            segments += usize::from(name.ends_with(".blocks"));
        }
        note(format_args!("searched {segments} segments in the tier"));
        assert!(segments > 0, "nothing was tiered");
    }
}

pub struct Readers {
    stop: Arc<AtomicBool>,
    task: JoinHandle<Reader>,
}

impl Readers {
    pub fn start(site: &Site, ledger: &Arc<Ledger>, seed: u64) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let reader = Reader {
            operator: site.operator.clone(),
            ledger: Arc::clone(ledger),
            rng: SeededRng::new(seed),
            answered: [0; 2],
        };
        Self { task: tokio::spawn(reader.run(Arc::clone(&stop))), stop }
    }

    /// Makes the final checks. The writers must have stopped.
    pub async fn finish(self, site: &mut Site) {
        self.stop.store(true, Ordering::SeqCst);
        let (mut reader, operator) = (self.task.await.unwrap(), site.operator.clone());
        assert!(!reader.answered.contains(&0), "no export or no count has succeeded");
        operator.run(&["backup", "run"]).await;
        // The restore must leave out a user that the backup has.
        let last = reader.choose().expect("a user was acknowledged");
        reader.delete(last).await;
        note("waiting for the erasures");
        wait_until("every delete request is done", ERASURE_TIMEOUT, async || {
            sleep(PAUSE).await;
            let list = operator.attempt(&["delete", "list", "--json"]).await?;
            let DeletesReport { requests, .. } = serde_json::from_str(&list).unwrap();
            requests.iter().find(|it| it.finished.is_none()).map_or(Ok(()), |open| Err(format!("{open:?}")))
        })
        .await;
        reader.read_all("the final read", &operator).await;
        reader.search_nodes(&site.world);
        reader.search_tier(site).await;
        for tenant in TENANTS {
            let rules = operator.run(&["rules", "list", "--json", "--tenant", tenant]).await;
            if rules.replace(' ', "").matches(r#""health":"ok""#).count() != 3 {
                reader.ledger.violation(format!("a rule of {tenant} fails: {rules}"));
            }
        }

        note("restoring the last backup");
        site.world.kill_all();
        let mut restored = TestCluster::prepare_shards(1, 2, "", RETENTION_SETTINGS);
        site.bucket.give_to(restored.cluster.node(1));
        restored.cluster.node(1).executable = operator.command(&[]).as_std().get_program().into();
        restored.start_all().await;
        let (url, operator) = (restored.url(1), operator.with("MILLPOND_URL", restored.url(1)));
        let (from, key) = (format!("{}/backups", site.bucket.url()), site.world.path_of("master.key"));
        operator.attempt(&["restore", "--from", &from, "--key-file", &key, "--node", &url]).await.unwrap();
        reader.read_all("the restored cluster", &operator).await;
        reader.search_nodes(&restored);
    }
}
