//! Errors from loading certificates, and explanations of failed handshakes.

use std::io;

use millpond_core::class::ErrorClass;
use rustls::{AlertDescription, CertificateError, Error};

use super::CertificateDefect;

/// An error from loading the TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("cannot read {file}: {source}")]
    Read { file: String, source: io::Error },
    /// The file lacks the expected PEM section.
    #[error("{file}: found no {what} in PEM format (`-----BEGIN ...-----`)")]
    MissingPem {
        file: String,
        /// The expected content, such as "private key".
        what: &'static str,
    },
    /// The file is malformed or too large.
    #[error("{file}: {why}")]
    Malformed { file: String, why: String },
    /// The key belongs to another certificate, or its type is unsupported.
    #[error("cannot use certificate {certificate} with key {key}: {source}")]
    KeyMismatch { certificate: String, key: String, source: Error },
    /// A new certificate would be rejected where the current one is not.
    #[error("{file} {defect}")]
    Unusable { file: String, defect: CertificateDefect },
    /// The file cannot be used as a CA.
    #[error("cannot use {file} as a CA certificate: {why}")]
    InvalidCa { file: String, why: String },
    /// The cluster name is not valid in a DNS name.
    #[error("`{name}` is not a valid certificate name: use only letters, digits and `-` in the cluster name")]
    InvalidName {
        /// The node's certificate name.
        name: String,
    },
    /// rustls rejected the configuration.
    #[error("cannot initialize TLS: {0}")]
    Library(#[source] Error),
}

impl TlsError {
    /// Returns a non-retryable error class, because loading cannot succeed until the TLS files are fixed.
    pub fn class(&self) -> ErrorClass {
        ErrorClass::Refuse
    }
}

/// Explains a failed handshake for an operator. Returns `None` if it is not a TLS error.
pub fn describe_handshake_error(error: &io::Error) -> Option<String> {
    let error: &Error = error.get_ref()?.downcast_ref()?;
    let is_invalid = |of: fn(&CertificateError) -> bool| matches!(error, Error::InvalidCertificate(why) if of(why));
    let received_alert =
        |alerts: &[AlertDescription]| matches!(error, Error::AlertReceived(alert) if alerts.contains(alert));
    let known = [
        (
            // A different CA with the same name shows up as a bad signature.
            is_invalid(|why| matches!(why, CertificateError::UnknownIssuer | CertificateError::BadSignature)),
            "the peer's certificate was issued by an untrusted CA",
        ),
        (
            is_invalid(|why| matches!(why, CertificateError::Expired | CertificateError::ExpiredContext { .. })),
            "the peer's certificate has expired",
        ),
        (
            is_invalid(|why| {
                matches!(why, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. })
            }),
            "the peer's certificate does not match the expected node",
        ),
        (
            received_alert(&[AlertDescription::CertificateExpired]),
            "the peer rejected this node's certificate because it has expired",
        ),
        (
            received_alert(&[AlertDescription::UnknownCA, AlertDescription::DecryptError]),
            "the peer rejected this node's certificate because it was issued by an untrusted CA",
        ),
        (
            received_alert(&[AlertDescription::BadCertificate, AlertDescription::CertificateUnknown]),
            "the peer rejected this node's certificate because it does not match the expected node",
        ),
        (is_invalid(|why| matches!(why, CertificateError::Revoked)), "the peer's certificate was revoked"),
        (
            received_alert(&[AlertDescription::CertificateRevoked]),
            "the peer rejected this node's certificate because it was revoked",
        ),
        (matches!(error, Error::NoCertificatesPresented), "the peer presented no certificate"),
    ];
    let words = known.into_iter().find(|(is_it, _)| *is_it).map(|(_, words)| words.to_owned());
    Some(words.unwrap_or_else(|| error.to_string()))
}

/// Returns why this node rejected a peer's certificate, or `None` if the error has another cause.
pub fn certificate_rejection_reason(error: &io::Error) -> Option<String> {
    let cause: &Error = error.get_ref()?.downcast_ref()?;
    describe_handshake_error(error).filter(|_| matches!(cause, Error::InvalidCertificate(_)))
}
