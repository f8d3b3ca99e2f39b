//! A loopback proxy for HTTP/1.1 that makes a local server behave like a distant one, and counts its traffic.
//!
//! It parses nothing. Clients do not pipeline, so a request begins with a connection's first bytes and with the first bytes after a response.

use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

const BUFFER_BYTES: usize = 256 << 10;
/// The unused time that a limited link may make up for. Timers fire late, which would otherwise lower its rate.
const BURST: Duration = Duration::from_millis(5);

/// The properties of the simulated network.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    /// Added to each request.
    pub(super) delay: Duration,
    /// The limit for all responses together.
    pub(super) bytes_per_second: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Traffic {
    /// The connections that carried a request.
    pub(super) connections: u64,
    pub(super) requests: u64,
    /// The bytes of the responses, with their headers.
    pub(super) bytes: u64,
}

pub(super) struct DelayProxy {
    address: SocketAddr,
    shared: Arc<Shared>,
    task: JoinHandle<()>,
}

struct Shared {
    upstream: String,
    link: Link,
    is_open: watch::Sender<bool>,
    /// The time at which a limited link has sent everything that it was given.
    busy_until: Mutex<Instant>,
    /// The number of times that the counts were taken.
    period: AtomicU64,
    connections: AtomicU64,
    requests: AtomicU64,
    bytes: AtomicU64,
}

impl DelayProxy {
    /// Starts forwarding to `HOST:PORT`.
    pub(super) async fn start(upstream: String, link: Link) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let [period, connections, requests, bytes] = [0; 4].map(AtomicU64::new);
        let (is_open, busy_until) = (watch::Sender::new(true), Mutex::new(Instant::now()));
        let shared = Arc::new(Shared { upstream, link, is_open, busy_until, period, connections, requests, bytes });
        Ok(Self { address: listener.local_addr()?, task: tokio::spawn(serve(listener, Arc::clone(&shared))), shared })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// While the proxy is closed, new requests wait.
    pub(super) fn set_open(&self, is_open: bool) {
        self.shared.is_open.send_replace(is_open);
    }

    /// Returns the traffic since the previous call.
    pub(super) fn take_traffic(&self) -> Traffic {
        let Shared { period, connections, requests, bytes, .. } = &*self.shared;
        period.fetch_add(1, Ordering::Relaxed);
        let [connections, requests, bytes] =
            [connections, requests, bytes].map(|count| count.swap(0, Ordering::Relaxed));
        Traffic { connections, requests, bytes }
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: TcpListener, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(Arc::clone(&shared).relay(client));
    }
}

impl Shared {
    /// An error closes the connection, and its client reports that.
    async fn relay(self: Arc<Self>, mut client: TcpStream) -> io::Result<()> {
        let mut server = TcpStream::connect(&self.upstream).await?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
        let is_answered = AtomicBool::new(true);
        tokio::select! {
            ended = self.forward_requests(from_client, to_server, &is_answered) => ended,
            ended = self.forward_responses(from_server, to_client, &is_answered) => ended,
        }
    }

    async fn forward_requests(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        is_answered: &AtomicBool,
    ) -> io::Result<()> {
        let (mut buffer, mut counted_in) = (Vec::with_capacity(BUFFER_BYTES), None);
        while from.read_buf(&mut buffer).await? > 0 {
            if is_answered.swap(false, Ordering::Relaxed) {
                self.is_open.subscribe().wait_for(|is_open| *is_open).await.map_err(io::Error::other)?;
                let period = self.period.load(Ordering::Relaxed);
                self.connections.fetch_add(u64::from(counted_in.replace(period) != Some(period)), Ordering::Relaxed);
                self.requests.fetch_add(1, Ordering::Relaxed);
                sleep(self.link.delay).await;
            }
            to.write_all(&buffer).await?;
            buffer.clear();
        }
        Ok(())
    }

    async fn forward_responses(
        &self,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        is_answered: &AtomicBool,
    ) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        while from.read_buf(&mut buffer).await? > 0 {
            is_answered.store(true, Ordering::Relaxed);
            self.bytes.fetch_add(buffer.len() as u64, Ordering::Relaxed);
            if let Some(rate) = self.link.bytes_per_second {
                sleep_until(self.reserve(Duration::from_secs_f64(buffer.len() as f64 / rate as f64))).await;
            }
            to.write_all(&buffer).await?;
            buffer.clear();
        }
        Ok(())
    }

    /// Occupies the link, and returns the time at which it is free again.
    fn reserve(&self, time: Duration) -> Instant {
        let mut busy_until = self.busy_until.lock().unwrap_or_else(PoisonError::into_inner);
        *busy_until = (*busy_until).max(Instant::now() - BURST) + time;
        *busy_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_is_counted_once_however_it_is_split() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let link = Link { delay: Duration::ZERO, bytes_per_second: Some(1 << 30) };
        let proxy = DelayProxy::start(server.local_addr().unwrap().to_string(), link).await.unwrap();
        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        let (mut served, _) = server.accept().await.unwrap();
        for _ in 0..3 {
            for part in [b"head", b"body"] {
                client.write_all(part).await.unwrap();
                served.read_exact(&mut [0; 4]).await.unwrap();
            }
            served.write_all(b"ok").await.unwrap();
            client.read_exact(&mut [0; 2]).await.unwrap();
        }
        assert_eq!(proxy.take_traffic(), Traffic { connections: 1, requests: 3, bytes: 6 });
    }
}
