//! The cluster of the soak test, with its network, disks and store, and the commands of its operator.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use millpond_client::http::Client;
use millpond_testbed::local::LocalClusterSpec;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::ledger::{BRIEF, Ledger, RETENTION, TENANTS};
use super::note;
use crate::harness::bridge::Bridge;
use crate::harness::s3::TestBucket;
use crate::harness::small_disk::SmallDisk;
use crate::harness::{REHOME_TIMEOUT, TestCluster, WAIT_TIMEOUT, wait_until};
use crate::release::Release;

pub const NODES: u64 = 5;
pub const SHARDS: u32 = 4;
pub const KAFKA_PORT: u16 = 9092;
/// The caches are small and the waits short, so that a few minutes reach a steady state.
const NODE_SETTINGS: &str = "fault_injection = true
memory_bytes = '256 MiB'
[encryption]
key_file = 'master.key'
[limits]
wal_segment_bytes = '17 MiB'
wal_bytes_max = '256 MiB'
head_age_max = '15s'
";
pub const RETENTION_SETTINGS: &str = "[retention]\nfree = true\nfree_after = '20s'\n";
const PIPELINE: &str =
    "[[stages]]\nkind = 'drop'\nmatch = '|= \"is noise\"'\n[[stages]]\nkind = 'redact'\nbuiltin = ['email']\n";
const RULES: &str = r#"groups:
  - name: soak
    interval: 10s
    rules:
      - {alert: Busy, expr: 'sum by (service_name) (count_over_time({service_name=~"soak.*"} [30s])) > 0'}
      - {alert: Round, expr: '{service_name=~"soak.*"} |= "01 is order"'}
      - {record: 'orders:rate', expr: 'sum(rate({service_name=~"soak.*"} [30s]))'}
"#;

/// Runs commands as an admin.
#[derive(Clone, Debug)]
pub struct Operator {
    binary: PathBuf,
    variables: Vec<(String, String)>,
}

impl Operator {
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.variables.push((name.to_owned(), value.to_string()));
        self
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(arguments).envs(self.variables.clone()).stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Returns the command's output, or else its errors.
    pub async fn attempt(&self, arguments: &[&str]) -> Result<String, String> {
        let output = timeout(REHOME_TIMEOUT, self.command(arguments).output()).await;
        let output = output.map_err(|_| "the command did not end")?.unwrap();
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(text(&output.stderr) + &text(&output.stdout))
        }
    }

    /// Repeats a command until it succeeds.
    pub async fn run(&self, arguments: &[&str]) -> String {
        wait_until(&format!("`{}` succeeds", arguments.join(" ")), 2 * REHOME_TIMEOUT, async || {
            let outcome = self.attempt(arguments).await;
            sleep(Duration::from_millis(if outcome.is_ok() { 0 } else { 500 })).await;
            outcome
        })
        .await
    }
}

/// The nodes come first, so that they are dropped before what they use.
pub struct Site {
    pub world: TestCluster,
    pub operator: Operator,
    pub bucket: TestBucket,
    pub disks: Vec<SmallDisk>,
    pub bridge: Bridge,
}

impl Site {
    /// Starts the nodes with the latest release, and stores the tenants' objects. The operator uses `binary`.
    pub async fn start(binary: &Path) -> Self {
        let (bridge, old) = (Bridge::build(NODES), Release::by_commit("9c04e4d").binary());
        let bucket = TestBucket::start_at(bridge.host()).await;
        let url = bucket.url();
        let cluster_settings = format!(
            "rehome_after = '25s'\n{RETENTION_SETTINGS}[deletes]\ngrace = '5s'\n\
             [tier]\nurl = '{url}/tier'\nafter = '20s'\ncache_bytes = '4 MiB'\n\
             [backup]\nurl = '{url}/backups'\nevery = '45s'\nkeep = 3\n"
        );
        let (settings, three) = (NODE_SETTINGS.to_owned(), LocalClusterSpec::three(old.clone(), PathBuf::new()));
        let spec = LocalClusterSpec { nodes: NODES, shards: SHARDS, settings, cluster_settings, secure: true, ..three };
        let mut world = TestCluster::from_spec(spec);
        // A run that panics leaves the server logs.
        world.dir.disable_cleanup(true);
        bridge.take_in(&mut world);
        let operator = Operator { binary: old, variables: bucket.variables() };
        // The certificates must name the new addresses.
        fs::remove_dir_all(world.path_of("tls")).unwrap();
        operator.run(&["certs", "create", "--cluster", &world.path_of("cluster.toml")]).await;
        operator.run(&["key", "generate", &world.path_of("master.key")]).await;
        world.client = Client::with_credentials(WAIT_TIMEOUT, world.cluster.credentials().unwrap());
        let operator = operator
            .with("MILLPOND_URL", world.cluster.urls().join(","))
            .with("MILLPOND_AUTHORITY", world.path_of("tls/authority.pem"))
            .with("MILLPOND_CERTIFICATE", world.path_of("tls/admin.pem"))
            .with("MILLPOND_KEY", world.path_of("tls/admin.key"));
        let disks = world.cluster.nodes.iter().map(|node| SmallDisk::for_data_dir(&node.data, 512)).collect();
        for node in &mut world.cluster.nodes {
            let listeners = format!("[{{ protocol = 'kafka', address = '{}:{KAFKA_PORT}' }}]", bridge.address(node.id));
            node.set_variables(vec![("MILLPOND_NODE__LISTENERS".to_owned(), listeners)]);
            bucket.give_to(node);
        }
        world.start_all().await;

        let [pipeline, rules] = ["pipeline.toml", "rules.yml"].map(|name| world.path_of(name));
        fs::write(&pipeline, PIPELINE).and_then(|()| fs::write(&rules, RULES)).unwrap();
        operator.run(&["tenant", "set", BRIEF, "--retention", &format!("{}s", RETENTION.as_secs())]).await;
        for tenant in TENANTS {
            operator.run(&["pipeline", "apply", &pipeline, "--tenant", tenant]).await;
            operator.run(&["rules", "apply", &rules, "--tenant", tenant]).await;
            let token = operator.run(&["token", "create", tenant, "--role", "write", "--tenant", tenant]).await;
            fs::write(world.path_of(&format!("{tenant}.token")), token.trim()).unwrap();
        }
        Self { world, operator: Operator { binary: binary.to_owned(), ..operator }, bucket, disks, bridge }
    }

    /// Waits until every node is ready and up to date.
    pub async fn wait_for_health(&self) {
        for url in self.world.cluster.urls() {
            self.operator.run(&["node", "check", "caught-up", "--node", &url]).await;
        }
    }

    /// Reads the latest backup, which the schedule has made during the faults.
    pub async fn check_backup(&self, ledger: &Ledger) {
        let (url, key) = (format!("{}/backups", self.bucket.url()), self.world.path_of("master.key"));
        match self.operator.attempt(&["backup", "verify", &url, "--key-file", &key]).await {
            Ok(report) => note(report.trim()),
            Err(why) => ledger.violation(format!("the scheduled backup is not intact: {why}")),
        }
    }

    pub async fn upgrade(&mut self, binary: &Path) {
        note("upgrading");
        for id in 1..=NODES {
            self.world.switch_to(id, binary).await;
            self.wait_for_health().await;
        }
        self.operator.run(&["upgrade", "finish"]).await;
        // Otherwise nothing leaves the tier for a day.
        self.operator.run(&["store", "adopt", &format!("{}/tier", self.bucket.url()), "--yes"]).await;
        self.operator.run(&["store", "expire", "--yes"]).await;
    }
}
