//! Fuzzes the messages between nodes.
//!
//! Every message that decodes must round-trip. A link must stay within its limits for any frames. Any decodable shard request, partial
//! result, handshake or cluster command must be processed without a panic.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use millpond_actors::context::messages::append::AppendOutcome;
use millpond_actors::context::state::{NodeAnnouncement, TenantAdmittedBytes};
use millpond_actors::metadata::HandshakeState;
use millpond_actors::metadata::placer::report::NodeReport;
use millpond_core::backup::wire::{SealRequest, SealResponse};
use millpond_core::cluster::{
    BuildVersions, ClusterCommand, ClusterFormation, ClusterMember, ClusterState, FormationSettings, NodeIdentity,
    SettingsFingerprint,
};
use millpond_core::consensus::{RaftMessage, RaftMessageKind};
use millpond_core::entry::{GroupMembership, RaftEntry, RaftEntryKind, RaftPosition, SegmentMeta};
use millpond_core::id::{
    BootId, ClusterId, ClusterVersion, DataDirId, IdempotencyKey, NodeId, Offset, RaftIndex, ReplicaId, ShardId,
    ShardMapEpoch, Term,
};
use millpond_core::limits::{LINK_CREDIT_BYTES, LINK_QUEUE_BYTES_MAX};
use millpond_core::link::{
    Effect, Event, FrameHeader, FrameKind, Heartbeat, LinkEndpoint, LinkIncarnation, LinkPriority, RpcFault,
    RpcFaultCode, RpcMethod,
};
use millpond_core::placement::{MoveReason, ReplicaIdAllocator, plan_initial};
use millpond_core::query::ShardView;
use millpond_core::query::merge::ResultMerger;
use millpond_core::query::overview::FieldParameters;
use millpond_core::query::partial::PartialResult;
use millpond_core::query::plan::{Query, RangeParameters, ShardRequest};
use millpond_core::query::responses::{LabelEncoding, QueryTimings};
use millpond_core::query::scan::ShardScan;
use millpond_core::shard::{SubBatchOutcome as Stored, SubBatchResult};
use millpond_core::transfer::wire::{
    ManifestFileId, ManifestRequest, ManifestScope, SnapshotChunkRequest, SnapshotManifest, TransferRefusal,
};

use super::data_set::{FuzzDataSet, LENGTH, SECOND, START, TENANT};
use super::mutator::Mutator;
use super::{CurrentFuzzInput, FuzzTargetResult, queries};
use crate::generator::stream;

/// Byte sequences that are significant in MessagePack.
const WORDS: &[&[u8]] = &[
    b"\xc0",
    b"\xc2",
    b"\xc3",
    b"\x90",
    b"\x91",
    b"\x9f",
    b"\x80",
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xdb\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xdc\xff\xff",
    b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\xd3\x80\0\0\0\0\0\0\0",
    b"\xcb\x7f\xf8\0\0\0\0\0\0",
    b"\xcb\xff\xf0\0\0\0\0\0\0",
    b"\xc1",
    b"\xa1x",
    b"\xd9\xff",
    b"\x91\x91\x91\x91",
];

/// Valid node-to-node messages of every kind to mutate, and shards to query.
pub(super) struct MessageFixtures {
    messages: Vec<(&'static str, MessageDecoder, Vec<u8>)>,
    world: FuzzDataSet,
    cluster: ClusterState,
    greeting: HandshakeState,
}

impl Debug for MessageFixtures {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Good").field("messages", &self.messages.len()).finish_non_exhaustive()
    }
}

/// Decodes one kind of message. Returns whether the bytes were valid, or an error if the message does not round-trip.
type MessageDecoder = fn(&[u8], &MessageFixtures) -> FuzzTargetResult;

fn check_round_trip<T: PartialEq + Debug>(read: T, again: Option<T>) -> FuzzTargetResult {
    match again {
        Some(again) if again == read || format!("{again:?}") == format!("{read:?}") => Ok(true),
        again => Err(format!("{read:?} changed in a round trip to {again:?}")),
    }
}

