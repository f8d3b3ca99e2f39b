//! A million numbered lines under `logrotate` in each of its modes, while the agent is killed 50 times and the cluster is down for a
//! minute. The sleeps only pace these events.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use millpond_client::Client;
use tokio::time::sleep;

use super::{agent_log, append, start_agent};
use crate::harness::{TestCluster, WAIT_TIMEOUT, wait_until};

const LOGROTATE: &str = "/usr/sbin/logrotate";
const OUTAGE: Duration = Duration::from_secs(60);
/// Dated names have a resolution of one second.
const ROTATION_INTERVAL: Duration = Duration::from_secs(2);
const LINES_PER_MODE: usize = 100_000;
const DATED: &str = "dateext\ndateformat -%Y%m%d-%s";

/// The directives of each mode, and the pattern that follows its log. Half of the patterns match the rotated files too.
const MODES: [(&[&str], &str); 10] = [
    (&["create"], "*.log"),
    (&["nocreate", "compress"], "app.log*"),
    (&["create", "compress", "delaycompress"], "app.log"),
    (&["create", "compress", DATED], "*.log"),
    (&["create", "compress", "delaycompress", "extension .log"], "*"),
    (&["copytruncate"], "app.log*"),
    (&["copytruncate", "compress"], "*.log"),
    (&["copytruncate", "compress", "delaycompress", DATED, "olddir old", "createolddir"], ""),
    (&["copy", "compress"], "app.log*"),
    (&["renamecopy", "compress"], "*.log"),
];

/// A program that logs, and the `logrotate` that looks after it.
struct Service {
    dir: PathBuf,
    mode: usize,
    is_truncated: bool,
    file: Option<File>,
    written: usize,
}

impl Service {
    fn new(root: &Path, mode: usize) -> Self {
        let (dir, directives) = (root.join(format!("mode{mode}")), MODES[mode].0);
        // The script stands in for a signal that makes the program reopen its log.
        let reopen = format!("touch {0}/.reopen; while [ -e {0}/.reopen ]; do sleep 0.01; done", dir.display());
        let script = if matches!(directives[0], "copy" | "copytruncate") {
            String::new()
        } else {
            format!("postrotate\n{reopen}\nendscript\n")
        };
        let settings =
            format!("{}/app.log {{\nrotate 100\nmissingok\n{}\n{script}}}\n", dir.display(), directives.join("\n"));
        append(&dir.join(".settings"), &settings);
        Self { dir, mode, is_truncated: directives[0] == "copytruncate", file: None, written: 0 }
    }

    fn write_up_to(&mut self, count: usize) {
        let mut text = String::new();
        (self.written..count).for_each(|line| writeln!(text, "line {}", self.mode * LINES_PER_MODE + line).unwrap());
        // One program does not append, so that truncation leaves zero bytes before its next line.
        let open =
            || File::options().create(true).write(true).append(self.mode != 6).open(self.dir.join("app.log")).unwrap();
        let mut file = self.file.take().unwrap_or_else(open);
        file.write_all(text.as_bytes()).unwrap();
        (self.file, self.written) = (Some(file), count.max(self.written));
    }

    /// Writes its lines evenly over `duration`, and returns the number of rotations.
    fn run(mut self, duration: Duration) -> u32 {
        let (began, mut rotations) = (Instant::now(), 0);
        let (mut logrotate, mut rotated_at) = (None::<Child>, began);
        while self.written < LINES_PER_MODE || logrotate.is_some() {
            if let Some(status) = logrotate.as_mut().and_then(|child| child.try_wait().unwrap()) {
                assert!(status.success(), "logrotate failed in mode {}", self.mode);
                (logrotate, rotated_at, rotations) = (None, Instant::now(), rotations + 1);
            }
            if fs::remove_file(self.dir.join(".reopen")).is_ok() {
                self.file = None;
            }
            // `copytruncate` destroys the lines that are written between its copy and its truncation.
            if logrotate.is_none() || !self.is_truncated {
                self.write_up_to(
                    (began.elapsed().div_duration_f64(duration).min(1.0) * LINES_PER_MODE as f64) as usize,
                );
            }
            if logrotate.is_none() && rotated_at.elapsed() >= ROTATION_INTERVAL {
                let mut command = Command::new(LOGROTATE);
                logrotate = Some(
                    command.args(["--force", "--state", ".state", ".settings"]).current_dir(&self.dir).spawn().unwrap(),
                );
            }
            thread::sleep(Duration::from_millis(10));
        }
        rotations
    }
}

