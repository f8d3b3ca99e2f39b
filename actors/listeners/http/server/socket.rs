//! The socket of a client, which two can hold.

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

/// What a client hears for whom there is no place.
const NO_PLACE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-type: text/plain\r\n\
content-length: 85\r\n\r\nthis node has no more connections to spare: `limits.connections_max` says how many.\r\n";

/// A place among a bounded number, free again when it is dropped.
pub(super) type Slot = OwnedSemaphorePermit;

/// A client, as long as its socket is open.
#[derive(Debug)]
pub(super) struct ClientSocket {
    stream: OwnedWriteHalf,
    /// Whether hyper has read anything.
    pub(super) spoke: AtomicBool,
    /// Whether it speaks TLS: then nothing may be written beside that.
    pub(super) speaks_tls: AtomicBool,
    /// What it is at, and since when.
    pub(super) progress: Arc<Progress>,
    /// Whether it was asked to leave.
    asked: Notify,
    /// Whether it asks for something else than to store records.
    pub(super) is_no_sender: Notify,
}

impl ClientSocket {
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
    pub(super) async fn leaves(&self) {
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
    pub(super) fn say(&self, words: &[u8]) {
        if self.speaks_tls.load(Ordering::Relaxed) {
            return;
        }
        // What is left unread when a socket closes takes the answer with it.
        let _ = recv(self.socket(), &mut [0; 4_096], RecvFlags::DONTWAIT);
        let _ = send(self.socket(), words, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }
}

/// A client's socket behind a shared handle, and the place that it takes.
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
