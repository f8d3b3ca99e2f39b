//! Open TLS connections, which are closed if the peer's certificate is revoked or its CA is removed.
//!
//! Every protocol reads and writes through a [`TlsSession`], so none of them has to know about revocation.

use std::io;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::Context;

use futures_util::task::AtomicWaker;
use rustls::Error;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::TlsStream;

use super::LoadedTlsConfig;
use crate::runtime::supervision::lock_unpoisoned;

/// The certificate chain that a peer presented, and whether it is still trusted.
#[derive(Debug)]
pub(super) struct PeerCertificates {
    chain: Vec<CertificateDer<'static>>,
    /// The server name for an outgoing connection. `None` for an incoming one.
    dialled: Option<ServerName<'static>>,
    /// The handshake time. The chain is re-verified as of this time, because otherwise renewing one node's certificate would disconnect it
    /// from peers whose certificates have since expired.
    since: UnixTime,
    refused: OnceLock<Error>,
    /// Wakes a blocked read if the peer is no longer trusted. Writes have their own waker, because they may wait in another task.
    reader: AtomicWaker,
    writer: AtomicWaker,
}

impl PeerCertificates {
    /// Re-verifies the peer's certificate chain and closes the connection if it is no longer trusted. Returns true if this call closed it.
    pub(super) fn reverify(&self, material: &LoadedTlsConfig) -> bool {
        let Some((end, intermediates)) = self.chain.split_first() else { return false };
        let verified = match &self.dialled {
            Some(name) => {
                material.server_verifier.verify_server_cert(end, intermediates, name, &[], self.since).map(drop)
            }
            None => material.client_verifier.verify_client_cert(end, intermediates, self.since).map(drop),
        };
        let Err(why) = verified else { return false };
        let ended = self.refused.set(why).is_ok();
        self.reader.wake();
        self.writer.wake();
        ended
    }

    fn check(&self, waker: &AtomicWaker, cx: &Context<'_>) -> io::Result<()> {
        waker.register(cx.waker());
        self.refused.get().map_or(Ok(()), |why| Err(io::Error::new(io::ErrorKind::PermissionDenied, why.clone())))
    }
}

/// The peers of all open connections that presented a certificate.
#[derive(Debug, Default)]
pub(super) struct TlsPeerRegistry(Mutex<Vec<Weak<PeerCertificates>>>);

impl TlsPeerRegistry {
    pub(super) fn add(&self, peer: &Arc<PeerCertificates>) {
        let mut peers = lock_unpoisoned(&self.0);
        // Prune closed connections before growing the list, so its size stays proportional to the open ones.
        if peers.len() == peers.capacity() {
            peers.retain(|peer| peer.strong_count() > 0);
            let open = peers.len();
            peers.reserve(open);
        }
        peers.push(Arc::downgrade(peer));
    }

    /// Closes the connections whose peers the reloaded TLS configuration no longer trusts, and returns their number.
    pub(super) fn reverify(&self, material: &LoadedTlsConfig) -> usize {
        let open: Vec<Arc<PeerCertificates>> = lock_unpoisoned(&self.0).iter().filter_map(Weak::upgrade).collect();
        open.iter().filter(|peer| peer.reverify(material)).count()
    }
}

/// A TLS connection after its handshake. Reads and writes fail once its peer is no longer trusted.
#[derive(Debug)]
pub struct TlsSession<S> {
    stream: TlsStream<S>,
    /// `None` if the peer presented no certificate.
    pub(super) peer: Option<Arc<PeerCertificates>>,
}

impl<S> TlsSession<S> {
    pub(super) fn new(stream: TlsStream<S>, dialled: Option<ServerName<'static>>) -> Self {
        let peer = stream.get_ref().1.peer_certificates().map(|chain| {
            let (refused, reader, writer) = Default::default();
            Arc::new(PeerCertificates {
                chain: chain.to_vec(),
                dialled,
                since: UnixTime::now(),
                refused,
                reader,
                writer,
            })
        });
        Self { stream, peer }
    }

    pub(super) fn stream(&self) -> &TlsStream<S> {
        &self.stream
    }

    /// Returns the stream for a read, unless the peer is no longer trusted.
    pub(super) fn reader(&mut self, cx: &Context<'_>) -> io::Result<&mut TlsStream<S>> {
        self.peer.as_ref().map_or(Ok(()), |peer| peer.check(&peer.reader, cx))?;
        Ok(&mut self.stream)
    }

    /// Like [`Self::reader`], for a write.
    pub(super) fn writer(&mut self, cx: &Context<'_>) -> io::Result<&mut TlsStream<S>> {
        self.peer.as_ref().map_or(Ok(()), |peer| peer.check(&peer.writer, cx))?;
        Ok(&mut self.stream)
    }
}