fn members(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    GroupMembership::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read.clone(), GroupMembership::decode(&read.encode()).ok()))
}

fn header(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    FrameHeader::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read.clone(), FrameHeader::decode(&read.encode()).ok()))
}

fn heartbeat(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    Heartbeat::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read.clone(), Heartbeat::decode(&read.encode()).ok()))
}

fn raft(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    let read = RaftMessage::decode(&Bytes::copy_from_slice(bytes));
    read.map_or(Ok(false), |read| check_round_trip(read.clone(), RaftMessage::decode(&read.encode().into()).ok()))
}

fn manifest_request(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    ManifestRequest::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read.clone(), ManifestRequest::decode(&read.encode()).ok()))
}

fn manifest(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    SnapshotManifest::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read.clone(), SnapshotManifest::decode(&read.encode()).ok()))
}

fn chunk(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    match SnapshotChunkRequest::decode(bytes) {
        Ok(Some(read)) => check_round_trip(Some(read), SnapshotChunkRequest::decode(&read.encode()).ok()),
        Ok(None) | Err(_) => Ok(false),
    }
}

fn refusal(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    let read = TransferRefusal::decode(bytes);
    let _ = TransferRefusal::decode(&read.encode());
    Ok(!matches!(read, TransferRefusal::Failed(_)))
}

fn seal_request(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    SealRequest::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read, SealRequest::decode(&read.encode()).ok()))
}

fn sealed(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    SealResponse::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read.clone(), SealResponse::decode(&read.encode()).ok()))
}

fn appended(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    let read = AppendOutcome::decode(bytes);
    check_round_trip(read.clone(), Some(AppendOutcome::decode(&read.encode())))?;
    Ok(read != AppendOutcome::Unknown)
}

fn report(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    let Some(read) = NodeReport::decode(bytes) else { return Ok(false) };
    for led in &read.led {
        let _ = (led.live(), led.caught_up());
    }
    check_round_trip(read.clone(), NodeReport::decode(&read.encode()))
}

fn command(bytes: &[u8], fixtures: &MessageFixtures) -> FuzzTargetResult {
    let Ok(read) = ClusterCommand::decode(bytes) else { return Ok(false) };
    for mut cluster in [ClusterState::default(), fixtures.cluster.clone()] {
        let before = cluster.clone();
        let index = RaftIndex(cluster.applied().0 + 1);
        let applied =
            cluster.apply(index, bytes).map_err(|error| format!("a decodable command failed to apply: {error}"))?;
        let state = ClusterState::decode(&cluster.encode());
        if state.as_ref().ok() != Some(&cluster) {
            return Err(format!(
                "applying {read:?} to {before:?} gave {applied:?}, but the new state changed in a round trip to {state:?}"
            ));
        }
    }
    check_round_trip(read.clone(), ClusterCommand::decode(&read.encode()).ok())
}

fn state(bytes: &[u8], _: &MessageFixtures) -> FuzzTargetResult {
    ClusterState::decode(bytes)
        .map_or(Ok(false), |read| check_round_trip(read.clone(), ClusterState::decode(&read.encode()).ok()))
}

fn hello(bytes: &[u8], fixtures: &MessageFixtures) -> FuzzTargetResult {
    let Ok(greeted) = fixtures.greeting.decode_hello(NodeId(2), bytes, ClusterVersion::FIRST) else { return Ok(false) };
    let (hello, leadership) = (greeted.hello, greeted.announced);
    let _ = leadership.leads_shard(ShardId(u32::MAX)) || leadership.leads_shard(ShardId(3));
    Ok(fixtures.greeting.validate(&hello).is_ok())
}

