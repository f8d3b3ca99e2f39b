//! TLS configuration: the node's certificates, its trusted CAs, and the connections made with them.
//!
//! A node's certificate contains its name: `node-1.three.millpond` is node 1 of the cluster `three`. The cluster's CA issues that name to
//! no one else, so one node cannot impersonate another. The files are reloaded when they change. New connections use the new files, and an
//! open connection is closed if its peer's certificate is no longer trusted.

mod error;
mod files;
mod fitness;
mod material;
pub mod metrics;
mod revoked;
pub mod service;
mod session;
mod stream;
pub mod watch;
pub mod x509;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use millpond_core::config::{Config, TlsMode, TlsSettings};
use millpond_core::id::NodeId;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate, ResolvesServerCert};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig, WantsVerifier};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub use error::{TlsError, certificate_rejection_reason, describe_handshake_error};
use files::{CaBundle, CertificateWithKey};
pub use fitness::{CertificateDefect, CertificateNeeds, RejectedBy};
use material::TlsMaterial;
pub use revoked::RevocationList;
use session::TlsPeerRegistry;
pub use session::TlsSession;
pub use stream::MaybeTlsStream;

/// The first byte of a TLS handshake, used to distinguish TLS from plaintext.
pub const FIRST_BYTE: u8 = 0x16;

/// A node's TLS configuration. Cheap to clone; all clones see reloaded files.
#[derive(Clone)]
pub struct NodeTlsContext {
    settings: Arc<TlsSettings>,
    cluster: Arc<str>,
    current: Arc<RwLock<Arc<LoadedTlsConfig>>>,
    peers: Arc<TlsPeerRegistry>,
}

impl fmt::Debug for NodeTlsContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// The rustls configurations and verifiers built from one version of the files.
struct LoadedTlsConfig {
    http_server: Arc<ServerConfig>,
    stream_server: Arc<ServerConfig>,
    peer_server: Arc<ServerConfig>,
    peer_client: Arc<ClientConfig>,
    /// Verifies peers on incoming connections.
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// Verifies peers on outgoing connections.
    server_verifier: Arc<dyn ServerCertVerifier>,
    material: Arc<TlsMaterial>,
    /// A hash of the files, used to detect changes. `None` if one of them was refused.
    hash: Option<u64>,
    files: Vec<CertificateFile>,
}

/// A summary of the CA file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CaBundleSummary {
    /// The number of CA certificates.
    pub authorities: usize,
    /// The number of revoked certificates.
    pub revoked: usize,
}

/// A certificate file, described by that certificate of its chain which expires first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFile {
    pub path: String,
    pub subject: String,
    /// Seconds since the Unix epoch.
    pub expires: i64,
    pub is_authority: bool,
    /// Whether `millpond certs` has issued it.
    pub is_from_certs_command: bool,
}

impl CertificateFile {
    fn new(path: &str, link: x509::ChainLink, is_authority: bool) -> Self {
        let is_from_certs_command = link.issuer.contains(x509::AUTHORITY_NAME);
        Self {
            path: path.to_owned(),
            subject: link.subject,
            expires: link.not_after,
            is_authority,
            is_from_certs_command,
        }
    }

    /// Says how to replace the certificate.
    pub fn renewal(&self, config: &Config) -> &'static str {
        match (self.is_from_certs_command, config.cluster.stateful_set.is_some(), self.is_authority) {
            (false, _, _) => {
                "Get a new one from its issuer, and replace the file. The node loads it without a restart."
            }
            (true, true, true) => "Replace the CA's Secret, as docs/DEPLOY.md describes.",
            (true, true, false) => "Check the CronJob that runs `millpond certs bootstrap`, which renews it.",
            (true, false, true) => "Replace the CA, beginning with `millpond certs rotate`.",
            (true, false, false) => "Run `millpond certs renew`, and copy the files to the nodes.",
        }
    }
}

/// Returns true if a certificate is valid for a DNS name or an IP address.
fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let (parsed, name) = (ParsedCertificate::try_from(certificate), ServerName::try_from(name));
    matches!((parsed, name), (Ok(parsed), Ok(name)) if verify_server_name(&parsed, &name).is_ok())
}

