//! The active streams of a shard, used to enforce each tenant's stream limit.
//!
//! In a snapshot, entries are sorted by tenant and labels. Each is the little-endian u64 shard time of the stream's last record in
//! milliseconds, followed by the stream as `millpond_base::record::Stream` encodes it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millpond_base::label::Labels;
use millpond_base::limits::{SNAPSHOT_VALUE_BYTES_MAX, TENANTS_PER_SHARD_MAX};
use millpond_block::rows::Stream;

use super::{ShardError, ShardOptions};

#[derive(Clone, Debug, Default)]
pub(super) struct ActiveStreams {
    tenants: BTreeMap<Arc<str>, BTreeMap<Labels, u64>>,
}

impl ActiveStreams {
    /// Marks these streams of one tenant as active. Returns false and marks none if that would exceed a limit. Streams that were idle for
    /// `stream_ttl` are evicted only when a limit is reached.
    pub(super) fn admit(&mut self, streams: &[Stream], time: u64, options: &ShardOptions) -> bool {
        let Some(tenant) = streams.first().map(|stream| &stream.tenant) else { return true };
        if !self.tenants.contains_key(tenant) && self.tenants.len() >= TENANTS_PER_SHARD_MAX {
            self.tenants.retain(|_, known| {
                evict_idle(known, time, options);
                !known.is_empty()
            });
            if self.tenants.len() >= TENANTS_PER_SHARD_MAX {
                return false;
            }
        }
        let mut none = BTreeMap::new();
        let known = self.tenants.get_mut(tenant).unwrap_or(&mut none);
        let fits = |known: &BTreeMap<Labels, u64>| {
            let new = streams.iter().filter(|stream| !known.contains_key(&stream.labels)).count();
            known.len() + new <= options.streams_per_tenant
        };
        if !fits(known) {
            evict_idle(known, time, options);
            if !fits(known) {
                return false;
            }
        }
        let known = self.tenants.entry(tenant.clone()).or_default();
        for stream in streams {
            match known.get_mut(&stream.labels) {
                Some(seen) => *seen = time,
                None => {
                    known.insert(stream.labels.clone(), time);
                }
            }
        }
        true
    }

    /// Marks as many of these streams active as the tenant's limit allows: all known streams, and new ones up to the limit. Returns which
    /// were accepted. Used after `admit` refused the whole set.
    pub(super) fn admit_each(&mut self, streams: &[Stream], time: u64, options: &ShardOptions) -> Vec<bool> {
        let admit = |stream: &Stream| {
            let Some(known) = self.tenants.get_mut(&stream.tenant) else { return false };
            if let Some(seen) = known.get_mut(&stream.labels) {
                *seen = time;
                return true;
            }
            let fits = known.len() < options.streams_per_tenant;
            if fits {
                known.insert(stream.labels.clone(), time);
            }
            fits
        };
        streams.iter().map(admit).collect()
    }

    pub(super) fn has_all(&self, streams: &[Stream]) -> bool {
        streams
            .iter()
            .all(|stream| self.tenants.get(&stream.tenant).is_some_and(|known| known.contains_key(&stream.labels)))
    }

    /// Returns copies of `streams` that point to the active streams' label sets, so that many in-memory batches store each set only once.
    pub(super) fn share_labels(&self, streams: &[Stream]) -> Vec<Stream> {
        let known = |stream: &Stream| {
            let (tenant, of_tenant) = self.tenants.get_key_value(&stream.tenant)?;
            let (labels, _) = of_tenant.get_key_value(&stream.labels)?;
            Some(Stream { tenant: tenant.clone(), labels: labels.clone() })
        };
        streams.iter().map(|stream| known(stream).unwrap_or_else(|| stream.clone())).collect()
    }

    /// Forgets the streams of a tenant, whose labels may be part of deleted records. They become active again with their next record.
    pub(super) fn forget(&mut self, tenant: &str) {
        self.tenants.remove(tenant);
    }

    pub(super) fn encode(&self) -> Vec<Bytes> {
        let mut pieces = Vec::new();
        let (mut piece, mut entry) = (Vec::new(), Vec::new());
        for (tenant, known) in &self.tenants {
            for (labels, seen) in known {
                entry.clear();
                entry.extend_from_slice(&seen.to_le_bytes());
                Stream { tenant: tenant.clone(), labels: labels.clone() }.encode_to(&mut entry);
                if !piece.is_empty() && piece.len() + entry.len() > SNAPSHOT_VALUE_BYTES_MAX {
                    pieces.push(Bytes::from(std::mem::take(&mut piece)));
                }
                piece.extend_from_slice(&entry);
            }
        }
        if !piece.is_empty() {
            pieces.push(piece.into());
        }
        pieces
    }

    pub(super) fn decode(pieces: &[Bytes]) -> Result<Self, ShardError> {
        let malformed = || ShardError::Snapshot { part: "streams" };
        let mut streams = Self::default();
        for piece in pieces {
            let mut rest: &[u8] = piece;
            while !rest.is_empty() {
                let (seen, after) = rest.split_first_chunk::<8>().ok_or_else(malformed)?;
                rest = after;
                let stream = Stream::decode_from(&mut rest).ok_or_else(malformed)?;
                let known = streams.tenants.entry(stream.tenant).or_default();
                known.insert(stream.labels, u64::from_le_bytes(*seen));
            }
        }
        Ok(streams)
    }
}

fn evict_idle(known: &mut BTreeMap<Labels, u64>, time: u64, options: &ShardOptions) {
    known.retain(|_, seen| *seen >= time.saturating_sub(options.stream_ttl));
}
