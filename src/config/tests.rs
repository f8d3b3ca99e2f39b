//! Tests of configuration parsing and validation.

use proptest::prelude::*;

use super::*;
use crate::retention::RetentionPolicy;
use crate::units::parse_size;

mod docs;

const CLUSTER: &str = r#"
name = "three"
nodes = [
    { id = 1, name = "node-1", peer = "127.0.0.1:4101", http = "127.0.0.1:3101" },
    { id = 2, name = "node-2", peer = "127.0.0.1:4102", http = "127.0.0.1:3102" },
    { id = 3, name = "node-3", peer = "127.0.0.1:4103", http = "127.0.0.1:3103" },
]
# backup
"#;

fn resolve(node: &str, cluster: &str) -> Result<Config, ConfigError> {
    let cluster = ClusterConfigFile::parse(cluster, "cluster.toml")?;
    NodeConfigFile::parse(node, "node.toml")?.resolve("node.toml", Some((cluster, "cluster.toml")))
}

fn error_message(node: &str, cluster: &str) -> String {
    resolve(node, cluster).unwrap_err().to_string()
}

#[test]
fn the_default_is_one_node_on_loopback() {
    let config = Config::single();
    assert_eq!(config.node.http, SocketAddr::from(([127, 0, 0, 1], 3100)));
    assert_eq!(config.node.peer, None);
    assert_eq!(config.node.data, "millpond-data");
    assert_eq!((config.cluster.shards, config.cluster.replication), (16, 1));
    assert!(!config.node.fault_injection && !config.node.insecure);
}

#[test]
fn a_node_takes_its_addresses_from_the_cluster() {
    let config = resolve("id = 2\n[limits]\nwal_bytes_max = \"2 GiB\"\nhead_age_max = \"15m\"", CLUSTER).unwrap();
    assert_eq!(config.node.name.as_str(), "node-2");
    assert_eq!(config.node.peer, Some(SocketAddr::from(([127, 0, 0, 1], 4102))));
    assert_eq!(config.cluster.replication, 3);
    assert_eq!((config.cluster.rehome_after, config.cluster.rebalance), (ConfigDuration(limits::REHOME_AFTER), true));
    assert_eq!(config.node.limits.wal_bytes_max, ByteSize(2 << 30));
    assert_eq!(config.node.limits.head_age_max, ConfigDuration(Duration::from_secs(900)));
}

#[test]
fn the_fingerprint_is_stable_and_identifies_each_differing_setting() {
    let of = |node: &str, cluster: &str| resolve(node, cluster).unwrap().cluster.fingerprint();
    let first = of("id = 1", CLUSTER);
    assert_eq!(first, 15_884_949_491_739_511_267, "changing this value prevents old and new nodes from connecting");
    assert_eq!(first, of("id = 3\ndata = \"elsewhere\"", CLUSTER), "node settings must not affect the fingerprint");
    let prints = |cluster: &str| resolve("id = 1", cluster).unwrap().cluster.setting_hashes();
    let as_it_is = prints(CLUSTER);
    for (from, to, key, lasting) in [
        ("\"three\"", "\"other\"", "name", true),
        ("name = \"three\"", "name = \"three\"\nshards = 8", "shards", true),
        ("name = \"three\"", "name = \"three\"\nrouting = \"random\"", "routing", true),
        ("name = \"three\"", "name = \"three\"\ncookie = \"another\"", "cookie", true),
        ("name = \"three\"", "name = \"three\"\nreplication = 1", "replication", false),
        ("name = \"three\"", "name = \"three\"\nrehome_after = \"10m\"", "rehome_after", false),
        ("name = \"three\"", "name = \"three\"\nrebalance = false", "rebalance", false),
        ("\n]\n", "\n]\n[retention]\nage = \"30d\"\n", "retention", false),
        ("4103", "4104", "nodes", false),
        ("3103", "3104", "nodes", false),
        ("node-3", "node-c", "nodes", false),
        ("3103\"", "3103\", zone = \"b\"", "nodes", false),
        ("# backup", "[backup]\nurl = \"s3://b\"", "backup", false),
    ] {
        let changed = CLUSTER.replace(from, to);
        assert_ne!(first, of("id = 1", &changed), "{from} -> {to}");
        let differing = as_it_is.iter().zip(prints(&changed)).filter(|(before, after)| *before != after);
        let differing: Vec<_> = differing.map(|(before, _)| (before.key, before.lasting)).collect();
        assert_eq!(differing, [(key, lasting)], "{from} -> {to}");
    }
    assert!(as_it_is.len() <= limits::FINGERPRINT_KEYS_MAX);
    assert!(as_it_is.iter().all(|print| print.key.len() <= limits::FINGERPRINT_KEY_BYTES_MAX));
}

