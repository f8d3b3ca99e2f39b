//! The `[tls]` table of a node file: the node's certificates, its trusted CA, and which connections require TLS.

use serde::{Deserialize, Serialize};

use super::ConfigError;

/// The TLS requirement of a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TlsMode {
    /// Accept only plaintext.
    Off,
    /// Accept both TLS and plaintext, while a cluster migrates.
    Both,
    /// Accept only TLS.
    #[default]
    Only,
}

/// The TLS settings of a node. All files are PEM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub struct TlsSettings {
    /// The certificate chain that the node presents to other nodes.
    pub certificate: String,
    /// The private key of `certificate`.
    pub key: String,
    /// The CA that verifies node and client certificates.
    pub authority: String,
    /// Whether connections between nodes must, may or cannot use TLS.
    #[serde(default)]
    pub nodes: TlsMode,
    /// Whether client connections must, may or cannot use TLS.
    #[serde(default)]
    pub clients: TlsMode,
    /// The certificate chain presented to clients, if it differs from `certificate`.
    pub clients_certificate: Option<String>,
    /// The private key of `clients_certificate`.
    pub clients_key: Option<String>,
}

impl TlsSettings {
    /// Returns the paths of the certificate and key used for client connections.
    pub fn client_facing_certificate(&self) -> (&str, &str) {
        match (&self.clients_certificate, &self.clients_key) {
            (Some(certificate), Some(key)) => (certificate, key),
            (_, _) => (&self.certificate, &self.key),
        }
    }

    /// Maps every file path through `map_path`. These paths are relative to the node file.
    #[must_use]
    pub fn with_paths(self, map_path: impl Fn(String) -> String) -> Self {
        let Self { certificate, key, authority, nodes, clients, clients_certificate, clients_key } = self;
        Self {
            certificate: map_path(certificate),
            key: map_path(key),
            authority: map_path(authority),
            clients_certificate: clients_certificate.map(&map_path),
            clients_key: clients_key.map(&map_path),
            nodes,
            clients,
        }
    }

    pub(super) fn checked(self, file: &str) -> Result<Self, ConfigError> {
        if self.clients_certificate.is_some() != self.clients_key.is_some() {
            return Err(ConfigError::IncompleteClientsCertificate { file: file.to_owned() });
        }
        Ok(self)
    }
}