/// Starts and kills the agent `times` times, at intervals that vary around `mean`.
async fn kill_repeatedly(world: &TestCluster, patterns: &[&str], times: u32, mean: Duration) {
    for kill in 0..times {
        let mut agent = start_agent(world, patterns);
        sleep(mean * (1 + kill * 5 % 7) / 4).await;
        assert!(agent.try_wait().unwrap().is_none(), "{}", agent_log(world));
        agent.kill().await.unwrap();
    }
}

async fn wait_for_lines(world: &TestCluster, least: usize) {
    let client = Client::builder([world.url(1)]).build().unwrap();
    wait_until("the lines are stored", 3 * WAIT_TIMEOUT, || async {
        let series = client.query_instant(r#"sum(count_over_time({service_name="app"}[1h]))"#, SystemTime::now()).await;
        let count: f64 = series
            .map_err(|error| error.to_string())?
            .iter()
            .flat_map(|series| &series.samples)
            .map(|sample| sample.value)
            .sum();
        if count >= least as f64 { Ok(()) } else { Err(format!("{count} lines\n{}", agent_log(world))) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Debian package logrotate"]
async fn a_million_lines_are_stored_once_across_rotations_kills_and_an_outage() {
    assert!(Path::new(LOGROTATE).exists(), "install the package logrotate");
    let mut world = TestCluster::prepare_single(1);
    world.start_all().await;
    let logs = world.dir.path().join("logs");
    let patterns: Vec<String> =
        MODES.iter().enumerate().map(|(mode, (_, pattern))| format!("logs/mode{mode}/{pattern}")).collect();
    let patterns: Vec<&str> = patterns.iter().map(String::as_str).collect();

    // Files that were rotated before the agent's first start are not its business, so rotation begins once it has stored something.
    let mut services: Vec<Service> = (0..MODES.len()).map(|mode| Service::new(&logs, mode)).collect();
    services.iter_mut().for_each(|service| service.write_up_to(1));
    let mut agent = start_agent(&world, &patterns);
    wait_for_lines(&world, MODES.len()).await;
    let writers: Vec<_> = services.into_iter().map(|service| thread::spawn(move || service.run(OUTAGE))).collect();
    agent.kill().await.unwrap();

    kill_repeatedly(&world, &patterns, 7, Duration::from_millis(400)).await;
    world.cluster.node(1).kill().unwrap();
    let outage = sleep(OUTAGE);
    for _ in 0..2 {
        kill_repeatedly(&world, &patterns, 14, Duration::from_millis(700)).await;
        // The agent sees several rotations, and then misses as many.
        let mut agent = start_agent(&world, &patterns);
        sleep(ROTATION_INTERVAL * 4).await;
        agent.kill().await.unwrap();
        sleep(ROTATION_INTERVAL * 4).await;
    }
    let mut agent = start_agent(&world, &patterns);
    outage.await;
    world.start_node(1).await;
    agent.kill().await.unwrap();
    kill_repeatedly(&world, &patterns, 11, Duration::from_millis(400)).await;

    let _agent = start_agent(&world, &patterns);
    let rotations: Vec<u32> = writers.into_iter().map(|writer| writer.join().unwrap()).collect();
    assert!(rotations.iter().all(|rotations| *rotations >= 5), "{rotations:?}");
    // Lines that are doubled would make up the number too early, and be found below.
    wait_for_lines(&world, MODES.len() * LINES_PER_MODE).await;
    let mut counts = vec![0_u8; MODES.len() * LINES_PER_MODE];
    for line in world.leader_lines(1, 0).await {
        let number = line.strip_prefix("line ").and_then(|number| number.parse::<usize>().ok());
        counts[number.unwrap_or_else(|| panic!("a stray line: {line:?}"))] += 1;
    }
    let wrong: Vec<_> = counts.iter().enumerate().filter(|(_, count)| **count != 1).collect();
    let log = agent_log(&world);
    assert!(wrong.is_empty(), "{} lines are not stored once, such as {:?}\n{log}", wrong.len(), wrong[0]);
    assert!(!log.contains("are lost"), "{log}");
}