const RETENTION: &str = r#"
[retention]
age = "30d"
bytes = "512 GiB"
rules = [
    { selector = '{app="debug"}', age = "1d" },
    { selector = '{app=~"dev-.+", level!="error"}', age = "2h", tenant = "acme" },
]
"#;

#[test]
fn retention_has_an_age_limit_a_size_limit_and_rules() {
    assert_eq!(Config::single().cluster.retention.policy(16), RetentionPolicy::default());
    let config = resolve("id = 1", &format!("{CLUSTER}{RETENTION}")).unwrap();
    let policy = config.cluster.retention.policy(config.cluster.shards);
    assert_eq!((policy.age, policy.shard_bytes), (Some(Duration::from_secs(30 * 86_400)), Some(32 << 30)));
    let rules: Vec<_> =
        policy.rules.iter().map(|rule| (rule.matchers.len(), rule.age.as_secs(), rule.tenant.as_deref())).collect();
    assert_eq!(rules, [(1, 86_400, None), (2, 7_200, Some("acme"))]);
    let shown = config.to_toml();
    assert!(shown.contains("age = \"30d\"") && shown.contains("dev-.+"), "{shown}");
    for (from, to, expected) in [
        ("\"30d\"", "\"10ms\"", "`retention.age (ms)` is 10, but must be from 1000"),
        ("\"512 GiB\"", "\"1 KiB\"", "`retention.bytes` is 1024"),
        ("{app=\"debug\"}", "{app=}", "parse error at line 1, col 6"),
        ("{app=\"debug\"}", "{}", "`{}` selects every stream: set `age`"),
        ("dev-.+", "dev-(", "error parsing regexp"),
        ("\"1d\"", "\"0s\"", "`retention.rules.age (ms)` is 0"),
        ("tenant =", "tenants =", "unknown field `tenants`"),
    ] {
        let message = error_message("id = 1", &format!("{CLUSTER}{}", RETENTION.replace(from, to)));
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn an_error_names_file_line_and_column() {
    assert_eq!(
        error_message("id = 1\nfault_injektion = true", CLUSTER).lines().next().unwrap().split(", expected").next(),
        Some("node.toml:2:1: unknown field `fault_injektion`")
    );
    assert!(error_message("id = 1\nmemory_bytes = \"lots\"", CLUSTER).starts_with("node.toml:2:16: invalid value"));
    assert!(error_message("id = 1", &CLUSTER.replace("127.0.0.1:4102", "nowhere")).starts_with("cluster.toml:5:"));
    assert!(error_message("id = [", CLUSTER).starts_with("node.toml:1:"));
}

#[test]
fn settings_that_contradict_each_other_are_refused() {
    for (node, from, to, expected) in [
        ("id = 9", "", "", "node 9 is not among the cluster's nodes (1, 2, 3)"),
        ("", "", "", "`id` is missing"),
        ("id = 1", "id = 2", "id = 1", "the same id `1`"),
        ("id = 1", "node-2", "node-1", "the same name `node-1`"),
        ("id = 1", "3102", "3101", "the same address `127.0.0.1:3101`"),
        ("id = 1", "id = 1", "id = 0", "`nodes.id` is 0"),
        (
            "id = 1",
            "name = \"three\"",
            "name = \"three\"\nreplication = 4",
            "`replication` is 4, but must be 1, 3 or 5",
        ),
        ("id = 1", "name = \"three\"", "name = \"three\"\nreplication = 5", "at most the number of nodes (3)"),
        ("id = 1", "name = \"three\"", "name = \"three\"\nreplication = 2", "`replication` is 2"),
        (
            "id = 1",
            "name = \"three\"",
            "name = \"three\"\nrehome_after = \"1s\"",
            "`rehome_after (ms)` is 1000, but must be from 2000",
        ),
        ("id = 1", "3102\"", "3102\", zone = \"\"", "`` is not a valid name"),
        ("id = 1", "name = \"three\"", "name = \"three\"\nshards = 0", "`shards` is 0"),
        ("id = 1", "127.0.0.1:4101", "alpha.example:4101", "set `peer` to the address to bind"),
        (
            "id = 1\n[limits]\nwal_bytes_max = \"1 MiB\"",
            "",
            "",
            "`limits.wal_bytes_max` is 1 MiB, but must be at least 256 MiB",
        ),
        ("id = 1\n[limits]\nsealing_bytes_max = \"1 KiB\"", "", "", "`limits.sealing_bytes_max` is 1 KiB"),
        ("id = 1\n[limits]\ndisk_refuse_percent = 101", "", "", "`limits.disk_refuse_percent` is 101"),
        ("id = 1\n[limits]\ndisk_refuse_percent = 80\ndisk_warn_percent = 81", "", "", "from 1 to 80"),
    ] {
        let cluster = if from.is_empty() { CLUSTER.to_owned() } else { CLUSTER.replacen(from, to, 1) };
        let message = error_message(node, &cluster);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn the_backup_url_and_schedule_are_validated() {
    let with = |backup: &str| CLUSTER.replace("# backup", &format!("[backup]\n{backup}"));
    let schedule = |backup: &str| resolve("id = 1", &with(backup)).unwrap().cluster.backup.unwrap();
    let chosen = schedule("url = \"s3://bucket/a/b/\"\nevery = \"1h\"\nkeep = 3");
    assert_eq!((chosen.every, chosen.keep), (ConfigDuration(Duration::from_secs(3_600)), 3));
    let defaults = schedule("url = \"file:///var/backups/mill pond\"");
    assert_eq!((defaults.every, defaults.keep), (ConfigDuration(limits::BACKUP_EVERY), limits::BACKUP_KEEP));
    for url in ["s3://b", "gs://b/prefix", "az://c/prefix"] {
        assert_eq!(schedule(&format!("url = \"{url}\"")).url.as_str(), url);
    }
    for url in
        ["", "bucket", "file://relative", "file:///a/../b", "s3://", "s3:///x", "s3://b/../c", "s3://a b", "ftp://b"]
    {
        let message = error_message("id = 1", &with(&format!("url = \"{url}\"")));
        assert!(message.contains("is not a valid backup URL"), "{url}: {message}");
    }
    for (rest, expected) in [("every = \"1s\"", "`backup.every (ms)` is 1000"), ("keep = 0", "`backup.keep` is 0")] {
        let message = error_message("id = 1", &with(&format!("url = \"s3://b\"\n{rest}")));
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn a_non_loopback_address_requires_the_insecure_setting() {
    let open = "id = 1\nhttp = \"0.0.0.0:3100\"\n";
    let message = error_message(open, CLUSTER);
    assert!(message.contains("0.0.0.0:3100") && message.contains("--insecure"), "{message}");
    assert!(resolve(&format!("{open}insecure = true"), CLUSTER).is_ok());
}

#[test]
fn hosts_include_every_host_in_the_configuration() {
    let cluster = CLUSTER.replace("127.0.0.1:3102", "Logs-2.example:3102");
    let node = "id = 1\nhosts = [\"logs.example.com\"]\nallowed_origins = [\"https://Shop.example.com:443/\"]";
    let config = resolve(node, &cluster).unwrap();
    let hosts: Vec<String> = config.hosts().collect::<BTreeSet<_>>().iter().map(ToString::to_string).collect();
    assert_eq!(hosts, ["127.0.0.1", "logs-2.example", "logs.example.com", "node-1", "node-2", "node-3"]);
    let shown = config.to_toml();
    assert!(shown.contains("allowed_origins = [\"https://shop.example.com\"]"), "{shown}");
    for (node, expected) in [
        ("hosts = [\"http://a:1\"]", "`http://a:1` is not a valid host, expected only a host name"),
        ("hosts = [\"a:1\"]", "`a:1` is not a valid host"),
        ("allowed_origins = [\"*\"]", "`*` is not a valid origin, expected scheme, host and port"),
        ("allowed_origins = [\"null\"]", "`null` is not a valid origin"),
        ("allowed_origins = [\"https://a/b\"]", "`https://a/b` is not a valid origin"),
    ] {
        let message = error_message(&format!("id = 1\n{node}"), CLUSTER);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn zones_and_rebalancing_are_configurable() {
    let cluster = CLUSTER.replace("3102\"", "3102\", zone = \"b\"");
    let cluster = cluster.replace("name = \"three\"", "name = \"three\"\nrehome_after = \"5s\"\nrebalance = false");
    let config = resolve("id = 2", &cluster).unwrap();
    let zones: Vec<_> = config.cluster.nodes.iter().map(|node| node.zone.as_ref().map(ConfigName::as_str)).collect();
    assert_eq!(zones, [None, Some("b"), None]);
    assert_eq!(
        (config.cluster.rehome_after, config.cluster.rebalance),
        (ConfigDuration(Duration::from_secs(5)), false)
    );
    let shown = config.to_toml();
    assert!(shown.contains("zone = \"b\"") && shown.contains("rehome_after = \"5s\""), "{shown}");
}

#[test]
fn the_printed_settings_redact_the_cookie() {
    let cluster = CLUSTER.replace("name = \"three\"", "name = \"three\"\ncookie = \"s3cret\"");
    let config = resolve("id = 1", &cluster).unwrap();
    let shown = config.to_toml();
    assert!(shown.contains("cookie = \"(hidden)\"") && !shown.contains("s3cret"), "{shown}");
    assert!(!format!("{config:?}").contains("s3cret"));
    assert!(shown.contains("head_bytes_max = \"128 MiB\"\nsealing_bytes_max = \"64 MiB\""), "{shown}");
}

#[test]
fn sizes_and_durations_are_parsed_with_their_unit() {
    assert_eq!(parse_size("12"), Some(12));
    assert_eq!(parse_size(" 2 kib "), Some(2048));
    assert_eq!(parse_size("1 MiB"), Some(1 << 20));
    for wrong in ["", "KiB", "-1", "1.5 KiB", "99999999999999999999", "18446744073709551615 KiB"] {
        assert_eq!(parse_size(wrong), None, "{wrong}");
    }
}

#[test]
fn settings_are_printed_in_the_syntax_that_older_releases_accept() {
    for (written, printed) in [("1h30m", "90m"), ("1w", "7d"), ("1.5s", "1500ms"), ("1s999us", "1s")] {
        let span: ConfigDuration = toml::Value::from(written).try_into().unwrap();
        assert_eq!(span.to_string(), printed);
        assert_eq!(toml::Value::from(printed).try_into::<ConfigDuration>().unwrap(), span);
    }
    let size: ByteSize = toml::Value::from("2MB").try_into().unwrap();
    assert_eq!(size.to_string(), "2000000 B");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn arbitrary_text_never_causes_a_panic(text in "\\PC{0,200}|[a-z_]{1,12} = [\"0-9a-zA-Z.: \\[\\]\n]{0,40}") {
        let _ = NodeConfigFile::parse(&text, "node.toml").map(|node| node.resolve("node.toml", None));
        let _ = ClusterConfigFile::parse(&text, "cluster.toml").map(|cluster| cluster.resolve("cluster.toml"));
    }

    #[test]
    fn a_size_round_trips_through_display(bytes in 0_u64..=u64::from(u32::MAX) * 1024) {
        prop_assert_eq!(parse_size(&ByteSize(bytes).to_string()), Some(bytes));
    }
}
