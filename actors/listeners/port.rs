//! Binds the ports that are configured under `[[listeners]]`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use millpond::config::{Listener, ListenerProtocol};
use millpond::limits;
use millpond::protocol::{Framing, TimeSettings};
use millpond::time::Zone;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};

use super::handshake::SharedKey;
use super::heartbeat::Heartbeats;
use crate::clock::local_zone;

/// A socket that listens for connections.
///
/// # Errors
/// The system's.
pub fn listen(address: SocketAddr) -> io::Result<Arc<TcpListener>> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // A node that starts again finds its port free, whoever was connected to it.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(Arc::new(socket.listen(limits::LISTEN_QUEUE)?))
}

#[derive(Clone, Debug)]
pub(super) enum Socket {
    Http(Arc<TcpListener>),
    Stream(Framing, Arc<TcpListener>),
    Datagrams(Framing, Arc<UdpSocket>),
}

/// A further port that is bound.
#[derive(Clone, Debug)]
pub struct Port {
    pub(super) settings: Listener,
    pub(super) socket: Socket,
    pub(super) key: Option<SharedKey>,
    pub(super) heartbeats: Heartbeats,
}

impl Port {
    /// Binds it and reads its key.
    ///
    /// # Errors
    /// The system's.
    pub fn bind(settings: &Listener) -> io::Result<Self> {
        let udp = || {
            let socket = std::net::UdpSocket::bind(settings.address)?;
            socket.set_nonblocking(true)?;
            // The system gives at most `net.core.rmem_max`.
            sockopt::set_socket_recv_buffer_size(&socket, limits::DATAGRAMS_WAITING_BYTES)?;
            UdpSocket::from_std(socket).map(Arc::new)
        };
        let socket = match settings.protocol {
            ListenerProtocol::Http => Socket::Http(listen(settings.address)?),
            ListenerProtocol::Syslog => Socket::Stream(Framing::Syslog, listen(settings.address)?),
            ListenerProtocol::Forward => Socket::Stream(Framing::Forward, listen(settings.address)?),
            ListenerProtocol::Gelf => Socket::Stream(Framing::Gelf, listen(settings.address)?),
            ListenerProtocol::JsonLines => Socket::Stream(Framing::JsonLines, listen(settings.address)?),
            ListenerProtocol::SyslogUdp => Socket::Datagrams(Framing::Syslog, udp()?),
            ListenerProtocol::GelfUdp => Socket::Datagrams(Framing::Gelf, udp()?),
        };
        let key = settings.shared_key_file.as_deref().map(SharedKey::read).transpose()?;
        Ok(Self { settings: settings.clone(), socket, key, heartbeats: Heartbeats::default() })
    }

    /// What is spoken there.
    pub fn protocol(&self) -> &'static str {
        self.settings.protocol.name()
    }

    /// Its socket and its settings, where the HTTP listener serves it.
    pub fn http(&self) -> Option<(Arc<TcpListener>, PortSettings)> {
        let Socket::Http(socket) = &self.socket else { return None };
        Some((
            Arc::clone(socket),
            PortSettings { equal_is_new: self.settings.dedup == Some(false), times: self.times() },
        ))
    }

    pub(super) fn times(&self) -> TimeSettings {
        // Syslog daemons write their local time, and most stand in the zone of their collector.
        let is_syslog = matches!(self.settings.protocol, ListenerProtocol::Syslog | ListenerProtocol::SyslogUdp);
        let named = self.settings.timezone.as_ref().map(|name| name.parse().expect("checked with the node file"));
        let zone = named.unwrap_or_else(|| if is_syslog { local_zone() } else { Zone::UTC });
        TimeSettings { zone, arrival_time: self.settings.arrival_time }
    }
}

/// The settings of an HTTP listener. A request carries them as an extension unless they are the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortSettings {
    /// Whether it has `dedup = false`.
    pub equal_is_new: bool,
    /// Its `timezone` and `arrival_time`.
    pub times: TimeSettings,
}
