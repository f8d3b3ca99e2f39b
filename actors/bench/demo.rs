//! `millpond demo`: starts a local cluster, writes at full speed, kills a shard leader with requests in flight, then reads back and
//! compares every acknowledged record.
//!
//! With more nodes than the replication factor, the killed node can stay down. The demo then waits until its replicas are rebuilt on the
//! other nodes.

/// Like `println!`, but ignores errors. The demo continues if standard output is closed, because its exit code still reports the result.
macro_rules! output {
    ($($text:tt)*) => { drop(writeln!(std::io::stdout().lock(), $($text)*)) };
}

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args as ClapArgs;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::{ProgressBar, ProgressStyle};
use millpond_agent::input::{self, InputLogLine, LineGenerator};
use millpond_client::http::Client;
use millpond_core::text::human_bytes;
use millpond_testbed::local::{LocalCluster, LocalClusterSpec, wait_ready};
use millpond_testbed::observe::{self, ApiLogRecord, ClusterReadError, ReadSource, ShardView};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::replication_status::{ReplicationHealth, ReplicationRecoveryTimes, wait_until_replicated};
use super::traffic::{LoadProfile, ReadBackResult, WriteLoadGenerator, check_writers};

/// Timeout for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for one HTTP request. Longer than a node's own timeout, so that the node's 504 arrives first.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request is retried. Longer than any election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait after pausing a node with SIGSTOP, so that responses it has already sent can arrive.
const IN_TRANSIT: Duration = Duration::from_millis(20);
/// Timeout for finding a shard with requests in flight. At full speed this takes milliseconds.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(10);
/// With `--lose-node`, how long a node may be down before its replicas are rebuilt elsewhere.
const GRACE: Duration = Duration::from_secs(5);
/// Timeout for every shard to have three replicas again.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(300);
const SHARDS: u32 = 16;
const REPLICATION_FACTOR: usize = 3;
/// Number of shards read back concurrently, so that nodes keep reading while records are compared.
const READ_CONCURRENCY: usize = 4;
/// Timeout for reading back one shard, allowing for a leader change.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum and maximum amount of text to take from `/var/log`.
const VAR_LOG_BYTES: std::ops::RangeInclusive<usize> = 64 << 10..=16 << 20;
/// Maximum amount of text to read from `--input`.
const INPUT_BYTES_MAX: usize = 256 << 20;
/// Number of lines to generate if there is no other input.
const GENERATED_LINES: usize = 50_000;

/// Start a local cluster, kill a node under load, and verify that no acknowledged record was lost
#[derive(ClapArgs, Debug)]
#[command(after_help = r#"Examples:
  millpond demo                                  send this host's logs, or generated lines
  millpond demo --input app.log.zst --seconds 60
  millpond demo --nodes 4 --lose-node            rebuild the killed node's replicas on the others
  millpond demo --secure                         use TLS and tokens
  millpond demo --keep                           leave the cluster running to explore in a browser

The nodes run as child processes on free ports of 127.0.0.1, configured like cluster-config/three. Halfway through, the
leader of a shard is killed with SIGKILL while requests to that shard are in flight. At the end, every acknowledged record
is read back by offset and compared byte by byte with what was sent.

With --lose-node, the killed node is not restarted. After 5 s its replicas are rebuilt on the other nodes, under load and
before the records are read back.

Exit codes: 0 no record is missing, duplicated or altered (and, with --lose-node, no shard is under-replicated), 1 otherwise."#)]
pub struct Args {
    /// File of lines to send repeatedly: plain text or NDJSON, optionally compressed (.gz, .zst)
    #[arg(long, value_name = "FILE")]
    input: Option<PathBuf>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(3..=9))]
    nodes: u64,
    /// Do not restart the killed node; requires at least 4 nodes
    #[arg(long)]
    lose_node: bool,
    /// Minimum time to send for
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(4..))]
    seconds: u64,
    /// Leave the cluster running until Ctrl-C, with fault injection enabled in the web UI
    #[arg(long)]
    keep: bool,
    /// Use TLS between nodes and for clients, and require a token
    #[arg(long)]
    secure: bool,
    /// Directory for data, configuration and node logs; defaults to a temporary directory
    #[arg(long = "folder", value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// The node that the demo killed and what it was doing, for the final summary.
