use millpond_base::id::{ClusterVersion, DataDirId, NodeId, RaftIndex, ReplicaId};
use millpond_cluster::{ClusterCommandOutcome, ClusterMember, ClusterState, cluster_id};

use super::*;
use crate::api::groups::{Caller, CommittedOffset, JoinResponse, MemberName};

const SESSION: Duration = Duration::from_secs(10);
const REBALANCE: Duration = Duration::from_secs(60);

/// A coordinator whose replies are named by the test, with the cluster state that it writes to.
struct World {
    coordinator: Coordinator<&'static str>,
    cluster: ClusterState,
    elapsed: Duration,
    /// How far the wall clock has jumped, in nanoseconds.
    jump: i64,
    responses: BTreeMap<&'static str, GroupResponse>,
    proposed: Option<ClusterCommand>,
}

fn group() -> GroupId {
    GroupId { tenant: "acme".to_owned(), name: "billing".to_owned(), selector: String::new() }
}

fn join_request(id: &str, instance: Option<&str>) -> JoinRequest {
    JoinRequest {
        member: MemberName { id: id.to_owned(), instance: instance.map(str::to_owned) },
        client: "test".to_owned(),
        session_timeout: SESSION,
        rebalance_timeout: REBALANCE,
        protocol_type: "consumer".to_owned(),
        protocols: vec![("range".to_owned(), vec![1])],
        can_retry_with_id: false,
    }
}

fn caller(joined: &JoinResponse) -> Caller {
    Caller { member: MemberName { id: joined.member.clone(), instance: None }, generation: joined.generation }
}

fn commit(caller: Caller, offset: i64) -> GroupRequest {
    GroupRequest::Commit(caller, vec![("orders".to_owned(), vec![(0, CommittedOffset(offset, String::new()))])])
}

fn outsider() -> Caller {
    Caller { member: MemberName::default(), generation: -1 }
}

impl World {
    fn new() -> Self {
        let (mut cluster, data_dirs) = (ClusterState::default(), BTreeMap::from([(NodeId(1), DataDirId(1))]));
        let members = [(NodeId(1), ClusterMember::new(DataDirId(1), "host:1".to_owned(), String::new()))].into();
        let form = ClusterCommand::Form { cluster: cluster_id(&data_dirs), members, highest_replica: ReplicaId(1) };
        for (index, command) in (1..).zip([form, ClusterCommand::RaiseLevel { level: ClusterVersion::KAFKA }]) {
            cluster.apply(RaftIndex(index), &command.encode()).unwrap();
        }
        let coordinator = Coordinator::new(cluster.catalogue().clone(), 0);
        Self { coordinator, cluster, elapsed: Duration::ZERO, jump: 0, responses: BTreeMap::new(), proposed: None }
    }

    fn handle(&mut self, event: Event<&'static str>) {
        let removal = self.elapsed.as_nanos() as i64;
        let now = Now { elapsed: self.elapsed, wall: removal + self.jump, removal };
        for effect in self.coordinator.handle(now, event) {
            match effect {
                Effect::Respond(reply, response) => assert_eq!(self.responses.insert(reply, response), None),
                Effect::Store(command) => assert_eq!(self.proposed.replace(command), None),
                Effect::Rebalanced => {}
            }
        }
    }

    fn send(&mut self, reply: &'static str, request: GroupRequest) {
        self.handle(Event::Request { group: group(), request, reply });
    }

    fn error_of(&mut self, request: GroupRequest) -> ErrorCode {
        self.send("now", request);
        self.responses.remove("now").unwrap().error()
    }

    fn wait(&mut self, time: Duration) {
        self.elapsed += time;
        self.handle(Event::Tick);
    }

    fn joined(&mut self, reply: &str) -> JoinResponse {
        let Some(GroupResponse::Join(joined)) = self.responses.remove(reply) else { panic!("{reply} has not joined") };
        joined
    }

    fn store(&mut self) {
        let index = RaftIndex(self.cluster.applied().0 + 1);
        let outcome = self.cluster.apply(index, &self.proposed.take().unwrap().encode()).unwrap();
        let is_stored = outcome == ClusterCommandOutcome::CatalogueChanged;
        self.handle(Event::Stored { is_stored, catalogue: self.cluster.catalogue().clone() });
    }

    fn stored_offset(&self) -> Option<i64> {
        let stored = self.cluster.catalogue().get::<GroupOffsets>(&group().object_name()).unwrap()?;
        Some(stored.value.topics["orders"][&0].0)
    }

    /// Returns the leader and the follower of a stable group.
    fn pair(&mut self) -> (Caller, Caller) {
        self.send("a", GroupRequest::Join(join_request("", None)));
        self.send("b", GroupRequest::Join(join_request("", None)));
        assert!(self.responses.is_empty());
        self.wait(limits::GROUP_INITIAL_DELAY);
        let (a, b) = (self.joined("a"), self.joined("b"));
        assert_eq!((&a.leader, a.members.len(), b.members.len()), (&a.member, 2, 0));
        self.send("b", GroupRequest::Sync(caller(&b), Vec::new()));
        assert_eq!(self.error_of(commit(caller(&b), 1)), ErrorCode::RebalanceInProgress);
        assert_eq!(self.error_of(GroupRequest::Sync(caller(&a), vec![(b.member.clone(), vec![7])])), ErrorCode::None);
        assert_eq!(self.responses.remove("b"), Some(GroupResponse::Sync(Ok(vec![7]))));
        (caller(&a), caller(&b))
    }
}

