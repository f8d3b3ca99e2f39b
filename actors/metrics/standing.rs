//! What stands somewhere and is read when somebody scrapes: mailboxes, roles, links, memory, the disk.

use std::fmt;

use millpond_api::tree::ActorState;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;

use super::Labels;
use crate::supervision::{ActorRecord, TreeHandle};

/// A shard as this node sees it, read at a scrape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardGauges {
    /// The shard: `0`, or `metadata`.
    pub shard: String,
    /// `leader`, `follower`, `learner`, `candidate`.
    pub role: String,
    /// Its term.
    pub term: u64,
    /// Raw bytes that are in no sealed segment yet.
    pub head_bytes: u64,
    /// Entries committed and not applied yet.
    pub unapplied: u64,
    /// Replicas that are as far as its leader, if that is here, itself included; and how many there should be.
    pub replicas: Option<(u64, u64)>,
    /// Entries by which the last of its followers is behind, if its leader is here.
    pub behind: Option<u64>,
}

/// A link to another node, read at a scrape.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerGauges {
    /// The node's number.
    pub peer: String,
    /// Whether it is connected and not suspected.
    pub up: bool,
    /// Bulk bytes that may still be sent.
    pub credit_bytes: u64,
    /// Bulk bytes that wait.
    pub queued_bytes: u64,
    /// Messages dropped since the node started.
    pub dropped: u64,
}

/// One part of the memory plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryGauges {
    /// What it is for.
    pub by: &'static str,
    /// The bytes that it may take.
    pub planned: u64,
    /// The bytes that it takes.
    pub used: u64,
}

/// What stands somewhere and is read at a scrape.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The shards with a replica here.
    pub shards: Vec<ShardGauges>,
    /// The other nodes.
    pub peers: Vec<PeerGauges>,
    /// The parts of the memory plan.
    pub memory: Vec<MemoryGauges>,
    /// Bytes that can still be written; `None` where it is unknown.
    pub disk_free_bytes: Option<u64>,
    /// Those and what is written already; `None` where it is unknown.
    pub disk_total_bytes: Option<u64>,
    /// Whether the disk is filled beyond the mark at which an operator should act.
    pub disk_warning: bool,
    /// Whether ingest is refused because the disk is full, or nearly.
    pub disk_full: bool,
    /// Shards of the cluster without a leader that this node knows.
    pub leaderless: u64,
    /// Seconds by which the clock of this node is off those of the other nodes.
    pub clock_offset: u64,
    /// Whether the node serves its shards.
    pub ready: bool,
}

/// Reads what stands somewhere, at a scrape.
pub trait Survey: Send + Sync + 'static {
    /// The standing of this moment. It must not block.
    fn survey(&self) -> Standing;
}

impl<F: Fn() -> Standing + Send + Sync + 'static> Survey for F {
    fn survey(&self) -> Standing {
        self()
    }
}

type Sample<const N: usize> = (Labels<N>, u64);

/// One metric with all its samples, read at a scrape.
fn write<const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help, kind): (&str, &str, MetricType),
    samples: impl IntoIterator<Item = Sample<N>>,
) -> fmt::Result {
    let mut metric = encoder.encode_descriptor(name, help, None, kind)?;
    for (labels, value) in samples {
        let sample = metric.encode_family(&labels)?;
        match kind {
            MetricType::Counter => ConstCounter::new(value).encode(sample)?,
            MetricType::Gauge | MetricType::Histogram | MetricType::Info | MetricType::Unknown => {
                ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)).encode(sample)?;
            }
        }
    }
    Ok(())
}

/// One gauge without labels, read at a scrape.
fn write_one(encoder: &mut DescriptorEncoder<'_>, name: &str, help: &str, value: u64) -> fmt::Result {
    let gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX)).encode(gauge)
}

#[derive(Debug)]
pub(super) struct Actors(pub(super) TreeHandle);

