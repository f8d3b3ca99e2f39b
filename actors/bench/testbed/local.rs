//! Runs a cluster of node processes on this host: writes their configuration, starts and signals them, and measures their resource usage.
//! The demo, the benchmarks and the black-box tests use it.
//!
//! A process exits when the thread that started it does (`serve --die-with-parent`). Start nodes from a thread that outlives the cluster,
//! never from a blocking thread pool.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read, Seek, SeekFrom};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use millpond_actors::runtime::host::faults::FaultFiles;
use millpond_actors::security::tls::{self, TlsError};
use millpond_client::credentials::Credentials;
use millpond_client::http::Client;
use millpond_core::id::NodeId;
use rustix::process::{Pid, Signal, kill_process};
use thiserror::Error;
use tokio::time::{Instant, sleep};

use crate::observe;

/// Clock ticks per second in `/proc/PID/stat`. The kernel ABI fixes this on all supported architectures.
const CLOCK_TICKS: u64 = 100;
/// Ports are chosen below the ephemeral range, so that a killed node's port is still free when it restarts.
const PORTS: std::ops::Range<u16> = 12_000..32_000;
/// The maximum number of random ports to try.
const PORT_ATTEMPTS_MAX: usize = 1_000;
/// The number of bytes of a node's server log to include in an error.
const LOG_TAIL_BYTES: u64 = 4_096;

/// An error in running local node processes.
#[derive(Debug, Error)]
pub enum LocalClusterError {
    #[error("{what}: {source}")]
    Io {
        /// The operation that failed.
        what: String,
        source: io::Error,
    },
    #[error("no free port found between {} and {}", PORTS.start, PORTS.end)]
    NoPort,
    /// A node exited unexpectedly.
    #[error("node {node} exited with {status}; the end of its log:\n{log}")]
    Exited { node: u64, status: ExitStatus, log: String },
    #[error("node {node} is not ready after {after:?}; the end of its log:\n{log}")]
    NotReady { node: u64, after: Duration, log: String },
    #[error("node {node} is not running")]
    NotRunning { node: u64 },
}

fn io_error(what: impl Into<String>) -> impl FnOnce(io::Error) -> LocalClusterError {
    move |source| LocalClusterError::Io { what: what.into(), source }
}

/// The specification of a local cluster.
#[derive(Clone, Debug)]
pub struct LocalClusterSpec {
    /// The `millpond` executable.
    pub executable: PathBuf,
    /// The directory for configuration, data and server logs.
    pub dir: PathBuf,
    pub nodes: u64,
    pub shards: u32,
    /// Extra TOML for every node file. `{id}` is replaced by the node id.
    pub settings: String,
    /// Extra TOML for the cluster file.
    pub cluster_settings: String,
    /// True if the nodes require TLS and authentication.
    pub secure: bool,
}

impl LocalClusterSpec {
    /// Returns the specification of a three-node cluster with the default number of shards, as in `cluster-config/three`.
    pub fn three(executable: PathBuf, dir: PathBuf) -> Self {
        let (settings, cluster_settings) = (String::new(), String::new());
        Self { executable, dir, nodes: 3, shards: 16, settings, cluster_settings, secure: false }
    }
}

#[derive(Clone, Copy, Debug)]
struct NodePorts {
    http: u16,
    peer: u16,
}