impl MessageFixtures {
    pub(super) fn new() -> Self {
        let cluster = cluster();
        let greeting = greeting(1);
        let messages: Vec<(&'static str, MessageDecoder, Vec<Vec<u8>>)> = vec![
            ("header", header, vec![frame_header().encode().to_vec()]),
            ("heartbeat", heartbeat, heartbeats()),
            ("raft message", raft, raft_messages()),
            ("members", members, vec![joint().encode().to_vec()]),
            (
                "manifest request",
                manifest_request,
                [
                    ManifestScope::default(),
                    ManifestScope { held: [(Offset(0), Offset(9), 7)].into(), ..ManifestScope::for_backup() },
                ]
                .map(|scope| ManifestRequest { shard: ShardId(3), keep: true, scope }.encode().to_vec())
                .into(),
            ),
            ("manifest", manifest, vec![snapshot_manifest().encode().to_vec()]),
            ("chunk request", chunk, chunks()),
            (
                "refusal",
                refusal,
                vec![
                    TransferRefusal::Busy.encode().to_vec(),
                    TransferRefusal::Failed("no".to_owned()).encode().to_vec(),
                ],
            ),
            ("seal request", seal_request, vec![SealRequest { shard: ShardId(3) }.encode().to_vec()]),
            ("sealed", sealed, vec![seal_answer()]),
            ("append outcome", appended, outcomes()),
            ("node report", report, vec![NodeReport::default().encode().to_vec()]),
            ("cluster command", command, commands(&cluster).iter().map(ClusterCommand::encode).collect()),
            ("cluster state", state, vec![cluster.encode()]),
            (
                "hello",
                hello,
                vec![
                    self::greeting(2)
                        .encode_hello(
                            &NodeAnnouncement::new(true, START, [ShardId(3), ShardId(9)]),
                            &vec![TenantAdmittedBytes { tenant: 7, node: NodeId(2), boot: BootId(1), bytes: 9 }],
                            ClusterVersion::ACCESS,
                        )
                        .to_vec(),
                ],
            ),
        ];
        let of_kind = |(name, read, many): (&'static str, MessageDecoder, Vec<Vec<u8>>)| {
            many.into_iter().map(move |one| (name, read, one))
        };
        let messages = messages.into_iter().flat_map(of_kind).collect();
        Self { messages, world: FuzzDataSet::new(&mut Mutator::new(stream(0, "frames"))), cluster, greeting }
    }
}

fn frame_header() -> FrameHeader {
    FrameHeader {
        from: NodeId(1),
        to: NodeId(2),
        life: LinkIncarnation { boot: BootId(7), incarnation: 1 },
        heard: LinkIncarnation { boot: BootId(7), incarnation: 1 },
        sequence: 3,
        lane: LinkPriority::Bulk,
        kind: FrameKind::Request,
        code: 1,
        call: 9,
        message: 4,
        fragment: 0,
        fragments: 1,
        length: 5,
        sent: [300, 70_000],
        received: [300, 600],
    }
}

fn heartbeats() -> Vec<Vec<u8>> {
    let heartbeat = Heartbeat { at: 5, echo: 4, held: 70_000, missed: 1, accepted: true, ..Heartbeat::default() };
    let refused = Heartbeat { accepted: false, refusal: "another cluster".to_owned(), ..heartbeat.clone() };
    vec![heartbeat.encode().to_vec(), refused.encode().to_vec()]
}

fn raft_messages() -> Vec<Vec<u8>> {
    let entry = |index, payload: &'static [u8]| RaftEntry {
        index: RaftIndex(index),
        term: Term(3),
        kind: RaftEntryKind::Normal,
        payload: Bytes::from_static(payload),
    };
    let message = |kind, entries, context: Bytes| RaftMessage {
        kind,
        to: ReplicaId(2),
        from: ReplicaId(1),
        term: Term(3),
        log_term: Term(2),
        index: RaftIndex(6),
        commit: RaftIndex(5),
        commit_term: Term(2),
        reject: false,
        reject_hint: RaftIndex(0),
        context,
        entries,
    };
    let append = message(RaftMessageKind::Append, vec![entry(7, b""), entry(8, b"payload")], Bytes::new());
    let snapshot = message(RaftMessageKind::Snapshot, Vec::new(), joint().encode());
    let vote = message(RaftMessageKind::RequestVote, Vec::new(), Bytes::from_static(b"CampaignTransfer"));
    [append, snapshot, vote].iter().map(RaftMessage::encode).collect()
}

