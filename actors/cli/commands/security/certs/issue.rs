//! Generates certificates and revocation lists.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Result;
use millpond_actors::security::tls::x509::AUTHORITY_NAME;
use millpond_actors::security::tls::{node_name, role_name};
use millpond_core::config::{ClusterNodeEntry, ClusterSettings, Host};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, RevokedCertParams, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use x509_parser::extensions::ParsedExtension;
use x509_parser::parse_x509_certificate;

const DAY: u64 = 86_400;
/// CA lifetime. Long, because a new CA has to be distributed to everyone who trusts the old one.
const AUTHORITY_DAYS: u64 = 3_650;
/// Seconds by which validity is backdated, to allow for clock skew.
const BACKDATE_SECONDS: u64 = 3_600;

/// The subject of a certificate: a node or a client role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CertSubject {
    /// The name of the certificate and key files, without extension.
    pub(super) file: String,
    /// A description for the command's output.
    pub(super) description: String,
    names: Vec<String>,
}

impl CertSubject {
    /// Returns the certificate subject of a node: the DNS name that identifies it to other nodes, and the host names that clients use.
    pub(super) fn node(cluster: &ClusterSettings, node: &ClusterNodeEntry, extra: &[Host]) -> Self {
        let own = node_name(cluster.name.as_str(), node.id);
        let known =
            [node.http.host(), node.peer.host()].into_iter().flatten().chain(extra.iter().cloned()).map(|host| {
                match host {
                    Host::Address(address) => address.to_string(),
                    Host::Name(name) => name,
                }
            });
        Self {
            file: format!("node-{}", node.id),
            description: format!("certificate and key of node {}", node.id),
            names: server_names(own, known),
        }
    }

    /// Returns the subject that the pods of a StatefulSet share. It names every node, because a pod's id is not known in advance.
    pub(super) fn pods(cluster: &str, hosts: &[String]) -> Self {
        let names = server_names(format!("*.{cluster}.millpond"), hosts.iter().cloned());
        Self { file: "node".to_owned(), description: "certificate and key of all nodes".to_owned(), names }
    }

    /// Returns the subject for clients with a role.
    pub(super) fn client(cluster: &str, role: &str) -> Self {
        let description = format!("client certificate and key for role {role}");
        Self { file: role.to_owned(), description, names: vec![role_name(cluster, role)] }
    }
}

/// Parses a host name or an IP address. IPv6 needs no brackets.
pub(super) fn parse_name(text: &str) -> Result<Host, String> {
    text.parse().map(Host::Address).or_else(|_| Host::try_from(text.to_owned()))
}

/// Returns a node's own name, its hosts and the loopback names, each once.
fn server_names(own: String, hosts: impl Iterator<Item = String>) -> Vec<String> {
    let mut names = vec![own];
    for name in hosts.chain(["localhost", "127.0.0.1", "::1"].map(str::to_owned)) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

fn set_validity(params: &mut CertificateParams, days: u64) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(Duration::from_secs(BACKDATE_SECONDS));
    params.not_after = epoch + now + Duration::from_secs(days * DAY);
}

/// Generates a CA. Returns its certificate and key in PEM.
pub(super) fn authority(cluster: &str) -> Result<(String, String)> {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, format!("{AUTHORITY_NAME} {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    set_validity(&mut params, AUTHORITY_DAYS);
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    // Many TLS libraries look up an issuer by name, so the old and new CA of a rotation need different names.
    params.distinguished_name.push(DnType::OrganizationalUnitName, tag(key.public_key_raw()));
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

/// Returns a short hash that identifies a key or certificate.
pub(super) fn tag(bytes: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(bytes))
}

/// Returns a certificate's serial number in the form used by revocation lists.
pub(super) fn serial(certificate: &[u8]) -> Result<Vec<u8>> {
    Ok(parse_x509_certificate(certificate)?.1.serial.to_bytes_be())
}

/// A CA with its private key.
#[derive(Debug)]
pub(super) struct SigningCa {
    pub(super) certificate: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl SigningCa {
    pub(super) fn new(certificate: CertificateDer<'static>, key: KeyPair) -> Result<Self> {
        Ok(Self { issuer: Issuer::from_ca_cert_der(&certificate, key)?, certificate })
    }

    /// Issues a certificate. Returns it and its key in PEM.
    pub(super) fn issue(&self, subject: &CertSubject, days: u32) -> Result<(String, String)> {
        let mut params = CertificateParams::new(subject.names.clone())?;
        params.distinguished_name.push(DnType::CommonName, subject.names.first().map_or("", String::as_str));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        set_validity(&mut params, u64::from(days));
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        Ok((params.signed_by(&key, &self.issuer)?.pem(), key.serialize_pem()))
    }

    /// Signs a revocation list in PEM. `revoked` maps serial numbers to revocation times, in seconds since the Unix epoch.
    pub(super) fn revocation_list(&self, revoked: BTreeMap<Vec<u8>, i64>) -> Result<String> {
        let (epoch, now) = (date_time_ymd(1970, 1, 1), SystemTime::now().duration_since(UNIX_EPOCH)?);
        let entry = |(serial, at): (Vec<u8>, i64)| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: epoch + Duration::from_secs(at.try_into().unwrap_or(0)),
            reason_code: None,
            invalidity_date: None,
        };
        // The revocation list must use the same key identifier as the CA's certificates.
        let (_, authority) = parse_x509_certificate(&self.certificate)?;
        let key = authority.extensions().iter().find_map(|extension| {
            let ParsedExtension::SubjectKeyIdentifier(key) = extension.parsed_extension() else { return None };
            Some(KeyIdMethod::PreSpecified(key.0.to_vec()))
        });
        let params = CertificateRevocationListParams {
            this_update: epoch + now.saturating_sub(Duration::from_secs(BACKDATE_SECONDS)),
            // The revocation list is not reissued on a schedule, so it is valid for as long as a CA.
            next_update: epoch + now + Duration::from_secs(AUTHORITY_DAYS * DAY),
            crl_number: u64::try_from(now.as_millis())?.into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.into_iter().map(entry).collect(),
            key_identifier_method: key.unwrap_or(KeyIdMethod::Sha256),
        };
        Ok(params.signed_by(&self.issuer)?.pem()?)
    }
}
