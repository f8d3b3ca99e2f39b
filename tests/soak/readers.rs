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
/// Most lines have it.
const STORED_TEXT: &str = "is order";

#[derive(Default)]
struct Phase {
    deletes: AtomicBool,
    has_ended: AtomicBool,
}

struct Reader {
    operator: Operator,
    ledger: Arc<Ledger>,
    rng: SeededRng,
    /// Whether each export and each count has succeeded.
    answered: [Vec<bool>; 2],
}

impl Reader {
    fn choose(&mut self, users: &[User]) -> Option<User> {
        users.get(self.rng.below(users.len().max(1) as u64) as usize).copied()
    }

    async fn ask(&self, command: &[&str], user: User) -> Option<String> {
        let scope = ["--tenant", user.writer.tenant(), "--since", "30d", "service:soak*", &user.name()];
        self.operator.attempt(&[command, &scope].concat()).await.ok()
    }

    /// Reads may fail during a fault, but those that succeed must be right.
    async fn export(&mut self, user: User) {
        let began = now();
        let lines = self.ask(&["search", "--raw", "--limit", "all"], user).await;
        self.answered[0].push(lines.is_some());
        if let Some(lines) = lines {
            self.ledger.check("an export", user.writer.tenant(), Some(user), began, &lines);
        }
    }

    async fn count(&mut self, user: User) {
        let (table, records) = (self.ask(&["stats", "-o", "csv"], user).await, user.records().to_string());
        self.answered[1].push(table.is_some());
        if let Some(table) = table.filter(|table| table.lines().last() != Some(&records)) {
            self.ledger.violation(format!("{} has {records} records, but the count is {table:?}", user.name()));
        }
    }

    async fn delete(&mut self, user: User) {
        let query = format!(r#"{{service_name=~".+"}} |= "{}""#, user.name());
        self.operator.run(&["delete", &query, "--tenant", user.writer.tenant(), "--since", "30d", "--yes"]).await;
        self.ledger.delete(user);
        self.export(user).await;
    }

    async fn run(mut self, phase: Arc<Phase>) -> Self {
        while !phase.has_ended.load(Ordering::SeqCst) {
            if let Some(user) = self.choose(&self.ledger.settled_users()) {
                self.export(user).await;
                self.count(user).await;
                if phase.deletes.load(Ordering::SeqCst) && self.rng.below(DELETE_EVERY) == 0 {
                    self.delete(user).await;
                }
            }
            if let Some(user) = self.choose(&self.ledger.expiring_users()) {
                self.export(user).await;
            }
            sleep(PAUSE).await;
        }
        self
    }

    fn check_answers(&self) {
        for (what, answered) in ["exports", "counts"].into_iter().zip(&self.answered) {
            let succeeded = answered.iter().filter(|it| **it).count();
            let report = format!("{succeeded} of {} {what} have succeeded", answered.len());
            if 2 * succeeded > answered.len() { note(report) } else { self.ledger.violation(report) }
        }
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

    /// Returns true if the file has records, which shows that the search can read it.
    fn search(&self, name: impl std::fmt::Display, content: impl Into<bytes::Bytes>) -> bool {
        let texts = self.ledger.erased_texts();
        let mut found =
            found_in(&content.into(), &Vec::from_iter(texts.iter().map(String::as_str).chain([STORED_TEXT])));
        let has_records = found.pop_if(|text| *text == STORED_TEXT).is_some();
        if !found.is_empty() {
            self.ledger.violation(format!("{name} still has {found:?}"));
        }
        has_records
    }

    fn search_nodes(&self, world: &TestCluster) {
        let paths = world
            .cluster
            .nodes
            .iter()
            .flat_map(|node| files(&node.data, "").into_iter().chain([node.log_file.clone()]));
        // A running node may have removed a file since it was listed.
        let with_records = paths.filter(|path| self.search(path.display(), std::fs::read(path).unwrap_or_default()));
        assert!(with_records.count() > 0, "the search finds no records on the nodes");
    }

    async fn search_tier(&self, site: &Site) {
        let options =
            StoreOptions { key_file: Some(PathBuf::from(site.world.path_of("master.key"))), ..StoreOptions::default() };
        let tier =
            Store::open_with_variables(&format!("{}/tier", site.bucket.url()), options, &site.bucket.variables())
                .unwrap();
        let mut segments = 0;
        let objects = site.bucket.list().await;
        for name in objects.keys() {
            if site.bucket.read(name).await.is_some_and(|raw| !found_in(&raw, &[STORED_TEXT]).is_empty()) {
                self.ledger.violation(format!("{name} is not encrypted"));
            }
        }
        let names = objects.keys().filter_map(|name| name.strip_prefix("tier/"));
        // The key ring is not encrypted with the keys that it holds.
        for name in names.filter(|name| !name.starts_with("keyring/")) {
            match tier.get(name).await {
                Ok(content) => segments += usize::from(self.search(format_args!("the tier's {name}"), content)),
                Err(error) if error.kind() == StoreErrorKind::Missing => {}
                Err(error) => panic!("{name}: {error}"),
            }
        }
        note(format_args!("searched {segments} segments in the tier"));
        assert!(segments > 0, "the search finds no records in the tier");
    }
}

pub struct Readers {
    phase: Arc<Phase>,
    task: JoinHandle<Reader>,
}

impl Readers {
    pub fn start(site: &Site, ledger: &Arc<Ledger>, seed: u64) -> Self {
        let phase = Arc::new(Phase::default());
        let reader = Reader {
            operator: site.operator.clone(),
            ledger: Arc::clone(ledger),
            rng: SeededRng::new(seed),
            answered: Default::default(),
        };
        Self { task: tokio::spawn(reader.run(Arc::clone(&phase))), phase }
    }

    /// The release leaves erased values in alerts, so deletes begin after the upgrade.
    pub fn begin_deletes(&self) {
        self.phase.deletes.store(true, Ordering::SeqCst);
    }

    /// Makes the final checks. The writers must have stopped.
    pub async fn finish(self, site: &mut Site) {
        self.phase.has_ended.store(true, Ordering::SeqCst);
        let (mut reader, operator) = (self.task.await.unwrap(), site.operator.clone());
        reader.check_answers();
        operator.run(&["backup", "run"]).await;
        // The restore must leave out a user that the backup has.
        let last = reader.choose(&reader.ledger.settled_users()).expect("a user was acknowledged");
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