/// Writes a shared `cluster.toml` and one `node-N.toml` per node, like those in `cluster-config/three`.
fn write_configuration(spec: &LocalClusterSpec, ports: &[NodePorts]) -> Result<(), LocalClusterError> {
    write(&spec.dir.join("cluster.toml"), &cluster_text(spec, ports))?;
    for (id, _) in (1_u64..).zip(ports) {
        write(&node_file(&spec.dir, id), &node_text(spec, id, "cluster.toml"))?;
    }
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<(), LocalClusterError> {
    fs::write(path, text).map_err(io_error(format!("writing {}", path.display())))
}

fn cluster_text(spec: &LocalClusterSpec, ports: &[NodePorts]) -> String {
    let replication = if spec.nodes < 3 { 1 } else { 3 };
    let shards = spec.shards;
    let mut text =
        format!("name = \"local\"\nshards = {shards}\nreplication = {replication}\ncookie = \"millpond-local\"\n");
    text.push_str(&spec.cluster_settings);
    for (id, NodePorts { http, peer }) in (1..).zip(ports) {
        let _ = write!(
            text,
            "\n[[nodes]]\nid = {id}\nname = \"node-{id}\"\npeer = \"127.0.0.1:{peer}\"\nhttp = \"127.0.0.1:{http}\"\n"
        );
    }
    text
}

fn node_text(spec: &LocalClusterSpec, id: u64, cluster: &str) -> String {
    let data = data_dir(&spec.dir, id);
    let settings = spec.settings.replace("{id}", &id.to_string());
    let authentication = if spec.secure { "authentication = true\n" } else { "" };
    let tls = if spec.secure { tls_text(id) } else { String::new() };
    format!(
        "cluster = {cluster:?}\nid = {id}\ndata = {:?}\n{authentication}{settings}{tls}",
        data.display().to_string()
    )
}

fn tls_text(id: u64) -> String {
    format!(
        "\n[tls]\ncertificate = \"tls/node-{id}.pem\"\nkey = \"tls/node-{id}.key\"\nauthority = \"tls/authority.pem\"\n"
    )
}

/// Creates certificates for every node of a cluster file with `millpond certs create`.
fn create_certificates(spec: &LocalClusterSpec, cluster: &str) -> Result<(), LocalClusterError> {
    let mut command = Command::new(&spec.executable);
    command.args(["certs", "create", "--cluster"]).arg(spec.dir.join(cluster)).stdin(Stdio::null());
    let made = command.output().map_err(io_error(format!("starting {}", spec.executable.display())))?;
    if made.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&made.stderr).trim().to_owned();
    Err(LocalClusterError::Io { what: "creating certificates".to_owned(), source: io::Error::other(stderr) })
}

fn node_file(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("node-{id}.toml"))
}

/// Returns the arguments that start node `id` with the configuration in `dir`.
fn serve_arguments(dir: &Path, id: u64) -> Vec<OsString> {
    vec!["serve".into(), "--config".into(), node_file(dir, id).into(), "--die-with-parent".into()]
}

fn data_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("data-{id}"))
}

/// Reserves free TCP ports. The returned sockets bind the same UDP ports, which tells other test processes that they are taken.
pub fn reserve_ports(count: usize) -> Result<(Vec<u16>, Vec<UdpSocket>), LocalClusterError> {
    let (mut ports, mut port_reservations) = (Vec::new(), Vec::new());
    let random = RandomState::new();
    for attempt in 0..PORT_ATTEMPTS_MAX {
        if ports.len() == count {
            return Ok((ports, port_reservations));
        }
        let width = u64::from(PORTS.end - PORTS.start);
        let port = PORTS.start + u16::try_from(random.hash_one(attempt) % width).expect("the offset fits in a u16");
        if let (Ok(sign), Ok(_)) = (UdpSocket::bind(("127.0.0.1", port)), TcpListener::bind(("127.0.0.1", port))) {
            ports.push(port);
            port_reservations.push(sign);
        }
    }
    Err(LocalClusterError::NoPort)
}

/// A node whose process may or may not be running.
#[derive(Debug)]
pub struct LocalNode {
    pub id: u64,
    pub url: String,
    /// The data directory.
    pub data: PathBuf,
    /// A command prefix, such as a wrapper that limits disk space. May be empty.
    pub wrapper: Vec<OsString>,
    pub executable: PathBuf,
    arguments: Vec<OsString>,
    variables: Vec<(String, String)>,
    /// The file that receives the node's stdout and stderr.
    pub log_file: PathBuf,
    child: Option<Child>,
}

