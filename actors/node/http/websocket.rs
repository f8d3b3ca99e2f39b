//! Streams messages from the node to a client over a WebSocket.
//!
//! The socket is closed if the client is too slow to accept a frame, sends nothing between two pings, or its token is no longer valid.

use std::pin::pin;
use std::time::Duration;

use axum::RequestExt as _;
use axum::extract::Request;
use axum::extract::ws::{CloseFrame, Message, WebSocketUpgrade, close_code};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::stream::{self, BoxStream};
use futures_util::{Sink, SinkExt as _, Stream, StreamExt as _};
use millpond_client::ErrorCode;
use millpond_core::access::AccessError;
use millpond_core::limits;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use crate::http::auth::credentials::Credentials;
use crate::http::error::RequestError;

/// The subprotocol that the node selects if the client offers it.
const PROTOCOL: &str = "millpond";
/// The HTTP headers that a client may send as WebSocket subprotocols, because browsers cannot set them directly.
const SUBPROTOCOL_HEADERS: [&str; 3] = ["authorization", "x-scope-orgid", "x-loki-response-encoding-flags"];

/// Decodes headers that are sent as subprotocols of the form `NAME.BASE64URL`.
///
/// A browser cannot set headers on a WebSocket, and a token in the URL would appear in proxy logs. An existing header is not replaced,
/// because a proxy may have set it.
pub(super) fn decode_subprotocol_headers(headers: &mut HeaderMap) {
    let Some(offered) = headers.get(header::SEC_WEBSOCKET_PROTOCOL).cloned() else { return };
    for (name, value) in offered.to_str().unwrap_or_default().split(',').filter_map(|one| one.trim().split_once('.')) {
        let value = URL_SAFE_NO_PAD.decode(value).ok().and_then(|value| HeaderValue::from_bytes(&value).ok());
        if let (Some(name), Some(value)) = (SUBPROTOCOL_HEADERS.into_iter().find(|packed| *packed == name), value) {
            headers.entry(name).or_insert(value);
        }
    }
}

/// A WebSocket upgrade request that has not been accepted yet.
pub(crate) struct PendingWebSocket {
    upgrade: WebSocketUpgrade,
    credentials: Credentials,
}

impl PendingWebSocket {
    /// Fails if the request is not a WebSocket upgrade. `what` names the route in the error.
    pub(crate) async fn from_request(request: &mut Request, what: &str) -> Result<Self, RequestError> {
        let credentials = request.extensions_mut().remove::<Credentials>().ok_or(AccessError::MissingCredentials)?;
        let upgrade = request.extract_parts::<WebSocketUpgrade>().await;
        // A proxy that does not forward WebSockets removes `Upgrade`, but keeps the other headers of the handshake.
        let headers = request.headers();
        let is_stripped = headers.contains_key(header::SEC_WEBSOCKET_KEY) && !headers.contains_key(header::UPGRADE);
        let advice = if is_stripped { ". A proxy must forward the `Upgrade` and `Connection` headers" } else { "" };
        let upgrade = upgrade.map_err(|error| {
            RequestError::new(error.status(), format!("{what} requires a WebSocket: {error}{advice}"))
                .with_code(ErrorCode::WebsocketRequired)
        })?;
        let most = limits::SOCKET_MESSAGE_BYTES_MAX;
        let upgrade = upgrade.protocols([PROTOCOL]).read_buffer_size(most).max_frame_size(most).max_message_size(most);
        Ok(Self { upgrade, credentials })
    }

    /// Accepts the upgrade and sends `frames`. An error closes the socket with that reason. `held` is dropped when the socket closes.
    pub(crate) fn send(
        self,
        frames: BoxStream<'static, Result<Message, String>>,
        held: impl Send + 'static,
    ) -> Response {
        let Self { upgrade, credentials } = self;
        upgrade.on_upgrade(move |socket| async move {
            let ends = stream::once(async { Err(credentials.wait_for_failure().await.to_string()) });
            send_frames(socket, pin!(stream::select(frames, ends))).await;
            drop(held);
        })
    }
}