struct KilledNodeSummary {
    node: u64,
    shard: u32,
    in_flight: usize,
    led_shards: BTreeSet<u32>,
    at: Instant,
}

/// The demo's working directory. A temporary one is removed if the demo succeeds.
struct DemoDir {
    path: PathBuf,
    temporary: bool,
}

pub async fn run(args: Args) -> Result<ExitCode> {
    ensure!(!args.lose_node || args.nodes > 3, "--lose-node requires at least 4 nodes: add --nodes 4");
    let dir = create_demo_dir(&args)?;
    let kept = || format!("configuration, data and logs are in {}", dir.path.display());
    let played = tokio::select! {
        played = run_demo(&args, &dir.path) => played.with_context(kept)?,
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.context("waiting for Ctrl-C")?;
            dir.clear()?;
            bail!("interrupted; the nodes were stopped");
        }
    };
    let (good, cluster) = played;
    if args.keep {
        print_web_ui_hint(&cluster, args.secure.then_some(&dir.path));
        output!("the cluster is still running; {}; press Ctrl-C to stop it", kept());
        tokio::signal::ctrl_c().await.context("waiting for Ctrl-C")?;
    }
    drop(cluster);
    if good {
        dir.clear()?;
        return Ok(ExitCode::SUCCESS);
    }
    eprintln!("{}", kept());
    Ok(ExitCode::FAILURE)
}

/// Prints the URL of the web UI and, for a secured cluster, how to sign in.
fn print_web_ui_hint(cluster: &LocalCluster, secured: Option<&PathBuf>) {
    let Some(node) = cluster.nodes.iter().find(|node| node.is_running()) else { return };
    output!("view the supervision trees and search the records at {}/", node.url);
    if let Some(dir) = secured {
        output!("  add this CA certificate to your browser: {}", dir.join("tls/authority.pem").display());
        output!("  sign in with the token in {}", node.data.join("admin.key").display());
    }
}

impl DemoDir {
    /// Removes the directory if it is temporary.
    fn clear(&self) -> Result<()> {
        if self.temporary {
            fs::remove_dir_all(&self.path).with_context(|| format!("removing {}", self.path.display()))?;
        }
        Ok(())
    }
}

fn create_demo_dir(args: &Args) -> Result<DemoDir> {
    let (path, temporary) = match &args.dir {
        Some(path) => (path.clone(), false),
        None => (std::env::temp_dir().join(format!("millpond-demo-{}", std::process::id())), true),
    };
    let taken = path.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    ensure!(!taken, "{} is not empty: choose another --folder", path.display());
    fs::create_dir_all(&path).with_context(|| format!("creating {}", path.display()))?;
    Ok(DemoDir { path, temporary })
}

