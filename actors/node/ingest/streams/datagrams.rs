//! Receives syslog and GELF over UDP, while earlier datagrams are being stored. UDP has no backpressure, so a datagram that does not fit in
//! the queue is dropped and counted.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures_util::future::{Fuse, FusedFuture as _};
use futures_util::{FutureExt as _, StreamExt as _, stream};
use millpond_core::limits;
use millpond_core::protocol::{GelfReassembler, MessageFraming, syslog};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep};

use super::relay::{IngestRelay, ResendPolicy};
use crate::context::memory::MemoryReservation;

/// The bytes of memory reserved for each queued UDP message in addition to its length.
const OVERHEAD: usize = 64;
/// The maximum number of senders whose batches are stored concurrently.
const SENDERS_AT_ONCE: usize = 256;

/// Messages waiting to be stored, by sender.
struct DatagramQueue {
    messages: BTreeMap<IpAddr, Vec<Vec<u8>>>,
    charge: MemoryReservation,
}

impl DatagramQueue {
    fn new(relay: &IngestRelay) -> Self {
        Self { messages: BTreeMap::new(), charge: relay.ingest.admission.empty_reservation() }
    }

    fn add(&mut self, relay: &IngestRelay, from: IpAddr, message: Vec<u8>) {
        if self.charge.bytes() < limits::DATAGRAMS_WAITING_BYTES as u64
            && self.charge.grow((message.len() + OVERHEAD) as u64)
        {
            return self.messages.entry(from).or_default().push(message);
        }
        relay.ingest.metrics.refused(relay.protocol(), "datagram_dropped", 1);
        relay.warn(&"datagrams arrive faster than they can be stored: use TCP");
    }

    async fn store(self, relay: &IngestRelay) {
        let of_sender = |(from, messages): (IpAddr, Vec<Vec<u8>>)| async move {
            let relay = relay.with_host(from);
            for batch in messages.chunks(limits::STREAM_BATCH_MESSAGES) {
                // Any error has already been counted and logged, and it cannot be reported to a UDP sender.
                drop(relay.store(batch.concat().into(), batch.len(), ResendPolicy::Never).await);
            }
        };
        stream::iter(self.messages).for_each_concurrent(SENDERS_AT_ONCE, of_sender).await;
    }
}

/// Stores datagrams until `closing` completes, then stores those that are still queued.
pub(crate) async fn serve(relay: &IngestRelay, socket: &UdpSocket, closing: impl Future<Output = ()>) {
    let (mut datagram, mut chunks, began) =
        (vec![0; limits::DATAGRAM_BYTES_MAX], GelfReassembler::default(), Instant::now());
    let (mut waiting, mut storing, mut closing) =
        (DatagramQueue::new(relay), std::pin::pin!(Fuse::terminated()), std::pin::pin!(closing));
    loop {
        if storing.is_terminated() && !waiting.messages.is_empty() {
            storing.set(std::mem::replace(&mut waiting, DatagramQueue::new(relay)).store(relay).fuse());
        }
        let received = tokio::select! {
            () = &mut storing => continue,
            () = &mut closing => break,
            received = socket.recv_from(&mut datagram) => received,
        };
        let Ok((bytes, from)) = received.inspect_err(|error| relay.warn(error)) else {
            sleep(limits::ACCEPT_RETRY).await;
            continue;
        };
        let message = match &datagram[..bytes] {
            [] => Ok(None),
            datagram if relay.framing == MessageFraming::Gelf => chunks.take(began.elapsed(), from.ip(), datagram),
            datagram => Ok(Some(syslog::framed(datagram))),
        };
        if let Ok(Some(message)) = message.map_err(|error| relay.with_host(from.ip()).record_failure(error.into())) {
            waiting.add(relay, from.ip(), message);
        }
        if let lost @ 1.. = chunks.lost() {
            relay.ingest.metrics.refused(relay.protocol(), "chunks_missing", lost);
            relay.warn(&"chunks of a GELF message did not arrive in time: use TCP");
        }
    }
    if !storing.is_terminated() {
        storing.await;
    }
    waiting.store(relay).await;
}
