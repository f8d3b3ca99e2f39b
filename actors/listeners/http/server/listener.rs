//! The `listeners/http` actor, which accepts HTTP connections and spawns a task for each.
//!
//! Its parent is `listeners`. The listening sockets, the connection slots and open connections survive a restart of the actor. It receives
//! messages only from its own accept loops.

use std::sync::Arc;

use futures_util::future::join_all;
use millpond::access::TokenHash;
use millpond::limits;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::connection;
use super::service::HttpService;
use super::slots::ConnectionSlots;
use super::socket::{ClientSocket, Slot};
use super::threads::Threads;
use crate::listeners::port::{Port, PortSettings};
use crate::supervision::{Actor, ActorError, Own};
use crate::tls::Tls;

#[derive(Debug)]
pub enum HttpMessage {
    /// A new connection, with its accept slot and the settings of its port.
    Accepted(TcpStream, Slot, PortSettings),
}

#[derive(Debug)]
pub struct HttpListener;

/// The bound sockets of a node, and the resources for serving them.
#[derive(Clone, Debug)]
pub struct Listening {
    /// The main HTTP socket.
    pub socket: Arc<TcpListener>,
    /// The extra ports from `[[listeners]]`.
    pub ports: Vec<Port>,
    pub threads: Threads,
    pub tls: Option<Tls>,
    /// The hash of this node's admin key, or `None` if authentication is off.
    pub admin_key: Option<TokenHash>,
}

#[derive(Clone, Debug)]
pub struct HttpArguments {
    pub listening: Listening,
    pub service: HttpService,
    pub places: ConnectionSlots,
    /// Becomes true when the node stops.
    pub closing: watch::Receiver<bool>,
}

#[derive(Debug)]
pub struct HttpState {
    threads: Threads,
    tls: Option<Tls>,
    service: HttpService,
    places: ConnectionSlots,
    closing: watch::Receiver<bool>,
    accepting: JoinHandle<()>,
    /// The time of the last warning that all slots are taken.
    complained: Option<Instant>,
}

impl Drop for HttpState {
    fn drop(&mut self) {
        self.accepting.abort();
    }
}

impl Actor for HttpListener {
    type Message = HttpMessage;
    type Arguments = HttpArguments;
    type State = HttpState;

    async fn pre_start(&self, myself: &Own<HttpMessage>, arguments: HttpArguments) -> Result<HttpState, ActorError> {
        let HttpArguments { listening: Listening { socket, ports, threads, tls, .. }, service, places, closing } =
            arguments;
        let sockets = ports.iter().filter_map(Port::http).chain([(socket, PortSettings::default())]);
        let accepting = join_all(sockets.map(|socket| accept(socket, places.clone(), myself.clone())));
        let accepting = threads.of_senders().spawn(async { drop(accepting.await) });
        Ok(HttpState { threads, tls, service, places, closing, accepting, complained: None })
    }

    async fn post_stop(&self, _: &Own<HttpMessage>, state: &mut HttpState) -> Result<(), ActorError> {
        state.accepting.abort();
        // Let current requests finish, up to a timeout.
        state.places.all_left(limits::CLOSE_WAIT).await;
        Ok(())
    }

    async fn handle(
        &self,
        _: &Own<HttpMessage>,
        message: HttpMessage,
        state: &mut HttpState,
    ) -> Result<(), ActorError> {
        let HttpMessage::Accepted(stream, accepted, port) = message;
        let ((caller, said), closing, tls) = (ClientSocket::new(stream), state.closing.clone(), state.tls.clone());
        let (senders, others) = (state.threads.of_senders(), state.threads.of_others().clone());
        if let Some(place) = state.places.take() {
            let (entrance, taken) = (state.service.for_port(port), connection::Taken { accepted, place });
            senders.spawn(caller.serve(said, taken, entrance, tls, closing, others));
            return Ok(());
        }
        state.complain();
        let (place, entrance) = (state.places.take_reserved(&caller), state.service.for_reserved_slot());
        others.clone().spawn(async move {
            let Some(place) = place.await else { return caller.refuse() };
            caller.serve(said, connection::Taken { accepted, place }, entrance, tls, closing, others).await;
        });
        Ok(())
    }
}

impl HttpState {
    /// Logs a rate-limited warning that all slots are taken.
    fn complain(&mut self) {
        if self.complained.is_none_or(|last| last.elapsed() >= limits::CROWDED_LOG_EVERY) {
            tracing::warn!(
                "limits.connections_max is reached: new connections are served only admin routes until others close"
            );
            self.complained = Some(Instant::now());
        }
    }
}

async fn accept((socket, port): (Arc<TcpListener>, PortSettings), places: ConnectionSlots, listener: Own<HttpMessage>) {
    loop {
        let accepted = places.accept().await;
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
