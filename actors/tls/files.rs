//! Reads certificates, keys and revocation lists from PEM files.

use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;

use millpond::config::TlsSettings;
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use xxhash_rust::xxh3::xxh3_64;

use super::revoked::{RevocationList, RevocationVerifier};
use super::{CaBundleSummary, CertificateExpiry, TlsError, provider, x509};

/// The maximum size of a PEM file: about four times the size of a system CA bundle.
const FILE_BYTES_MAX: u64 = 1 << 20;

fn read(file: &str) -> Result<Vec<u8>, TlsError> {
    let failed = |source| TlsError::Read { file: file.to_owned(), source };
    let mut bytes = Vec::new();
    File::open(file).and_then(|opened| opened.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)).map_err(failed)?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        let why = format!("the file is larger than {FILE_BYTES_MAX} bytes");
        return Err(TlsError::Malformed { file: file.to_owned(), why });
    }
    Ok(bytes)
}

/// Hashes the certificate, key and CA files. Called before parsing them, so a change in between is detected by the next check.
pub(super) fn hash(settings: &TlsSettings) -> Result<u64, TlsError> {
    let (certificate, key) = settings.client_facing_certificate();
    let files = [&settings.authority, &settings.certificate, &settings.key, certificate, key];
    files.iter().try_fold(0_u64, |hash, file| Ok(hash.rotate_left(7) ^ xxh3_64(&read(file)?)))
}

/// Parses the certificates in a file. Fails if there are none.
fn certificates(file: &str, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let damaged = |error: rustls::pki_types::pem::Error| TlsError::Malformed {
        file: file.to_owned(),
        why: format!("malformed certificate: {error}"),
    };
    let found: Vec<_> = CertificateDer::pem_slice_iter(bytes).collect::<Result<_, _>>().map_err(damaged)?;
    if found.is_empty() { Err(TlsError::MissingPem { file: file.to_owned(), what: "certificate" }) } else { Ok(found) }
}

/// Returns the expiry of the first certificate.
fn expiry(file: &str, certificates: &[CertificateDer<'_>]) -> Result<CertificateExpiry, TlsError> {
    let damaged =
        || TlsError::Malformed { file: file.to_owned(), why: "a certificate in this file cannot be read".to_owned() };
    let at = certificates.first().and_then(|first| x509::expires(first)).ok_or_else(damaged)?;
    Ok(CertificateExpiry { file: file.to_owned(), at })
}

/// The contents of the CA file: CA certificates and any number of revocation lists.
pub(super) struct CaBundle {
    file: String,
    roots: Arc<RootCertStore>,
    lists: Arc<[RevocationList]>,
    expiry: CertificateExpiry,
}

impl CaBundle {
    pub(super) fn read(file: &str) -> Result<Self, TlsError> {
        let bytes = read(file)?;
        let certificates = certificates(file, &bytes)?;
        let expiry = expiry(file, &certificates)?;
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            roots.add(certificate).map_err(|why| invalid_ca(file, why))?;
        }
        let lists = CertificateRevocationListDer::pem_slice_iter(&bytes).map(|der| RevocationList::parse(&der.ok()?));
        let why = "malformed certificate revocation list: copy the file again".to_owned();
        let lists = lists.collect::<Option<_>>().ok_or(TlsError::Malformed { file: file.to_owned(), why })?;
        Ok(Self { file: file.to_owned(), roots: Arc::new(roots), lists, expiry })
    }

    pub(super) fn expiry(&self) -> CertificateExpiry {
        self.expiry.clone()
    }

    pub(super) fn trust_summary(&self) -> CaBundleSummary {
        CaBundleSummary {
            authorities: self.roots.len(),
            revoked: self.lists.iter().map(|list| list.serials.len()).sum(),
        }
    }

    /// Builds the verifier for incoming connections. Unless `required` is set, a client may omit its certificate.
    pub(super) fn client_verifier(&self, required: bool) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), provider());
        let builder = if required { builder } else { builder.allow_unauthenticated() };
        let inner = builder.build().map_err(|why| invalid_ca(&self.file, why))?;
        Ok(Arc::new(RevocationVerifier { inner, lists: Arc::clone(&self.lists) }))
    }

    /// Builds the verifier for outgoing connections.
    pub(super) fn server_verifier(&self) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
        let builder = WebPkiServerVerifier::builder_with_provider(Arc::clone(&self.roots), provider());
        let inner: Arc<dyn ServerCertVerifier> = builder.build().map_err(|why| invalid_ca(&self.file, why))?;
        Ok(Arc::new(RevocationVerifier { inner, lists: Arc::clone(&self.lists) }))
    }
}

fn invalid_ca(file: &str, why: impl ToString) -> TlsError {
    TlsError::InvalidCa { file: file.to_owned(), why: why.to_string() }
}

/// A certificate chain that is presented to peers, and its private key.
pub(super) struct CertificateWithKey {
    files: (String, String),
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    expiry: CertificateExpiry,
}

impl CertificateWithKey {
    pub(super) fn read(certificate: &str, key: &str) -> Result<Self, TlsError> {
        let (shown, secret) = (read(certificate)?, read(key)?);
        let chain = certificates(certificate, &shown)?;
        let expiry = expiry(certificate, &chain)?;
        let found = PrivateKeyDer::from_pem_slice(&secret);
        let found = found.map_err(|_| TlsError::MissingPem { file: key.to_owned(), what: "private key" })?;
        let files = (certificate.to_owned(), key.to_owned());
        Ok(Self { files, chain, key: found, expiry })
    }

    pub(super) fn parts(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        (self.chain.clone(), self.key.clone_key())
    }

    pub(super) fn expiry(&self) -> CertificateExpiry {
        self.expiry.clone()
    }

    pub(super) fn key_mismatch(&self, source: rustls::Error) -> TlsError {
        let (certificate, key) = self.files.clone();
        TlsError::KeyMismatch { certificate, key, source }
    }
}
