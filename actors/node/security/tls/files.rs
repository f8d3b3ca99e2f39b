//! Reads certificates, keys and revocation lists from PEM files.

use std::fs::File;
use std::io::Read as _;
use std::sync::Arc;

use millpond_core::config::TlsSettings;
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use xxhash_rust::xxh3::xxh3_64;

use super::revoked::{RevocationList, RevocationVerifier};
use super::{CaBundleSummary, TlsError, has_name, provider, x509};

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
    let first = found.first().ok_or_else(|| TlsError::MissingPem { file: file.to_owned(), what: "certificate" })?;
    let why = "a certificate in this file cannot be read".to_owned();
    x509::expires(first).ok_or(TlsError::Malformed { file: file.to_owned(), why })?;
    Ok(found)
}

/// The contents of the CA file: CA certificates and any number of revocation lists.
#[derive(Debug)]
pub(super) struct CaBundle {
    file: String,
    roots: Arc<RootCertStore>,
    lists: Arc<[RevocationList]>,
    certificates: Vec<CertificateDer<'static>>,
}

impl PartialEq for CaBundle {
    fn eq(&self, other: &Self) -> bool {
        self.certificates == other.certificates && self.lists == other.lists
    }
}

impl CaBundle {
    pub(super) fn read(file: &str) -> Result<Self, TlsError> {
        let bytes = read(file)?;
        let certificates = certificates(file, &bytes)?;
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone()).map_err(|why| invalid_ca(file, why))?;
        }
        let lists = CertificateRevocationListDer::pem_slice_iter(&bytes).map(|der| RevocationList::parse(&der.ok()?));
        let why = "malformed certificate revocation list: copy the file again".to_owned();
        let lists = lists.collect::<Option<_>>().ok_or(TlsError::Malformed { file: file.to_owned(), why })?;
        Ok(Self { file: file.to_owned(), roots: Arc::new(roots), lists, certificates })
    }

    pub(super) fn file(&self) -> &str {
        &self.file
    }

    pub(super) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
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
#[derive(Clone, Debug)]
pub(super) struct CertificateWithKey {
    files: (String, String),
    certified: Arc<CertifiedKey>,
}

impl PartialEq for CertificateWithKey {
    fn eq(&self, other: &Self) -> bool {
        self.chain() == other.chain()
    }
}

impl CertificateWithKey {
    pub(super) fn read(certificate: &str, key: &str) -> Result<Self, TlsError> {
        let (shown, secret) = (read(certificate)?, read(key)?);
        let chain = certificates(certificate, &shown)?;
        let found = PrivateKeyDer::from_pem_slice(&secret);
        let found = found.map_err(|_| TlsError::MissingPem { file: key.to_owned(), what: "private key" })?;
        let (certificate, key) = (certificate.to_owned(), key.to_owned());
        match CertifiedKey::from_der(chain, found, &provider()) {
            Ok(certified) => Ok(Self { files: (certificate, key), certified: Arc::new(certified) }),
            Err(source) => Err(TlsError::KeyMismatch { certificate, key, source }),
        }
    }

    pub(super) fn read_again(&self) -> Result<Self, TlsError> {
        Self::read(&self.files.0, &self.files.1)
    }

    pub(super) fn file(&self) -> &str {
        &self.files.0
    }

    pub(super) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.certified.cert
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.chain().first().is_some_and(|leaf| has_name(leaf, name))
    }

    pub(super) fn certified(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.certified)
    }

    /// Returns a resolver that presents this certificate to everyone.
    pub(super) fn resolver(&self) -> Arc<SingleCertAndKey> {
        Arc::new(self.certified().into())
    }
}
