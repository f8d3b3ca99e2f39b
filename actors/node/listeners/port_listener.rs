//! The `listeners/PROTOCOL-N` actor, which serves a port for syslog, GELF, JSON lines, Fluent forward or Kafka, and accepts its clients.
//!
//! Its parent is `listeners`. The socket and open connections survive a restart of the actor. Connection slots are shared with HTTP.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use millpond_core::access::{Principal, SINGLE_TENANT};
use millpond_core::config::TlsMode;
use millpond_core::limits;
use millpond_core::protocol::{DecodeOptions, MessageFraming};
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::port::{BoundPort, PortSocket};
use crate::http::auth::ConnectionInfo;
use crate::http::server::connection::closed;
use crate::http::server::listener::HttpArguments;
use crate::http::server::slots::ConnectionSlots;
use crate::ingest::handler::IngestHandler;
use crate::ingest::streams::relay::IngestRelay;
use crate::ingest::streams::{datagrams, stream};
use crate::kafka::KafkaHandle;
use crate::kafka::listener::KafkaPort;
use crate::runtime::supervision::{Actor, ActorError, NoMessage, SelfRef, spawn_for_request};
use crate::security::tls::{self, MaybeTlsStream, NodeTlsContext};

impl BoundPort {
    fn relay(&self, framing: MessageFraming, ingest: &IngestHandler) -> IngestRelay {
        let encoding = self.settings.encoding.as_deref();
        let preset = DecodeOptions {
            labels: self.settings.labels.clone(),
            times: self.time_settings(),
            encoding: encoding.map(|name| name.parse().expect("the encoding was validated with the node file")),
            ..DecodeOptions::default()
        };
        IngestRelay::new(ingest.clone(), framing, self.settings.tenant.as_deref().unwrap_or(SINGLE_TENANT), preset)
    }

    /// Sets the socket's options, and performs the TLS handshake if the client begins one.
    async fn negotiate_tls(
        &self,
        stream: TcpStream,
        tls: Option<&NodeTlsContext>,
    ) -> io::Result<MaybeTlsStream<TcpStream>> {
        // Connections last for weeks. TCP keepalive frees the slot of a client whose host has disappeared.
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, limits::KEEP_ALIVE)?;
        stream.set_nodelay(true)?;
        let Some(tls) = tls.filter(|tls| tls.client_mode() != TlsMode::Off) else {
            return Ok(MaybeTlsStream::Plain(stream));
        };
        let (requires_tls, mut first) = (tls.client_mode() == TlsMode::Only && !self.settings.insecure, [0]);
        // The first byte shows whether the client speaks TLS. If plaintext is allowed, a silent client is not an error: it may have
        // nothing to send for hours. With a shared key, Fluent's protocol has the server speak first, so wait only briefly.
        match (requires_tls, &self.key) {
            (true, _) => drop(timeout(limits::HEADER_TIMEOUT, stream.peek(&mut first)).await??),
            (false, Some(_)) => drop(timeout(limits::TLS_BEGINS_WITHIN, stream.peek(&mut first)).await),
            (false, None) => drop(stream.peek(&mut first).await?),
        }
        if first[0] == tls::FIRST_BYTE {
            return timeout(limits::HEADER_TIMEOUT, tls.accept_stream(stream)).await?;
        }
        if requires_tls {
            Err(io::Error::other("the client does not use TLS"))
        } else {
            Ok(MaybeTlsStream::Plain(stream))
        }
    }

    /// Performs the handshakes, authenticates the client, and returns the connection with its tenant.
    async fn admit(
        &self,
        stream: TcpStream,
        server: &HttpArguments,
    ) -> io::Result<(MaybeTlsStream<TcpStream>, Arc<str>)> {
        let mut negotiate_tls = self.negotiate_tls(stream, server.listening.tls.as_ref()).await?;
        if let Some(key) = &self.key {
            timeout(limits::HEADER_TIMEOUT, key.handshake(&mut negotiate_tls)).await??;
        }
        let principal = if self.key.is_some() || self.settings.insecure {
            Principal::anonymous_admin()
        } else {
            let known =
                server.service.authenticate_sender(&ConnectionInfo { address: None, names: negotiate_tls.names() });
            known.ok_or_else(|| io::Error::other("the client presented no certificate with the write role"))?
        };
        let tenant = principal.write_tenant(self.settings.tenant.as_deref()).map_err(io::Error::other)?.into();
        Ok((negotiate_tls, tenant))
    }

    async fn serve_connection(
        &self,
        mut relay: IngestRelay,
        (stream, from): (TcpStream, SocketAddr),
        server: &HttpArguments,
    ) {
        let Some(_slot) = server.slots.take() else { return relay.warn(&"limits.connections_max is reached") };
        let admitted = tokio::select! {
            admitted = self.admit(stream, server) => admitted,
            () = closed(server.closing.clone()) => return,
        };
        match admitted {
            Ok((negotiate_tls, tenant)) => {
                relay.tenant = tenant;
                // Any error has already been counted and logged.
                drop(stream::serve(&relay, negotiate_tls, closed(server.closing.clone())).await);
            }
            Err(why) => {
                server.service.record_rejected_connection(self.protocol(), from.ip(), &why.to_string());
                relay.warn(&format_args!("rejected a connection from {}: {why}", from.ip()));
            }
        }
    }

    async fn serve_kafka(&self, port: &KafkaPort, (stream, from): (TcpStream, SocketAddr), server: &HttpArguments) {
        let Some(_slot) = server.slots.take() else { return port.warn(&"limits.connections_max is reached") };
        let negotiated = tokio::select! {
            negotiated = self.negotiate_tls(stream, server.listening.tls.as_ref()) => negotiated,
            () = closed(server.closing.clone()) => return,
        };
        match negotiated {
            Ok(stream) => {
                let connection = ConnectionInfo { address: Some(from.ip()), names: stream.names() };
                crate::kafka::listener::serve(port, connection, stream, closed(server.closing.clone())).await;
            }
            Err(why) => port.reject(Some(from.ip()), &why),
        }
    }
}

