//! Checks the stored offsets of one group, and each response at the moment when the coordinator sends it.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use millpond_core::cluster::Catalogue;
use millpond_core::kafka::api::groups::{CommittedOffset, GroupRequest, GroupResponse};
use millpond_core::kafka::error::ErrorCode;
use millpond_core::kafka::groups::{GroupId, GroupOffsets};

use super::consumer::{PARTITIONS, TOPIC};

pub(super) struct GroupLedger {
    pub(super) id: GroupId,
    stored: BTreeMap<i32, CommittedOffset>,
    /// What was stored when each unanswered read arrived, by request number.
    reads: BTreeMap<u64, BTreeMap<i32, CommittedOffset>>,
    /// For each term, the member that was given a partition in a generation.
    owners: BTreeMap<u64, BTreeMap<(i32, u8), String>>,
}

impl GroupLedger {
    pub(super) fn new(id: GroupId) -> Self {
        Self { id, stored: BTreeMap::new(), reads: BTreeMap::new(), owners: BTreeMap::new() }
    }

    pub(super) fn stored(&self, partition: i32) -> i64 {
        self.stored.get(&partition).map_or(0, |offset| offset.0)
    }

    pub(super) fn read_stored(&mut self, catalogue: &Catalogue) -> Result<()> {
        let stored = catalogue.get::<GroupOffsets>(&self.id.object_name())?;
        let stored = stored.and_then(|mut stored| stored.value.topics.remove(TOPIC)).unwrap_or_default();
        let before = PARTITIONS.map(|partition| self.stored(partition)).collect::<Vec<_>>();
        self.stored = stored;
        for (partition, before) in PARTITIONS.zip(before) {
            let now = self.stored(partition);
            ensure!(now >= before, "the stored offset of partition {partition} went back from {before} to {now}");
        }
        Ok(())
    }

    /// A group without members may start again at the first generation.
    pub(super) fn forget_generations(&mut self, term: u64) {
        self.owners.remove(&term);
    }

    pub(super) fn note_request(&mut self, number: u64, request: &GroupRequest) {
        if matches!(request, GroupRequest::ReadOffsets(_)) {
            self.reads.insert(number, self.stored.clone());
        }
    }

    /// Returns the situation to count, if any.
    pub(super) fn check(
        &mut self,
        term: u64,
        number: u64,
        request: &GroupRequest,
        response: &GroupResponse,
    ) -> Result<Option<&'static str>> {
        let at_arrival = self.reads.remove(&number).unwrap_or_default();
        match (request, response, response.error()) {
            (GroupRequest::Sync(caller, _), GroupResponse::Sync(Ok(partitions)), _) => {
                let (generation, member) = (caller.generation, &caller.member.id);
                for partition in partitions {
                    let owners = self.owners.entry(term).or_default();
                    let owner = owners.entry((generation, *partition)).or_insert_with(|| member.clone());
                    ensure!(
                        owner == member,
                        "generation {generation} gave partition {partition} to {owner} and {member}"
                    );
                }
                Ok(None)
            }
            (GroupRequest::Commit(_, topics), _, ErrorCode::None) => {
                for (partition, CommittedOffset(offset, _)) in topics.iter().flat_map(|(_, partitions)| partitions) {
                    let stored = self.stored(*partition);
                    ensure!(
                        stored >= *offset,
                        "offset {offset} is acknowledged, but partition {partition} has {stored}"
                    );
                }
                Ok(Some("commit acknowledged"))
            }
            (_, GroupResponse::Offsets(_, topics), ErrorCode::None) => {
                for (partition, read) in topics.iter().flat_map(|(_, partitions)| partitions) {
                    let read = read.as_ref().map_or(0, |offset| offset.0);
                    let stored = at_arrival.get(partition).map_or(0, |offset| offset.0)..=self.stored(*partition);
                    ensure!(stored.contains(&read), "offset {read} was read, but partition {partition} had {stored:?}");
                }
                Ok(None)
            }
            (GroupRequest::Commit(..), _, ErrorCode::IllegalGeneration | ErrorCode::UnknownMemberId) => {
                Ok(Some("stale commit refused"))
            }
            (_, _, ErrorCode::FencedInstanceId) => Ok(Some("static member fenced")),
            _ => Ok(None),
        }
    }
}
