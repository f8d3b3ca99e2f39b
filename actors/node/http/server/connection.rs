//! Serves one HTTP connection: negotiates TLS and the HTTP version, and runs hyper. The socket is shared with hyper, so that a client that
//! times out can still be sent the reason.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::body::Body;
use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::{self, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use millpond_core::config::TlsMode;
use millpond_core::limits;
use tokio::net::tcp::OwnedReadHalf;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::service::HttpService;
use super::socket::{ClientSocket, ConnectionPermit, SharedSocket};
use super::timeouts::{ConnectionTimeout, PendingRequest};
use crate::http::auth::ConnectionInfo;
use crate::security::tls::{self, MaybeTlsStream, NodeTlsContext};

/// The response to a client that does not finish its headers in time.
const HEADERS_TIMED_OUT: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 41\r\n\r\n\
the headers did not arrive within 10 s.\r\n";
/// The response to a plaintext client if TLS is mandatory.
const TLS_REQUIRED: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 61\r\n\r\n\
this node accepts only TLS: use https:// instead of http://\r\n";

/// The start of the HTTP/2 preface, which gRPC clients send without TLS.
const HTTP2_PREFACE_START: &[u8; 3] = b"PRI";

impl ClientSocket {
    /// Performs the TLS handshake if the client starts one. Returns the connection and whether it uses HTTP/2, or `None` if it has ended.
    async fn handshake(
        &self,
        stream: SharedSocket,
        tls: Option<&NodeTlsContext>,
        http: &HttpService,
        closing: &watch::Receiver<bool>,
    ) -> Option<(MaybeTlsStream<SharedSocket>, bool)> {
        let tls = tls.filter(|tls| tls.client_mode() != TlsMode::Off);
        // Read the address first, because a rejected client may disconnect immediately.
        let from = self.socket().peer_addr().ok().map(|from| from.ip());
        let handshake_future = async {
            let mut first = [0; HTTP2_PREFACE_START.len()];
            let peeked = self.socket().peek(&mut first).await?;
            match tls {
                Some(tls) if peeked == 0 || first[0] == tls::FIRST_BYTE => {
                    self.is_tls.store(true, Ordering::Relaxed);
                    let wire = tls.accept_client(stream).await?;
                    let is_http2 = wire.is_http2();
                    Ok((wire, is_http2))
                }
                Some(tls) if tls.client_mode() == TlsMode::Only => Err(io::Error::other("the client does not use TLS")),
                Some(_) | None => Ok((MaybeTlsStream::Plain(stream), first == *HTTP2_PREFACE_START)),
            }
        };
        let handshake_result = tokio::select! {
            handshake_result = handshake_future => handshake_result,
            () = closed(closing.clone()) => return None,
            () = self.wait_for_eviction() => { self.refuse(); return None }
            _ = self.progress.timed_out() => return None,
        };
        match handshake_result {
            Ok((wire, is_http2)) => {
                if is_http2 || matches!(wire, MaybeTlsStream::Tls(_)) {
                    self.progress.on_handshake(is_http2);
                    self.has_read.store(false, Ordering::Relaxed);
                }
                Some((wire, is_http2))
            }
            Err(error) => {
                self.write_raw(TLS_REQUIRED);
                if let (Some(why), Some(from)) = (tls::certificate_rejection_reason(&error), from) {
                    http.record_rejected_connection("https", from, &why);
                }
                tracing::debug!(%error, "a client handshake failed");
                None
            }
        }
    }

    /// Serves the connection until it ends or is evicted, or until the listener closes and the current request is complete.
    ///
    /// `slot` counts against the connection limit while the socket is open, including as a WebSocket. After its first request that
    /// is not an ingest request, the connection moves to the `others` runtime.
    pub(super) async fn serve(
        self: Arc<Self>,
        read_half: OwnedReadHalf,
        slot: ConnectionPermit,
        http: HttpService,
        tls: Option<NodeTlsContext>,
        served: ConnectionContext,
    ) {
        let stream = SharedSocket::new(Arc::clone(&self), read_half, slot);
        let Some((wire, is_http2)) = self.handshake(stream, tls.as_ref(), &http, &served.closing).await else { return };
        let info = Arc::new(ConnectionInfo {
            address: self.socket().peer_addr().ok().map(|from| from.ip()),
            names: wire.names(),
        });
        let client = Arc::clone(&self);
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            if !http.is_ingest(request.method(), request.uri().path()) {
                client.sent_non_ingest.notify_one();
            }
            set_host_header(&mut request);
            let (http, pending) = (http.clone(), PendingRequest::start(&client.progress));
            let info = Arc::clone(&info);
            // HTTP/1.0, which is nginx's default, ends a body of unknown length by closing the connection.
            let unframed = (request.version() == hyper::Version::HTTP_10).then(|| Arc::clone(&client));
            async move {
                let response = http.serve(request.map(Body::new), &info).await;
                drop(pending);
                if let Some(client) = unframed {
                    client.reset_on_close(response.body().size_hint().exact().is_none());
                }
                Ok::<_, Infallible>(response)
            }
        });
        if is_http2 {
            let connection = http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(limits::STREAMS_PER_CONNECTION_MAX)
                .max_header_list_size(
                    2 * u32::try_from(limits::HEADER_BYTES_MAX).expect("the header limit is a few KiB"),
                )
                .serve_connection(TokioIo::new(wire), service);
            return self.run(Box::pin(connection), served).await;
        }
        let connection = http1::Builder::new()
            // Disable hyper's header timeout, which would include the idle time between requests. `ConnectionTimer` enforces one instead.
            .header_read_timeout(None)
            .max_buf_size(2 * limits::HEADER_BYTES_MAX)
            .serve_connection(TokioIo::new(wire), service)
            .with_upgrades();
        self.run(Box::pin(connection), served).await;
    }

    /// Runs the connection to its end, and moves it to the `others` runtime when it sends a request that is not an ingest request.
    async fn run<C: HttpServerConnection + Send + 'static>(
        self: Arc<Self>,
        mut connection: Pin<Box<C>>,
        served: ConnectionContext,
    ) {
        let ConnectionContext { closing, others, accepted } = served;
        tokio::select! {
            () = self.drive(connection.as_mut(), &closing) => return,
            () = self.sent_non_ingest.notified() => {}
        }
        #[expect(clippy::disallowed_methods, reason = "a panic closes only this connection")]
        others.spawn(async move {
            self.drive(connection.as_mut(), &closing).await;
            drop(accepted);
        });
    }

    /// Runs the connection to its end. The future may be dropped and the method called again.
    async fn drive<C: HttpServerConnection>(&self, mut connection: Pin<&mut C>, closing: &watch::Receiver<bool>) {
        tokio::select! {
            // Ignore connection errors, which the client sees anyway.
            _ = connection.as_mut() => {}
            () = closed(closing.clone()) => {
                connection.as_mut().shut_down_gracefully();
                let _ = connection.await;
            }
            () = self.wait_for_eviction() => self.refuse(),
            overstay = self.progress.timed_out() => {
                // Send nothing to an idle client, which would take it as the response to its next request.
                if overstay == ConnectionTimeout::Headers {
                    self.write_raw(HEADERS_TIMED_OUT);
                }
            }
        }
    }
}

