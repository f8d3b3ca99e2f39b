//! `config check`, a start, a reload and `doctor` agree about a node's files, and `doctor` proposes only what can work.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use millpond_actors::security::tls::x509;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::harness::{TestCluster, WAIT_TIMEOUT, metric, now, wait_until};

type Change = fn(&mut CertificateParams);
const UNCHANGED: Change = |_| {};
const ONLY_SERVER: Change = |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
const EXPIRED: Change = |params| params.not_after = date_time_ymd(2021, 1, 1);

async fn outcome(world: &TestCluster, arguments: &[&str]) -> (i32, String) {
    let output = world.command(arguments).await;
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

/// Runs a command against node 1, with the admin certificate.
async fn as_admin(world: &TestCluster, arguments: &[&str]) -> (i32, String) {
    let [authority, certificate, key] =
        ["authority.pem", "admin.pem", "admin.key"].map(|file| world.path_of(&format!("tls/{file}")));
    let access = ["--node", &world.url(1), "--authority", &authority, "--certificate", &certificate, "--key", &key];
    outcome(world, &[arguments, &access].concat()).await
}

/// Gives node 1 a certificate below a new intermediate CA.
fn issue(world: &TestCluster, change_leaf: Change, change_intermediate: Change) {
    let tls = PathBuf::from(world.path_of("tls"));
    let read = |file: &str| fs::read_to_string(tls.join(file)).unwrap();
    let root = Issuer::from_ca_cert_pem(&read("authority.pem"), KeyPair::from_pem(&read("authority.key")).unwrap());
    let mut intermediate = CertificateParams::default();
    intermediate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    intermediate.distinguished_name.push(DnType::CommonName, "middle");
    change_intermediate(&mut intermediate);
    let mut leaf = CertificateParams::new(["node-1.local.millpond", "127.0.0.1"].map(str::to_owned)).unwrap();
    leaf.distinguished_name.push(DnType::CommonName, "leaf");
    change_leaf(&mut leaf);
    let (key, signing) = (KeyPair::generate().unwrap(), KeyPair::generate().unwrap());
    let above = intermediate.signed_by(&signing, &root.unwrap()).unwrap().pem();
    let chain = leaf.signed_by(&key, &Issuer::new(intermediate, signing)).unwrap().pem() + &above;
    fs::write(tls.join("node-1.key"), key.serialize_pem()).unwrap();
    fs::write(tls.join("node-1.pem"), chain).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_names_a_missing_file_that_prevents_a_start() {
    let mut world = TestCluster::start(1, "").await;
    let (file, url) = (world.path_of("node-1.toml"), world.url(1));
    for settings in [
        "[tls]\ncertificate = 'absent'\nkey = 'absent'\nauthority = 'absent'\n",
        "[encryption]\nkey_file = 'absent'\n",
        "[[listeners]]\nprotocol = 'forward'\naddress = '127.0.0.1:24224'\nshared_key_file = 'absent'\n",
    ] {
        world.cluster.set_settings(settings).unwrap();
        for (command, expected) in [
            (&["config", "check", "--quiet", &file][..], 0),
            (&["config", "check", "--quiet", "--strict", &file], 1),
            (&["serve", "--config", &file], 78),
            (&["config", "reload", "--node", &url], 3),
            (&["doctor", "--node", &url], 1),
        ] {
            let (code, text) = outcome(&world, command).await;
            assert!(
                code == expected && text.contains("/absent") && text.contains("cannot start"),
                "{command:?}: {code}: {text}"
            );
        }
    }
    world.cluster.set_settings("memory_bytes = 'hunter2'\n").unwrap();
    let (_, text) = outcome(&world, &["doctor", "--node", &url]).await;
    assert!(text.contains("no longer valid") && !text.contains("hunter2"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn usage_names_and_validity_are_checked_along_the_chain() {
    let world = TestCluster::prepare_secure(3);
    let check =
        async || outcome(&world, &["config", "check", "--strict", "--quiet", &world.path_of("node-1.toml")]).await;
    let soon: Change = |params| {
        params.not_after = date_time_ymd(1970, 1, 20) + Duration::from_nanos(now().unsigned_abs());
    };
    let cases: [(Change, Change, i32, &str); 9] = [
        (ONLY_SERVER, UNCHANGED, 1, "`CN=leaf`, whose extended key usage lacks clientAuth"),
        (UNCHANGED, ONLY_SERVER, 1, "`CN=middle`, whose extended key usage lacks clientAuth"),
        (EXPIRED, UNCHANGED, 1, "`CN=leaf`, which expired at 2021"),
        (UNCHANGED, EXPIRED, 1, "`CN=middle`, which expired at 2021"),
        (|leaf| leaf.not_before = date_time_ymd(2200, 1, 1), UNCHANGED, 1, "not valid before 2200"),
        (|leaf| drop(leaf.subject_alt_names.remove(0)), UNCHANGED, 1, "lacks the name node-1.local.millpond"),
        (|leaf| leaf.subject_alt_names.truncate(1), UNCHANGED, 0, "none of the names that clients use"),
        (UNCHANGED, |middle| middle.is_ca = IsCa::ExplicitNoCa, 1, "rejected by other nodes"),
        (UNCHANGED, soon, 0, "warning: the certificate `CN=middle`"),
    ];
    for (leaf, intermediate, expected, words) in cases {
        issue(&world, leaf, intermediate);
        let (code, text) = check().await;
        assert!(code == expected && text.contains(words), "{words}: {code}: {text}");
    }
    issue(&world, UNCHANGED, UNCHANGED);
    assert_eq!(check().await, (0, String::new()));
    let (file, end) = (world.path_of("tls/node-1.pem"), "-----END CERTIFICATE-----\n");
    fs::write(&file, fs::read_to_string(&file).unwrap().split_inclusive(end).next().unwrap()).unwrap();
    assert!(check().await.1.contains("Append the intermediate certificates"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_keeps_its_working_certificate_until_a_usable_one_arrives() {
    let wait_for_refused = async |world: &TestCluster, wanted: u64| {
        wait_until("the node has read the files", WAIT_TIMEOUT, async || {
            let refused = metric(world, 1, "millpond_certificate_refused").await;
            if refused == wanted { Ok(()) } else { Err(refused.to_string()) }
        })
        .await;
    };
    let mut world = TestCluster::prepare_secure(3);
    world.start_all().await;
    issue(&world, ONLY_SERVER, UNCHANGED);
    wait_for_refused(&world, 1).await;
    let (code, text) = as_admin(&world, &["doctor"]).await;
    assert!(code == 1 && text.contains("error [certificates] node 1") && text.contains("clientAuth"), "{text}");

    // Node 2 becomes ready only through a new connection with node 1.
    world.cluster.node(3).kill().unwrap();
    world.cluster.node(2).kill().unwrap();
    world.start_node(2).await;
    issue(&world, UNCHANGED, UNCHANGED);
    wait_for_refused(&world, 0).await;
    let (_, text) = as_admin(&world, &["doctor"]).await;
    assert!(!text.contains("[certificates]"), "{text}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_doctor_names_a_credential_that_works_and_proposes_no_replacement() {
    let mut world = TestCluster::prepare_secure(3);
    world.start_all().await;
    let (token, authority) = (world.path_of("token"), world.path_of("tls/authority.pem"));
    assert_eq!(as_admin(&world, &["token", "create", "ops", "--role", "operate", "--out", &token]).await.0, 0);
    world.kill_nodes([2, 3]);
    let key = world.cluster.node(1).data.join("admin.key").display().to_string();
    let doctor = async |token: &str| {
        outcome(&world, &["doctor", "--node", &world.url(1), "--authority", &authority, "--token-file", token]).await.1
    };
    wait_until("the node stops checking tokens", WAIT_TIMEOUT, async || {
        let text = doctor(&token).await;
        if text.contains("`admin.key`") { Ok(()) } else { Err(text) }
    })
    .await;
    for text in [doctor(&key).await, as_admin(&world, &["doctor"]).await.1] {
        assert!(text.starts_with("error [majority] there is no majority without nodes 2, 3"), "{text}");
        assert!(text.contains("millpond recover") && text.contains("--stale") && !text.contains("replace"), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extra_names_are_added_to_existing_certificates_and_survive_a_renewal() {
    let world = TestCluster::prepare_secure(3);
    let cluster = world.path_of("cluster.toml");
    let has_name = |file: &str| {
        x509::names(&CertificateDer::from_pem_file(world.path_of(file)).unwrap()).contains(&"logs.example".to_owned())
    };
    let create = ["certs", "create", "--cluster", &cluster, "--extra-names", "logs.example,2001:db8::1"];
    assert!(world.run(&create).await.contains(r#"hosts = ["logs.example", "[2001:db8::1]"]"#));
    assert!(has_name("tls/node-3.pem") && world.run(&create).await.contains("already has a certificate"));
    world.run(&["certs", "renew", "--cluster", &cluster]).await;
    assert!(has_name("tls/node-3.pem") && !has_name("tls/admin.pem"));
}