/// Runs the demo. Returns the running cluster, and true if no record was lost, duplicated or altered and, with `--lose-node`, no shard is
/// under-replicated.
async fn run_demo(args: &Args, dir: &Path) -> Result<(bool, LocalCluster)> {
    let lines = find_input(args)?;
    let executable = std::env::current_exe().context("locating the millpond executable")?;
    let cluster_settings =
        if args.lose_node { format!("rehome_after = \"{}s\"\n", GRACE.as_secs()) } else { String::new() };
    let (nodes, secure) = (args.nodes, args.secure);
    let settings = format!("fault_injection = {}\n", args.keep);
    let plan = LocalClusterSpec {
        nodes,
        shards: SHARDS,
        settings,
        cluster_settings,
        secure,
        ..LocalClusterSpec::three(executable, dir.to_owned())
    };
    output!("starting {} nodes in {}", args.nodes, dir.display());
    let mut cluster = LocalCluster::prepare(&plan)?;
    let mut client = Client::with_credentials(ATTEMPT_TIMEOUT, cluster.credentials()?);
    cluster.start_all(&client, READY_TIMEOUT).await?;
    if secure {
        output!("the nodes use TLS and require a token; a client certificate is in {}", dir.join("tls").display());
        client = super::token_client(&cluster, &client, ATTEMPT_TIMEOUT).await?;
    }
    show_tree(&cluster.nodes[0].url, &dir.join("tls"));

    let traffic = WriteLoadGenerator::discover(lines, client.clone(), cluster.urls()).await?;
    let pressure = LoadProfile {
        writers_per_shard: 2,
        request_bytes: 256 << 10,
        retry_timeout: RETRY_TIMEOUT,
        bytes_per_second: None,
    };
    let began = Instant::now();
    let mut writers = traffic.start(pressure);
    let half = Duration::from_secs(args.seconds) / 2;
    let bar = ProgressBar::new(args.seconds * 1_000);
    bar.set_style(ProgressStyle::with_template("sending {bar:40} {msg}").expect("a valid template"));
    send_until(&traffic, &mut writers, &bar, began, began + half).await?;
    let kill = kill_a_leader(&mut cluster, &traffic, &client).await?;
    let KilledNodeSummary { node, shard, in_flight, .. } = kill;
    bar.suspend(|| {
        output!("killed node {node}, leader of shard {shard}, with {in_flight} requests to that shard in flight")
    });
    if args.lose_node {
        let restored = wait_for_replication(&cluster, node, &traffic, &mut writers, &client, &bar).await?;
        let (after, took) = (restored.began - kill.at, restored.ended - restored.began);
        let (after, took, moves) = (after.as_secs_f64(), took.as_secs_f64(), restored.moves);
        bar.suspend(|| {
            output!("node {node} was declared lost after {after:.1} s; {moves} replicas were rebuilt in {took:.1} s, under load")
        });
    }
    send_until(&traffic, &mut writers, &bar, began, began + half * 2).await?;
    traffic.finish(writers).await?;
    let took = began.elapsed();
    bar.finish_and_clear();

    let found = read_back(&traffic, &client, &cluster, kill.node).await?;
    let mut under_replicated = None;
    if args.lose_node {
        let glance = ReplicationHealth::fetch(&client, &running_urls(&cluster), SHARDS, REPLICATION_FACTOR).await?;
        under_replicated = Some(glance.under_replicated);
    } else {
        cluster.node(kill.node).start()?;
        wait_ready(cluster.node(kill.node), &client, READY_TIMEOUT).await?;
        output!("restarted node {}: it is ready", kill.node);
    }
    let good = summarize(&traffic, &found, &kill, took, &cluster, under_replicated);
    Ok((good, cluster))
}

fn running_urls(cluster: &LocalCluster) -> Vec<String> {
    cluster.nodes.iter().filter(|node| node.is_running()).map(|node| node.url.clone()).collect()
}

/// Waits under load until every shard has three replicas on running nodes, and shows the progress of the moves.
async fn wait_for_replication(
    cluster: &LocalCluster,
    node: u64,
    traffic: &WriteLoadGenerator,
    writers: &mut JoinSet<Result<()>>,
    client: &Client,
    bar: &ProgressBar,
) -> Result<ReplicationRecoveryTimes> {
    let mut shown = BTreeSet::new();
    let look = |glance: &ReplicationHealth| {
        check_writers(writers)?;
        for under_way in glance.moves.iter().filter(|under_way| shown.insert(under_way.id)) {
            let shard = &under_way.shard;
            match under_way.to {
                Some(to) => bar.suspend(|| output!("  copying {shard} to node {to}")),
                None => bar.suspend(|| output!("  removing node {node} from {shard}")),
            }
        }
        bar.set_message(format!("{} acknowledged; {}", human_bytes(traffic.acknowledged_bytes()), glance.summary()));
        Ok(())
    };
    wait_until_replicated(client, &running_urls(cluster), SHARDS, REPLICATION_TIMEOUT, look).await
}

