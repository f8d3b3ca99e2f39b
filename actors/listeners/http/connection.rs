//! One HTTP connection: TLS where the client speaks it, and hyper's protocol over a socket that two can hold, so that a client
//! too slow for hyper still hears why it is cut off. It does not know routes.

use std::convert::Infallible;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Body;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::{http1, http2};
use hyper::service::{HttpService, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use millpond::config::TlsMode;
use millpond::limits;
use rustix::net::{RecvFlags, SendFlags, recv, send};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use super::entrance::Entrance;
use super::guard::Whence;
use super::places::Place;
use super::progress::{Asking, Overstay, Progress};
use super::socket::Shared;
use crate::tls::{self, Tls, Wire};

/// What a client hears that does not finish its headers in time.
const TOO_SLOW: &[u8] =
    b"HTTP/1.1 408 Request Timeout\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 41\r\n\r\n\
the headers did not arrive within 10 s.\r\n";
/// What a client hears for whom there is no place.
const NO_PLACE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-type: text/plain\r\n\
content-length: 85\r\n\r\nthis node has no more connections to spare: `limits.connections_max` says how many.\r\n";
/// What a client hears that does not speak TLS where everybody must.
const SPEAKS_PLAIN: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\ncontent-type: text/plain\r\ncontent-length: 60\r\n\r\n\
this node speaks TLS alone: write https:// instead of http\r\n";

/// The first bytes of HTTP/2 without TLS, as gRPC speaks it.
const HTTP2_BEGINS: &[u8; 3] = b"PRI";

/// A client, as long as its socket is open.
#[derive(Debug)]
pub struct Caller {
    stream: OwnedWriteHalf,
    /// Whether hyper has read anything.
    spoke: AtomicBool,
    /// Whether it speaks TLS: then nothing may be written beside that.
    speaks_tls: AtomicBool,
    /// What it is at, and since when.
    progress: Arc<Progress>,
    /// Whether it was asked to leave.
    asked: Notify,
    /// Whether it asks for something else than to store records.
    is_no_sender: Notify,
}

impl Caller {
    /// A client that has just connected, and what it will say.
    pub fn new(stream: TcpStream) -> (Arc<Self>, OwnedReadHalf) {
        // A peer that is gone already makes this fail; the connection then ends by itself.
        let _ = stream.set_nodelay(true);
        let (said, stream) = stream.into_split();
        (
            Arc::new(Self {
                stream,
                spoke: AtomicBool::new(false),
                speaks_tls: AtomicBool::new(false),
                progress: Arc::new(Progress::new()),
                asked: Notify::new(),
                is_no_sender: Notify::new(),
            }),
            said,
        )
    }

    pub(super) fn socket(&self) -> &TcpStream {
        self.stream.as_ref()
    }

    /// Something was read, or the end of what it says.
    pub(super) fn hears(&self, something: bool) {
        self.spoke.store(true, Ordering::Relaxed);
        if something {
            self.progress.hears();
        }
    }

    /// Whether nothing has come from it yet, read or unread.
    pub fn is_silent(&self) -> bool {
        let waits = || matches!(recv(self.socket(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((_, 1..)));
        !self.spoke.load(Ordering::Relaxed) && !waits()
    }

    /// Has the connection end, unless the client says something before it hears of it.
    pub fn ask_to_leave(&self) {
        self.asked.notify_one();
    }

    /// Waits until it is asked to leave and is still silent.
    async fn leaves(&self) {
        loop {
            self.asked.notified().await;
            if self.is_silent() {
                return;
            }
        }
    }

    /// Tells a client that is not served why.
    pub fn refuse(&self) {
        self.say(NO_PLACE);
    }

    /// Best effort: the client may be gone.
    fn say(&self, words: &[u8]) {
        if self.speaks_tls.load(Ordering::Relaxed) {
            return;
        }
        // What is left unread when a socket closes takes the answer with it.
        let _ = recv(self.socket(), &mut [0; 4_096], RecvFlags::DONTWAIT);
        let _ = send(self.socket(), words, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }

    /// Greets the client in TLS where it speaks that, and says whether it speaks HTTP/2; `None` where that was the end of the connection.
    async fn greet(
        &self,
        stream: Shared,
        tls: Option<&Tls>,
        entrance: &Entrance,
        closing: &mut watch::Receiver<bool>,
    ) -> Option<(Wire<Shared>, bool)> {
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
                    entrance.turned_away("https", from, &why);
                }
                tracing::debug!(%error, "a client was not greeted");
                None
            }
        }
    }

    /// Serves the connection until it ends, until the client leaves for another, or until the listener closes and its request
    /// at hand is answered. The place is taken for as long as the socket is open, also by a WebSocket. Who is no sender is served by
    /// other threads from then on.
    pub async fn serve(
        self: Arc<Self>,
        said: OwnedReadHalf,
        taken: Taken,
        entrance: Entrance,
        tls: Option<Tls>,
        mut closing: watch::Receiver<bool>,
        others: Handle,
    ) {
        let Taken { accepted, place } = taken;
        let stream = Shared::new(Arc::clone(&self), said, place);
        let Some((wire, has_streams)) = self.greet(stream, tls.as_ref(), &entrance, &mut closing).await else { return };
        let whence =
            Arc::new(Whence { address: self.socket().peer_addr().ok().map(|from| from.ip()), names: wire.names() });
        let caller = Arc::clone(&self);
        let service = service_fn(move |mut request: hyper::Request<Incoming>| {
            if !entrance.is_for_senders(request.method(), request.uri().path()) {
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

impl<S> Connection for http1::UpgradeableConnection<TokioIo<Wire<Shared>>, S>
where
    S: HttpService<Incoming, ResBody = Body, Error = Infallible>,
{
    fn wind_down(self: Pin<&mut Self>) {
        self.graceful_shutdown();
    }
}

impl<S> Connection for http2::Connection<TokioIo<Wire<Shared>>, S, TokioExecutor>
where
    S: HttpService<Incoming, ResBody = Body, Error = Infallible> + 'static,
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
    accepted: Place,
}

/// What a client takes while it is served.
#[derive(Debug)]
pub struct Taken {
    /// Of the connections that were accepted, until it is served to its end.
    pub accepted: Place,
    /// Of those that are served, for as long as the socket is open.
    pub place: Place,
}

/// Waits until the node stops.
async fn closed(closing: &mut watch::Receiver<bool>) {
    // A sender that is gone has stopped as well.
    drop(closing.wait_for(|closing| *closing).await);
}
