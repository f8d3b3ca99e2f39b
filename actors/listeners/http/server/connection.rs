//! Serves one HTTP connection: negotiates TLS and the HTTP version, and runs hyper. The socket is shared with hyper, so that a client that
//! times out can still be sent the reason.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::body::Body;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::{self, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use millpond::config::TlsMode;
use millpond::limits;
use tokio::net::tcp::OwnedReadHalf;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::progress::{Asking, Overstay};
use super::service::HttpService;
use super::socket::{ClientSocket, SharedSocket, Slot};
use crate::listeners::http::auth::ConnectionInfo;
use crate::tls::{self, Tls, Wire};

/// The response to a client that does not finish its headers in time.
const TOO_SLOW: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 41\r\n\r\n\
the headers did not arrive within 10 s.\r\n";
/// The response to a plaintext client if TLS is mandatory.
const SPEAKS_PLAIN: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 61\r\n\r\n\
this node accepts only TLS: use https:// instead of http://\r\n";

/// The start of the HTTP/2 preface, which gRPC clients send without TLS.
const HTTP2_BEGINS: &[u8; 3] = b"PRI";

impl ClientSocket {
    /// Performs the TLS handshake if the client starts one. Returns the connection and whether it uses HTTP/2, or `None` if it has ended.
    async fn greet(
        &self,
        stream: SharedSocket,
        tls: Option<&Tls>,
        entrance: &HttpService,
        closing: &mut watch::Receiver<bool>,
    ) -> Option<(Wire<SharedSocket>, bool)> {
        let tls = tls.filter(|tls| tls.of_clients() != TlsMode::Off);
        // Read the address first, because a rejected client may disconnect immediately.
        let from = self.socket().peer_addr().ok().map(|from| from.ip());
        let greeting = async {
            let mut first = [0; HTTP2_BEGINS.len()];
            let came = self.socket().peek(&mut first).await?;
            match tls {
                Some(tls) if came == 0 || first[0] == tls::FIRST_BYTE => {
                    self.speaks_tls.store(true, Ordering::Relaxed);
                    let wire = Wire::Tls(Box::new(tls.accept_client(stream).await?));
                    let has_streams = wire.has_streams();
                    Ok((wire, has_streams))
                }
                Some(tls) if tls.of_clients() == TlsMode::Only => Err(io::Error::other("the client does not use TLS")),
                Some(_) | None => Ok((Wire::Plain(stream), first == *HTTP2_BEGINS)),
            }
        };
        let greeted = tokio::select! {
            greeted = greeting => greeted,
            () = closed(closing) => return None,
            () = self.leaves() => { self.refuse(); return None }
            _ = self.progress.overstays() => return None,
        };
        match greeted {
            Ok((wire, has_streams)) => {
                if has_streams || matches!(wire, Wire::Tls(_)) {
                    self.progress.greeted(has_streams);
                    self.spoke.store(false, Ordering::Relaxed);
                }
                Some((wire, has_streams))
            }
            Err(error) => {
                self.say(SPEAKS_PLAIN);
                if let (Some(why), Some(from)) = (tls::refused_certificate(&error), from) {
                    entrance.record_rejected_connection("https", from, &why);
                }
                tracing::debug!(%error, "a client handshake failed");
                None
            }
        }
    }