fn find_input(args: &Args) -> Result<Vec<InputLogLine>> {
    if let Some(path) = &args.input {
        let mut lines =
            input::read_all(path, INPUT_BYTES_MAX).with_context(|| format!("reading {}", path.display()))?;
        let service = path.file_name().and_then(|name| name.to_str()?.split('.').next()).unwrap_or("input");
        set_default_service(&mut lines, service);
        output!("input: {} lines from {}", lines.len(), path.display());
        return Ok(lines);
    }
    let lines = read_var_log(Path::new("/var/log"));
    if lines.iter().map(|line| line.text.len()).sum::<usize>() >= *VAR_LOG_BYTES.start() {
        output!("input: {} lines from /var/log", lines.len());
        return Ok(lines);
    }
    output!("input: {GENERATED_LINES} generated lines (/var/log has too little readable text)");
    Ok(LineGenerator::new(1).lines(GENERATED_LINES))
}

fn set_default_service(lines: &mut [InputLogLine], service: &str) {
    for line in lines {
        if !line.labels.iter().any(|(name, _)| name == "service_name") {
            line.labels.push(("service_name".to_owned(), service.to_owned()));
        }
    }
}

/// Reads the text files in a directory and its direct subdirectories, up to a size limit. Skips unreadable files.
fn read_var_log(dir: &Path) -> Vec<InputLogLine> {
    let entries = |dir: &Path| -> Vec<PathBuf> {
        let Ok(entries) = dir.read_dir() else { return Vec::new() };
        let mut paths: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        paths.sort();
        paths
    };
    let (dirs, mut files): (Vec<_>, Vec<_>) = entries(dir).into_iter().partition(|path| path.is_dir());
    files.extend(dirs.iter().flat_map(|dir| entries(dir)).filter(|path| path.is_file()));
    let mut lines = Vec::new();
    let mut remaining_bytes = *VAR_LOG_BYTES.end();
    for file in files.iter().filter(|file| is_text(file)) {
        let Ok(mut of_file) = input::read_all(file, remaining_bytes) else { continue };
        let service = file.file_stem().and_then(|stem| stem.to_str()).unwrap_or("log");
        set_default_service(&mut of_file, service);
        remaining_bytes = remaining_bytes.saturating_sub(of_file.iter().map(|line| line.text.len()).sum());
        lines.append(&mut of_file);
        if remaining_bytes == 0 {
            break;
        }
    }
    lines
}

fn is_text(file: &Path) -> bool {
    let mut start = vec![0; 4_096];
    let read = input::open(file).and_then(|mut reader| reader.read(&mut start));
    let Ok(read @ 1..) = read else { return false };
    let whole = match std::str::from_utf8(&start[..read]) {
        Ok(_) => true,
        Err(error) => error.error_len().is_none(),
    };
    whole && !start[..read].contains(&0)
}

/// Prints the supervision tree by running `millpond tree`.
fn show_tree(url: &str, certificates: &Path) {
    let shown = [("--authority", "authority.pem"), ("--certificate", "admin.pem"), ("--key", "admin.key")];
    let shown = shown
        .into_iter()
        .filter(|_| certificates.exists())
        .flat_map(|(flag, file)| [flag.into(), certificates.join(file).into_os_string()]);
    let shown: Vec<OsString> = shown.collect();
    let rendered =
        std::env::current_exe().and_then(|me| Command::new(me).args(["tree", "--node", url]).args(shown).status());
    if let Err(error) = rendered {
        eprintln!("cannot show the supervision tree: {error}");
    }
}

