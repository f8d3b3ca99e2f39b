//! `listeners/http`: accepts connections and serves them.
//!
//! Parent: `listeners`. It owns the listening socket, which survives its restarts, as do the places. A restart cuts no
//! connection that is being served. It receives nothing but its own accept outcomes.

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

/// What the listener is told.
#[derive(Debug)]
pub enum HttpMessage {
    /// Somebody connected, and counts as long as the connection is served. With it the settings of its port.
    Accepted(TcpStream, Slot, PortSettings),
}

/// Accepts HTTP connections.
#[derive(Debug)]
pub struct HttpListener;

/// Where clients come in, and who serves them.
#[derive(Clone, Debug)]
pub struct Listening {
    /// The listening socket.
    pub socket: Arc<TcpListener>,
    /// Further ports.
    pub ports: Vec<Port>,
    /// The threads for them.
    pub threads: Threads,
    /// What TLS is spoken with, where it is.
    pub tls: Option<Tls>,
    /// By what the admin key of this node is known; none where nobody is asked who he is.
    pub admin_key: Option<TokenHash>,
}

/// What the listener starts with.
#[derive(Clone, Debug)]
pub struct HttpArguments {
    /// Where clients come in.
    pub listening: Listening,
    /// What is served.
    pub service: HttpService,
    /// How many are served.
    pub places: ConnectionSlots,
    /// Turns true when the node stops.
    pub closing: watch::Receiver<bool>,
}

/// The state of the listener.
#[derive(Debug)]
pub struct HttpState {
    threads: Threads,
    tls: Option<Tls>,
    service: HttpService,
    places: ConnectionSlots,
    closing: watch::Receiver<bool>,
    accepting: JoinHandle<()>,
    /// When the log last said that places ran out.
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
        // Requests at hand are answered; who takes longer is cut off.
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
    /// Says that places ran out, but not for each client that comes then.
    fn complain(&mut self) {
        if self.complained.is_none_or(|last| last.elapsed() >= limits::CROWDED_LOG_EVERY) {
            tracing::warn!("limits.connections_max is reached: only operators are served until connections end");
            self.complained = Some(Instant::now());
        }
    }
}

async fn accept((socket, port): (Arc<TcpListener>, PortSettings), places: ConnectionSlots, listener: Own<HttpMessage>) {
    loop {
        let accepted = places.accept().await;
        let message = match socket.accept().await {
            Ok((stream, _)) => HttpMessage::Accepted(stream, accepted, port.clone()),
            // Out of descriptors, or a client that left in between: neither breaks the socket.
            Err(error) => {
                tracing::warn!(%error, "a connection was not accepted");
                tokio::time::sleep(limits::ACCEPT_RETRY).await;
                continue;
            }
        };
        if listener.cast(message).is_err() {
            return;
        }
    }
}