#[test]
fn a_silent_member_is_removed_and_can_no_longer_commit() {
    let mut world = World::new();
    let (a, b) = world.pair();
    world.wait(SESSION / 2);
    assert_eq!(world.error_of(GroupRequest::Heartbeat(b.clone())), ErrorCode::None);
    world.wait(SESSION / 2);
    assert_eq!(world.error_of(GroupRequest::Heartbeat(b.clone())), ErrorCode::RebalanceInProgress);
    world.send("b", GroupRequest::Join(join_request(&b.member.id, None)));
    let joined = world.joined("b");
    assert_eq!((joined.generation, joined.leader), (2, b.member.id.clone()));
    let errors = [a, b, outsider()].map(|caller| world.error_of(commit(caller, 5)));
    assert_eq!(errors, [ErrorCode::UnknownMemberId, ErrorCode::IllegalGeneration, ErrorCode::UnknownMemberId]);
}

#[test]
fn a_member_that_only_sends_heartbeats_holds_up_a_rebalance_until_its_timeout() {
    let mut world = World::new();
    let (a, b) = world.pair();
    world.send("a", GroupRequest::Join(join_request(&a.member.id, None)));
    for _ in 0..12 {
        assert_eq!(world.error_of(GroupRequest::Heartbeat(b.clone())), ErrorCode::RebalanceInProgress);
        world.wait(REBALANCE / 12);
    }
    assert_eq!(world.joined("a").members.len(), 1);
}

#[test]
fn a_static_member_replaces_and_fences_its_earlier_instance() {
    let mut world = World::new();
    world.send("old", GroupRequest::Join(join_request("", Some("pod-0"))));
    world.wait(limits::GROUP_INITIAL_DELAY);
    let old = world.joined("old");
    world.send("new", GroupRequest::Join(join_request("", Some("pod-0"))));
    world.wait(limits::GROUP_INITIAL_DELAY);
    assert_eq!(world.joined("new").members.len(), 1);
    let old = Caller { member: join_request(&old.member, Some("pod-0")).member, generation: old.generation };
    assert_eq!(world.error_of(GroupRequest::Heartbeat(old)), ErrorCode::FencedInstanceId);
}

#[test]
fn invalid_joins_are_refused_and_leave_no_memory_behind() {
    let mut world = World::new();
    world.pair();
    let new = || join_request("", None);
    for (request, error) in [
        (
            JoinRequest { protocols: vec![("sticky".to_owned(), Vec::new())], ..new() },
            ErrorCode::InconsistentGroupProtocol,
        ),
        (JoinRequest { session_timeout: Duration::ZERO, ..new() }, ErrorCode::InvalidSessionTimeout),
        (
            JoinRequest { protocols: vec![("range".to_owned(), vec![0; 9 << 20])], ..new() },
            ErrorCode::GroupMaxSizeReached,
        ),
        (JoinRequest { can_retry_with_id: true, ..new() }, ErrorCode::MemberIdRequired),
        (join_request("stranger", None), ErrorCode::UnknownMemberId),
    ] {
        assert_eq!(world.error_of(GroupRequest::Join(request)), error);
    }
    assert!(world.coordinator.bytes() > 0);
    world.wait(SESSION);
    assert_eq!((world.coordinator.bytes(), world.coordinator.groups.len()), (0, 0));
}

#[test]
fn commits_and_reads_are_answered_once_stored_and_later_commits_share_an_entry() {
    let mut world = World::new();
    for (reply, offset) in [("first", 1), ("second", 2), ("third", 3)] {
        world.send(reply, commit(outsider(), offset));
    }
    world.send("read", GroupRequest::ReadOffsets(None));
    world.store();
    assert_eq!((world.responses.len(), world.stored_offset(), &world.proposed), (1, Some(1), &None));
    world.wait(world.coordinator.next_tick());
    world.store();
    let offsets = vec![("orders".to_owned(), vec![(0, Some(CommittedOffset(3, String::new())))])];
    assert_eq!(
        (world.responses.len(), &world.responses["read"]),
        (4, &GroupResponse::Offsets(ErrorCode::None, offsets))
    );
    assert_eq!((world.error_of(commit(outsider(), 3)), &world.proposed), (ErrorCode::None, &None));
}

#[test]
fn a_coordinator_that_has_missed_a_commit_stores_nothing() {
    let (mut deposed, mut current) = (World::new(), World::new());
    current.send("new", commit(outsider(), 20));
    current.store();
    deposed.cluster = current.cluster;
    deposed.send("old", commit(outsider(), 10));
    deposed.store();
    assert_eq!(
        (deposed.responses["old"].error(), deposed.stored_offset()),
        (ErrorCode::CoordinatorNotAvailable, Some(20))
    );
}

#[test]
fn offsets_expire_or_are_deleted_only_while_the_group_has_no_member() {
    let mut world = World::new();
    let (a, b) = world.pair();
    world.send("commit", commit(a.clone(), 4));
    world.store();
    world.handle(Event::Delete { group: group(), reply: "delete" });
    assert_eq!(world.responses["delete"].error(), ErrorCode::NonEmptyGroup);
    world.elapsed += limits::GROUP_OFFSETS_TTL;
    world.error_of(GroupRequest::Heartbeat(a.clone()));
    world.wait(Duration::ZERO);
    world.store();
    world.error_of(GroupRequest::Leave(vec![a.member, b.member]));
    world.wait(limits::GROUP_OFFSETS_TTL / 2);
    world.jump = 2 * limits::GROUP_OFFSETS_TTL.as_nanos() as i64;
    world.wait(limits::GROUP_EXPIRY_EVERY);
    assert_eq!((world.stored_offset(), &world.proposed), (Some(4), &None));
    world.wait(limits::GROUP_OFFSETS_TTL / 2);
    world.store();
    assert_eq!(world.stored_offset(), None);
}
