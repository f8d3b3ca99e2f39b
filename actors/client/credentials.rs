//! A client's credentials and trusted CAs.

use std::sync::Arc;

use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, InvalidHeaderValue};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;
use tokio_tungstenite::tungstenite::{Error, handshake::client::Response};
use tokio_tungstenite::{Connector, MaybeTlsStream, WebSocketStream, connect_async_tls_with_config};

use crate::limits::SOCKET_MESSAGE_BYTES_MAX;
use crate::tls;

const TENANT_HEADER: HeaderName = HeaderName::from_static("x-scope-orgid");

/// A TLS configuration, and the headers for a token and tenants. The default has no credentials and trusts no CA.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub(crate) tls: Arc<ClientConfig>,
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
}

impl Default for Credentials {
    fn default() -> Self {
        Self::new(tls::builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth())
    }
}

impl Credentials {
    pub fn new(tls: ClientConfig) -> Self {
        Self { tls: Arc::new(tls), headers: Vec::new() }
    }

    /// Sets the bearer token. Fails if it has characters that are invalid in a header.
    pub fn token(self, token: &str) -> Result<Self, InvalidHeaderValue> {
        let mut value = HeaderValue::from_str(&format!("Bearer {token}"))?;
        value.set_sensitive(true);
        Ok(self.header(AUTHORIZATION, value))
    }

    /// Selects one or more tenants, written as `a|b`. Fails on characters that are invalid in a header.
    pub fn tenant(self, tenant: &str) -> Result<Self, InvalidHeaderValue> {
        Ok(self.header(TENANT_HEADER, HeaderValue::from_str(tenant)?))
    }

    pub(crate) fn header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        match self.headers.iter_mut().find(|(present, _)| *present == name) {
            Some((_, old)) => *old = value,
            None => self.headers.push((name, value)),
        }
        self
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