fn joint() -> GroupMembership {
    let outgoing = BTreeSet::from([ReplicaId(1), ReplicaId(2), ReplicaId(3)]);
    GroupMembership { outgoing, ..GroupMembership::new([ReplicaId(1), ReplicaId(2), ReplicaId(4)], [ReplicaId(5)]) }
}

fn snapshot_manifest() -> SnapshotManifest {
    let segment = |from: u64, to: u64| SegmentMeta {
        from: Offset(from),
        to: Offset(to),
        bytes: 4_096,
        hash: u128::MAX - u128::from(from),
        digest: 77,
        min_timestamp: START,
        max_timestamp: START + LENGTH,
        raw_bytes: 9_000,
    };
    let position = RaftPosition { index: RaftIndex(90), term: Term(3) };
    SnapshotManifest {
        lease: 4,
        position,
        bytes: 1 << 20,
        hash: 5,
        segments: vec![segment(0, 99), segment(100, 4_000)],
        next: Some(Offset(4_001)),
    }
}

fn chunks() -> Vec<Vec<u8>> {
    let chunk = |file| SnapshotChunkRequest { shard: ShardId(3), lease: 4, file, offset: 1 << 18, length: 1 << 18 };
    let segment = ManifestFileId::Segment { from: Offset(0), to: Offset(99) };
    vec![chunk(ManifestFileId::Snapshot).encode().to_vec(), chunk(segment).encode().to_vec()]
}

fn seal_answer() -> Vec<u8> {
    let manifest = snapshot_manifest().encode().to_vec();
    SealResponse { end: Offset(4_001), manifest: Some(serde_bytes::ByteBuf::from(manifest)), tier: None }
        .encode()
        .to_vec()
}

fn outcomes() -> Vec<Vec<u8>> {
    let verdict = |outcome| SubBatchResult { key: IdempotencyKey(u128::MAX - 3), part: 1, outcome };
    let applied = vec![
        verdict(Stored::Stored { first: Offset(7), rows: 3 }),
        verdict(Stored::Known { first: Offset(7) }),
        verdict(Stored::TooManyStreams),
    ];
    [AppendOutcome::Applied(applied), AppendOutcome::NotLeader(Some(NodeId(2))), AppendOutcome::Busy]
        .iter()
        .map(|outcome| outcome.encode().to_vec())
        .collect()
}

fn form() -> ClusterCommand {
    let member = |node: u64| {
        (NodeId(node), ClusterMember::new(DataDirId(u128::from(node)), format!("10.0.0.{node}:4100"), String::new()))
    };
    ClusterCommand::Form {
        cluster: ClusterId(9),
        members: (1..=4).map(member).collect(),
        highest_replica: ReplicaId(4),
    }
}

/// Returns a cluster of four nodes with a replication factor of three.
fn cluster() -> ClusterState {
    let mut cluster = ClusterState::default();
    let mut ids = ReplicaIdAllocator::after(ReplicaId(4));
    let nodes: BTreeSet<NodeId> = (1..=4).map(NodeId).collect();
    let map = plan_initial(&nodes, 4, 3, &mut ids);
    for command in [form(), ClusterCommand::PlaceShards { map }] {
        let index = RaftIndex(cluster.applied().0 + 1);
        cluster.apply(index, &command.encode()).expect("the command is valid");
    }
    cluster
}

