//! A client's socket, shared between hyper and the code that times out or evicts the connection.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use rustix::net::{RecvFlags, SendFlags, connect_unspec, recv, send, sockopt};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::timeouts::ConnectionTimer;

/// The response to a client when the connection limit is reached.
const NO_FREE_SLOT: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\nretry-after: 1\r\ncontent-type: text/plain\r\n\
content-length: 81\r\n\r\nthis node has reached `limits.connections_max`: retry later or use another node\r\n";

/// A permit for one connection under the connection limit, released when dropped.
pub(super) type ConnectionPermit = OwnedSemaphorePermit;

/// The write half of a client's socket, and the state of its connection.
#[derive(Debug)]
pub(super) struct ClientSocket {
    stream: OwnedWriteHalf,
    /// True once hyper has read from the socket.
    pub(super) has_read: AtomicBool,
    /// True if the connection uses TLS, in which case no plaintext may be written.
    pub(super) is_tls: AtomicBool,
    /// True while a normal close would pass for the end of a response.
    resets_on_close: AtomicBool,
    pub(super) progress: Arc<ConnectionTimer>,
    /// Notified when this connection should close to make room for another client.
    evicted: Notify,
    /// Notified when the client sends a request that is not an ingest request.
    pub(super) sent_non_ingest: Notify,
}

impl ClientSocket {
    /// Wraps a new connection, and returns its read half separately.
    pub(super) fn new(stream: TcpStream) -> (Arc<Self>, OwnedReadHalf) {
        // This fails if the client has already disconnected. The connection then ends by itself.
        let _ = stream.set_nodelay(true);
        let (read_half, stream) = stream.into_split();
        (
            Arc::new(Self {
                stream,
                has_read: AtomicBool::new(false),
                is_tls: AtomicBool::new(false),
                resets_on_close: AtomicBool::new(false),
                progress: Arc::new(ConnectionTimer::new()),
                evicted: Notify::new(),
                sent_non_ingest: Notify::new(),
            }),
            read_half,
        )
    }

    pub(super) fn socket(&self) -> &TcpStream {
        self.stream.as_ref()
    }

    /// Sets whether the connection ends with a reset, also if the process is killed.
    pub(super) fn reset_on_close(&self, resets: bool) {
        if self.resets_on_close.swap(resets, Ordering::Relaxed) != resets {
            // This fails only if the connection has already ended.
            let _ = sockopt::set_socket_linger(self.socket(), resets.then_some(Duration::ZERO));
        }
    }

    /// Records a read. `has_bytes` is false at the end of the stream.
    pub(super) fn on_read(&self, has_bytes: bool) {
        self.has_read.store(true, Ordering::Relaxed);
        if has_bytes {
            self.progress.on_read();
        }
    }

    /// Returns true if the client has sent nothing, including bytes that are not read yet.
    pub(super) fn is_silent(&self) -> bool {
        let waits = || matches!(recv(self.socket(), &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT), Ok((_, 1..)));
        !self.has_read.load(Ordering::Relaxed) && !waits()
    }

    /// Evicts the connection, unless the client sends something before its task notices.
    pub(super) fn evict(&self) {
        self.evicted.notify_one();
    }

    /// Waits until the connection is evicted and the client has still sent nothing.
    pub(super) async fn wait_for_eviction(&self) {
        loop {
            self.evicted.notified().await;
            if self.is_silent() {
                return;
            }
        }
    }

    /// Sends a 503 to a client because the connection limit is reached.
    pub(super) fn refuse(&self) {
        self.write_raw(NO_FREE_SLOT);
    }

    /// Writes a raw response to a plaintext client. Best effort, because the client may have disconnected.
    pub(super) fn write_raw(&self, bytes: &[u8]) {
        if self.is_tls.load(Ordering::Relaxed) {
            return;
        }
        // Closing a socket with unread data resets the connection, which would discard the response.
        let _ = recv(self.socket(), &mut [0; 4_096], RecvFlags::DONTWAIT);
        let _ = send(self.socket(), bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL);
    }
}

impl Drop for ClientSocket {
    fn drop(&mut self) {
        // Dropping the write half would send a normal end ahead of the reset.
        if *self.resets_on_close.get_mut() {
            let _ = connect_unspec(self.socket());
        }
    }
}

/// The stream that hyper reads and writes. The connection counts against the connection limit until it is dropped.
pub(super) struct SharedSocket {
    client: Arc<ClientSocket>,
    read_half: OwnedReadHalf,
    _slot: ConnectionPermit,
}

impl SharedSocket {
    pub(super) fn new(client: Arc<ClientSocket>, read_half: OwnedReadHalf, slot: ConnectionPermit) -> Self {
        Self { client, read_half, _slot: slot }
    }
}

impl AsyncRead for SharedSocket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.read_half).poll_read(cx, buf))?;
        self.client.on_read(buf.filled().len() > before);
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
            ready!(self.client.socket().poll_write_ready(cx))?;
            match self.client.socket().try_write_vectored(parts) {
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
        // hyper shuts down only after a complete response.
        self.client.reset_on_close(false);
        Poll::Ready(rustix::net::shutdown(self.client.socket(), rustix::net::Shutdown::Write).map_err(Into::into))
    }
}
