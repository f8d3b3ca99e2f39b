//! A client's credentials and trusted CAs.

use std::sync::Arc;

use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, InvalidHeaderValue};
use rustls::crypto::aws_lc_rs;
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, handshake::client::Response};
use tokio_tungstenite::{Connector, MaybeTlsStream, WebSocketStream, connect_async_tls_with_config};

const TENANT_HEADER: HeaderName = HeaderName::from_static("x-scope-orgid");
/// The maximum size of a received WebSocket message. A tail frame can be as large as a query result, plus JSON escapes.
const SOCKET_MESSAGE_BYTES_MAX: usize = 4 * millpond_base::limits::QUERY_BYTES_MAX;

/// A TLS configuration, and the headers for a token and tenants. The default has no credentials and trusts no CA.
#[derive(Clone, Debug)]
pub struct Credentials {
    tls: Arc<ClientConfig>,
    headers: Vec<(HeaderName, HeaderValue)>,
}

impl Default for Credentials {
    fn default() -> Self {
        let builder = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
        let builder =
            builder.with_safe_default_protocol_versions().expect("the provider supports the default TLS versions");
        Self::new(builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth())
    }
}

impl Credentials {
    pub fn new(tls: ClientConfig) -> Self {
        Self { tls: Arc::new(tls), headers: Vec::new() }
    }

    /// Adds a bearer token. Fails if it has characters that are invalid in a header.
    pub fn token(mut self, token: &str) -> Result<Self, InvalidHeaderValue> {
        let mut value = HeaderValue::from_str(&format!("Bearer {token}"))?;
        value.set_sensitive(true);
        self.headers.push((AUTHORIZATION, value));
        Ok(self)
    }

    /// Selects one or more tenants, written as `a|b`. Fails on characters that are invalid in a header.
    pub fn tenant(mut self, tenant: &str) -> Result<Self, InvalidHeaderValue> {
        self.headers.push((TENANT_HEADER, HeaderValue::from_str(tenant)?));
        Ok(self)
    }

    pub(super) fn tls(&self) -> &Arc<ClientConfig> {
        &self.tls
    }

    pub(super) fn headers(&self) -> &[(HeaderName, HeaderValue)] {
        &self.headers
    }

    /// Opens a WebSocket with these credentials.
    pub async fn open_websocket(
        &self,
        url: &str,
    ) -> Result<(WebSocketStream<MaybeTlsStream<TcpStream>>, Response), Error> {
        let mut request = url.into_client_request()?;
        request.headers_mut().extend(self.headers.iter().cloned());
        let most = Some(SOCKET_MESSAGE_BYTES_MAX);
        let config = WebSocketConfig::default().max_frame_size(most).max_message_size(most);
        connect_async_tls_with_config(request, Some(config), true, Some(Connector::Rustls(Arc::clone(&self.tls)))).await
    }
}
