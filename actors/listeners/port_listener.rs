//! The `listeners/PROTOCOL-N` actor, which serves a port for syslog, GELF, JSON lines or Fluent forward, and authenticates its clients.
//!
//! Its parent is `listeners`. The socket and open connections survive a restart of the actor. Connection slots are shared with HTTP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use millpond::access::{Identity, SINGLE_TENANT};
use millpond::config::TlsMode;
use millpond::limits;
use millpond::protocol::{Framing, Preset};
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::ingest_handler::IngestHandler;
use super::port::{Port, Socket};
use super::relay::Relay;
use super::{datagrams, stream};
use crate::listeners::http::auth::ConnectionInfo;
use crate::listeners::http::server::listener::HttpArguments;
use crate::supervision::{Actor, ActorError, Own};
use crate::tls::{self, Tls, Wire};

impl Port {
    fn relay(&self, framing: Framing, ingest: &IngestHandler) -> Relay {
        let preset = Preset { labels: self.settings.labels.clone(), times: self.times(), ..Preset::default() };
        Relay::new(ingest.clone(), framing, self.settings.tenant.as_deref().unwrap_or(SINGLE_TENANT), preset)
    }

    async fn wire(&self, stream: TcpStream, tls: Option<&Tls>) -> io::Result<Wire<TcpStream>> {
        let Some(tls) = tls.filter(|tls| tls.of_clients() != TlsMode::Off) else { return Ok(Wire::Plain(stream)) };
        let (must, mut first) = (tls.of_clients() == TlsMode::Only && !self.settings.insecure, [0]);
        // A plaintext client may be silent for hours, or wait for the server to start the handshake.
        match (must, &self.key) {
            (true, _) => drop(timeout(limits::HEADER_TIMEOUT, stream.peek(&mut first)).await??),
            (false, Some(_)) => drop(timeout(limits::TLS_BEGINS_WITHIN, stream.peek(&mut first)).await),
            (false, None) => drop(stream.peek(&mut first).await?),
        }
        if first[0] == tls::FIRST_BYTE {
            return Ok(Wire::Tls(Box::new(timeout(limits::HEADER_TIMEOUT, tls.accept_stream(stream)).await??)));
        }
        if must { Err(io::Error::other("the client does not use TLS")) } else { Ok(Wire::Plain(stream)) }
    }

    /// Performs the handshakes, authenticates the client, and returns the connection with its tenant.
    async fn admit(&self, stream: TcpStream, around: &HttpArguments) -> io::Result<(Wire<TcpStream>, Arc<str>)> {
        // Connections last for weeks. TCP keepalive frees the slot of a client whose host has disappeared.
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, limits::KEEP_ALIVE)?;
        stream.set_nodelay(true)?;
        let mut wire = self.wire(stream, around.listening.tls.as_ref()).await?;
        if let Some(key) = &self.key {
            timeout(limits::HEADER_TIMEOUT, key.greet(&mut wire)).await??;
        }
        let identity = if self.key.is_some() || self.settings.insecure {
            Identity::anybody()
        } else {
            let known = around.service.authenticate_sender(&ConnectionInfo { address: None, names: wire.names() });
            known.ok_or_else(|| io::Error::other("the client presented no certificate with the write role"))?
        };
        let tenant = identity.sends_for(self.settings.tenant.as_deref()).map_err(io::Error::other)?.into();
        Ok((wire, tenant))
    }

    async fn attend(&self, mut relay: Relay, (stream, from): (TcpStream, SocketAddr), around: &HttpArguments) {
        let Some(_place) = around.places.take() else { return relay.complain(&"limits.connections_max is reached") };
        let admitted = tokio::select! {
            admitted = self.admit(stream, around) => admitted,
            () = closed(around.closing.clone()) => return,
        };
        match admitted {
            Ok((wire, tenant)) => {
                relay.tenant = tenant;
                // The relay has already counted and logged any error.
                drop(stream::serve(&relay, wire, closed(around.closing.clone())).await);
            }
            Err(why) => {
                around.service.record_rejected_connection(self.protocol(), from.ip(), &why.to_string());
                relay.complain(&format_args!("rejected a connection from {}: {why}", from.ip()));
            }
        }
    }
}

async fn closed(mut closing: watch::Receiver<bool>) {
    // A dropped sender also means that the node is stopping.
    drop(closing.wait_for(|closing| *closing).await);
}

async fn accept(socket: Arc<TcpListener>, relay: Relay, arguments: Arc<(Port, HttpArguments)>) {
    loop {
        let accepted = arguments.1.places.accept().await;
        // The process is out of file descriptors, or the client has already disconnected. The socket stays usable.
        let Ok(client) = socket.accept().await.inspect_err(|error| relay.complain(error)) else {
            sleep(limits::ACCEPT_RETRY).await;
            continue;
        };
        let (relay, arguments) = (relay.of_host(client.1.ip()), Arc::clone(&arguments));
        tokio::spawn(async move {
            arguments.0.attend(relay, client, &arguments.1).await;
            drop(accepted);
        });
    }
}

/// Serves one port.
#[derive(Debug)]
pub struct PortListener;

/// Reports that the task serving the socket has exited.
#[derive(Debug)]
pub struct Ended;

impl Actor for PortListener {
    type Message = Ended;
    type Arguments = (Port, HttpArguments);
    /// Dropping the sender stops the task.
    type State = Option<oneshot::Sender<()>>;

    async fn pre_start(&self, myself: &Own<Ended>, (port, around): Self::Arguments) -> Result<Self::State, ActorError> {
        myself.detail("address", port.settings.address);
        let ((lives, ends), threads) = (oneshot::channel(), around.listening.threads.clone());
        let serving = match port.socket.clone() {
            Socket::Http(_) => return Err("the HTTP listener serves this port".into()),
            Socket::Stream(framing, socket) => {
                let heartbeats = port.heartbeats.serve(framing, &socket);
                let accepting =
                    accept(socket, port.relay(framing, around.service.ingest_handler()), Arc::new((port, around)));
                let accepting = futures_util::future::join(accepting, heartbeats);
                threads
                    .of_senders()
                    .spawn(async { drop(futures_util::future::select(Box::pin(accepting), ends).await) })
            }
            Socket::Datagrams(framing, socket) => {
                let relay = port.relay(framing, around.service.ingest_handler());
                threads.of_senders().spawn(async move {
                    // Holding a slot makes a stopping node wait for this task, as it does for a connection.
                    let _accepted = around.places.accept().await;
                    datagrams::serve(&relay, &socket, async { drop(ends.await) }).await;
                })
            }
        };
        let myself = myself.clone();
        tokio::spawn(async move {
            drop(serving.await);
            // The cast fails if this incarnation has stopped, in which case the exit was requested.
            drop(myself.cast(Ended));
        });
        Ok(Some(lives))
    }

    async fn post_stop(&self, _: &Own<Ended>, lives: &mut Self::State) -> Result<(), ActorError> {
        // A stopped actor's state stays in its parent's mailbox for a while. Stop the task now, or the HTTP listener would wait for it.
        *lives = None;
        Ok(())
    }

    async fn handle(&self, _: &Own<Ended>, Ended: Ended, _: &mut Self::State) -> Result<(), ActorError> {
        Err("the task that serves the socket panicked".into())
    }
}
