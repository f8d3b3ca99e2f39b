//! Sends log records to a node of a local test cluster, in any ingest protocol.
//!
//! Listeners for protocols such as syslog need no ports of their own: they use the first node's reserved port number on other loopback
//! addresses.

use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request};
use hyper_util::rt::{TokioExecutor, TokioIo};
use millpond_client::http::Client;
use millpond_core::config::ListenerProtocol;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::encoders::IngestWireFormat;
use super::local::LocalCluster;

/// The ingest addresses of a local cluster's nodes.
#[derive(Clone, Debug)]
pub struct IngestAddresses {
    urls: Vec<String>,
}

impl IngestAddresses {
    pub fn of(cluster: &LocalCluster) -> Self {
        Self { urls: cluster.urls() }
    }

    /// Returns the address at which a node listens for a protocol.
    pub fn address(&self, protocol: ListenerProtocol, node: impl std::fmt::Display) -> String {
        format!("127.0.{}.{node}:{}", protocol as u8 + 1, self.urls[0].rsplit(':').next().unwrap_or_default())
    }

    /// Returns the `[[listeners]]` table that makes each node listen at [`Self::address`].
    pub fn listener(&self, protocol: ListenerProtocol) -> String {
        format!("[[listeners]]\nprotocol = \"{}\"\naddress = \"{}\"\n", protocol.name(), self.address(protocol, "{id}"))
    }

    /// Sends a body to a node, numbered from 1, and waits until it is stored. Syslog has no acknowledgement, so this waits for the node to
    /// close the connection.
    pub async fn send(
        &self,
        client: &Client,
        wire_protocol: IngestWireFormat,
        node: usize,
        body: Bytes,
    ) -> io::Result<()> {
        let refused = |what: String| Err(io::Error::other(format!("{wire_protocol:?}: {what}")));
        let Some((path, media)) = wire_protocol.route() else {
            let protocol = if wire_protocol == IngestWireFormat::Syslog {
                ListenerProtocol::Syslog
            } else {
                ListenerProtocol::Forward
            };
            let answer = exchange(&self.address(protocol, node), &body).await?;
            return if answer.is_empty() && wire_protocol == IngestWireFormat::Forward {
                refused("no ack".to_owned())
            } else {
                Ok(())
            };
        };
        let url = format!("{}{path}", self.urls[node - 1]);
        if wire_protocol == IngestWireFormat::OtlpGrpc {
            return grpc_call(
                Request::post(url).header("content-type", media).body(Full::new(body)).map_err(io::Error::other)?,
            )
            .await;
        }
        let answer =
            client.request(Method::POST, &url, &[("content-type", media)], body).await.map_err(io::Error::other)?;
        if answer.status.is_success() { Ok(()) } else { refused(answer.text()) }
    }
}

/// Sends bytes on a new connection, and returns everything that is received until the node closes it.
pub async fn exchange(address: &str, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let (mut stream, mut answer) = (TcpStream::connect(address).await?, Vec::new());
    stream.write_all(bytes).await?;
    stream.shutdown().await?;
    stream.read_to_end(&mut answer).await?;
    Ok(answer)
}

/// Makes one gRPC call over HTTP/2 without TLS.
async fn grpc_call(request: Request<Full<Bytes>>) -> io::Result<()> {
    let stream = TcpStream::connect(request.uri().authority().map_or("", |host| host.as_str())).await?;
    stream.set_nodelay(true)?;
    let called = async {
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        let (header, body) = sender.send_request(request).await?.into_parts();
        hyper::Result::Ok(body.collect().await?.trailers().cloned().unwrap_or(header.headers))
    };
    let status_headers = called.await.map_err(io::Error::other)?;
    if status_headers.get("grpc-status").is_some_and(|status| status == "0") {
        Ok(())
    } else {
        Err(io::Error::other(format!("{status_headers:?}")))
    }
}
