//! `millpond agent` as a real process, with real log rotation and a real journal.

mod logrotate;
mod sources;

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Stdio;

use tokio::process::{Child, Command};

use crate::harness::{MILLPOND, TestCluster};

/// Starts an agent in the cluster's directory. It appends its own log to `logs/agent.log`.
fn start_agent(world: &TestCluster, arguments: &[&str]) -> Child {
    let mut command = Command::new(MILLPOND);
    command.args(["agent", "--state", "agent-state", "--node", &world.url(1)]).args(arguments);
    let log = open_to_append(&world.dir.path().join("logs/agent.log"));
    command.current_dir(world.dir.path()).stdin(Stdio::null()).stderr(log).kill_on_drop(true).spawn().unwrap()
}

fn agent_log(world: &TestCluster) -> String {
    fs::read_to_string(world.dir.path().join("logs/agent.log")).unwrap()
}

fn open_to_append(path: &Path) -> File {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    File::options().create(true).append(true).open(path).unwrap()
}

fn append(path: &Path, text: &str) {
    open_to_append(path).write_all(text.as_bytes()).unwrap();
}