impl LocalNode {
    fn new(spec: &LocalClusterSpec, id: u64, ports: NodePorts) -> Self {
        Self {
            id,
            url: format!("{}://127.0.0.1:{}", if spec.secure { "https" } else { "http" }, ports.http),
            data: data_dir(&spec.dir, id),
            wrapper: Vec::new(),
            executable: spec.executable.clone(),
            arguments: serve_arguments(&spec.dir, id),
            variables: Vec::new(),
            log_file: spec.dir.join(format!("node-{id}.log")),
            child: None,
        }
    }

    /// Adds variables to the environment of the process, from its next start on.
    pub fn set_variables(&mut self, variables: Vec<(String, String)>) {
        self.variables.extend(variables);
    }

    /// Starts the process, unless it is already running.
    pub fn start(&mut self) -> Result<(), LocalClusterError> {
        if self.child.is_some() {
            return Ok(());
        }
        let log = File::options().create(true).append(true).open(&self.log_file);
        let log = log.map_err(io_error(format!("opening {}", self.log_file.display())))?;
        let errors = log.try_clone().map_err(io_error("duplicating the log file descriptor"))?;
        let mut arguments_prefix = self.wrapper.iter().cloned().chain([self.executable.clone().into_os_string()]);
        let mut command = Command::new(arguments_prefix.next().expect("the command includes the executable"));
        command.envs(self.variables.iter().cloned());
        command.args(arguments_prefix).args(&self.arguments).stdin(Stdio::null()).stdout(log).stderr(errors);
        self.child = Some(command.spawn().map_err(io_error(format!("starting {}", self.executable.display())))?);
        Ok(())
    }