impl Collector for Actors {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let records = self.0.records();
        let each = |value: fn(&ActorRecord) -> u64| {
            records.iter().map(move |record| ([("actor", record.name().to_string())], value(record)))
        };
        let gauge = MetricType::Gauge;
        write(
            &mut encoder,
            ("actor_mailbox", "Messages that wait for an actor", gauge),
            each(|record| record.depth()),
        )?;
        let running = each(|record| u64::from(record.state() == ActorState::Running));
        write(&mut encoder, ("actor_running", "1 where an actor takes messages", gauge), running)?;
        let counter = MetricType::Counter;
        write(
            &mut encoder,
            ("actor_restarts", "How often an actor was started again", counter),
            each(|r| r.restarts()),
        )?;
        write(&mut encoder, ("actor_messages", "Messages that an actor handled", counter), each(|r| r.handled()))
    }
}

pub(super) struct Standings(pub(super) Box<dyn Survey>);

impl fmt::Debug for Standings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Standings")
    }
}

impl Collector for Standings {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let standing = self.0.survey();
        let Standing { shards, peers, memory, .. } = &standing;
        let (to, gauge, counter) = (&mut encoder, MetricType::Gauge, MetricType::Counter);
        let of = |shard: &ShardGauges| ("shard", shard.shard.clone());
        let roles = shards.iter().map(|shard| ([of(shard), ("role", shard.role.clone())], 1));
        write(to, ("shard_role", "The role of this node's replica of a shard", gauge), roles)?;
        write(to, ("shard_term", "The term of a shard", gauge), shards.iter().map(|s| ([of(s)], s.term)))?;
        write(
            to,
            ("head_bytes", "Raw bytes in no sealed segment yet", gauge),
            shards.iter().map(|s| ([of(s)], s.head_bytes)),
        )?;
        let unapplied = shards.iter().map(|shard| ([of(shard)], shard.unapplied));
        write(to, ("shard_unapplied_entries", "Entries committed and not applied yet", gauge), unapplied)?;
        let under = shards.iter().filter(|shard| shard.replicas.is_some_and(|(heard, wanted)| heard < wanted)).count();
        write_one(to, "under_replicated_shards", "Shards led here with a replica gone or behind", under as u64)?;
        write_one(to, "leaderless_shards", "Shards without a leader that this node knows", standing.leaderless)?;
        let behind = shards.iter().filter_map(|shard| Some(([of(shard)], shard.behind?)));
        write(to, ("follower_lag_entries", "Entries that the last follower of a shard led here lacks", gauge), behind)?;
        let of = |peer: &PeerGauges| [("peer", peer.peer.clone())];
        write(
            to,
            ("link_up", "1 where a peer is connected and not suspected", gauge),
            peers.iter().map(|p| (of(p), p.up.into())),
        )?;
        let credits = peers.iter().map(|peer| (of(peer), peer.credit_bytes));
        write(to, ("link_credit_bytes", "Bulk bytes that may still be sent to a peer", gauge), credits)?;
        let queued = peers.iter().map(|peer| (of(peer), peer.queued_bytes));
        write(to, ("link_queued_bytes", "Bulk bytes that wait for a peer", gauge), queued)?;
        write(
            to,
            ("link_dropped_messages", "Messages to a peer dropped", counter),
            peers.iter().map(|p| (of(p), p.dropped)),
        )?;
        let of = |part: &MemoryGauges| [("by", part.by.to_owned())];
        let planned = memory.iter().map(|part| (of(part), part.planned));
        write(to, ("memory_planned_bytes", "Bytes that a part of the node may take", gauge), planned)?;
        let used = memory.iter().map(|part| (of(part), part.used));
        write(to, ("memory_used_bytes", "Bytes that it takes", gauge), used)?;
        if let Some(free) = standing.disk_free_bytes {
            write_one(to, "disk_free_bytes", "Bytes that can still be written", free)?;
        }
        if let Some(total) = standing.disk_total_bytes {
            write_one(to, "disk_total_bytes", "Bytes of the disk, used and free", total)?;
        }
        let warning = standing.disk_warning.into();
        write_one(to, "disk_warning", "1 where the disk is filled beyond its warning mark", warning)?;
        write_one(to, "disk_full", "1 where ingest is refused for a full disk", standing.disk_full.into())?;
        let offset = standing.clock_offset;
        write_one(to, "clock_offset_seconds", "How far the clock is off those of the other nodes", offset)?;
        write_one(to, "ready", "1 where the node serves its shards", standing.ready.into())
    }
}
