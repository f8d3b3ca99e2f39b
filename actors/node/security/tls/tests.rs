use std::fs;
use std::path::PathBuf;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::pki_types::pem::PemObject as _;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::*;

/// A test CA and the directory that its certificates are written to.
struct TestCa {
    dir: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        fs::write(dir.path().join("authority.pem"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { dir, issuer: Issuer::new(params, key) }
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    fn write(&self, file: &str, names: &[&str]) {
        self.write_numbered(file, names, 1);
    }

    fn write_numbered(&self, file: &str, names: &[&str], serial: u64) {
        let mut params =
            CertificateParams::new(names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>()).unwrap();
        (params.serial_number, params.use_authority_key_identifier_extension) = (Some(serial.into()), true);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate().unwrap();
        fs::write(self.file(&format!("{file}.pem")), params.signed_by(&key, &self.issuer).unwrap().pem()).unwrap();
        fs::write(self.file(&format!("{file}.key")), key.serialize_pem()).unwrap();
    }

    /// Returns a revocation list whose `nextUpdate` has passed, as soon happens with lists from an external CA.
    fn revocation_list(&self, serial: u64) -> String {
        let (this_update, next_update) = (date_time_ymd(2020, 1, 1), date_time_ymd(2020, 2, 1));
        let (serial_number, revocation_time) = (serial.into(), this_update);
        let revoked = RevokedCertParams { serial_number, revocation_time, reason_code: None, invalidity_date: None };
        let params = CertificateRevocationListParams {
            this_update,
            next_update,
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        params.signed_by(&self.issuer).unwrap().pem().unwrap()
    }

    fn text(&self) -> String {
        fs::read_to_string(self.file("authority.pem")).unwrap()
    }

    fn append(&self, text: &str) {
        fs::write(self.file("authority.pem"), self.text() + text).unwrap();
    }

    /// Loads a node's TLS configuration with the named certificate.
    fn node(&self, file: &str) -> Result<NodeTlsContext, TlsError> {
        let settings = TlsSettings {
            certificate: self.file(&format!("{file}.pem")),
            key: self.file(&format!("{file}.key")),
            authority: self.file("authority.pem"),
            nodes: TlsMode::Only,
            clients: TlsMode::Only,
            clients_certificate: None,
            clients_key: None,
        };
        NodeTlsContext::load(&settings, "logs")
    }
}

const NOW: i64 = 1_800_000_000;
const ONE: &str = "node-1.logs.millpond";

fn needs(node: Option<&str>) -> CertificateNeeds {
    CertificateNeeds { node: node.map(str::to_owned), hosts: Vec::new(), now: NOW }
}

/// Connects node 1 to node 2. Returns whether the client's connection works, and whether the server identified it as node 1.
async fn try_connect(one: &NodeTlsContext, two: &NodeTlsContext) -> (bool, bool) {
    let (near, far) = tokio::io::duplex(1 << 16);
    let dialled = async {
        let mut stream = one.dial(NodeId(2), near).await.ok()?;
        stream.write_u8(7).await.ok()?;
        stream.flush().await.ok()?;
        (stream.read_u8().await.ok()? == 8).then_some(())
    };
    let accepted = async {
        let mut stream = two.accept_node(far).await.ok()?;
        let shown = stream.certificate()?.clone();
        stream.read_u8().await.ok()?;
        stream.write_u8(8).await.ok()?;
        stream.flush().await.ok()?;
        Some(two.is_certificate_of(&shown, NodeId(1)))
    };
    let (dialled, accepted) = tokio::join!(dialled, accepted);
    (dialled.is_some(), accepted.unwrap_or(false))
}

#[tokio::test]
async fn nodes_with_the_same_ca_connect_and_cannot_impersonate_each_other() {
    let (ours, theirs) = (TestCa::new(), TestCa::new());
    for (file, name) in
        [("one", "node-1.logs.millpond"), ("two", "node-2.logs.millpond"), ("other", "node-2.web.millpond")]
    {
        ours.write(file, &[name, "localhost"]);
        theirs.write(file, &[name]);
    }
    let (one, two, other) = (ours.node("one").unwrap(), ours.node("two").unwrap(), ours.node("other").unwrap());
    assert_eq!(try_connect(&one, &two).await, (true, true));
    assert_eq!(try_connect(&two, &two).await, (true, false), "the handshake succeeds, but the client is not node 1");
    assert_eq!(try_connect(&one, &other).await, (false, false), "node 2 of another cluster");
    assert_eq!(try_connect(&theirs.node("one").unwrap(), &two).await, (false, false), "certificate from another CA");
}

#[test]
fn changed_files_are_reloaded_only_once_key_and_certificate_match() {
    let authority = TestCa::new();
    authority.write("one", &["node-1.logs.millpond"]);
    let tls = authority.node("one").unwrap();
    assert_eq!(tls.reload(&needs(None)).unwrap(), None);
    let key = fs::read(authority.file("one.key")).unwrap();
    authority.write("one", &["node-1.logs.millpond"]);
    let new = fs::read(authority.file("one.key")).unwrap();
    fs::write(authority.file("one.key"), key).unwrap();
    let error = tls.reload(&needs(None)).unwrap_err();
    assert!(matches!(error, TlsError::KeyMismatch { .. }), "{error}");
    fs::write(authority.file("one.key"), new).unwrap();
    assert_eq!([tls.reload(&needs(None)).unwrap(), tls.reload(&needs(None)).unwrap()], [Some(0), None]);
}

#[test]
fn load_errors_name_the_file() {
    let authority = TestCa::new();
    authority.write("one", &["node-1.logs.millpond"]);
    let refused = |file: &str, text: &str| {
        let path = PathBuf::from(authority.file(file));
        let before = fs::read(&path).unwrap();
        fs::write(&path, text).unwrap();
        let error = authority.node("one").unwrap_err().to_string();
        fs::write(&path, before).unwrap();
        assert!(error.contains(file), "{error}");
        error
    };
    assert!(refused("one.pem", "hello").contains("no certificate in PEM"));
    assert!(refused("one.key", "").contains("no private key in PEM"));
    assert!(
        refused("authority.pem", "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")
            .contains("cannot be read")
    );
    let damaged = authority.text() + "-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n";
    assert!(refused("authority.pem", &damaged).contains("malformed certificate revocation list"));
    assert!(authority.node("two").unwrap_err().to_string().contains("two.pem: No such file"));
    let certificate = CertificateDer::from_pem_file(authority.file("one.pem")).unwrap();
    let names = x509::names(&certificate);
    assert_eq!(names.first().map(String::as_str), Some("node-1.logs.millpond"));
}

/// Returns nodes 1 and 2. Each certificate's serial number is the node ID.
fn pair(authority: &TestCa) -> (NodeTlsContext, NodeTlsContext) {
    authority.write_numbered("one", &["node-1.logs.millpond"], 1);
    authority.write_numbered("two", &["node-2.logs.millpond"], 2);
    (authority.node("one").unwrap(), authority.node("two").unwrap())
}

async fn connected(
    one: &NodeTlsContext,
    two: &NodeTlsContext,
) -> (MaybeTlsStream<DuplexStream>, MaybeTlsStream<DuplexStream>) {
    let (near, far) = tokio::io::duplex(1 << 16);
    tokio::try_join!(one.dial(NodeId(2), near), two.accept_node(far)).unwrap()
}

#[tokio::test]
async fn revocation_closes_an_idle_connection_and_rejects_new_ones() {
    for revoked in [1, 2] {
        let authority = TestCa::new();
        let (one, two) = pair(&authority);
        let (dialled, accepted) = connected(&one, &two).await;
        let (verifier, mut session, _other) =
            if revoked == 1 { (&two, accepted, dialled) } else { (&one, dialled, accepted) };
        let reader = tokio::spawn(async move { (session.read_u8().await, session.write_u8(1).await) });
        tokio::task::yield_now().await;
        authority.append(&authority.revocation_list(9));
        assert_eq!(verifier.reload(&needs(None)).unwrap(), Some(0), "another certificate was revoked");
        authority.append(&authority.revocation_list(revoked));
        assert_eq!(verifier.reload(&needs(None)).unwrap(), Some(1));
        let (read, written) = reader.await.unwrap();
        assert_eq!(
            certificate_rejection_reason(&read.unwrap_err()).as_deref(),
            Some("the peer's certificate was revoked")
        );
        assert!(written.is_err());
        assert_eq!(try_connect(&one, &two).await, (false, false));
        assert_eq!(verifier.trust_summary(), CaBundleSummary { authorities: 1, revoked: 2 });
    }
}

#[tokio::test]
async fn revocation_list_does_not_affect_another_ca_with_the_same_name_and_serial_number() {
    let (ours, namesake) = (TestCa::new(), TestCa::new());
    let (one, two) = pair(&ours);
    ours.append(&(namesake.text() + &namesake.revocation_list(1)));
    two.reload(&needs(None)).unwrap();
    assert_eq!(try_connect(&one, &two).await, (true, true));
    ours.append(&ours.revocation_list(1));
    two.reload(&needs(None)).unwrap();
    assert_eq!(try_connect(&one, &two).await, (false, false));
}

#[tokio::test]
async fn removing_a_ca_closes_connections_that_use_its_certificates() {
    let (old, new) = (TestCa::new(), TestCa::new());
    let (one, two) = pair(&old);
    let (_dialled, mut accepted) = connected(&one, &two).await;
    old.append(&new.text());
    assert_eq!(two.reload(&needs(None)).unwrap(), Some(0));
    fs::write(old.file("authority.pem"), new.text()).unwrap();
    assert_eq!(two.reload(&needs(None)).unwrap(), Some(1));
    let why = certificate_rejection_reason(&accepted.read_u8().await.unwrap_err());
    assert_eq!(why.as_deref(), Some("the peer's certificate was issued by an untrusted CA"));
}

#[tokio::test]
async fn revocation_during_the_handshake_closes_the_connection() {
    let authority = TestCa::new();
    let (one, two) = pair(&authority);
    let (near, far) = tokio::io::duplex(1 << 16);
    let mut accepting = std::pin::pin!(two.accept_node(far));
    assert!(futures_util::FutureExt::now_or_never(accepting.as_mut()).is_none());
    authority.append(&authority.revocation_list(1));
    assert_eq!(two.reload(&needs(None)).unwrap(), Some(0));
    let (_dialled, mut accepted) = tokio::try_join!(one.dial(NodeId(2), near), accepting).unwrap();
    assert!(accepted.write_u8(1).await.is_err());
}

#[tokio::test]
async fn a_refused_certificate_does_not_delay_a_revocation() {
    let authority = TestCa::new();
    let (one, two) = pair(&authority);
    authority.write("one", &["node-3.logs.millpond"]);
    for is_revoked in [false, true] {
        let error = one.reload(&needs(Some(ONE))).unwrap_err();
        assert!(matches!(error, TlsError::Unusable { defect: CertificateDefect::NodeName(_), .. }), "{error}");
        assert_eq!(try_connect(&one, &two).await, (!is_revoked, !is_revoked));
        authority.append(&authority.revocation_list(2));
    }
}

#[test]
fn a_certificate_that_only_clients_use_is_renewed_although_nodes_would_reject_it() {
    let authority = TestCa::new();
    authority.write("one", &["logs.example"]);
    let tls = authority.node("one").unwrap();
    authority.write("one", &["logs.example"]);
    assert_eq!(tls.reload(&needs(Some(ONE))).unwrap(), Some(0));
}