    /// Kills the process with SIGKILL, if it is running, and waits for it to exit.
    pub fn kill(&mut self) -> Result<(), LocalClusterError> {
        let Some(mut child) = self.child.take() else { return Ok(()) };
        child.kill().map_err(io_error(format!("killing node {}", self.id)))?;
        child.wait().map_err(io_error(format!("waiting for node {}", self.id)))?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the process to exit. Fails if it is not running or does not exit in time.
    pub async fn terminate(&mut self, deadline: Duration) -> Result<ExitStatus, LocalClusterError> {
        self.signal(Signal::TERM)?;
        self.exit(deadline).await
    }

    /// Waits for the process to exit. Fails if it is not running or does not exit in time.
    pub async fn exit(&mut self, deadline: Duration) -> Result<ExitStatus, LocalClusterError> {
        let until = Instant::now() + deadline;
        loop {
            if let Some(status) = self.try_exit_status()? {
                return Ok(status);
            }
            if Instant::now() >= until {
                let source = io::Error::new(io::ErrorKind::TimedOut, "the process is still running");
                return Err(LocalClusterError::Io {
                    what: format!("waiting {deadline:?} for node {} to exit", self.id),
                    source,
                });
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Returns the exit status, or `None` if the process is still running. Fails if it was not started.
    pub fn try_exit_status(&mut self) -> Result<Option<ExitStatus>, LocalClusterError> {
        let child = self.child.as_mut().ok_or(LocalClusterError::NotRunning { node: self.id })?;
        let status = child.try_wait().map_err(io_error(format!("checking the status of node {}", self.id)))?;
        if status.is_some() {
            self.child = None;
        }
        Ok(status)
    }

    /// Delays each sync of a file. The node needs `fault_injection`.
    pub fn delay_syncs(&self, delay: Duration) -> Result<(), LocalClusterError> {
        write(&FaultFiles::of(&self.data).sync_delay(), &delay.as_millis().to_string())
    }

    /// Drops all that this node sends to `peer`. The node needs `fault_injection`.
    pub fn cut_link_to(&self, peer: u64) -> Result<(), LocalClusterError> {
        write(&FaultFiles::of(&self.data).cut(NodeId(peer)), "")
    }

    /// Pauses the process with SIGSTOP.
    pub fn freeze(&self) -> Result<(), LocalClusterError> {
        self.signal(Signal::STOP)
    }

    /// Resumes the process with SIGCONT.
    pub fn thaw(&self) -> Result<(), LocalClusterError> {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result<(), LocalClusterError> {
        let child = self.child.as_ref().ok_or(LocalClusterError::NotRunning { node: self.id })?;
        kill_process(Pid::from_child(child), signal)
            .map_err(|errno| io_error(format!("signalling node {}", self.id))(errno.into()))
    }

    /// Returns true if the process was started and has not been killed or seen to exit.
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Returns the CPU time that the running process has used.
    pub fn cpu(&self) -> Result<Duration, LocalClusterError> {
        let stat = self.proc("stat")?;
        // In `/proc/PID/stat`, the command name is in parentheses and may contain any character, so the fields start after the last `)`.
        let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
        let ticks = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok()).unwrap_or(0);
        Ok(Duration::from_millis((ticks(11) + ticks(12)) * 1_000 / CLOCK_TICKS))
    }

    /// Returns the current and the peak resident memory of the running process, in bytes.
    pub fn resident_bytes(&self) -> Result<(u64, u64), LocalClusterError> {
        let status = self.proc("status")?;
        let field = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok()).unwrap_or(0) * 1_024
        };
        Ok((field("VmRSS:"), field("VmHWM:")))
    }

    /// Returns the bytes that the running process has read and written through system calls, whether or not they reached a disk.
    pub fn io_bytes(&self) -> Result<(u64, u64), LocalClusterError> {
        let io = self.proc("io")?;
        let field = |name: &str| io.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0);
        Ok((field("rchar:"), field("wchar:")))
    }

    fn proc(&self, name: &str) -> Result<String, LocalClusterError> {
        let child = self.child.as_ref().ok_or(LocalClusterError::NotRunning { node: self.id })?;
        let path = format!("/proc/{}/{name}", child.id());
        fs::read_to_string(&path).map_err(io_error(format!("reading {path}")))
    }

    /// Returns the disk space allocated to the node's data directory.
    pub fn disk_bytes(&self) -> u64 {
        disk_bytes(&self.data)
    }

    /// Returns the end of the node's server log.
    pub fn log_tail(&self) -> String {
        let read = || -> io::Result<String> {
            let mut file = File::open(&self.log_file)?;
            let len = file.metadata()?.len();
            file.seek(SeekFrom::Start(len.saturating_sub(LOG_TAIL_BYTES)))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        read().unwrap_or_else(|error| format!("({}: {error})", self.log_file.display()))
    }
}

impl Drop for LocalNode {
    fn drop(&mut self) {
        // An error cannot be handled here, and usually means that the process has already exited.
        let _ = self.kill();
    }
}

/// Returns the disk space allocated to the files under `dir`. Files that are deleted meanwhile count as 0.
pub fn disk_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    let of = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_bytes(&entry.path()),
        Ok(metadata) => metadata.blocks() * 512,
        Err(_) => 0,
    };
    entries.flatten().map(of).sum()
}

/// The nodes of a local cluster. Dropping it kills them.
#[derive(Debug)]
pub struct LocalCluster {
    /// The nodes, ordered by id, starting at 1.
    pub nodes: Vec<LocalNode>,
    spec: LocalClusterSpec,
    ports: Vec<NodePorts>,
    port_reservations: Vec<UdpSocket>,
}

impl LocalCluster {
    /// Reserves ports and writes the configuration, without starting any node.
    pub fn prepare(spec: &LocalClusterSpec) -> Result<Self, LocalClusterError> {
        fs::create_dir_all(&spec.dir).map_err(io_error(format!("creating {}", spec.dir.display())))?;
        let count = usize::try_from(spec.nodes).expect("the node count fits in a usize");
        let (numbers, port_reservations) = reserve_ports(2 * count)?;
        let ports: Vec<NodePorts> = numbers.chunks(2).map(|pair| NodePorts { http: pair[0], peer: pair[1] }).collect();
        write_configuration(spec, &ports)?;
        if spec.secure {
            create_certificates(spec, "cluster.toml")?;
        }
        let nodes = (1..).zip(&ports).map(|(id, ports)| LocalNode::new(spec, id, *ports)).collect();
        Ok(Self { nodes, spec: spec.clone(), ports, port_reservations })
    }