fn commands(cluster: &ClusterState) -> Vec<ClusterCommand> {
    let (node, id) = (NodeId(4), millpond_core::placement::MoveId(1));
    let expects: ShardMapEpoch = cluster.shards().epoch;
    let why = MoveReason::Requested;
    vec![
        form(),
        ClusterCommand::PlaceShards { map: cluster.shards().clone() },
        ClusterCommand::BeginMove { shard: ShardId(0), add: Some(node), remove: Some(NodeId(1)), why, expects },
        ClusterCommand::BeginMove { shard: ShardId::METADATA, add: None, remove: Some(NodeId(1)), why, expects },
        ClusterCommand::EndMove { id },
        ClusterCommand::CancelMove { id },
        ClusterCommand::ConfirmMove { id },
        ClusterCommand::AddNode {
            node: NodeId(5),
            store: DataDirId(5),
            address: "10.0.0.5:4100".to_owned(),
            zone: "b".to_owned(),
        },
        ClusterCommand::DrainNode { node },
        ClusterCommand::UndrainNode { node },
        ClusterCommand::RemoveNode { node },
        ClusterCommand::ReplaceStore { node, store: DataDirId(44) },
        ClusterCommand::SetReplication { copies: 5 },
    ]
}

fn greeting(node: u64) -> HandshakeState {
    let fingerprint =
        SettingsFingerprint { lasting: BTreeMap::from([("name".to_owned(), 7)]), founding: BTreeMap::new() };
    let initial = (1..=3).map(NodeId).collect();
    let settings = FormationSettings { node: NodeId(node), initial, fingerprint };
    let identity = NodeIdentity { store: DataDirId(u128::from(node)), node: NodeId(node), belongs: None };
    HandshakeState::new(ClusterFormation::new(settings, identity), BootId(7), Arc::new(BuildVersions::default()))
}

pub(super) fn run(
    mutator: &mut Mutator,
    fixtures: &MessageFixtures,
    corpus: &[Vec<u8>],
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    match mutator.below(10) {
        0 | 1 => link(mutator, current_input),
        2 | 3 => request(mutator, fixtures, current_input),
        4 | 5 => partial(mutator, fixtures, current_input),
        _ => message(mutator, fixtures, corpus, current_input),
    }
}

fn message(
    mutator: &mut Mutator,
    fixtures: &MessageFixtures,
    corpus: &[Vec<u8>],
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    let (name, read, bytes) = &fixtures.messages[mutator.below(fixtures.messages.len())];
    let mut bytes = if corpus.is_empty() || mutator.one_in(2) {
        bytes.clone()
    } else {
        corpus[mutator.below(corpus.len())].clone()
    };
    let others: Vec<&[u8]> = fixtures.messages.iter().map(|(_, _, bytes)| bytes.as_slice()).collect();
    if !mutator.one_in(10) {
        mutator.mutate(&mut bytes, WORDS, &others);
    }
    current_input.input(name, &bytes);
    read(&bytes, fixtures)
}

fn random_query(mutator: &mut Mutator) -> Option<Query> {
    let text = queries::generate(mutator);
    let parameters =
        RangeParameters { start: START, end: START + LENGTH, step: Some(20 * SECOND), ..RangeParameters::default() };
    match mutator.below(5) {
        0 => Query::patterns("{app=~\".+\"}", START, START + LENGTH, Some(20 * SECOND)).ok(),
        1 => {
            let parameters = FieldParameters { start: START, end: START + LENGTH, ..FieldParameters::default() };
            Query::detected_fields("{app=~\".+\"}", None, parameters).ok()
        }
        2 => Query::stats("{app=~\".+\"}", START, START + LENGTH).ok(),
        _ => Query::range(&text, parameters).ok(),
    }
}

fn damaged(mutator: &mut Mutator, bytes: &mut Vec<u8>, fixtures: &MessageFixtures) {
    let others: Vec<&[u8]> = fixtures.messages.iter().map(|(_, _, bytes)| bytes.as_slice()).collect();
    mutator.mutate(bytes, WORDS, &others);
}

/// Fuzzes the request that a querying node sends to a shard.
fn request(
    mutator: &mut Mutator,
    fixtures: &MessageFixtures,
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    current_input.input("request", &[]);
    let Some(query) = random_query(mutator) else { return Ok(false) };
    let requests = query.requests(TENANT);
    let Some(request) = requests.first() else { return Ok(false) };
    let mut bytes = request.encode();
    damaged(mutator, &mut bytes, fixtures);
    current_input.input("request", &bytes);
    let Ok(request) = ShardRequest::decode(&bytes) else { return Ok(false) };
    check_round_trip(request.clone(), ShardRequest::decode(&request.encode()).ok())?;
    for view in &fixtures.world.sealed {
        if let Some(partial) = scanned(&request, view)
            && let Ok(bytes) = partial.encode()
        {
            check_round_trip(partial, PartialResult::decode(&bytes).ok())?;
        }
    }
    Ok(true)
}