/// Accepts connections, and serves each in a task of its own.
async fn accept<F: Future<Output = ()> + Send + 'static>(
    socket: Arc<TcpListener>,
    slots: ConnectionSlots,
    warn: impl Fn(&io::Error),
    serve: impl Fn((TcpStream, SocketAddr)) -> F,
) {
    loop {
        let accepted = slots.accept().await;
        // The process is out of file descriptors, or the client has already disconnected. The socket stays usable.
        let Ok(client) = socket.accept().await.inspect_err(&warn) else {
            sleep(limits::ACCEPT_RETRY).await;
            continue;
        };
        let connection = serve(client);
        spawn_for_request(async move {
            connection.await;
            drop(accepted);
        });
    }
}

async fn accept_senders(socket: Arc<TcpListener>, relay: IngestRelay, arguments: Arc<(BoundPort, HttpArguments)>) {
    let serve = |client: (TcpStream, SocketAddr)| {
        let (relay, arguments) = (relay.with_host(client.1.ip()), Arc::clone(&arguments));
        async move { arguments.0.serve_connection(relay, client, &arguments.1).await }
    };
    accept(socket, arguments.1.slots.clone(), |error| relay.warn(error), serve).await;
}

async fn accept_kafka(socket: Arc<TcpListener>, port: KafkaPort, arguments: Arc<(BoundPort, HttpArguments)>) {
    let serve = |client| {
        let (port, arguments) = (port.clone(), Arc::clone(&arguments));
        async move { arguments.0.serve_kafka(&port, client, &arguments.1).await }
    };
    accept(socket, arguments.1.slots.clone(), |error| port.warn(error), serve).await;
}

/// The actor that serves one port for syslog, GELF, JSON lines, Fluent forward or Kafka.
#[derive(Debug)]
pub struct PortListener {
    /// Dropping this sender stops the task that serves the socket.
    stop_sender: Option<oneshot::Sender<()>>,
}

impl Actor for PortListener {
    type Message = NoMessage;
    type Arguments = (BoundPort, HttpArguments, KafkaHandle);

    async fn pre_start(
        myself: &SelfRef<NoMessage>,
        (port, server, kafka): Self::Arguments,
    ) -> Result<Self, ActorError> {
        myself.detail("address", port.settings.address);
        let ((stop_sender, stop_receiver), threads) = (oneshot::channel(), server.listening.threads.clone());
        match port.socket.clone() {
            PortSocket::Http(_) => return Err("the HTTP listener serves this port".into()),
            PortSocket::Stream(framing, socket) => {
                let heartbeats = port.heartbeats.serve(framing, &socket);
                let accepting = accept_senders(
                    socket,
                    port.relay(framing, server.service.ingest_handler()),
                    Arc::new((port, server)),
                );
                let accepting = futures_util::future::join(accepting, heartbeats);
                myself.spawn_on(threads.ingest(), async {
                    drop(futures_util::future::select(Box::pin(accepting), stop_receiver).await)
                })
            }
            PortSocket::Kafka(socket) => {
                let kafka = KafkaPort::new(kafka, server.service.clone(), port.settings.clone());
                let accepting = Box::pin(accept_kafka(socket, kafka, Arc::new((port, server))));
                myself.spawn_on(threads.ingest(), async {
                    drop(futures_util::future::select(accepting, stop_receiver).await)
                })
            }
            PortSocket::Datagrams(framing, socket) => {
                let relay = port.relay(framing, server.service.ingest_handler());
                myself.spawn_on(threads.ingest(), async move {
                    // Count the UDP task as an accepted connection, so that a stopping node waits for it to store its queued datagrams.
                    let _accepted = server.slots.accept().await;
                    datagrams::serve(&relay, &socket, async { drop(stop_receiver.await) }).await;
                })
            }
        };
        Ok(Self { stop_sender: Some(stop_sender) })
    }

    async fn post_stop(&mut self, _: &SelfRef<NoMessage>) -> Result<(), ActorError> {
        // Stop the socket task now, because the actor's state is dropped only later, by its supervisor. At shutdown, the HTTP listener
        // waits for the tasks of all listeners.
        self.stop_sender = None;
        Ok(())
    }

    async fn handle(&mut self, _: &SelfRef<NoMessage>, message: NoMessage) -> Result<(), ActorError> {
        match message {}
    }
}