/// Sends frames and pings until either side closes the socket.
async fn send_frames<S: WebSocketIo>(mut socket: S, mut frames: impl Stream<Item = Result<Message, String>> + Unpin) {
    let mut pings = interval_at(Instant::now() + limits::TAIL_PING, limits::TAIL_PING);
    pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_alive = true;
    loop {
        let message = tokio::select! {
            biased;
            came = socket.next() => match came {
                // Any message proves that the client is alive.
                Some(Ok(_)) => {
                    is_alive = true;
                    continue;
                }
                Some(Err(_)) | None => return,
            },
            _ = pings.tick() => {
                if !std::mem::take(&mut is_alive) {
                    return close(socket, close_code::POLICY, "the client did not respond to a ping").await;
                }
                Message::Ping(bytes::Bytes::new())
            }
            Some(frame) = frames.next() => match frame {
                Ok(Message::Close(Some(frame))) => return close(socket, frame.code, &frame.reason).await,
                Ok(frame) => frame,
                Err(why) => return close(socket, close_code::ERROR, &why).await,
            },
        };
        match timeout(limits::TAIL_SLOW_AFTER, socket.send(message)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return,
            Err(_) => return close(socket, close_code::POLICY, "the client was too slow").await,
        }
    }
}

/// A WebSocket, or a mock in tests.
trait WebSocketIo: Stream<Item = Result<Message, axum::Error>> + Sink<Message, Error = axum::Error> + Unpin {}

impl<S: Stream<Item = Result<Message, axum::Error>> + Sink<Message, Error = axum::Error> + Unpin> WebSocketIo for S {}

/// The maximum length of the reason in a close frame.
const REASON_BYTES_MAX: usize = 123;

async fn close(mut socket: impl WebSocketIo, code: u16, why: &str) {
    let frame = CloseFrame { code, reason: why[..why.floor_char_boundary(REASON_BYTES_MAX)].into() };
    // Best effort: a slow client may not accept this frame either.
    let _ = timeout(Duration::from_secs(1), socket.send(Message::Close(Some(frame)))).await;
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use super::*;

    /// A mock client that replies to pings if `answers` is true.
    #[derive(Debug, Default)]
    struct MockClient {
        answers: bool,
        unanswered: usize,
        received: Vec<Message>,
    }

    impl Stream for MockClient {
        type Item = Result<Message, axum::Error>;

        fn poll_next(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Self::Item>> {
            if !self.answers || self.unanswered == 0 {
                return Poll::Pending;
            }
            self.unanswered -= 1;
            Poll::Ready(Some(Ok(Message::Pong(bytes::Bytes::new()))))
        }
    }

    impl Sink<Message> for MockClient {
        type Error = axum::Error;

        fn poll_ready(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), axum::Error>> {
            Poll::Ready(Ok(()))
        }

        fn start_send(mut self: Pin<&mut Self>, message: Message) -> Result<(), axum::Error> {
            self.unanswered += usize::from(matches!(message, Message::Ping(_)));
            self.received.push(message);
            Ok(())
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), axum::Error>> {
            Poll::Ready(Ok(()))
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Result<(), axum::Error>> {
            Poll::Ready(Ok(()))
        }
    }

    #[test]
    fn only_listed_headers_are_decoded_from_subprotocols_and_none_is_replaced() {
        let offered =
            "millpond, authorization.QmVhcmVyIHg, x-scope-orgid.Yg, origin.Yg, x-loki-response-encoding-flags.!";
        let mut headers = HeaderMap::from_iter([(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(offered))]);
        headers.insert("x-scope-orgid", HeaderValue::from_static("a"));
        decode_subprotocol_headers(&mut headers);
        assert_eq!(headers["authorization"], "Bearer x");
        assert_eq!(headers["x-scope-orgid"], "a");
        assert_eq!(headers.len(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_is_disconnected_only_if_it_ignores_pings() {
        let (mut gone, mut there) = (MockClient::default(), MockClient { answers: true, ..MockClient::default() });
        timeout(3 * limits::TAIL_PING, send_frames(&mut gone, stream::pending())).await.expect("the socket closes");
        assert!(matches!(gone.received[..], [Message::Ping(_), Message::Close(Some(_))]), "{:?}", gone.received);
        timeout(100 * limits::TAIL_PING, send_frames(&mut there, stream::pending()))
            .await
            .expect_err("the socket stays open");
        assert!(there.received.len() >= 99, "{}", there.received.len());
    }
}
