//! Rule groups and the evaluator's checkpoint as objects of the catalogue.
//!
//! Groups and states are MessagePack with field names, compressed with zstd, because their texts and labels repeat. Their names start with
//! a hash of the tenant, so a tenant's objects can be listed without decoding others.

use std::collections::BTreeMap;
use std::io::Read as _;

use millpond_base::limits;
use millpond_base::matcher::Matcher;
use millpond_cluster::{Catalogue, CatalogueValue, Owner, QuotaKind, UndecodableObject};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use crate::lineage::{Handover, Lineage};
use crate::query_offset::Queried;
use crate::silence::Silence;
use crate::spec::{GroupSpec, RuleSpec};

const COMPRESSION_LEVEL: i32 = 3;

/// A group with its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnedGroup {
    pub tenant: String,
    pub namespace: String,
    pub author: String,
    /// The author's stream selector. The rules read no other streams.
    pub selector: Vec<Matcher>,
    pub spec: GroupSpec,
}

/// Where a rule began. It is kept while the rule is edited.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleOrigin {
    /// The name of the rule's state in the catalogue. It is never reused.
    pub id: String,
    /// The rule is not evaluated for earlier times, except in the place of a predecessor.
    pub since: i64,
    /// For a match rule, the end of each shard when it was stored, or when its predecessor was removed. It alerts on the records from there on.
    pub offsets: Option<Vec<u64>>,
    /// The last silence, which may have ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence: Option<Silence>,
    /// For a match rule, the end of each shard when that began. It does not silence earlier records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silence_offsets: Vec<u64>,
    /// The id under which an earlier rule has stored this one's metric. Sharing it keeps both from storing the same time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub samples_id: Option<String>,
    /// The `query_offset` with which that id began, if it has changed since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_offset: Option<i64>,
    /// What holds until the state of a metric rule says otherwise, if the rule or a predecessor had another `query_offset`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queried: Option<Queried>,
    /// Set if the rule has predecessors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited: Option<Lineage>,
    /// A hash of the id of the one whose place it has taken, so that no third rule makes up for the same time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeds: Option<u64>,
    /// Those of the rules that it stands for once they are deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
}

impl RuleOrigin {
    fn new(id: String, since: i64, offsets: Option<Vec<u64>>, silence: Option<Silence>) -> Self {
        Self { id, since, offsets, silence, ..Self::default() }
    }

    pub fn samples_id(&self) -> &str {
        self.samples_id.as_ref().unwrap_or(&self.id)
    }

    pub fn lineage(&self) -> Lineage {
        self.inherited.unwrap_or(Lineage { since: self.since, first: self.since })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredGroup {
    pub group: OwnedGroup,
    /// One for each rule.
    pub origins: Vec<RuleOrigin>,
}

/// Records that every metric rule has been evaluated through this time. A rule's own state changes only with its alerts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    pub through: i64,
}

impl Checkpoint {
    pub const NAME: &str = "evaluator";
    /// The name of the one which records that their samples have been sent.
    pub const OF_REMOTE_WRITE: &str = "remote-write";

    /// Returns one of the two, which is at time 0 until it is first stored.
    pub fn stored(catalogue: &Catalogue, name: &str) -> Result<Self, UndecodableObject> {
        Ok(catalogue.get(name)?.map_or(Self { through: 0 }, |stored| stored.value))
    }

    /// Returns the time after which a rule goes on. Its samples begin `query_offset` before it, and the checkpoint may not have accounted
    /// for a new one.
    pub fn resume(self, origin: &RuleOrigin, query_offset: i64) -> i64 {
        let first = origin.lineage().first - query_offset;
        if origin.since + query_offset >= self.through { first } else { self.through }
    }
}

impl CatalogueValue for Checkpoint {
    const KIND: &'static str = "rule-checkpoint";
}

/// Tells the next evaluator when writes were last accepted, and for which outages rules were still waiting then.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Heartbeat {
    pub at: i64,
    /// The start and the end of each.
    pub outages: Vec<(i64, i64)>,
}

impl CatalogueValue for Heartbeat {
    const KIND: &'static str = "rule-heartbeat";
}

impl CatalogueValue for StoredGroup {
    const KIND: &'static str = QuotaKind::RuleGroup.as_str();

    fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        decompress(bytes)
    }
}

pub(crate) fn serialize(value: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec_named(value).expect("serializing plain data cannot fail")
}

fn compress(raw: &[u8]) -> Vec<u8> {
    zstd::bulk::compress(raw, COMPRESSION_LEVEL).expect("compressing in memory cannot fail")
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    compress(&serialize(value))
}

pub(crate) fn decompress<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let mut raw = Vec::new();
    let decoder = zstd::Decoder::with_buffer(bytes).map_err(|error| error.to_string())?;
    decoder.take(limits::RULE_OBJECT_RAW_BYTES_MAX as u64).read_to_end(&mut raw).map_err(|error| error.to_string())?;
    rmp_serde::from_slice(&raw).map_err(|error| error.to_string())
}

