//! A peer connection with timeouts: a read or write fails if it makes no progress for too long. Reads are buffered, because ractor_cluster
//! reads only 8 KiB at a time.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use millpond_core::id::NodeId;
use millpond_core::limits::{PEER_READ_DEADLINE, PEER_WRITE_DEADLINE};
use ractor_cluster::{BoxRead, BoxWrite, ClusterBidiStream};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use crate::security::tls::MaybeTlsStream;

const READ_BUFFER_BYTES: usize = 128 << 10;

/// An established connection to a peer, with the peer's node ID.
pub(super) struct PeerStream {
    wire: MaybeTlsStream<TcpStream>,
    peer: NodeId,
    address: String,
}

impl PeerStream {
    /// `accepted` is true for an incoming connection. Its source port is ephemeral, so it is left out of the address.
    pub(super) fn new(wire: MaybeTlsStream<TcpStream>, peer: NodeId, accepted: bool) -> Box<Self> {
        let address = wire.stream().peer_addr().map_or_else(
            |_| "an unknown address".to_owned(),
            |address| if accepted { address.ip().to_string() } else { address.to_string() },
        );
        Box::new(Self { wire, peer, address })
    }
}

/// Parses the peer's node ID and address from the string that `PeerStream::peer_label` returns.
pub(super) fn parse_label(label: &str) -> Option<(NodeId, String)> {
    let (peer, address) = label.split_once(' ')?;
    Some((NodeId(peer.parse().ok()?), address.to_owned()))
}

fn halves<R, W>((read, write): (R, W)) -> (BoxRead, BoxWrite)
where
    R: AsyncRead + Send + Unpin + 'static,
    W: AsyncWrite + Send + Unpin + 'static,
{
    let (read, write) = (TimeoutStream::new(read, PEER_READ_DEADLINE), TimeoutStream::new(write, PEER_WRITE_DEADLINE));
    (Box::new(BufReader::with_capacity(READ_BUFFER_BYTES, read)), Box::new(write))
}

impl ClusterBidiStream for PeerStream {
    fn split(self: Box<Self>) -> (BoxRead, BoxWrite) {
        match self.wire {
            MaybeTlsStream::Plain(stream) => halves(stream.into_split()),
            wire @ MaybeTlsStream::Tls(_) => halves(tokio::io::split(wire)),
        }
    }

    /// Encodes the peer's node ID and address for `sessions` to parse.
    fn peer_label(&self) -> Option<String> {
        Some(format!("{} {}", self.peer, self.address))
    }
}

/// Fails an operation that stays pending for longer than `limit`.
struct TimeoutStream<S> {
    inner: S,
    limit: Duration,
    sleep: Pin<Box<Sleep>>,
    armed: bool,
}

impl<S> TimeoutStream<S> {
    fn new(inner: S, limit: Duration) -> Self {
        Self { inner, limit, sleep: Box::pin(tokio::time::sleep(limit)), armed: false }
    }

    fn check_timeout<T>(&mut self, context: &mut Context<'_>, polled: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if polled.is_ready() {
            self.armed = false;
            return polled;
        }
        if !self.armed {
            self.armed = true;
            self.sleep.as_mut().reset(Instant::now() + self.limit);
        }
        match self.sleep.as_mut().poll(context) {
            Poll::Ready(()) => {
                self.armed = false;
                Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer is not responding")))
            }
            Poll::Pending => Poll::Pending,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TimeoutStream<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.inner).poll_read(context, into);
        this.check_timeout(context, polled)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TimeoutStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.inner).poll_write(context, bytes);
        this.check_timeout(context, polled)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.inner).poll_flush(context);
        this.check_timeout(context, polled)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.inner).poll_shutdown(context);
        this.check_timeout(context, polled)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_read_times_out_but_a_slow_one_does_not() {
        let (near, mut far) = tokio::io::duplex(64);
        let mut near = TimeoutStream::new(near, PEER_READ_DEADLINE);
        for _ in 0..3 {
            let late = async {
                tokio::time::sleep(PEER_READ_DEADLINE * 2 / 3).await;
                far.write_u8(1).await.unwrap();
            };
            let (read, ()) = tokio::join!(near.read_u8(), late);
            assert_eq!(read.unwrap(), 1);
        }
        let started = Instant::now();
        assert_eq!(near.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(started.elapsed() >= PEER_READ_DEADLINE);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_write_times_out() {
        let (near, _far) = tokio::io::duplex(64);
        let mut near = TimeoutStream::new(near, PEER_WRITE_DEADLINE);
        assert_eq!(near.write_all(&[0; 100]).await.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
