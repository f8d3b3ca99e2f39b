//! Pods, multi-line records and the journal, from the agent's input to a query.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use super::{agent_log, append, start_agent};
use crate::harness::{TestCluster, WAIT_TIMEOUT, now, wait_until};

const JOURNAL_REMOTE: &str = "/lib/systemd/systemd-journal-remote";

async fn wait_for(world: &TestCluster, query: &str, expected: &[&str]) {
    wait_until(query, WAIT_TIMEOUT, || async {
        let found = world.query(1, query).await;
        if found == expected { Ok(()) } else { Err(format!("{found:?}\n{}", agent_log(world))) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_logs_and_stack_traces_become_labelled_records_and_the_agents_own_log_does_not() {
    let world = TestCluster::start(1, "").await;
    let (logs, time) = (world.dir.path().join("logs"), jiff::Timestamp::now());
    let pod = logs.join("var/log/pods/shop_cart-7d9_0b1c/api/0.log");
    append(&pod, &format!("{time} stdout P {{\"order\":\n{time} stderr F starting\n"));
    append(&logs.join("java.log"), "ERROR failed\njava.io.IOException: no\n\tat a.B.c(B.java:7)\n");
    let mut agent = start_agent(&world, &["logs"]);
    wait_for(&world, r#"{namespace="shop", container="api"} | pod="cart-7d9""#, &["starting"]).await;
    agent.kill().await.unwrap();

    std::fs::rename(&pod, pod.with_extension("log.20260121-200000")).unwrap();
    append(&pod, &format!("{time} stdout F 17}}\n"));
    let _agent = start_agent(&world, &["logs"]);
    wait_for(&world, r#"{service_name="api"} | stream="stdout""#, &["{\"order\":17}"]).await;
    wait_for(&world, r#"{service_name="java"}"#, &["ERROR failed", "java.io.IOException: no", "\tat a.B.c(B.java:7)"])
        .await;
    wait_for(&world, r#"{service_name="java"} |~ "failed\n.*\n\tat" | line_format "joined""#, &["joined"]).await;
    assert_eq!(world.query(1, r#"{service_name=~".+", service_name!~"api|java"}"#).await, [""; 0]);
}

/// Adds an entry to the journal in `directory`.
fn add_entry(directory: &Path, unit: &str, boot: char, message: &[u8]) {
    let micros = now() / 1_000;
    let fields = BTreeMap::from([
        ("__REALTIME_TIMESTAMP", micros.to_string()),
        ("__MONOTONIC_TIMESTAMP", micros.to_string()),
        ("_BOOT_ID", boot.to_string().repeat(32)),
        ("_HOSTNAME", "web-1".to_owned()),
        ("_SYSTEMD_UNIT", format!("{unit}.service")),
        ("SYSLOG_IDENTIFIER", unit.to_owned()),
        ("PRIORITY", "3".to_owned()),
    ]);
    let text: String = fields.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    let export = [text.as_bytes(), b"MESSAGE\n", &(message.len() as u64).to_le_bytes(), message, b"\n\n"].concat();
    std::fs::create_dir_all(directory).unwrap();
    let mut command = Command::new(JOURNAL_REMOTE);
    command.arg("--output").arg(directory.join("test.journal")).arg("-").stdin(Stdio::piped()).stderr(Stdio::null());
    let mut writer = command.spawn().expect("install the package systemd-journal-remote");
    writer.stdin.take().unwrap().write_all(&export).unwrap();
    assert!(writer.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Debian package systemd-journal-remote"]
async fn the_journal_is_continued_at_its_cursor_after_a_kill_and_a_reboot() {
    let world = TestCluster::start(1, "").await;
    let journal = world.dir.path().join("journal");
    append(&world.dir.path().join("agent.toml"), "[journal]\ndirectory = 'journal'\nunits = ['shop']\n");
    let mut expected: Vec<String> = (0..12).map(|number| format!("entry {number}")).collect();
    expected.iter().for_each(|message| add_entry(&journal, "shop", '1', message.as_bytes()));
    let query = r#"{service_name="shop", host="web-1"} | detected_level="error""#;
    let stored = async |expected: &[String]| {
        wait_for(&world, query, &expected.iter().map(String::as_str).collect::<Vec<_>>()).await
    };
    let mut agent = start_agent(&world, &["--config", "agent.toml"]);
    stored(&expected).await;
    add_entry(&journal, "other", '1', b"of another unit");
    add_entry(&journal, "shop", '1', b"not \xff UTF-8");
    expected.push("not \u{fffd} UTF-8".to_owned());
    stored(&expected).await;
    agent.kill().await.unwrap();

    for (boot, message) in [('1', "before the reboot"), ('2', "after the reboot")] {
        add_entry(&journal, "shop", boot, message.as_bytes());
        expected.push(message.to_owned());
    }
    let _agent = start_agent(&world, &["--config", "agent.toml"]);
    stored(&expected).await;
    assert_eq!(world.query(1, r#"{service_name="other"}"#).await, [""; 0]);
    assert!(!agent_log(&world).contains("no longer has"), "{}", agent_log(&world));
}