/// Returns true if the catalogue accepts a group or state, and every node can decode it.
pub fn fits(value: &impl Serialize) -> bool {
    fits_in(value, limits::CATALOGUE_OBJECT_BYTES_RAISED_MAX)
}

pub(crate) fn fits_in(value: &impl Serialize, max: usize) -> bool {
    let raw = serialize(value);
    raw.len() <= max / 2 || raw.len() <= limits::RULE_OBJECT_RAW_BYTES_MAX && compress(&raw).len() <= max
}

/// Returns the start of the names of a tenant's groups and states.
pub fn tenant_prefix(tenant: &str) -> String {
    Owner::of(tenant).to_string()
}

/// Returns the name of a group in the catalogue.
pub fn group_key(tenant: &str, namespace: &str, group: &str) -> String {
    format!("{}{:032x}", tenant_prefix(tenant), xxh3_128(&serialize(&(tenant, namespace, group))))
}

impl OwnedGroup {
    pub fn key(&self) -> String {
        group_key(&self.tenant, &self.namespace, &self.spec.name)
    }

    /// Returns the id of the rule at this index, if it is added `now`.
    fn rule_id(&self, at: usize, now: i64) -> String {
        let hash = xxh3_64(&serialize(&(self.key(), at, &self.spec.rules[at].name, now)));
        format!("{}{hash:016x}", tenant_prefix(&self.tenant))
    }
}

impl StoredGroup {
    /// Prepares a group that replaces `old`. `offsets` has the shards' ends for each match rule, and `None` for every other rule.
    ///
    /// As in Prometheus, a rule keeps its alerts if its name and labels are unchanged. A match rule keeps its position as long as its name
    /// is unchanged; see also [`Self::renew_edited`]. With another selector all rules begin anew, because other callers see their alerts.
    pub fn new(group: OwnedGroup, old: Option<&Self>, now: i64, offsets: Vec<Option<Vec<u64>>>) -> Self {
        let old = old.filter(|old| old.group.selector == group.selector);
        let mut earlier: Vec<(&RuleSpec, &RuleOrigin)> =
            old.into_iter().flat_map(|old| old.group.spec.rules.iter().zip(&old.origins)).collect();
        // A user silences a name.
        let silences = Vec::from_iter(earlier.iter().filter_map(|(rule, origin)| Some((&rule.name, origin.silence?))));
        let rules = || group.spec.rules.iter().zip(&offsets);
        let mut kept = vec![None; offsets.len()];
        // Several rules may have one name, so the closest pairs come first.
        for (same_labels, same_query) in [(true, true), (false, true), (true, false), (false, false)] {
            let unpaired = rules().zip(&mut kept).filter(|(_, kept)| kept.is_none());
            for ((rule, offsets), kept) in unpaired.filter(|((_, offsets), _)| same_labels || offsets.is_some()) {
                let is_same = |(old, origin): &(&RuleSpec, &RuleOrigin)| {
                    (&old.name, old.is_recording, origin.offsets.is_some())
                        == (&rule.name, rule.is_recording, offsets.is_some())
                        && (!same_labels || old.labels == rule.labels)
                        && (!same_query || old.compact_query().eq(rule.compact_query()))
                };
                *kept = earlier.iter().position(is_same).map(|at| earlier.remove(at).1.clone());
            }
        }
        let origins = rules().zip(kept).enumerate().map(|(at, ((rule, offsets), kept))| {
            kept.unwrap_or_else(|| {
                let silence = silences.iter().find(|(name, _)| **name == rule.name).map(|(_, silence)| *silence);
                RuleOrigin::new(group.rule_id(at, now), now, offsets.clone(), silence)
            })
        });
        Self { origins: origins.collect(), group }
    }

    /// Turns each match rule whose query differs from that in `old` into a new one, without offsets yet. The old one then ends like a
    /// deleted rule, so every record meets the query that was in force when it arrived.
    pub fn renew_edited(&mut self, old: &Self, now: i64) {
        let earlier = BTreeMap::from_iter(old.origins.iter().map(|origin| &origin.id).zip(&old.group.spec.rules));
        for (at, (rule, origin)) in self.group.spec.rules.iter().zip(&mut self.origins).enumerate() {
            let is_edited = |old: &&RuleSpec| (&old.query, old.is_search) != (&rule.query, rule.is_search);
            if origin.offsets.is_some() && earlier.get(&origin.id).is_some_and(is_edited) {
                *origin = RuleOrigin::new(self.group.rule_id(at, now), now, Some(Vec::new()), origin.silence);
            }
        }
    }

    /// Returns each match rule that `new` lacks, in a group of its own.
    pub fn ended_by<'a>(&'a self, new: Option<&'a Self>) -> impl Iterator<Item = Self> + 'a {
        let mut empty = self.group.clone();
        empty.spec.rules.clear();
        let rules = self.group.spec.rules.iter().zip(&self.origins).filter(|(_, origin)| origin.offsets.is_some());
        rules.filter(move |(_, origin)| new.is_none_or(|new| !new.has_rule(&origin.id))).map(move |(rule, origin)| {
            let mut group = empty.clone();
            group.spec.rules.push(rule.clone());
            Self { group, origins: vec![origin.clone()] }
        })
    }
}
