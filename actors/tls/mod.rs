//! Certificates: what a node shows, whom it believes, and the connections that are made with them.
//!
//! A certificate of a node names it: `node-1.three.millpond` is node 1 of the cluster `three`. The authority of the cluster vouches
//! for nobody else under such a name, so a node cannot pose as another. Files are read again when they change. New connections use
//! the new files, and an open one ends if they no longer allow the certificate of its peer.

mod error;
mod files;
mod revoked;
mod session;
pub mod shown;
pub mod watch;
mod wire;

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use millpond::config::{TlsMode, TlsSettings};
use millpond::id::NodeId;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, verify_server_name};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore, ServerConfig, WantsVerifier};
use rustls_platform_verifier::BuilderVerifierExt as _;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub use error::{TlsError, in_words, refused_certificate};
use files::{Authorities, Shown};
pub use revoked::RevocationList;
use session::Peers;
pub use session::Session;
pub use wire::Wire;

/// The first byte of whoever speaks TLS.
pub const FIRST_BYTE: u8 = 0x16;

/// What a node speaks TLS with. Cheap to clone; clones see what is read again.
#[derive(Clone)]
pub struct Tls {
    settings: Arc<TlsSettings>,
    cluster: Arc<str>,
    current: Arc<RwLock<Arc<Material>>>,
    peers: Arc<Peers>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// What was made of the files.
struct Material {
    to_clients: Arc<ServerConfig>,
    to_streams: Arc<ServerConfig>,
    to_nodes: Arc<ServerConfig>,
    dialling: Arc<ClientConfig>,
    /// Verifies peers that connect.
    clients: Arc<dyn ClientCertVerifier>,
    /// Verifies peers that were dialled.
    servers: Arc<dyn ServerCertVerifier>,
    trusted: Trusted,
    /// Of all that the files hold.
    hash: u64,
    expiries: Vec<Expiry>,
}

/// What the file of the authorities holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trusted {
    /// The number of authorities.
    pub authorities: usize,
    /// The number of revoked certificates.
    pub revoked: usize,
}

/// When a certificate expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// Its file.
    pub file: String,
    /// When, in seconds since the Unix epoch.
    pub at: i64,
}

/// The name that the certificate of a node has.
pub fn node_name(cluster: &str, node: NodeId) -> String {
    format!("node-{node}.{cluster}.millpond")
}

