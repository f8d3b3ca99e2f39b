//! One HTTP connection: TLS where the client speaks it, and hyper's protocol over a socket that two can hold, so that a client
//! too slow for hyper still hears why it is cut off. It does not know routes.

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

/// What a client hears that does not finish its headers in time.
const TOO_SLOW: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 41\r\n\r\n\
the headers did not arrive within 10 s.\r\n";
/// What a client hears that does not speak TLS where everybody must.
const SPEAKS_PLAIN: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 60\r\n\r\n\
this node speaks TLS alone: write https:// instead of http\r\n";

/// The first bytes of HTTP/2 without TLS, as gRPC speaks it.
const HTTP2_BEGINS: &[u8; 3] = b"PRI";

impl ClientSocket {
    /// Greets the client in TLS where it speaks that, and says whether it speaks HTTP/2; `None` where that was the end of the connection.
    async fn greet(
        &self,
        stream: SharedSocket,
        tls: Option<&Tls>,
        entrance: &HttpService,
        closing: &mut watch::Receiver<bool>,
    ) -> Option<(Wire<SharedSocket>, bool)> {
        let tls = tls.filter(|tls| tls.of_clients() != TlsMode::Off);
        // A client that is refused may be gone before its address can be read.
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
                Some(tls) if tls.of_clients() == TlsMode::Only => Err(io::Error::other("it does not speak TLS")),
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
                tracing::debug!(%error, "a client was not greeted");
                None
            }
        }
    }

    /// Serves the connection until it ends, until the client leaves for another, or until the listener closes and its request
    /// at hand is answered. The place is taken for as long as the socket is open, also by a WebSocket. Who is no sender is served by
    /// other threads from then on.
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
                .max_header_list_size(2 * u32::try_from(limits::HEADER_BYTES_MAX).expect("some KiB"))
                .serve_connection(TokioIo::new(wire), service);
            return self.see_through(Box::pin(connection), served).await;
        }
        let connection = http1::Builder::new()
            // hyper counts the time between two requests as well.
            .header_read_timeout(None)
            .max_buf_size(2 * limits::HEADER_BYTES_MAX)
            .serve_connection(TokioIo::new(wire), service)
            .with_upgrades();
        self.see_through(Box::pin(connection), served).await;
    }

    /// Serves the connection to its end, on other threads once its client is no sender.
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

    /// Serves the connection to its end. May be left and begun again.
    async fn attend<C: Connection>(&self, mut connection: Pin<&mut C>, closing: &mut watch::Receiver<bool>) {
        tokio::select! {
            // What breaks a connection was the client's to notice.
            _ = connection.as_mut() => {}
            () = closed(closing) => {
                connection.as_mut().wind_down();
                let _ = connection.await;
            }
            () = self.leaves() => self.refuse(),
            overstay = self.progress.overstays() => {
                // Who has asked for nothing would take any word for the answer to what it asks next.
                if overstay == Overstay::Slow {
                    self.say(TOO_SLOW);
                }
            }
        }
    }
}

/// HTTP/2 names the host in the address of a request; whoever judges it looks into the headers.
fn name_host(request: &mut hyper::Request<Incoming>) {
    let Some(authority) = request.uri().authority().filter(|_| !request.headers().contains_key(header::HOST)) else {
        return;
    };
    if let Ok(host) = HeaderValue::from_str(authority.as_str()) {
        request.headers_mut().insert(header::HOST, host);
    }
}

/// A connection of either version of HTTP.
trait Connection: Future<Output = hyper::Result<()>> {
    /// Has it end once the requests at hand are answered.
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

/// How long a connection is served, and where.
struct Served {
    closing: watch::Receiver<bool>,
    others: Handle,
    accepted: Slot,
}

/// What a client takes while it is served.
#[derive(Debug)]
pub(super) struct Taken {
    /// Of the connections that were accepted, until it is served to its end.
    pub(super) accepted: Slot,
    /// Of those that are served, for as long as the socket is open.
    pub(super) place: Slot,
}

/// Waits until the node stops.
async fn closed(closing: &mut watch::Receiver<bool>) {
    // A sender that is gone has stopped as well.
    drop(closing.wait_for(|closing| *closing).await);
}