/// Runs the writers until `until`. Fails as soon as one of them fails.
async fn send_until(
    traffic: &WriteLoadGenerator,
    writers: &mut JoinSet<Result<()>>,
    bar: &ProgressBar,
    began: Instant,
    until: Instant,
) -> Result<()> {
    while Instant::now() < until {
        sleep(Duration::from_millis(100)).await;
        check_writers(writers)?;
        let (bytes, took) = (traffic.acknowledged_bytes(), began.elapsed());
        let rate = bytes as f64 / 1e6 / took.as_secs_f64();
        bar.set_position(u64::try_from(took.as_millis()).unwrap_or(u64::MAX));
        bar.set_message(format!("{} acknowledged, {rate:.0} MB/s", human_bytes(bytes)));
    }
    Ok(())
}

/// Waits until a shard has requests in flight, then kills its leader. The node is frozen first, so that it cannot respond between the check
/// and the kill.
async fn kill_a_leader(
    cluster: &mut LocalCluster,
    traffic: &WriteLoadGenerator,
    client: &Client,
) -> Result<KilledNodeSummary> {
    let deadline = Instant::now() + IN_FLIGHT_TIMEOUT;
    let views = led_shards(client, &cluster.urls(), &traffic.shards()).await?;
    loop {
        let busiest = views
            .iter()
            .max_by_key(|view| traffic.in_flight(view.shard).len())
            .expect("at least one shard has a leader");
        let before = traffic.in_flight(busiest.shard);
        let node = busiest.leader.expect("shards without a leader were filtered out");
        if !before.is_empty() {
            cluster.node(node).freeze()?;
            sleep(IN_TRANSIT).await;
            let in_flight = before.intersection(&traffic.in_flight(busiest.shard)).count();
            if in_flight > 0 {
                cluster.node(node).kill()?;
                let led = views.iter().filter(|view| view.leader == Some(node)).map(|view| view.shard).collect();
                return Ok(KilledNodeSummary {
                    node,
                    shard: busiest.shard,
                    in_flight,
                    led_shards: led,
                    at: Instant::now(),
                });
            }
            cluster.node(node).thaw()?;
        }
        ensure!(
            Instant::now() < deadline,
            "timed out waiting for a request to shard {} to be in flight",
            busiest.shard
        );
        sleep(Duration::from_millis(1)).await;
    }
}

async fn led_shards(client: &Client, urls: &[String], of: &BTreeSet<u32>) -> Result<Vec<ShardView>> {
    let mut last = None;
    for url in urls {
        match observe::shards(client, url).await {
            Ok(views) => {
                let led: Vec<ShardView> =
                    views.into_iter().filter(|view| of.contains(&view.shard) && view.leader.is_some()).collect();
                ensure!(!led.is_empty(), "{url} does not know the leader of any shard");
                return Ok(led);
            }
            Err(error) => last = Some(error),
        }
    }
    Err(last.expect("there are nodes")).context("looking up shard leaders")
}

/// Reads every shard by offset from its leader.
async fn read_back(
    traffic: &WriteLoadGenerator,
    client: &Client,
    cluster: &LocalCluster,
    killed: u64,
) -> Result<ReadBackResult> {
    let urls: Vec<String> =
        cluster.nodes.iter().filter(|node| node.id != killed).map(|node| node.url.clone()).collect();
    let bar = ProgressBar::new(traffic.totals().acknowledged);
    bar.set_style(ProgressStyle::with_template("reading {bar:40} {pos}/{len} records").expect("a valid template"));
    let counting = RefCell::new(traffic.verifier());
    let see = |shard, record: &ApiLogRecord<'_>| {
        counting.borrow_mut().check(shard, record);
        bar.inc(1);
    };
    let shards = stream::iter(traffic.shards()).map(|shard| read_shard(client, &urls, shard, &see));
    let () = shards.buffer_unordered(READ_CONCURRENCY).try_collect().await?;
    bar.finish_and_clear();
    Ok(counting.into_inner().finish())
}