fn scanned(request: &ShardRequest, view: &ShardView) -> Option<PartialResult> {
    let mut scan = ShardScan::new(request, view).ok()?;
    while scan.step().ok()? {}
    Some(scan.finish())
}

/// Fuzzes one shard's query result, and merges it with a valid one and with itself.
fn partial(
    mutator: &mut Mutator,
    fixtures: &MessageFixtures,
    current_input: &mut CurrentFuzzInput,
) -> FuzzTargetResult {
    current_input.input("partial result", &[]);
    let Some(query) = random_query(mutator) else { return Ok(false) };
    let mut gather = ResultMerger::new(query, TENANT);
    let requests = gather.requests();
    let Some(request) = requests.first() else { return Ok(false) };
    let Some(whole) = scanned(request, &fixtures.world.unsealed[mutator.below(3)]) else { return Ok(false) };
    let Ok(mut bytes) = whole.encode() else { return Ok(false) };
    damaged(mutator, &mut bytes, fixtures);
    current_input.input("partial result", &bytes);
    let Ok(part) = PartialResult::decode(&bytes) else { return Ok(false) };
    if let Ok(bytes) = part.encode() {
        check_round_trip(part.clone(), PartialResult::decode(&bytes).ok())?;
    }
    for part in [whole, part.clone(), part] {
        if gather.add(0, part).is_err() {
            return Ok(true);
        }
    }
    if let Ok(answer) = gather.finish() {
        let json = answer.to_json(LabelEncoding::Folded, QueryTimings::default());
        serde_json::from_slice::<serde_json::Value>(&json)
            .map_err(|error| format!("the response is not valid JSON: {error}"))?;
    }
    Ok(true)
}

/// The two ends of a link between nodes, whose frames are mutated in transit.
struct LinkPair {
    links: [LinkEndpoint; 2],
    now: Duration,
    wires: [Vec<(Bytes, Bytes)>; 2],
    delivered: u64,
}

impl LinkPair {
    fn new() -> Self {
        let link = |at: u64| {
            let incarnation = LinkIncarnation { boot: BootId(7), incarnation: 1 };
            LinkEndpoint::new(
                NodeId(at + 1),
                NodeId(2 - at),
                incarnation,
                Bytes::from_static(b"hello"),
                LINK_CREDIT_BYTES,
            )
        };
        Self { links: [link(0), link(1)], now: Duration::ZERO, wires: [Vec::new(), Vec::new()], delivered: 0 }
    }