/// The name that the certificate of clients with a role has.
pub fn role_name(cluster: &str, role: &str) -> String {
    format!("{role}.{cluster}.millpond")
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn to_others() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, TlsError> {
    ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().map_err(TlsError::Library)
}

fn of_others(
    shown: &Shown,
    verifier: Arc<dyn ClientCertVerifier>,
    protocols: &[&str],
) -> Result<ServerConfig, TlsError> {
    let builder = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let builder = builder.map_err(TlsError::Library)?.with_client_cert_verifier(verifier);
    let (chain, key) = shown.parts();
    let mut config = builder.with_single_cert(chain, key).map_err(|source| shown.unfit(source))?;
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    Ok(config)
}

impl Material {
    fn read(settings: &TlsSettings, hash: u64) -> Result<Self, TlsError> {
        let authorities = Authorities::read(&settings.authority)?;
        let own = Shown::read(&settings.certificate, &settings.key)?;
        let (certificate, key) = settings.shown_to_clients();
        let shown = Shown::read(certificate, key)?;
        // Most clients have a token, and no certificate.
        let to_clients = of_others(&shown, authorities.of_clients(false)?, &["h2", "http/1.1"])?;
        // Syslog and GELF clients never read. A socket that is closed with an unread ticket is reset, and loses its last records.
        let mut to_streams = to_clients.clone();
        (to_streams.send_tls13_tickets, to_streams.alpn_protocols) = (0, Vec::new());
        // Each connection proves anew who is there: what was revoked or renewed counts at once.
        let (clients, servers) = (authorities.of_clients(true)?, authorities.of_servers()?);
        let mut to_nodes = of_others(&own, Arc::clone(&clients), &[])?;
        to_nodes.session_storage = Arc::new(NoServerSessionStorage {});
        to_nodes.send_tls13_tickets = 0;
        let (chain, key) = own.parts();
        let dialling = to_others()?.dangerous().with_custom_certificate_verifier(Arc::clone(&servers));
        let dialling = dialling.with_client_auth_cert(chain, key);
        let mut dialling = dialling.map_err(|source| own.unfit(source))?;
        dialling.resumption = Resumption::disabled();
        let mut expiries = vec![own.expiry(), authorities.expiry()];
        if certificate != settings.certificate {
            expiries.push(shown.expiry());
        }
        let (to_clients, to_nodes, dialling) = (Arc::new(to_clients), Arc::new(to_nodes), Arc::new(dialling));
        let (to_streams, trusted) = (Arc::new(to_streams), authorities.trusted());
        Ok(Self { to_clients, to_streams, to_nodes, dialling, clients, servers, trusted, hash, expiries })
    }
}

impl Tls {
    /// Reads the files that the settings name.
    ///
    /// # Errors
    /// The file that cannot be used, and why.
    pub fn load(settings: &TlsSettings, cluster: &str) -> Result<Self, TlsError> {
        let current = Arc::new(RwLock::new(Arc::new(Material::read(settings, files::hash(settings)?)?)));
        let tls =
            Self { settings: Arc::new(settings.clone()), cluster: cluster.into(), current, peers: Arc::default() };
        tls.server_name(NodeId(1))?;
        Ok(tls)
    }

    fn current(&self) -> Arc<Material> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }

    /// Reads the files again. If they have changed, ends the connections that they no longer allow, and returns how many.
    ///
    /// # Errors
    /// As [`Tls::load`]; what was read before stays in use.
    pub fn read_again(&self) -> Result<Option<usize>, TlsError> {
        let hash = files::hash(&self.settings)?;
        if hash == self.current().hash {
            return Ok(None);
        }
        let read = Arc::new(Material::read(&self.settings, hash)?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&read);
        Ok(Some(self.peers.review(&read)))
    }

    /// What the file of the authorities held when it was last read.
    pub fn trusted(&self) -> Trusted {
        self.current().trusted
    }

    /// When each certificate expires.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.current().expiries.clone()
    }

    /// Who speaks TLS between clients and this node.
    pub fn of_clients(&self) -> TlsMode {
        self.settings.clients
    }

    /// Who speaks it between nodes.
    pub fn of_nodes(&self) -> TlsMode {
        self.settings.nodes
    }

    /// Accepts an HTTP client.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn accept_client<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<Session<S>> {
        self.accept(stream, |material| &material.to_clients).await
    }

    /// Accepts a client of a port that is not HTTP.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn accept_stream<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<Session<S>> {
        self.accept(stream, |material| &material.to_streams).await
    }

    /// Accepts another node, which must show a certificate.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn accept_node<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<Session<S>> {
        self.accept(stream, |material| &material.to_nodes).await
    }

    async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        config: fn(&Material) -> &Arc<ServerConfig>,
    ) -> io::Result<Session<S>> {
        let material = self.current();
        let stream = TlsAcceptor::from(Arc::clone(config(&material))).accept(stream).await?;
        Ok(self.watched(Session::new(stream.into(), None), &material))
    }

    /// Connects to a node, which must show its own certificate.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn dial<S: AsyncRead + AsyncWrite + Unpin>(&self, node: NodeId, stream: S) -> io::Result<Session<S>> {
        let (material, name) = (self.current(), self.server_name(node).map_err(io::Error::other)?);
        let stream = TlsConnector::from(Arc::clone(&material.dialling)).connect(name.clone(), stream).await?;
        Ok(self.watched(Session::new(stream.into(), Some(name)), &material))
    }

    /// Registers a session whose handshake was verified with `used`, so that later changes of the files apply to it.
    fn watched<S>(&self, session: Session<S>, used: &Arc<Material>) -> Session<S> {
        if let Some(peer) = &session.peer {
            self.peers.add(peer);
            // Files that were read during the handshake did not find this peer in the list.
            let current = self.current();
            if !Arc::ptr_eq(used, &current) {
                peer.review(&current);
            }
        }
        session
    }

    /// Whether a certificate that was proven is that of a node.
    pub fn names(&self, certificate: &CertificateDer<'_>, node: NodeId) -> bool {
        let parsed = ParsedCertificate::try_from(certificate);
        let name = self.server_name(node);
        matches!((parsed, name), (Ok(parsed), Ok(name)) if verify_server_name(&parsed, &name).is_ok())
    }

    fn server_name(&self, node: NodeId) -> Result<ServerName<'static>, TlsError> {
        let name = node_name(&self.cluster, node);
        ServerName::try_from(name.clone()).map_err(|_| TlsError::Name { name })
    }
}

/// How a client speaks TLS: whom it believes, and what it shows. Without an authority it believes whom this machine believes.
///
/// # Errors
/// The file that cannot be used, and why.
pub fn client_config(authority: Option<&Path>, shows: Option<(&Path, &Path)>) -> Result<ClientConfig, TlsError> {
    let builder = match authority {
        Some(authority) => {
            let verifier = Authorities::read(&authority.display().to_string())?.of_servers()?;
            to_others()?.dangerous().with_custom_certificate_verifier(verifier)
        }
        None => to_others()?.with_platform_verifier().map_err(TlsError::Library)?,
    };
    let Some((certificate, key)) = shows else { return Ok(builder.with_no_client_auth()) };
    let shown = Shown::read(&certificate.display().to_string(), &key.display().to_string())?;
    let (chain, key) = shown.parts();
    builder.with_client_auth_cert(chain, key).map_err(|source| shown.unfit(source))
}

/// Of a client that speaks no TLS.
pub fn client_config_of_nobody() -> ClientConfig {
    let builder = to_others().expect("the library has versions of TLS to offer");
    builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth()
}

#[cfg(test)]
mod tests;