/// Reads one shard, failing over between nodes.
async fn read_shard(client: &Client, urls: &[String], shard: u32, see: &impl Fn(u32, &ApiLogRecord<'_>)) -> Result<()> {
    let deadline = Instant::now() + READ_TIMEOUT;
    let mut next = 0;
    for attempt in 0_usize.. {
        let url = &urls[attempt % urls.len()];
        let mut seen = next;
        let read = observe::read_shard(client, url, shard, next, ReadSource::Leader, |record| {
            seen = record.offset + 1;
            see(shard, &record);
        });
        match read.await {
            Ok(_) => break,
            Err(error) => {
                let refused = matches!(&error, ClusterReadError::Status { status, .. } if status.is_client_error());
                if refused || Instant::now() >= deadline {
                    return Err(error).with_context(|| format!("reading shard {shard}"));
                }
                next = seen;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

fn summarize(
    traffic: &WriteLoadGenerator,
    found: &ReadBackResult,
    kill: &KilledNodeSummary,
    took: Duration,
    cluster: &LocalCluster,
    under_replicated: Option<usize>,
) -> bool {
    let totals = traffic.totals();
    let after = kill.at..Instant::now();
    let longest = |of: &mut dyn Iterator<Item = u32>| {
        of.filter_map(|shard| Some((traffic.longest_pause(shard, &after)?, shard))).max()
    };
    let seconds = |pause: Option<(Duration, u32)>| {
        pause.map_or_else(
            || "never".to_owned(),
            |(pause, shard)| format!("{:.2} s (shard {shard})", pause.as_secs_f64()),
        )
    };
    let paused = longest(&mut kill.led_shards.iter().copied());
    let others = longest(&mut traffic.shards().into_iter().filter(|shard| !kill.led_shards.contains(shard)));
    let rate = totals.line_bytes as f64 / 1e6 / took.as_secs_f64();
    output!();
    output!("sent          {} records in {} requests", totals.sent, totals.requests);
    output!(
        "acknowledged  {} records, {} of text, {rate:.0} MB/s",
        totals.acknowledged,
        human_bytes(totals.line_bytes)
    );
    output!("found         {} records by offset, each compared byte by byte", found.found);
    output!("retried       {} requests", totals.retries);
    output!("in flight     {} requests to shard {} when node {} was killed", kill.in_flight, kill.shard, kill.node);
    output!("writes paused {} on the {} shards that node {} led", seconds(paused), kill.led_shards.len(), kill.node);
    output!("              {} on the other shards", seconds(others));
    output!("search at     {}", running_urls(cluster).first().map_or("", String::as_str));
    if found.altered > 0 {
        output!("altered       {} records", found.altered);
        found.altered_examples.iter().for_each(|shown| output!("  {shown}"));
    }
    let short = under_replicated.map_or_else(String::new, |shards| format!(" under-replicated {shards}"));
    output!("missing {} duplicated {}{short}", found.missing, found.duplicated);
    let all = totals.sent == totals.acknowledged && found.found == totals.acknowledged;
    under_replicated.unwrap_or(0) == 0 && all && found.missing == 0 && found.duplicated == 0 && found.altered == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_text_files_are_read_from_a_log_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("apt")).unwrap();
        fs::write(dir.path().join("apt/history.log"), "one\ntwo\n").unwrap();
        fs::write(dir.path().join("wtmp"), [0, 1, 2]).unwrap();
        fs::write(dir.path().join("broken.gz"), [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 3, 0xff]).unwrap();
        fs::write(dir.path().join("empty.log"), "").unwrap();
        let lines = read_var_log(dir.path());
        let texts: Vec<&str> = lines.iter().map(|line| line.text.as_str()).collect();
        assert_eq!(texts, ["one", "two"]);
        assert_eq!(lines[0].labels, [("service_name".to_owned(), "history".to_owned())]);
    }
}