    /// Handles an event at end `at` of the link, along with the events that it triggers there.
    fn step(&mut self, at: usize, event: Event) -> Result<(), String> {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let mut effects = Vec::new();
            self.links[at].step(self.now, event, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Send { header, payload } => self.wires[1 - at].push((header, payload)),
                    Effect::ValidateHello { incarnation, .. } => {
                        events.push(Event::HelloValidated { incarnation, verdict: Ok(()) })
                    }
                    Effect::Request { incarnation, call, body, .. } => {
                        self.delivered += 1;
                        events.push(Event::Flush);
                        let fault = RpcFault::of(RpcFaultCode::Overloaded);
                        let outcome = if body.len().is_multiple_of(3) { Err(fault) } else { Ok(body) };
                        events.push(Event::Response { incarnation, call, outcome });
                    }
                    Effect::Raft(messages) => self.delivered += messages.len() as u64,
                    Effect::CallCompleted { .. } => self.delivered += 1,
                    Effect::Changed(_)
                    | Effect::Restarted(_)
                    | Effect::Reconnect
                    | Effect::Dropped { .. }
                    | Effect::PeerUnresponsive
                    | Effect::Rejected(_) => {}
                }
            }
            let report = self.links[at].report();
            if report.outstanding > LINK_CREDIT_BYTES as u64 || report.queued > 2 * LINK_QUEUE_BYTES_MAX {
                return Err(format!("the link exceeds its credit or queue limit: {report:?}"));
            }
        }
        Ok(())
    }

    /// Generates and handles a random event, such as a call or a timer tick, at end `at` of the link.
    fn random_event(&mut self, mutator: &mut Mutator, at: usize) -> Result<(), String> {
        let most = if mutator.one_in(12) { 600_000 } else { 64 };
        let body = Bytes::from(vec![b'x'; mutator.below(most)]);
        let event = match mutator.below(6) {
            0 => Event::Call {
                call: mutator.next_u64(),
                method: RpcMethod::Scan,
                body,
                deadline: self.now + Duration::from_secs(2),
            },
            1 => Event::Raft { shard: ShardId(3), message: body, control: mutator.one_in(2) },
            2 => Event::Opened,
            3 => Event::Hello(body.slice(..body.len().min(1_000))),
            _ => Event::Tick,
        };
        self.step(at, event)?;
        self.step(at, Event::Flush)
    }
}

fn mutate_frame(mutator: &mut Mutator, mut header: FrameHeader, mut payload: Bytes) -> (FrameHeader, Bytes) {
    match mutator.below(14) {
        0 => header.sequence = mutator.number(),
        1 => header.life.incarnation = mutator.number(),
        2 => header.heard.incarnation = mutator.number(),
        3 => header.received = [mutator.number(), mutator.number()],
        4 => header.sent = [mutator.number(), mutator.number()],
        5 => (header.fragment, header.fragments) = (mutator.number() as u32, mutator.number() as u32),
        6 => header.length = mutator.number() as u32,
        7 => (header.call, header.message) = (mutator.number(), mutator.number()),
        8 => header.code = mutator.number() as u8,
        9 => header.kind = FrameKind::try_from(mutator.below(6) as u8).unwrap_or(FrameKind::Grant),
        10 => header.lane = if mutator.one_in(2) { LinkPriority::Control } else { LinkPriority::Bulk },
        11 => header.life.boot = BootId(mutator.number()),
        _ => {
            let mut bytes = payload.to_vec();
            mutator.mutate(&mut bytes, WORDS, &[]);
            if mutator.one_in(2) {
                (header.length, header.fragment, header.fragments) = (bytes.len() as u32, 0, 1);
            }
            payload = bytes.into();
        }
    }
    (header, payload)
}

fn link(mutator: &mut Mutator, current_input: &mut CurrentFuzzInput) -> FuzzTargetResult {
    let mut ends = LinkPair::new();
    let mut headers = Vec::new();
    for round in 0..20 + mutator.below(60) {
        ends.now += Duration::from_millis(mutator.below(400) as u64);
        ends.random_event(mutator, round % 2)?;
        for to in 0..2 {
            for (header, payload) in std::mem::take(&mut ends.wires[to]) {
                if mutator.one_in(30) {
                    continue;
                }
                let header = FrameHeader::decode(&header)
                    .map_err(|error| format!("the link sent an invalid header: {error}"))?;
                // Let the link come up before mutating its frames.
                let (header, payload) = if round > 6 && mutator.one_in(5) {
                    mutate_frame(mutator, header, payload)
                } else {
                    (header, payload)
                };
                headers.push(format!("{header:?}"));
                if mutator.one_in(20) {
                    current_input.input("link", headers[headers.len().saturating_sub(8)..].join("\n").as_bytes());
                    ends.step(to, Event::Frame { header: header.clone(), payload: payload.clone() })?;
                }
                current_input.input("link", headers[headers.len().saturating_sub(8)..].join("\n").as_bytes());
                ends.step(to, Event::Frame { header, payload })?;
            }
        }
    }
    Ok(ends.delivered > 0)
}