    /// Writes the configuration for one more node and returns its id. The node is not started or added to the cluster. Its cluster file
    /// lists the other nodes, but theirs do not list it.
    pub fn add_node(&mut self) -> Result<u64, LocalClusterError> {
        let (numbers, port_reservations) = reserve_ports(2)?;
        self.port_reservations.extend(port_reservations);
        self.ports.push(NodePorts { http: numbers[0], peer: numbers[1] });
        let id = self.ports.len() as u64;
        let cluster = format!("cluster-{id}.toml");
        write(&self.spec.dir.join(&cluster), &cluster_text(&self.spec, &self.ports))?;
        if self.spec.secure {
            create_certificates(&self.spec, &cluster)?;
        }
        write(&node_file(&self.spec.dir, id), &node_text(&self.spec, id, &cluster))?;
        self.nodes.push(LocalNode::new(&self.spec, id, NodePorts { http: numbers[0], peer: numbers[1] }));
        Ok(id)
    }

    /// Rewrites the configuration files of the cluster's initial nodes. The new settings take effect when a node restarts.
    pub fn set_settings(&mut self, settings: &str) -> Result<(), LocalClusterError> {
        settings.clone_into(&mut self.spec.settings);
        (1..=self.spec.nodes)
            .try_for_each(|id| write(&node_file(&self.spec.dir, id), &node_text(&self.spec, id, "cluster.toml")))
    }

    /// Rewrites the cluster file of the initial nodes. The new settings take effect when a node restarts.
    pub fn set_cluster_settings(&mut self, settings: &str) -> Result<(), LocalClusterError> {
        settings.clone_into(&mut self.spec.cluster_settings);
        let initial = usize::try_from(self.spec.nodes).expect("the node count fits in a usize");
        write(&self.spec.dir.join("cluster.toml"), &cluster_text(&self.spec, &self.ports[..initial]))
    }

    /// Returns the admin certificate and the cluster's CA, or empty credentials if the cluster has no certificates.
    pub fn credentials(&self) -> Result<Credentials, TlsError> {
        let file = |name: &str| self.spec.dir.join("tls").join(name);
        let (certificate, key) = (file("admin.pem"), file("admin.key"));
        if !certificate.exists() {
            return Ok(Credentials::default());
        }
        tls::client_config(Some(&file("authority.pem")), Some((&certificate, &key))).map(Credentials::new)
    }

    /// Returns credentials with a token and the cluster's CA.
    pub fn token_credentials(&self, token: &str) -> Result<Credentials, TlsError> {
        let authority = self.spec.dir.join("tls/authority.pem");
        let credentials = Credentials::new(tls::client_config(Some(&authority), None)?);
        Ok(credentials.token(token).expect("a token is a valid header value"))
    }

    /// Prepares a cluster, starts every node, and waits until all are ready.
    pub async fn start(
        spec: &LocalClusterSpec,
        client: &Client,
        deadline: Duration,
    ) -> Result<Self, LocalClusterError> {
        let mut cluster = Self::prepare(spec)?;
        cluster.start_all(client, deadline).await?;
        Ok(cluster)
    }

    /// Starts the nodes that are not running, and waits until all are ready.
    pub async fn start_all(&mut self, client: &Client, deadline: Duration) -> Result<(), LocalClusterError> {
        for node in &mut self.nodes {
            node.start()?;
        }
        for node in &mut self.nodes {
            wait_ready(node, client, deadline).await?;
        }
        Ok(())
    }

    pub fn urls(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.url.clone()).collect()
    }

    /// Returns the node with this id. Panics if there is none.
    pub fn node(&mut self, id: u64) -> &mut LocalNode {
        self.nodes.iter_mut().find(|node| node.id == id).expect("the cluster has this node")
    }

    /// Returns the total CPU time of all nodes. Fails if one is not running.
    pub fn cpu(&self) -> Result<Duration, LocalClusterError> {
        self.nodes.iter().map(LocalNode::cpu).sum()
    }
}

