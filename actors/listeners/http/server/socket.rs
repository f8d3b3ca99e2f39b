//! A client's socket, shared between hyper and the code that times out or evicts the connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use rustix::net::{RecvFlags, SendFlags, recv, send};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::progress::Progress;

/// The response to a client for which there is no slot.
const NO_PLACE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-type: text/plain\r\n\
content-length: 81\r\n\r\nthis node has reached `limits.connections_max`: retry later or use another node\r\n";

/// A connection slot, released when dropped.
pub(super) type Slot = OwnedSemaphorePermit;

/// The write half of a client's socket, and the state of its connection.
#[derive(Debug)]
pub(super) struct ClientSocket {
    stream: OwnedWriteHalf,
    /// True once hyper has read from the socket.
    pub(super) spoke: AtomicBool,
    /// True if the connection uses TLS, in which case no plaintext may be written.
    pub(super) speaks_tls: AtomicBool,
    pub(super) progress: Arc<Progress>,
    /// Notified when the connection should give up its slot.
    asked: Notify,
    /// Notified when the client sends a request that is not an ingest request.
    pub(super) is_no_sender: Notify,
}

impl ClientSocket {
    /// Wraps a new connection, and returns its read half separately.
    pub(super) fn new(stream: TcpStream) -> (Arc<Self>, OwnedReadHalf) {
        // This fails if the client has already disconnected. The connection then ends by itself.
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

    /// Records a read. `something` is false at the end of the stream.
    pub(super) fn hears(&self, something: bool) {
        self.spoke.store(true, Ordering::Relaxed);
        if something {
            self.progress.hears();
        }
    }

    /// Returns true if the client has sent nothing, including bytes that are not read yet.
    pub(super) fn is_silent(&self) -> bool {
        let waits = || matches!(recv(self.socket(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((_, 1..)));
        !self.spoke.load(Ordering::Relaxed) && !waits()
    }

    /// Evicts the connection, unless the client sends something before its task notices.
    pub(super) fn ask_to_leave(&self) {
        self.asked.notify_one();
    }

    /// Waits until the connection is evicted and is still silent.
    pub(super) async fn leaves(&self) {
        loop {
            self.asked.notified().await;
            if self.is_silent() {
                return;
            }
        }
    }

    /// Sends a 503 to a client that gets no slot.
    pub(super) fn refuse(&self) {
        self.say(NO_PLACE);
    }

    /// Writes a raw response to a plaintext client. Best effort, because the client may have disconnected.
    pub(super) fn say(&self, words: &[u8]) {
        if self.speaks_tls.load(Ordering::Relaxed) {
            return;
        }
        // Closing a socket with unread data resets the connection, which would discard the response.
        let _ = recv(self.socket(), &mut [0; 4_096], RecvFlags::DONTWAIT);
        let _ = send(self.socket(), words, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }
}

/// The stream that hyper reads and writes. It holds the connection's slot.
pub(super) struct SharedSocket {
    caller: Arc<ClientSocket>,
    said: OwnedReadHalf,
    _place: Slot,
}

impl SharedSocket {
    pub(super) fn new(caller: Arc<ClientSocket>, said: OwnedReadHalf, place: Slot) -> Self {
        Self { caller, said, _place: place }
    }
}

impl AsyncRead for SharedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.said).poll_read(cx, buf))?;
        self.caller.hears(buf.filled().len() > before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for SharedSocket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.caller.socket().poll_write_ready(cx))?;
            match self.caller.socket().try_write_vectored(parts) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(rustix::net::shutdown(self.caller.socket(), rustix::net::Shutdown::Write).map_err(Into::into))
    }
}
