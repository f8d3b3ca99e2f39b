//! Binds the ports that are configured under `[[listeners]]`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use millpond_core::config::{ListenerConfig, ListenerProtocol};
use millpond_core::limits;
use millpond_core::protocol::{ListenerTimestampSettings, MessageFraming};
use millpond_core::time::DefaultTimeZone;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket, UdpSocket};

use crate::ingest::streams::handshake::FluentSharedKey;
use crate::ingest::streams::heartbeat::FluentHeartbeatSocket;
use crate::runtime::clock::local_zone;

/// Binds a TCP listener.
pub fn listen(address: SocketAddr) -> io::Result<Arc<TcpListener>> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Lets a restarted node bind the port while old connections are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(Arc::new(socket.listen(limits::LISTEN_QUEUE)?))
}

#[derive(Clone, Debug)]
pub(super) enum PortSocket {
    Http(Arc<TcpListener>),
    Stream(MessageFraming, Arc<TcpListener>),
    Datagrams(MessageFraming, Arc<UdpSocket>),
    Kafka(Arc<TcpListener>),
}

/// A bound socket for one `[[listeners]]` entry of the configuration, and its settings.
#[derive(Clone, Debug)]
pub struct BoundPort {
    pub(crate) settings: ListenerConfig,
    pub(super) socket: PortSocket,
    pub(crate) key: Option<FluentSharedKey>,
    pub(crate) heartbeats: FluentHeartbeatSocket,
}

impl BoundPort {
    /// Binds the port and reads its shared key file.
    pub fn bind(settings: &ListenerConfig) -> io::Result<Self> {
        let udp = || {
            let socket = std::net::UdpSocket::bind(settings.address)?;
            socket.set_nonblocking(true)?;
            // The kernel caps this at `net.core.rmem_max`.
            sockopt::set_socket_recv_buffer_size(&socket, limits::DATAGRAMS_WAITING_BYTES)?;
            UdpSocket::from_std(socket).map(Arc::new)
        };
        let socket = match settings.protocol {
            ListenerProtocol::Http => PortSocket::Http(listen(settings.address)?),
            ListenerProtocol::Syslog => PortSocket::Stream(MessageFraming::Syslog, listen(settings.address)?),
            ListenerProtocol::Forward => PortSocket::Stream(MessageFraming::Forward, listen(settings.address)?),
            ListenerProtocol::Gelf => PortSocket::Stream(MessageFraming::Gelf, listen(settings.address)?),
            ListenerProtocol::JsonLines => PortSocket::Stream(MessageFraming::JsonLines, listen(settings.address)?),
            ListenerProtocol::Kafka => PortSocket::Kafka(listen(settings.address)?),
            ListenerProtocol::SyslogUdp => PortSocket::Datagrams(MessageFraming::Syslog, udp()?),
            ListenerProtocol::GelfUdp => PortSocket::Datagrams(MessageFraming::Gelf, udp()?),
        };
        let key = settings.shared_key_file.as_deref().map(FluentSharedKey::read).transpose()?;
        Ok(Self { settings: settings.clone(), socket, key, heartbeats: FluentHeartbeatSocket::default() })
    }

    pub fn protocol(&self) -> &'static str {
        self.settings.protocol.name()
    }

    /// Returns the socket and its settings if this is an HTTP port.
    pub fn http(&self) -> Option<(Arc<TcpListener>, PortSettings)> {
        let PortSocket::Http(socket) = &self.socket else { return None };
        Some((
            Arc::clone(socket),
            PortSettings { equal_is_new: self.settings.dedup == Some(false), times: self.time_settings() },
        ))
    }

    pub(super) fn time_settings(&self) -> ListenerTimestampSettings {
        // Syslog daemons write local time, and most are in the same time zone as their collector.
        let is_syslog = matches!(self.settings.protocol, ListenerProtocol::Syslog | ListenerProtocol::SyslogUdp);
        let named = self
            .settings
            .timezone
            .as_ref()
            .map(|name| name.parse().expect("the time zone was validated with the node file"));
        let zone = named.unwrap_or_else(|| if is_syslog { local_zone() } else { DefaultTimeZone::UTC });
        ListenerTimestampSettings { zone, arrival_time: self.settings.arrival_time }
    }
}

/// The settings of an HTTP listener. A request carries them as an extension unless they are the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortSettings {
    /// True if the listener sets `dedup = false`, so that a repeated request body is stored again instead of being treated as a retry.
    pub equal_is_new: bool,
    /// How record timestamps are determined: the listener's `timezone` and `arrival_time` settings.
    pub times: ListenerTimestampSettings,
}