/// Copies the authority of an HTTP/2 request into the `Host` header, where the host and origin checks read it.
fn set_host_header(request: &mut hyper::Request<Incoming>) {
    let Some(authority) = request.uri().authority().filter(|_| !request.headers().contains_key(header::HOST)) else {
        return;
    };
    if let Ok(host) = HeaderValue::from_str(authority.as_str()) {
        request.headers_mut().insert(header::HOST, host);
    }
}

/// An HTTP/1 or HTTP/2 connection.
trait HttpServerConnection: Future<Output = hyper::Result<()>> {
    /// Closes the connection once its current requests are complete.
    fn shut_down_gracefully(self: Pin<&mut Self>);
}

impl<S> HttpServerConnection for http1::UpgradeableConnection<TokioIo<MaybeTlsStream<SharedSocket>>, S>
where
    S: service::HttpService<Incoming, ResBody = Body, Error = Infallible>,
{
    fn shut_down_gracefully(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl<S> HttpServerConnection for http2::Connection<TokioIo<MaybeTlsStream<SharedSocket>>, S, TokioExecutor>
where
    S: service::HttpService<Incoming, ResBody = Body, Error = Infallible> + 'static,
    S::Future: Send + 'static,
{
    fn shut_down_gracefully(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

/// What the task of one HTTP connection holds: the shutdown signal, the runtime for non-ingest requests, and a permit.
pub(super) struct ConnectionContext {
    pub(super) closing: watch::Receiver<bool>,
    pub(super) others: Handle,
    /// Counts against the limit on accepted connections, which includes those still waiting to be served. Held until hyper has finished
    /// with the connection.
    pub(super) accepted: ConnectionPermit,
}

/// Waits until the node stops.
pub(crate) async fn closed(mut closing: watch::Receiver<bool>) {
    // A dropped sender also means that the node is stopping.
    drop(closing.wait_for(|closing| *closing).await);
}
