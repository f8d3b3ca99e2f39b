//! What a container or a service manager needs from a node: settings in the environment, a probe, and notifications.

use std::process::Stdio;

use millpond_testbed::local::reserve_ports;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::UnixDatagram;
use tokio::process::Command;
use tokio::time::timeout;

use crate::harness::{MILLPOND, TestCluster, WAIT_TIMEOUT, wait_until};

/// Runs a command with these environment variables, and returns its exit code and everything that it printed.
async fn run(arguments: &[&str], variables: &[(&str, &str)]) -> (i32, String) {
    let output = Command::new(MILLPOND).args(arguments).envs(variables.iter().copied()).output().await.unwrap();
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[tokio::test]
async fn a_node_without_files_runs_from_its_environment_and_notifies_systemd() {
    let (dir, (ports, _reserved)) = (tempfile::tempdir().unwrap(), reserve_ports(1).unwrap());
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (data, age, socket, http) = (path("data"), path("age"), path("notify"), format!("127.0.0.1:{}", ports[0]));
    std::fs::write(&age, "30d\r\n").unwrap();
    let variables = [
        ("MILLPOND_NODE__DATA", data.as_str()),
        ("MILLPOND_NODE__HTTP", &http),
        ("MILLPOND_NODE__HOSTS", ""),
        ("MILLPOND_CLUSTER__RETENTION__AGE__FILE", &age),
        // Kubernetes defines this for a service named `millpond-cluster`.
        ("MILLPOND_CLUSTER_PORT", "tcp://10.0.0.1:3100"),
        ("MILLPOND_URL", &format!("http://{http}")),
        ("NOTIFY_SOCKET", &socket),
    ];
    let (code, printed) = run(&["health", "--live"], &variables).await;
    assert!(code == 1 && printed.contains(&http), "{printed}");

    let systemd = UnixDatagram::bind(&socket).unwrap();
    let mut serve = Command::new(MILLPOND);
    let mut node = serve.arg("serve").envs(variables).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let pid = Pid::from_raw(node.id().unwrap().cast_signed()).unwrap();
    let notified = async || {
        let mut state = [0; 64];
        let length = timeout(WAIT_TIMEOUT, systemd.recv(&mut state)).await.unwrap().unwrap();
        String::from_utf8(state[..length].to_vec()).unwrap()
    };
    assert_eq!(notified().await, "READY=1");
    wait_until("the node is ready", WAIT_TIMEOUT, || async {
        let (code, printed) = run(&["health"], &variables).await;
        if code == 0 { Ok(()) } else { Err(printed) }
    })
    .await;

    std::fs::write(&age, "7d").unwrap();
    kill_process(pid, Signal::HUP).unwrap();
    assert_eq!([notified().await, notified().await], ["RELOADING=1", "READY=1"]);
    let config = millpond_client::http::Client::new(WAIT_TIMEOUT).get(&format!("http://{http}/config")).await.unwrap();
    assert!(config.text().contains("age = \"7d\""), "{}", config.text());

    kill_process(pid, Signal::TERM).unwrap();
    assert_eq!(notified().await, "STOPPING=1");
    assert!(node.wait().await.unwrap().success());
}

#[tokio::test]
async fn a_wrong_variable_stops_the_start_and_is_named() {
    for (variables, expected) in [
        (&[("MILLPOND_NODE__MEMORY", "1GiB")][..], "MILLPOND_NODE__MEMORY: unknown field `memory`"),
        (&[("MILLPOND_CLUSTER__COOKIE__FILE", "/nowhere")], "MILLPOND_CLUSTER__COOKIE__FILE: cannot read /nowhere"),
        (&[("MILLPOND_CLUSTER__COOKIE__FILE", "/dev/null"), ("MILLPOND_CLUSTER__COOKIE", "a")], "set only one"),
        (&[("MILLPOND_NODE__HTTP", "0.0.0.0:3100")], "reachable from other hosts"),
    ] {
        let (code, printed) = run(&["serve"], variables).await;
        assert!(code == 78 && printed.contains(expected), "{code}: {printed}");
    }
}

#[tokio::test]
async fn a_secured_node_without_a_majority_is_alive_but_not_ready() {
    let mut world = TestCluster::prepare_secure(3);
    world.cluster.node(1).start().unwrap();
    let file = world.dir.path().join("node-1.toml").display().to_string();
    wait_until("the node is alive", WAIT_TIMEOUT, || async {
        let (code, printed) = run(&["health", "--live"], &[("MILLPOND_CONFIG", &file)]).await;
        if code == 0 { Ok(()) } else { Err(printed) }
    })
    .await;
    assert!(world.run_failing(&["health", "--config", &file]).await.contains("the node is not ready: "));
}