    /// Serves the connection until it ends or is evicted, or until the listener closes and the current request is complete.
    ///
    /// The slot stays taken while the socket is open, including by a WebSocket. After its first request that is not an ingest request, the
    /// connection moves to the `others` runtime.
    pub(super) async fn serve(
        self: Arc<Self>,
        said: OwnedReadHalf,
        taken: Taken,
        entrance: HttpService,
        tls: Option<Tls>,
        mut closing: watch::Receiver<bool>,
        others: Handle,
    ) {
        let Taken { accepted, place } = taken;
        let stream = SharedSocket::new(Arc::clone(&self), said, place);
        let Some((wire, has_streams)) = self.greet(stream, tls.as_ref(), &entrance, &mut closing).await else { return };
        let whence = Arc::new(ConnectionInfo {
            address: self.socket().peer_addr().ok().map(|from| from.ip()),
            names: wire.names(),
        });
        let caller = Arc::clone(&self);
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            if !entrance.is_ingest(request.method(), request.uri().path()) {
                caller.is_no_sender.notify_one();
            }
            name_host(&mut request);
            let (entrance, asking) = (entrance.clone(), Asking::of(&caller.progress));
            let whence = Arc::clone(&whence);
            async move {
                let response = entrance.serve(request.map(Body::new), &whence).await;
                drop(asking);
                Ok::<_, Infallible>(response)
            }
        });
        let served = Served { closing, others, accepted };
        if has_streams {
            let connection = http2::Builder::new(TokioExecutor::new())
                .max_concurrent_streams(limits::STREAMS_PER_CONNECTION_MAX)
                .max_header_list_size(
                    2 * u32::try_from(limits::HEADER_BYTES_MAX).expect("the header limit is a few KiB"),
                )
                .serve_connection(TokioIo::new(wire), service);
            return self.see_through(Box::pin(connection), served).await;
        }
        let connection = http1::Builder::new()
            // hyper's timeout would include the idle time between requests.
            .header_read_timeout(None)
            .max_buf_size(2 * limits::HEADER_BYTES_MAX)
            .serve_connection(TokioIo::new(wire), service)
            .with_upgrades();
        self.see_through(Box::pin(connection), served).await;
    }

    /// Runs the connection to its end, and moves it to the `others` runtime when it sends a request that is not an ingest request.
    async fn see_through<C: Connection + Send + 'static>(self: Arc<Self>, mut connection: Pin<Box<C>>, served: Served) {
        let Served { mut closing, others, accepted } = served;
        tokio::select! {
            () = self.attend(connection.as_mut(), &mut closing) => return,
            () = self.is_no_sender.notified() => {}
        }
        others.spawn(async move {
            self.attend(connection.as_mut(), &mut closing).await;
            drop(accepted);
        });
    }

    /// Runs the connection to its end. The future may be dropped and the method called again.
    async fn attend<C: Connection>(&self, mut connection: Pin<&mut C>, closing: &mut watch::Receiver<bool>) {
        tokio::select! {
            // Ignore connection errors, which the client sees anyway.
            _ = connection.as_mut() => {}
            () = closed(closing) => {
                connection.as_mut().wind_down();
                let _ = connection.await;
            }
            () = self.leaves() => self.refuse(),
            overstay = self.progress.overstays() => {
                // Send nothing to an idle client, which would take it as the response to its next request.
                if overstay == Overstay::Slow {
                    self.say(TOO_SLOW);
                }
            }
        }
    }
}

/// Copies the authority of an HTTP/2 request into the `Host` header, where the host and origin checks read it.
fn name_host(request: &mut hyper::Request<Incoming>) {
    let Some(authority) = request.uri().authority().filter(|_| !request.headers().contains_key(header::HOST)) else {
        return;
    };
    if let Ok(host) = HeaderValue::from_str(authority.as_str()) {
        request.headers_mut().insert(header::HOST, host);
    }
}

/// An HTTP/1 or HTTP/2 connection.
trait Connection: Future<Output = hyper::Result<()>> {
    /// Closes the connection once its current requests are complete.
    fn wind_down(self: Pin<&mut Self>);
}

impl<S> Connection for http1::UpgradeableConnection<TokioIo<Wire<SharedSocket>>, S>
where
    S: service::HttpService<Incoming, ResBody = Body, Error = Infallible>,
{
    fn wind_down(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl<S> Connection for http2::Connection<TokioIo<Wire<SharedSocket>>, S, TokioExecutor>
where
    S: service::HttpService<Incoming, ResBody = Body, Error = Infallible> + 'static,
    S::Future: Send + 'static,
{
    fn wind_down(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

/// The shutdown signal, the runtime and the accept slot of a connection.
struct Served {
    closing: watch::Receiver<bool>,
    others: Handle,
    accepted: Slot,
}

/// The slots that a connection holds.
#[derive(Debug)]
pub(super) struct Taken {
    /// Counts it as accepted, until hyper has finished with it.
    pub(super) accepted: Slot,
    /// Counts it as served, while the socket is open.
    pub(super) place: Slot,
}

/// Waits until the node stops.
async fn closed(closing: &mut watch::Receiver<bool>) {
    // A dropped sender also means that the node is stopping.
    drop(closing.wait_for(|closing| *closing).await);
}
