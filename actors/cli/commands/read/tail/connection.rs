//! The WebSocket of a tail to one node. Notices if the node stops responding.

use std::time::Duration;

use anyhow::Error;
use futures_util::{SinkExt as _, StreamExt as _};
use millpond_api::queries::QUERY_CANCELLED;
use millpond_client::credentials::Credentials;
use millpond_client::http::is_cancellation;
use millpond_core::limits::TAIL_HEARTBEAT;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_tungstenite::tungstenite::{Error as SocketError, Message};
use tokio_tungstenite::{MaybeTlsStream, WebSocketStream};

use super::frame::Frame;
use crate::cluster::{Failure, Refusal, Request};

/// A node is taken to be frozen after this many intervals of silence.
const MISSED_HEARTBEATS_MAX: u32 = 3;

/// Why a node does not serve the tail.
pub(super) enum TailError {
    /// Another node, or another attempt, may succeed. The text names the node.
    Transient(String),
    /// Every node would respond the same.
    Final(Error),
}

pub(super) struct Connection {
    node: String,
    socket: WebSocketStream<MaybeTlsStream<TcpStream>>,
    /// Whether the node has shown that it sends heartbeats. Earlier releases do not, so they are pinged instead.
    has_heartbeats: bool,
}

impl Connection {
    pub(super) async fn open(
        credentials: &Credentials,
        node: &str,
        request: &Request<'_>,
        within: Duration,
    ) -> Result<Self, Failure> {
        let url = format!("{}{}", node.replacen("http", "ws", 1), request.path);
        Err(match timeout(within, credentials.open_websocket(&url)).await {
            Ok(Ok((socket, _))) => return Ok(Self { node: node.to_owned(), socket, has_heartbeats: false }),
            Ok(Err(SocketError::Http(response))) => Failure::Refused(Refusal::new(node, request, (*response).into())),
            Ok(Err(SocketError::Io(error))) => Failure::Disconnected(format!("{node}: {error}")),
            Ok(Err(error)) => Failure::Disconnected(format!("{node}: no HTTP response: {error}")),
            Err(_) => Failure::TimedOut(format!("{node}: no response within {} s", within.as_secs())),
        })
    }

    /// Waits for the next frame, which may be a heartbeat.
    pub(super) async fn next(&mut self) -> Result<Frame, TailError> {
        let (mut missed, mut deadline) = (0, Instant::now() + TAIL_HEARTBEAT);
        let why = loop {
            match timeout_at(deadline, self.socket.next()).await {
                Ok(Some(Ok(Message::Text(text)))) => return self.decode(&text),
                Ok(Some(Ok(Message::Close(Some(close))))) if is_cancellation(&close) => {
                    return Err(TailError::Final(Error::msg(QUERY_CANCELLED)));
                }
                Ok(Some(Ok(Message::Close(Some(close))))) => {
                    break format!("the node closed the connection: {} {}", close.code, close.reason);
                }
                Ok(Some(Ok(Message::Close(None))) | None) => break "the node closed the connection".to_owned(),
                Ok(Some(Ok(Message::Binary(_) | Message::Ping(_) | Message::Pong(_) | Message::Frame(_)))) => {
                    if !self.has_heartbeats {
                        missed = 0;
                    }
                }
                Ok(Some(Err(error))) => break format!("the connection was lost: {error}"),
                Err(_) => {
                    missed += 1;
                    if missed == MISSED_HEARTBEATS_MAX {
                        break format!("no heartbeat for {} s", (TAIL_HEARTBEAT * missed).as_secs());
                    }
                    deadline = Instant::now() + TAIL_HEARTBEAT;
                    if !self.has_heartbeats {
                        // If the ping cannot be sent, the next read fails or times out.
                        let _ = timeout_at(deadline, self.socket.send(Message::Ping(bytes::Bytes::new()))).await;
                    }
                }
            }
        };
        Err(TailError::Transient(format!("{}: {why}", self.node)))
    }

    fn decode(&mut self, text: &str) -> Result<Frame, TailError> {
        let frame: Frame = serde_json::from_str(text)
            .map_err(|error| TailError::Final(Error::new(error).context("unexpected frame from the node")))?;
        self.has_heartbeats = frame.position.is_some();
        Ok(frame)
    }
}
