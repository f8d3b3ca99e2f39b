//! Certificate revocation lists (RFC 5280), and verifiers that reject revoked certificates.
//!
//! The lists are stored in the CA file and are as trusted as that file: a user who can edit it can also add a CA. Their signatures are
//! therefore not checked, and a list stays in force after its `nextUpdate`. The check in rustls is not used because it consults only the
//! first list for an issuer name, and two CAs may share a name during a rotation.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// The issuer of a certificate or revocation list.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IssuerId {
    name: Vec<u8>,
    /// The authority key identifier, which is optional.
    key: Option<Vec<u8>>,
}

impl IssuerId {
    fn new(name: &[u8], extensions: &[X509Extension<'_>]) -> Self {
        let key = extensions.iter().find_map(|extension| {
            let ParsedExtension::AuthorityKeyIdentifier(found) = extension.parsed_extension() else { return None };
            Some(found.key_identifier.as_ref()?.0.to_vec())
        });
        Self { name: name.to_vec(), key }
    }

    fn matches(&self, other: &Self) -> bool {
        self.name == other.name && (self.key.is_none() || other.key.is_none() || self.key == other.key)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RevocationList {
    issuer: IssuerId,
    /// Maps each big-endian serial number to its revocation time, in seconds since the Unix epoch.
    pub serials: BTreeMap<Vec<u8>, i64>,
}

impl RevocationList {
    /// Parses a DER-encoded list. Returns `None` if it is malformed.
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (_, list) = parse_x509_crl(der).ok()?;
        let entries = list.iter_revoked_certificates();
        let serials = entries.map(|entry| (entry.serial().to_bytes_be(), entry.revocation_date.timestamp())).collect();
        Some(Self { issuer: IssuerId::new(list.issuer().as_raw(), list.extensions()), serials })
    }

    /// Returns the revocation time of a certificate, if it is on this list.
    pub fn revoked_at(&self, certificate: &[u8]) -> Option<i64> {
        let (_, parsed) = parse_x509_certificate(certificate).ok()?;
        let at = self.serials.get(&parsed.serial.to_bytes_be())?;
        self.issuer.matches(&IssuerId::new(parsed.issuer().as_raw(), parsed.extensions())).then_some(*at)
    }
}

/// Wraps a verifier to also reject chains that contain a revoked certificate.
#[derive(Debug)]
pub(super) struct RevocationVerifier<V: ?Sized> {
    pub(super) inner: Arc<V>,
    pub(super) lists: Arc<[RevocationList]>,
}

impl<V: ?Sized> RevocationVerifier<V> {
    fn check(&self, end: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        let is_revoked = |shown: &CertificateDer<'_>| self.lists.iter().any(|list| list.revoked_at(shown).is_some());
        if is_revoked(end) || intermediates.iter().any(is_revoked) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(())
    }
}

/// Implements the methods that the client's and the server's verifier have in common.
macro_rules! delegate_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner.verify_tls12_signature(message, certificate, signed)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            self.inner.verify_tls13_signature(message, certificate, signed)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.inner.supported_verify_schemes()
        }
    };
}

impl ClientCertVerifier for RevocationVerifier<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.inner.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.inner.verify_client_cert(end, intermediates, now)?;
        self.check(end, intermediates).map(|()| verified)
    }

    delegate_signatures!();
}

impl ServerCertVerifier for RevocationVerifier<dyn ServerCertVerifier> {
    fn verify_server_cert(
        &self,
        end: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verified = self.inner.verify_server_cert(end, intermediates, name, ocsp, now)?;
        self.check(end, intermediates).map(|()| verified)
    }

    delegate_signatures!();
}
