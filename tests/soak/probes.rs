//! Writes to every shard through one node, to measure how long a fault stops writes.

use std::collections::BTreeMap;
use std::time::Duration;

use millpond_client::http::{Client, PushStreamEncoder, encode};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, interval};

use super::site::{Operator, Site};
use crate::harness::now;

const TENANT: &str = "probe";
const INTERVAL: Duration = Duration::from_millis(250);
/// Enough streams for a write to need every shard.
const STREAMS: usize = 64;

struct Probe {
    line: String,
    sent: Instant,
    acknowledged: Option<Instant>,
}

pub struct Prober {
    url: String,
    /// Each line starts with it.
    name: String,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Vec<Probe>>,
}

impl Prober {
    pub fn start(site: &Site, node: u64, timeout: Duration) -> Self {
        let credentials = site.world.cluster.credentials().unwrap().tenant(TENANT).unwrap();
        let (url, name, (stop, stopped)) = (site.world.url(node), format!("probe{}", now()), oneshot::channel());
        let task =
            tokio::spawn(run(Client::with_credentials(timeout, credentials), url.clone(), name.clone(), stopped));
        Self { url, name, stop, task }
    }

    /// Counts the latest records through the same node.
    pub async fn query(&self, operator: &Operator) -> Result<String, String> {
        operator.attempt(&["stats", "--tenant", TENANT, "--since", "5s", "--node", &self.url]).await
    }

    /// Returns the longest time from any moment until a write that began after it was acknowledged, and the number of writes whose
    /// records are lost or duplicated.
    pub async fn finish(self, operator: &Operator) -> (Duration, usize) {
        drop(self.stop);
        let (probes, ended) = (self.task.await.unwrap(), Instant::now());
        let resumed = |at| probes.iter().filter(|probe| probe.sent >= at).filter_map(|probe| probe.acknowledged).min();
        let outage = probes.iter().map(|probe| resumed(probe.sent).unwrap_or(ended) - probe.sent).max().unwrap();

        let query = format!(r#"{{service_name="probe"}} |= "{}""#, self.name);
        let lines =
            operator.run(&["query", &query, "--tenant", TENANT, "--since", "10m", "--raw", "--limit", "all"]).await;
        let mut found: BTreeMap<&str, usize> = BTreeMap::new();
        lines.lines().for_each(|line| *found.entry(line).or_default() += 1);
        let is_wrong = |probe: &&Probe| {
            let count = found.get(&*probe.line).copied().unwrap_or(0);
            count > STREAMS || count < STREAMS && probe.acknowledged.is_some()
        };
        (outage, probes.iter().filter(is_wrong).count())
    }
}

async fn run(client: Client, url: String, name: String, mut stopped: oneshot::Receiver<()>) -> Vec<Probe> {
    let (mut probes, mut ticks) = (JoinSet::new(), interval(INTERVAL));
    while stopped.try_recv() == Err(TryRecvError::Empty) {
        ticks.tick().await;
        let line = format!("{name} number {}", probes.len());
        let streams = Vec::from_iter((0..STREAMS).map(|number| {
            let mut stream = PushStreamEncoder::new(format!(r#"{{service_name="probe",number="{number}"}}"#));
            stream.push(now(), &line, []);
            stream
        }));
        let (client, url, sent) = (client.clone(), format!("{url}/loki/api/v1/push"), Instant::now());
        probes.spawn(async move {
            let headers = [("content-type", "application/x-protobuf")];
            let response = client.request(hyper::Method::POST, &url, &headers, encode(&streams)).await;
            Probe { line, sent, acknowledged: response.is_ok_and(|it| it.status.is_success()).then(Instant::now) }
        });
    }
    probes.join_all().await
}
