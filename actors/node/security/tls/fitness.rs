//! Decides whether other nodes and clients will accept a node's certificates.

use std::time::Duration;

use millpond_core::config::{Config, Host, TlsMode};
use rustls::pki_types::{ServerName, UnixTime};
use rustls::{CertificateError, Error};

use super::files::{CaBundle, CertificateWithKey};
use super::{node_name, x509};
use crate::runtime::timestamp;

/// What a certificate must be good for.
#[derive(Clone, Debug, Default)]
pub struct CertificateNeeds {
    /// The name that other nodes expect, if they see the certificate.
    pub node: Option<String>,
    /// The names that clients may use, if they see the certificate. It should have at least one.
    pub hosts: Vec<String>,
    /// Seconds since the Unix epoch.
    pub now: i64,
}

impl CertificateNeeds {
    pub fn of(Config { node, cluster }: &Config, now: i64) -> Self {
        let Some(tls) = &node.tls else { return Self { now, ..Self::default() } };
        let advertised = cluster.node(node.id).and_then(|entry| entry.http.host());
        let local = advertised.as_ref().is_some_and(Host::is_localhost).then(|| "localhost".to_owned());
        let hosts = advertised.iter().chain(&node.hosts).filter_map(|host| match host {
            Host::Address(address) => (!address.is_unspecified()).then(|| address.to_string()),
            Host::Name(name) => Some(name.clone()),
        });
        let has_peers = tls.nodes != TlsMode::Off && node.peer.is_some();
        Self {
            node: has_peers.then(|| node_name(cluster.name.as_str(), node.id)),
            hosts: hosts.chain(local).filter(|_| tls.clients != TlsMode::Off).collect(),
            now,
        }
    }

    /// Returns the needs of `certificate` and those of `clients_certificate`.
    pub(super) fn divide(&self, has_clients_certificate: bool) -> (Self, Self) {
        let hosts = if has_clients_certificate { Vec::new() } else { self.hosts.clone() };
        (Self { hosts, ..self.clone() }, Self { node: None, ..self.clone() })
    }
}

/// Who rejects a certificate, from the least to the most harmful.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RejectedBy {
    /// Clients, unless they use a name that the node does not know, as a proxy may.
    SomeClients,
    Nodes,
    Everyone,
}

/// Why a well-formed certificate is rejected. The messages continue a sentence about its file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateDefect {
    #[error("has the certificate `{subject}`, which expired at {}", format_time(*.at))]
    Expired { subject: String, at: i64 },
    #[error("has the certificate `{subject}`, which is not valid before {}", format_time(*.at))]
    NotYetValid { subject: String, at: i64 },
    #[error("has the certificate `{subject}`, whose extended key usage lacks serverAuth")]
    NotForServers { subject: String },
    #[error("has the certificate `{subject}`, whose extended key usage lacks clientAuth, which other nodes require")]
    NotForClients { subject: String },
    #[error("lacks the name {0}, which other nodes require")]
    NodeName(String),
    #[error("does not lead to a CA in `tls.authority`, so other nodes reject it")]
    UnknownIssuer,
    #[error("was revoked")]
    Revoked,
    #[error("is rejected by other nodes: {0}")]
    Invalid(String),
    #[error("has none of the names that clients use: {}", .0.join(", "))]
    HostNames(Vec<String>),
}

fn format_time(seconds: i64) -> String {
    timestamp::format(seconds.saturating_mul(1_000_000_000))
}

impl CertificateDefect {
    pub fn rejected_by(&self) -> RejectedBy {
        match self {
            Self::Expired { .. } | Self::NotYetValid { .. } | Self::NotForServers { .. } => RejectedBy::Everyone,
            Self::NotForClients { .. } | Self::NodeName(_) | Self::UnknownIssuer | Self::Revoked | Self::Invalid(_) => {
                RejectedBy::Nodes
            }
            Self::HostNames(_) => RejectedBy::SomeClients,
        }
    }
}

/// Fails with the most harmful defect of a certificate and its chain.
pub(super) fn check(
    shown: &CertificateWithKey,
    authorities: &CaBundle,
    needs: &CertificateNeeds,
) -> Result<(), CertificateDefect> {
    let path = x509::path(shown.chain(), authorities.certificates());
    for link in &path.links {
        let subject = link.subject.clone();
        if link.not_after < needs.now {
            return Err(CertificateDefect::Expired { subject, at: link.not_after });
        } else if link.not_before > needs.now {
            return Err(CertificateDefect::NotYetValid { subject, at: link.not_before });
        } else if !link.for_servers {
            return Err(CertificateDefect::NotForServers { subject });
        }
    }
    if let Some(name) = &needs.node {
        if let Some(link) = path.links.into_iter().find(|link| !link.for_clients) {
            return Err(CertificateDefect::NotForClients { subject: link.subject });
        } else if !shown.has_name(name) {
            return Err(CertificateDefect::NodeName(name.clone()));
        }
        verify_as_peer(shown, authorities, name, needs.now)?;
    }
    let is_named = needs.hosts.is_empty() || needs.hosts.iter().any(|host| shown.has_name(host));
    if is_named { Ok(()) } else { Err(CertificateDefect::HostNames(needs.hosts.clone())) }
}

/// Runs the verifier of a node that has the same CA file.
fn verify_as_peer(
    shown: &CertificateWithKey,
    authorities: &CaBundle,
    name: &str,
    now: i64,
) -> Result<(), CertificateDefect> {
    let invalid = |why: &dyn ToString| CertificateDefect::Invalid(why.to_string());
    let (leaf, intermediates) = shown.chain().split_first().ok_or(CertificateDefect::UnknownIssuer)?;
    let name = ServerName::try_from(name).map_err(|error| invalid(&error))?;
    let now = UnixTime::since_unix_epoch(Duration::from_secs(now.try_into().unwrap_or(0)));
    let verifier = authorities.server_verifier().map_err(|error| invalid(&error))?;
    match verifier.verify_server_cert(leaf, intermediates, &name, &[], now) {
        Ok(_) => Ok(()),
        Err(Error::InvalidCertificate(CertificateError::Revoked)) => Err(CertificateDefect::Revoked),
        Err(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            Err(CertificateDefect::UnknownIssuer)
        }
        Err(error) => Err(invalid(&error)),
    }
}
