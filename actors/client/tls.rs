//! Builds the TLS configuration from PEM files.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};
use rustls_platform_verifier::BuilderVerifierExt as _;

use crate::error::Error;

/// Names the provider, because a program that links two has no default.
pub(crate) fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the provider supports the default TLS versions")
}

/// Trusts the CAs in `ca_file`, or else the system's. `identity` is a client certificate and its key.
pub(crate) fn config(ca_file: Option<&Path>, identity: Option<&(PathBuf, PathBuf)>) -> Result<ClientConfig, Error> {
    let builder = match ca_file {
        Some(path) => {
            let mut roots = RootCertStore::empty();
            for certificate in certificates(path)? {
                roots.add(certificate).map_err(|error| unusable(path, error))?;
            }
            builder().with_root_certificates(roots)
        }
        None => builder().with_platform_verifier().map_err(|error| {
            Error::Invalid(format!("cannot load the system's CA certificates: {error}; set a CA file instead"))
        })?,
    };
    let Some((certificate, key)) = identity else { return Ok(builder.with_no_client_auth()) };
    let private_key = PrivateKeyDer::from_pem_file(key).map_err(|error| unusable(key, error))?;
    builder.with_client_auth_cert(certificates(certificate)?, private_key).map_err(|error| unusable(key, error))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found: Vec<_> =
        CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(|error| unusable(path, error))?;
    if found.is_empty() { Err(unusable(path, "it has no PEM certificate")) } else { Ok(found) }
}

fn unusable(path: &Path, why: impl Display) -> Error {
    Error::Invalid(format!("cannot use {}: {why}", path.display()))
}
