//! The `listeners/http` actor, which accepts HTTP connections and spawns a task for each.
//!
//! Its parent is `listeners`. The listening sockets, the connection slots and open connections survive a restart of the actor. It receives
//! messages only from its own accept loops.

use std::sync::Arc;

use futures_util::future::join_all;
use millpond_core::access::TokenHash;
use millpond_core::limits;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::Instant;

use super::connection::ConnectionContext;
use super::runtimes::ConnectionRuntimes;
use super::service::HttpService;
use super::slots::ConnectionSlots;
use super::socket::{ClientSocket, ConnectionPermit};
use crate::listeners::port::{BoundPort, PortSettings};
use crate::runtime::supervision::{AbortOnDrop, Actor, ActorError, SelfRef};
use crate::security::tls::NodeTlsContext;

#[derive(Debug)]
pub enum HttpMessage {
    /// A new connection, with the permit that counts it as accepted and the settings of its port.
    Accepted(TcpStream, ConnectionPermit, PortSettings),
}

/// The bound sockets of a node, and the resources for serving them.
#[derive(Clone, Debug)]
pub struct ListenerSockets {
    /// The main HTTP socket.
    pub socket: Arc<TcpListener>,
    /// The extra ports from `[[listeners]]`.
    pub ports: Vec<BoundPort>,
    pub threads: ConnectionRuntimes,
    pub tls: Option<NodeTlsContext>,
    /// The hash of this node's admin key, or `None` if authentication is off.
    pub admin_key: Option<TokenHash>,
}

#[derive(Clone, Debug)]
pub struct HttpArguments {
    pub listening: ListenerSockets,
    pub service: HttpService,
    pub slots: ConnectionSlots,
    /// Becomes true when the node stops.
    pub closing: watch::Receiver<bool>,
}

#[derive(Debug)]
pub struct HttpListener {
    accepting: AbortOnDrop,
    threads: ConnectionRuntimes,
    tls: Option<NodeTlsContext>,
    service: HttpService,
    slots: ConnectionSlots,
    closing: watch::Receiver<bool>,
    /// The time of the last warning that the connection limit is reached.
    last_warning: Option<Instant>,
}

impl Actor for HttpListener {
    type Message = HttpMessage;
    type Arguments = HttpArguments;

    async fn pre_start(myself: &SelfRef<HttpMessage>, arguments: HttpArguments) -> Result<Self, ActorError> {
        let HttpArguments { listening: ListenerSockets { socket, ports, threads, tls, .. }, service, slots, closing } =
            arguments;
        let sockets = ports.iter().filter_map(BoundPort::http).chain([(socket, PortSettings::default())]);
        let accepting = join_all(sockets.map(|socket| accept(socket, slots.clone(), myself.clone())));
        let accepting = AbortOnDrop(myself.spawn_on(threads.ingest(), async { drop(accepting.await) }));
        Ok(Self { accepting, threads, tls, service, slots, closing, last_warning: None })
    }

    async fn post_stop(&mut self, _: &SelfRef<HttpMessage>) -> Result<(), ActorError> {
        self.accepting.0.abort();
        // Let current requests finish, up to a timeout.
        self.slots.wait_until_empty(limits::CLOSE_WAIT).await;
        Ok(())
    }

    #[expect(clippy::disallowed_methods, reason = "a panic closes only its own connection")]
    async fn handle(&mut self, _: &SelfRef<HttpMessage>, message: HttpMessage) -> Result<(), ActorError> {
        let HttpMessage::Accepted(stream, accepted, port) = message;
        let ((client, read_half), tls) = (ClientSocket::new(stream), self.tls.clone());
        let served =
            ConnectionContext { closing: self.closing.clone(), others: self.threads.general().clone(), accepted };
        if let Some(slot) = self.slots.take() {
            self.threads.ingest().spawn(client.serve(read_half, slot, self.service.for_port(port), tls, served));
            return Ok(());
        }
        self.warn_slots_exhausted();
        let (slot, http) = (self.slots.take_reserved(&client), self.service.for_reserved_slot());
        self.threads.general().spawn(async move {
            let Some(slot) = slot.await else { return client.refuse() };
            client.serve(read_half, slot, http, tls, served).await;
        });
        Ok(())
    }
}

impl HttpListener {
    /// Logs a rate-limited warning that the connection limit is reached.
    fn warn_slots_exhausted(&mut self) {
        if self.last_warning.is_none_or(|last| last.elapsed() >= limits::SLOTS_FULL_LOG_EVERY) {
            tracing::warn!(
                "limits.connections_max is reached: new connections are served only admin routes until others close"
            );
            self.last_warning = Some(Instant::now());
        }
    }
}

async fn accept(
    (socket, port): (Arc<TcpListener>, PortSettings),
    slots: ConnectionSlots,
    listener: SelfRef<HttpMessage>,
) {
    loop {
        let accepted = slots.accept().await;
        let message = match socket.accept().await {
            Ok((stream, _)) => HttpMessage::Accepted(stream, accepted, port.clone()),
            // The process is out of file descriptors, or the client has already disconnected. The socket stays usable.
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(limits::ACCEPT_RETRY).await;
                continue;
            }
        };
        if listener.cast(message).is_err() {
            return;
        }
    }
}
