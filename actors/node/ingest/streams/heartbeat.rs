//! Answers Fluentd's UDP heartbeat (`heartbeat_type udp`) at the address of a `forward` listener.
//!
//! The request and the reply are both one zero byte, so a forged source address amplifies nothing. But it could make two servers answer
//! each other forever. Such a loop ends with the first datagram that is not answered, so replies to each sender are limited.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use millpond_core::limits;
use millpond_core::protocol::MessageFraming;
use tokio::net::{TcpListener, UdpSocket};
use tokio::time::{Instant, sleep};

const HEARTBEAT: [u8; 1] = [0];
/// The lowest source port whose heartbeats are answered. Lower ports belong to services such as echo and DNS. Fluentd sends from an
/// ephemeral port.
const SENDER_PORT_MIN: u16 = 1024;

/// The UDP socket on which a Fluent forward listener answers heartbeats. It survives restarts of the listener.
///
/// It is bound when the listener first starts. By then all configured ports are bound, so it cannot take the port of a UDP listener.
#[derive(Clone, Debug, Default)]
pub(crate) struct FluentHeartbeatSocket(Arc<OnceLock<Option<UdpSocket>>>);

impl FluentHeartbeatSocket {
    /// Binds the socket if the listener's protocol is Fluent forward. The future answers heartbeats, or ends at once if there is no socket.
    pub(crate) fn serve(&self, framing: MessageFraming, listener: &TcpListener) -> impl Future<Output = ()> + use<> {
        if framing == MessageFraming::Forward {
            self.0.get_or_init(|| {
                let warn = |error: &io::Error| {
                    let address = listener.local_addr().ok().map(tracing::field::display);
                    tracing::warn!(address, %error, "cannot bind the UDP port of a forward listener: UDP heartbeats are not answered");
                };
                bind(listener).inspect_err(warn).ok()
            });
        }
        let socket = Arc::clone(&self.0);
        async move {
            if let Some(Some(socket)) = socket.get() {
                reply_to_heartbeats(socket).await;
            }
        }
    }
}

fn bind(listener: &TcpListener) -> io::Result<UdpSocket> {
    let socket = std::net::UdpSocket::bind(listener.local_addr()?)?;
    socket.set_nonblocking(true)?;
    UdpSocket::from_std(socket)
}

async fn reply_to_heartbeats(socket: &UdpSocket) {
    let mut replies = ReplyLimiter::new(socket.local_addr().map_or(0, |address| address.port()), Instant::now());
    // A heartbeat is one byte. The buffer holds two, so that a longer datagram is not truncated into one.
    let mut datagram = [0; 2];
    loop {
        match socket.recv_from(&mut datagram).await {
            Ok((bytes, from)) if datagram[..bytes] == HEARTBEAT && replies.allow(from, Instant::now()) => {
                // A failed send is equivalent to a lost datagram.
                drop(socket.send_to(&HEARTBEAT, from).await);
            }
            Ok(_) => {}
            Err(_) => sleep(limits::ACCEPT_RETRY).await,
        }
    }
}

/// Rate-limits the heartbeat replies to each sender.
struct ReplyLimiter {
    own_port: u16,
    since: Instant,
    sent: BTreeMap<SocketAddr, u8>,
}

impl ReplyLimiter {
    fn new(own_port: u16, now: Instant) -> Self {
        Self { own_port, since: now, sent: BTreeMap::new() }
    }

    fn allow(&mut self, to: SocketAddr, now: Instant) -> bool {
        // Avoid reply loops: do not answer low ports, or this listener's own port number, which another Fluent forward server may also use.
        if to.port() < SENDER_PORT_MIN || to.port() == self.own_port {
            return false;
        }
        if now - self.since >= limits::FORWARD_HEARTBEAT_WINDOW {
            *self = Self::new(self.own_port, now);
        }
        if self.sent.len() >= limits::FORWARD_HEARTBEAT_SENDERS_MAX && !self.sent.contains_key(&to) {
            return false;
        }
        let sent = self.sent.entry(to).or_default();
        *sent = sent.saturating_add(1);
        *sent <= limits::FORWARD_HEARTBEATS_PER_SENDER_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u16 = 24224;

    fn from(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[test]
    fn server_ports_get_no_reply() {
        let now = Instant::now();
        let mut replies = ReplyLimiter::new(OWN, now);
        assert_eq!([0, 7, OWN, 40_000].map(|port| replies.allow(from(port), now)), [false, false, false, true]);
    }

    #[test]
    fn replies_are_rate_limited_per_sender() {
        let now = Instant::now();
        let mut replies = ReplyLimiter::new(OWN, now);
        let allowed = (0..1_000).filter(|_| replies.allow(from(40_000), now)).count();
        assert_eq!(allowed, usize::from(limits::FORWARD_HEARTBEATS_PER_SENDER_MAX));
        assert!(replies.allow(from(40_001), now));
        assert!(replies.allow(from(40_000), now + limits::FORWARD_HEARTBEAT_WINDOW));
    }

    #[test]
    fn the_number_of_remembered_senders_is_bounded() {
        let now = Instant::now();
        let mut replies = ReplyLimiter::new(OWN, now);
        let allowed = (30_000..60_000).filter(|port| replies.allow(from(*port), now)).count();
        assert_eq!([allowed, replies.sent.len()], [limits::FORWARD_HEARTBEAT_SENDERS_MAX; 2]);
    }
}