/// Returns the DNS name in a node's certificate.
pub fn node_name(cluster: &str, node: NodeId) -> String {
    format!("node-{node}.{cluster}.millpond")
}

/// Returns the DNS name in the client certificate for a role.
pub fn role_name(cluster: &str, role: &str) -> String {
    format!("{role}.{cluster}.millpond")
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn client_config_builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, TlsError> {
    ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().map_err(TlsError::Library)
}

fn server_config(
    shown: Arc<dyn ResolvesServerCert>,
    verifier: Arc<dyn ClientCertVerifier>,
    protocols: &[&str],
) -> Result<ServerConfig, TlsError> {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(TlsError::Library)?.with_client_cert_verifier(verifier);
    let mut config = builder.with_cert_resolver(shown);
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    Ok(config)
}

impl LoadedTlsConfig {
    fn new(material: TlsMaterial, hash: Option<u64>) -> Result<Self, TlsError> {
        let material = Arc::new(material);
        let TlsMaterial { authorities, own, .. } = &*material;
        // A client certificate is optional, because most clients use a token.
        let to_clients =
            server_config(Arc::clone(&material) as _, authorities.client_verifier(false)?, &["h2", "http/1.1"])?;
        // Send no session tickets: syslog and GELF clients never read, and closing a socket with unread data resets the connection, which
        // loses the last records.
        let mut to_streams = to_clients.clone();
        (to_streams.send_tls13_tickets, to_streams.alpn_protocols) = (0, Vec::new());
        // Session resumption is disabled between nodes, so that revocations and renewals apply to the next connection.
        let (client_verifier, server_verifier) = (authorities.client_verifier(true)?, authorities.server_verifier()?);
        let mut to_nodes = server_config(own.resolver(), Arc::clone(&client_verifier), &[])?;
        to_nodes.session_storage = Arc::new(NoServerSessionStorage {});
        to_nodes.send_tls13_tickets = 0;
        let dialling =
            client_config_builder()?.dangerous().with_custom_certificate_verifier(Arc::clone(&server_verifier));
        let mut dialling = dialling.with_client_cert_resolver(own.resolver());
        dialling.resumption = Resumption::disabled();
        let (http_server, peer_server, peer_client) = (Arc::new(to_clients), Arc::new(to_nodes), Arc::new(dialling));
        let (stream_server, files) = (Arc::new(to_streams), material.files());
        Ok(Self {
            http_server,
            stream_server,
            peer_server,
            peer_client,
            client_verifier,
            server_verifier,
            material,
            hash,
            files,
        })
    }
}

impl NodeTlsContext {
    /// Loads the certificate, key and CA files named in `settings`.
    pub fn load(settings: &TlsSettings, cluster: &str) -> Result<Self, TlsError> {
        let hash = files::hash(settings)?;
        let current = Arc::new(RwLock::new(Arc::new(LoadedTlsConfig::new(TlsMaterial::read(settings)?, Some(hash))?)));
        let tls =
            Self { settings: Arc::new(settings.clone()), cluster: cluster.into(), current, peers: Arc::default() };
        tls.server_name(NodeId(1))?;
        Ok(tls)
    }

    fn current(&self) -> Arc<LoadedTlsConfig> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reloads the certificate, key and CA files. Returns `None` if they are unchanged. Otherwise closes the connections that are no longer
    /// trusted and returns their number.
    ///
    /// # Errors
    /// Fails if a file is unreadable, invalid, or less fit for `needs` than its previous contents, which then stay in use.
    pub fn reload(&self, needs: &CertificateNeeds) -> Result<Option<usize>, TlsError> {
        let (hash, current) = (files::hash(&self.settings).ok(), self.current());
        if hash.is_some() && hash == current.hash {
            return Ok(None);
        }
        let (material, refusal) = current.material.read_again(needs)?;
        let mut closed = None;
        if refusal.is_none() || material != *current.material {
            // A refused file is checked again each time, because it may become valid.
            let read = Arc::new(LoadedTlsConfig::new(material, hash.filter(|_| refusal.is_none()))?);
            *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&read);
            closed = Some(self.peers.reverify(&read));
        }
        refusal.map_or(Ok(closed), Err)
    }

    /// Returns the worst defect of each loaded certificate that has one.
    pub fn defects(&self, needs: &CertificateNeeds) -> Vec<(CertificateFile, CertificateDefect)> {
        self.current().material.defects(needs)
    }

    /// Returns a summary of the loaded CA file.
    pub fn trust_summary(&self) -> CaBundleSummary {
        self.current().material.authorities.trust_summary()
    }

    pub fn files(&self) -> Vec<CertificateFile> {
        self.current().files.clone()
    }

    /// Returns the TLS mode for client connections.
    pub fn client_mode(&self) -> TlsMode {
        self.settings.clients
    }

    /// Returns the TLS mode for connections between nodes.
    pub fn node_mode(&self) -> TlsMode {
        self.settings.nodes
    }

    /// Performs the TLS handshake with an HTTP client.
    pub async fn accept_client<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<MaybeTlsStream<S>> {
        self.accept(stream, |material| &material.http_server).await
    }

    /// Performs the TLS handshake with a client of a non-HTTP port.
    pub async fn accept_stream<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<MaybeTlsStream<S>> {
        self.accept(stream, |material| &material.stream_server).await
    }

    /// Performs the TLS handshake with a connecting node, which must present a certificate.
    pub async fn accept_node<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<MaybeTlsStream<S>> {
        self.accept(stream, |material| &material.peer_server).await
    }

    async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        config: fn(&LoadedTlsConfig) -> &Arc<ServerConfig>,
    ) -> io::Result<MaybeTlsStream<S>> {
        let material = self.current();
        let stream = TlsAcceptor::from(Arc::clone(config(&material))).accept(stream).await?;
        Ok(self.register_session(TlsSession::new(stream.into(), None), &material))
    }

    /// Performs the TLS handshake as a client. The server must present the certificate of `node`.
    pub async fn dial<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        node: NodeId,
        stream: S,
    ) -> io::Result<MaybeTlsStream<S>> {
        let (material, name) = (self.current(), self.server_name(node).map_err(io::Error::other)?);
        let stream = TlsConnector::from(Arc::clone(&material.peer_client)).connect(name.clone(), stream).await?;
        Ok(self.register_session(TlsSession::new(stream.into(), Some(name)), &material))
    }

    /// Registers a TLS connection, so that it is closed if a later reload revokes its peer. `used` is the configuration of its handshake.
    fn register_session<S>(&self, session: TlsSession<S>, used: &Arc<LoadedTlsConfig>) -> MaybeTlsStream<S> {
        if let Some(peer) = &session.peer {
            self.peers.add(peer);
            // If the certificate files were reloaded during the handshake, verify the peer again: the reload checked only connections that
            // were already registered.
            let current = self.current();
            if !Arc::ptr_eq(used, &current) {
                peer.reverify(&current);
            }
        }
        MaybeTlsStream::Tls(Box::new(session))
    }

    /// Returns true if an already verified certificate belongs to `node`.
    pub fn is_certificate_of(&self, certificate: &CertificateDer<'_>, node: NodeId) -> bool {
        has_name(certificate, &node_name(&self.cluster, node))
    }

    fn server_name(&self, node: NodeId) -> Result<ServerName<'static>, TlsError> {
        let name = node_name(&self.cluster, node);
        ServerName::try_from(name.clone()).map_err(|_| TlsError::InvalidName { name })
    }
}

/// Builds a TLS client configuration. It trusts `authority`, or the system's root certificates if that is `None`. `client_certificate` is an optional
/// client certificate and its key.
pub fn client_config(
    authority: Option<&Path>,
    client_certificate: Option<(&Path, &Path)>,
) -> Result<ClientConfig, TlsError> {
    let builder = match authority {
        Some(authority) => {
            let verifier = CaBundle::read(&authority.display().to_string())?.server_verifier()?;
            client_config_builder()?.dangerous().with_custom_certificate_verifier(verifier)
        }
        None => client_config_builder()?.with_platform_verifier().map_err(TlsError::Library)?,
    };
    let Some((certificate, key)) = client_certificate else { return Ok(builder.with_no_client_auth()) };
    let shown = CertificateWithKey::read(&certificate.display().to_string(), &key.display().to_string())?;
    Ok(builder.with_client_cert_resolver(shown.resolver()))
}

#[cfg(test)]
mod tests;