/// Waits until a started node is ready. Fails if it exits or is not ready in time.
pub async fn wait_ready(node: &mut LocalNode, client: &Client, deadline: Duration) -> Result<(), LocalClusterError> {
    let until = Instant::now() + deadline;
    while !observe::is_ready(client, &node.url).await {
        if let Some(status) = node.try_exit_status()? {
            return Err(LocalClusterError::Exited { node: node.id, status, log: node.log_tail() });
        }
        if Instant::now() >= until {
            return Err(LocalClusterError::NotReady { node: node.id, after: deadline, log: node.log_tail() });
        }
        sleep(Duration::from_millis(25)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prepared_cluster_has_config_files_and_unique_ports() {
        let dir = tempfile::tempdir().unwrap();
        let spec = LocalClusterSpec::three("millpond".into(), dir.path().to_owned());
        let one = LocalCluster::prepare(&spec).unwrap();
        let two = LocalCluster::prepare(&spec).unwrap();
        assert_eq!(one.nodes.len(), 3);
        assert!(one.urls().iter().all(|url| !two.urls().contains(url)));
        for file in ["cluster.toml", "node-1.toml", "node-2.toml", "node-3.toml"] {
            let text = fs::read_to_string(dir.path().join(file)).unwrap();
            toml::from_str::<toml::Table>(&text).unwrap();
        }
    }

    #[test]
    fn an_added_node_lists_the_others_and_does_not_change_their_files() {
        let dir = tempfile::tempdir().unwrap();
        let spec = LocalClusterSpec::three("millpond".into(), dir.path().to_owned());
        let mut cluster = LocalCluster::prepare(&spec).unwrap();
        let before = fs::read_to_string(dir.path().join("cluster.toml")).unwrap();
        assert_eq!(cluster.add_node().unwrap(), 4);
        assert_eq!(fs::read_to_string(dir.path().join("cluster.toml")).unwrap(), before);
        let config =
            millpond_actors::runtime::host::settings::load(Some(&dir.path().join("node-4.toml")), |_| {}).unwrap();
        assert_eq!((config.node.id.0, config.cluster.nodes.len()), (4, 4));
        assert_eq!(cluster.node(4).url, format!("http://{}", config.node.http));
    }

    #[test]
    fn set_settings_rewrites_the_node_files() {
        let dir = tempfile::tempdir().unwrap();
        let spec = LocalClusterSpec {
            settings: "[limits]\nhead_bytes_max = \"1 MiB\"\n".to_owned(),
            ..LocalClusterSpec::three("".into(), dir.path().into())
        };
        let mut cluster = LocalCluster::prepare(&spec).unwrap();
        let header = |id| {
            let file = dir.path().join(format!("node-{id}.toml"));
            millpond_actors::runtime::host::settings::load(Some(&file), |_| {}).unwrap().node.limits.head_bytes_max.0
        };
        assert_eq!((header(1), header(3)), (1 << 20, 1 << 20));
        cluster.set_settings("").unwrap();
        assert!(header(1) > 1 << 20 && header(3) > 1 << 20);
    }

    #[test]
    fn a_process_is_started_measured_and_killed() {
        let dir = tempfile::tempdir().unwrap();
        let spec = LocalClusterSpec::three("/bin/sh".into(), dir.path().to_owned());
        let mut cluster = LocalCluster::prepare(&spec).unwrap();
        let node = cluster.node(1);
        node.arguments = vec!["-c".into(), "exec tail -f /dev/null".into()];
        node.start().unwrap();
        assert!(node.resident_bytes().unwrap().1 > 0 && node.cpu().unwrap() < Duration::from_secs(5));
        assert!(node.try_exit_status().unwrap().is_none());
        node.kill().unwrap();
        assert!(!node.is_running() && node.cpu().is_err());
    }

    #[test]
    fn disk_bytes_includes_subdirectories() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("below")).unwrap();
        fs::write(dir.path().join("below/file"), vec![7; 100_000]).unwrap();
        assert!((100_000..300_000).contains(&disk_bytes(dir.path())));
    }
}
