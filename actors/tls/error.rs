//! Why certificates cannot be used.

use std::io;

use millpond::class::Class;
use rustls::{AlertDescription, CertificateError, Error};

/// What is wrong, by its file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file cannot be read.
    #[error("{file}: {source}")]
    Read {
        /// The file.
        file: String,
        /// Why not.
        source: io::Error,
    },
    /// It holds something else.
    #[error("{file}: it holds no {what} in PEM (`-----BEGIN ...-----`)")]
    Without {
        /// The file.
        file: String,
        /// What should be in it.
        what: &'static str,
    },
    /// It is damaged.
    #[error("{file}: {why}")]
    Damaged {
        /// The file.
        file: String,
        /// In what way.
        why: String,
    },
    /// A key is another certificate's, or of a kind that is not known.
    #[error("{certificate} and {key} do not go together: {source}")]
    Unfit {
        /// The file of the certificate.
        certificate: String,
        /// The file of the key.
        key: String,
        /// The library's own words.
        source: Error,
    },
    /// Nobody can be vouched for by it.
    #[error("{file}: {why}")]
    Authority {
        /// The file.
        file: String,
        /// Why not.
        why: String,
    },
    /// The name of the cluster cannot stand in a certificate.
    #[error("`{name}` is no name for a certificate: rename the cluster, with letters, digits and `-`")]
    Name {
        /// The name that a node would have.
        name: String,
    },
    /// The library refuses to work.
    #[error("TLS cannot be spoken here: {0}")]
    Library(#[source] Error),
}

impl TlsError {
    /// Files stay wrong until somebody changes them.
    pub fn class(&self) -> Class {
        Class::Refuse
    }
}

/// Why a handshake failed, in words for whoever has to mend it; `None` where TLS had no part in it.
pub fn in_words(error: &io::Error) -> Option<String> {
    let error: &Error = error.get_ref()?.downcast_ref()?;
    let is_invalid = |of: fn(&CertificateError) -> bool| matches!(error, Error::InvalidCertificate(why) if of(why));
    let heard = |alerts: &[AlertDescription]| matches!(error, Error::AlertReceived(alert) if alerts.contains(alert));
    let known = [
        (
            // Two authorities of one name differ in their signatures alone.
            is_invalid(|why| matches!(why, CertificateError::UnknownIssuer | CertificateError::BadSignature)),
            "its certificate is of another authority",
        ),
        (
            is_invalid(|why| matches!(why, CertificateError::Expired | CertificateError::ExpiredContext { .. })),
            "its certificate has expired",
        ),
        (
            is_invalid(|why| {
                matches!(why, CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. })
            }),
            "its certificate is not that of the node that should be there",
        ),
        (
            heard(&[AlertDescription::CertificateExpired]),
            "it does not accept the certificate of this node, which has expired",
        ),
        (
            heard(&[AlertDescription::UnknownCA, AlertDescription::DecryptError]),
            "it does not accept the certificate of this node, which is of another authority",
        ),
        (
            heard(&[AlertDescription::BadCertificate, AlertDescription::CertificateUnknown]),
            "it does not accept the certificate of this node, which is not that of the node that should be there",
        ),
        (is_invalid(|why| matches!(why, CertificateError::Revoked)), "its certificate was revoked"),
        (
            heard(&[AlertDescription::CertificateRevoked]),
            "it does not accept the certificate of this node, which was revoked",
        ),
        (matches!(error, Error::NoCertificatesPresented), "it showed no certificate"),
    ];
    let words = known.into_iter().find(|(is_it, _)| *is_it).map(|(_, words)| words.to_owned());
    Some(words.unwrap_or_else(|| error.to_string()))
}

/// Why this node refused the certificate of a peer; `None` if the error has another cause.
pub fn refused_certificate(error: &io::Error) -> Option<String> {
    let cause: &Error = error.get_ref()?.downcast_ref()?;
    in_words(error).filter(|_| matches!(cause, Error::InvalidCertificate(_)))
}
