//! Tests of cluster formation and of the validation of hellos.

use millpond_base::id::{RaftIndex, ReplicaId};
use millpond_base::limits;

use super::*;

fn data_dir_id(node: u64) -> DataDirId {
    DataDirId(u128::from(node) * 1000)
}

fn fingerprint(hash: u64, nodes: u64) -> SettingsFingerprint {
    let of = |key: &str, hash| BTreeMap::from([(key.to_owned(), hash)]);
    SettingsFingerprint { lasting: of("name", hash), founding: of("nodes", nodes) }
}

fn formation(node: u64, nodes: u64) -> ClusterFormation {
    let initial = (1..=nodes).map(NodeId).collect();
    let settings = FormationSettings { node: NodeId(node), initial, fingerprint: fingerprint(7, nodes) };
    ClusterFormation::new(settings, NodeIdentity { store: data_dir_id(node), node: NodeId(node), belongs: None })
}

fn formed(nodes: u64) -> FormationRecord {
    FormationRecord::of((1..=nodes).map(|node| (NodeId(node), data_dir_id(node))).collect())
}

fn founded(formed: FormationRecord) -> JoinRecord {
    JoinRecord { formed, joined: None }
}

fn member(node: u64) -> ClusterFormation {
    let mut member = formation(node, 3);
    member.on_persisted(founded(formed(3)));
    member
}

/// Returns the membership of a three-node cluster at index `applied`, modified by `change`.
fn membership<R>(applied: u64, change: impl FnOnce(&mut BTreeMap<NodeId, MembershipEntry>) -> R) -> Membership {
    let mut nodes = founded(formed(3)).membership().nodes;
    change(&mut nodes);
    Membership { applied: RaftIndex(applied), nodes }
}

fn member_with(node: u64, membership: &Membership) -> ClusterFormation {
    let mut member = member(node);
    member.update_membership(membership.clone());
    member
}

fn hello(formation: &ClusterFormation) -> HelloMessage {
    formation.hello(BootId(1))
}

#[test]
fn three_uninitialized_nodes_form_a_cluster_once_all_are_connected() {
    let mut nodes: Vec<_> = (1..=3).map(|node| formation(node, 3)).collect();
    let hellos: Vec<_> = nodes.iter().map(hello).collect();
    nodes[0].on_hello(hellos[1].clone()).unwrap();
    assert_eq!(nodes[0].decide(), FormationDecision::Waiting { missing: vec![NodeId(3)], refused: vec![] });
    nodes[0].on_hello(hellos[2].clone()).unwrap();
    nodes[1].on_hello(hellos[0].clone()).unwrap();
    nodes[1].on_hello(hellos[2].clone()).unwrap();
    assert_eq!(nodes[0].decide(), FormationDecision::Form(founded(formed(3))));
    assert_eq!(nodes[1].decide(), FormationDecision::Form(founded(formed(3))));
}

#[test]
fn a_wiped_node_is_admitted_through_a_member_that_its_cluster_file_omits() {
    let entry = |store, replica| MembershipEntry { store, replica: ReplicaId(replica), address: "host:1".to_owned() };
    let with_first = |applied, store| {
        membership(applied, |nodes| {
            nodes.extend([(NodeId(1), entry(store, applied)), (NodeId(4), entry(data_dir_id(4), 4))])
        })
    };
    let mut wiped = formation(1, 3);
    wiped.on_hello(hello(&member_with(3, &with_first(5, DataDirId(7))))).unwrap_err();
    wiped.on_disconnect(NodeId(3));
    assert!(wiped.members_to_dial().unwrap().nodes.contains_key(&NodeId(4)));
    let admitted = with_first(6, data_dir_id(1));
    wiped.on_hello(hello(&member_with(4, &admitted))).unwrap();
    assert_eq!(wiped.decide(), FormationDecision::Form(JoinRecord { formed: formed(3), joined: Some(admitted) }));

    // An unknown node counts only once its cluster has admitted this directory.
    let mut alone = formation(1, 3);
    alone.on_hello(hello(&member_with(4, &with_first(5, DataDirId(7))))).unwrap_err();
    assert_eq!(alone.decide(), formation(1, 3).decide());
    alone.on_hello(hello(&member_with(4, &with_first(6, data_dir_id(1))))).unwrap();
    assert_eq!(alone.decide(), wiped.decide());

    // If all nodes are wiped instead, the configured ones form a new cluster.
    for node in 2..=4 {
        assert_eq!(wiped.on_hello(hello(&formation(node, 3))).is_ok(), node < 4);
    }
    assert_eq!(wiped.decide(), FormationDecision::Form(founded(formed(3))));
}

#[test]
fn formation_waits_for_a_node_that_disconnected() {
    let mut one = formation(1, 3);
    one.on_hello(hello(&formation(2, 3))).unwrap();
    one.on_hello(hello(&formation(3, 3))).unwrap();
    one.on_disconnect(NodeId(2));
    assert_eq!(one.decide(), FormationDecision::Waiting { missing: vec![NodeId(2)], refused: vec![] });
}

#[test]
fn a_single_node_forms_a_cluster_immediately() {
    assert_eq!(formation(1, 1).decide(), FormationDecision::Form(founded(formed(1))));
}

#[test]
fn a_persisted_formation_resumes_without_peers() {
    assert_eq!(member(1).decide(), FormationDecision::Resume(founded(formed(3))));
}

#[test]
fn a_node_that_missed_the_formation_adopts_it() {
    let mut late = formation(3, 3);
    late.on_hello(hello(&member(1))).unwrap();
    assert_eq!(late.decide(), FormationDecision::Form(founded(formed(3))));
    member(1).validate(&hello(&late)).unwrap();
}

#[test]
fn a_wiped_node_does_not_join_even_if_it_meets_only_one_member() {
    let mut wiped = formation(3, 3);
    wiped.identity.store = DataDirId(5);
    let cluster = formed(3).cluster;
    let refusal = PeerHandshakeError::SelfNotMember { node: NodeId(1), cluster };
    assert_eq!(wiped.on_hello(hello(&member(1))), Err(refusal));
    let outside = UnregisteredNode { node: NodeId(3), data_dir: DataDirId(5), cluster, recorded: Some(data_dir_id(3)) };
    assert_eq!(wiped.decide(), FormationDecision::UnregisteredNode(outside));
    let other_store =
        PeerHandshakeError::WrongDataDir { node: NodeId(3), cluster, recorded: data_dir_id(3), theirs: DataDirId(5) };
    assert_eq!(member(1).validate(&hello(&wiped)), Err(other_store));
}

#[test]
fn wiped_nodes_do_not_form_a_new_cluster_next_to_a_member() {
    let mut wiped = formation(3, 3);
    wiped.identity.store = DataDirId(5);
    wiped.on_hello(hello(&formation(2, 3))).unwrap();
    assert!(wiped.on_hello(hello(&member(1))).is_err());
    assert!(matches!(wiped.decide(), FormationDecision::UnregisteredNode(_)));
}

#[test]
fn a_wiped_node_joins_as_a_new_replica_once_its_data_directory_is_registered() {
    let mut wiped = formation(3, 3);
    wiped.identity.store = DataDirId(5);
    let replaced = membership(9, |nodes| {
        nodes.insert(NodeId(3), MembershipEntry { store: DataDirId(5), replica: ReplicaId(70), address: String::new() })
    });
    // A peer with an outdated membership does not prevent the join.
    assert!(wiped.on_hello(hello(&member(1))).is_err());
    wiped.on_hello(hello(&member_with(2, &replaced))).unwrap();
    let belonging = JoinRecord { formed: formed(3), joined: Some(replaced.clone()) };
    assert_eq!(wiped.decide(), FormationDecision::Form(belonging.clone()));
    wiped.on_persisted(belonging.clone());
    assert_eq!(wiped.decide(), FormationDecision::Resume(belonging.clone()));
    let group = belonging.metadata_group();
    assert!(group.voters.is_empty() && group.learners.is_empty(), "a joining node learns the voters from the Raft log");
    assert_eq!(group.replicas[&NodeId(3)], ReplicaId(70));
    // The joining node's handshake carries the new membership, so the lagging peer accepts it too.
    let mut lagging = member(1);
    lagging.on_hello(hello(&wiped)).unwrap();
    assert_eq!(lagging.membership(), Some(&replaced));
    let old_dir = lagging.validate(&hello(&member(3)));
    assert!(matches!(old_dir, Err(PeerHandshakeError::WrongDataDir { theirs, .. }) if theirs == data_dir_id(3)));
}

#[test]
fn a_new_node_joins_once_added_even_though_its_config_lists_an_extra_node() {
    let mut fourth = formation(4, 4);
    assert!(fourth.on_hello(hello(&member(1))).is_err());
    let outside =
        UnregisteredNode { node: NodeId(4), data_dir: data_dir_id(4), cluster: formed(3).cluster, recorded: None };
    assert_eq!(fourth.decide(), FormationDecision::UnregisteredNode(outside));
    assert_eq!(member(1).validate(&hello(&fourth)), Err(PeerHandshakeError::UnknownNode { node: NodeId(4) }));
    let added = membership(9, |nodes| {
        nodes.insert(
            NodeId(4),
            MembershipEntry { store: data_dir_id(4), replica: ReplicaId(70), address: String::new() },
        )
    });
    member_with(1, &added).validate(&hello(&fourth)).unwrap();
    fourth.on_hello(hello(&member_with(1, &added))).unwrap();
    let FormationDecision::Form(belonging) = fourth.decide() else { panic!("the node is a member and should join") };
    assert_eq!(belonging.metadata_group().replicas[&NodeId(4)], ReplicaId(70));
    fourth.on_persisted(belonging);
    // While the new node replays the Raft log, it sees memberships from before it was added. These must be ignored.
    fourth.update_membership(membership(3, |_| ()));
    assert!(matches!(fourth.decide(), FormationDecision::Resume(_)));
    member_with(1, &added).validate(&hello(&fourth)).unwrap();
}

#[test]
fn a_node_outside_the_initial_list_does_not_form_a_cluster() {
    let mut fourth = formation(4, 3);
    assert!(matches!(fourth.decide(), FormationDecision::Waiting { .. }));
    for node in 1..=3 {
        let _ = fourth.on_hello(hello(&formation(node, 3)));
    }
    assert_eq!(fourth.decide(), FormationDecision::Waiting { missing: vec![], refused: vec![] });
}

#[test]
fn a_removed_node_is_rejected_and_learns_of_its_removal() {
    let removed = membership(9, |nodes| nodes.remove(&NodeId(3)));
    let mut third = member(3);
    assert_eq!(
        member_with(1, &removed).validate(&hello(&third)),
        Err(PeerHandshakeError::UnknownNode { node: NodeId(3) })
    );
    third.on_hello(hello(&member_with(1, &removed))).unwrap();
    assert!(matches!(
        third.decide(),
        FormationDecision::Refuse(FormationError::DataDirNotRegistered { recorded: None, .. })
    ));
}

#[test]
fn a_node_rejoins_after_all_other_nodes_were_replaced() {
    let all_new = membership(90, |nodes| {
        for node in [1, 2] {
            nodes.remove(&NodeId(node));
            nodes.insert(
                NodeId(node + 10),
                MembershipEntry {
                    store: data_dir_id(node + 10),
                    replica: ReplicaId(node + 70),
                    address: String::new(),
                },
            );
        }
    });
    let mut eleventh = formation(11, 3);
    eleventh.on_persisted(JoinRecord { formed: formed(3), joined: Some(all_new.clone()) });
    let mut third = member(3);
    third.on_hello(hello(&eleventh)).unwrap();
    eleventh.on_hello(hello(&third)).unwrap();
    assert_eq!(third.validate(&hello(&member(1))), Err(PeerHandshakeError::UnknownNode { node: NodeId(1) }));
    assert!(matches!(third.decide(), FormationDecision::Resume(_)));
}

#[test]
fn an_oversized_hello_is_rejected() {
    let mut swollen = hello(&member(2));
    let nodes = (1..=65).map(|node| {
        (NodeId(node), MembershipEntry { store: data_dir_id(node), replica: ReplicaId(node), address: String::new() })
    });
    swollen.claim.as_mut().unwrap().roll = Membership { applied: RaftIndex(9), nodes: nodes.collect() };
    let mut one = member(1);
    assert_eq!(one.on_hello(swollen), Err(PeerHandshakeError::TooLarge { node: NodeId(2) }));
    assert_eq!(one.membership().unwrap().applied, RaftIndex(0), "its membership must be ignored");
    let mut far = hello(&member(2));
    let nodes = &mut far.claim.as_mut().unwrap().roll.nodes;
    nodes.get_mut(&NodeId(3)).unwrap().address = "a".repeat(limits::ADDRESS_BYTES_MAX + 1);
    assert_eq!(one.on_hello(far), Err(PeerHandshakeError::TooLarge { node: NodeId(2) }));
    let mut wordy = hello(&member(2));
    wordy.fingerprint.lasting.insert("k".repeat(limits::FINGERPRINT_KEY_BYTES_MAX + 1), 1);
    assert_eq!(member(1).validate(&wordy), Err(PeerHandshakeError::TooLarge { node: NodeId(2) }));
}

#[test]
fn a_data_directory_with_a_mismatched_identity_is_rejected() {
    let mut renamed = formation(2, 3);
    renamed.identity = member(1).identity;
    let why = FormationError::OtherNode { owner: NodeId(1), configured: NodeId(2) };
    assert_eq!(renamed.decide(), FormationDecision::Refuse(why));
    let mut changed = member(2);
    changed.identity.store = DataDirId(5);
    assert!(matches!(changed.decide(), FormationDecision::Refuse(FormationError::InconsistentIdentity { .. })));
}

#[test]
fn two_processes_with_one_id_are_refused() {
    let mut one = formation(1, 3);
    let mut twin = hello(&one);
    twin.store = DataDirId(5);
    assert_eq!(one.on_hello(twin), Err(PeerHandshakeError::SameNode { node: NodeId(1) }));
    assert_eq!(one.decide(), FormationDecision::Refuse(FormationError::SameNode { node: NodeId(1) }));
}

#[test]
fn uninitialized_nodes_with_different_settings_wait_and_report_the_key() {
    for (theirs, key) in
        [(fingerprint(8, 2), "name"), (fingerprint(7, 3), "nodes"), (SettingsFingerprint::default(), "name")]
    {
        let mut one = formation(1, 2);
        let mut other = hello(&formation(2, 2));
        other.fingerprint = theirs;
        let why = one.on_hello(other).unwrap_err();
        assert_eq!(why, PeerHandshakeError::SettingMismatch { node: NodeId(2), key: key.to_owned() });
        assert!(why.to_string().contains(&format!("`{key}`")), "{why}");
        assert_eq!(one.decide(), FormationDecision::Waiting { missing: vec![], refused: vec![(NodeId(2), why)] });
    }
}

#[test]
fn an_uninitialized_node_exits_if_its_settings_differ_from_the_clusters() {
    let mut one = formation(1, 3);
    one.settings.fingerprint = fingerprint(8, 3);
    assert!(one.on_hello(hello(&member(2))).is_err());
    let FormationDecision::Refuse(why) = one.decide() else { panic!("the node should exit") };
    let expected =
        FormationError::SettingMismatch { peer: NodeId(2), cluster: formed(3).cluster, key: "name".to_owned() };
    assert_eq!(why, expected);
}

#[test]
fn the_list_of_nodes_may_differ_once_the_cluster_is_formed() {
    let mut longer = hello(&member(2));
    longer.fingerprint = fingerprint(7, 4);
    member(1).validate(&longer).unwrap();
    longer.fingerprint = fingerprint(8, 4);
    let why = PeerHandshakeError::SettingMismatch { node: NodeId(2), key: "name".to_owned() };
    assert_eq!(member(1).validate(&longer), Err(why));
}

#[test]
fn another_cluster_is_refused_on_both_sides() {
    let mut data_dirs = formed(3).stores;
    data_dirs.insert(NodeId(1), DataDirId(5));
    let mut stranger = formation(2, 3);
    stranger.on_persisted(founded(FormationRecord::of(data_dirs)));
    assert!(matches!(member(1).validate(&hello(&stranger)), Err(PeerHandshakeError::OtherCluster { .. })));
    assert!(matches!(stranger.validate(&hello(&member(1))), Err(PeerHandshakeError::OtherCluster { .. })));
}

#[test]
fn an_uninitialized_node_exits_if_it_finds_two_clusters() {
    let mut data_dirs = formed(3).stores;
    data_dirs.insert(NodeId(1), DataDirId(5));
    let mut stranger = formation(2, 3);
    stranger.on_persisted(founded(FormationRecord::of(data_dirs)));
    let mut blank = formation(3, 3);
    blank.on_hello(hello(&member(1))).unwrap();
    blank.on_hello(hello(&stranger)).unwrap();
    assert!(matches!(blank.decide(), FormationDecision::Refuse(FormationError::TwoClusters { .. })));
}

#[test]
fn unknown_nodes_and_inconsistent_claims_are_rejected() {
    let unknown = hello(&formation(9, 9));
    assert_eq!(member(1).validate(&unknown), Err(PeerHandshakeError::UnknownNode { node: NodeId(9) }));
    assert!(matches!(formation(1, 3).validate(&unknown), Err(PeerHandshakeError::UnknownNode { .. })));
    let mut liar = hello(&member(2));
    liar.claim.as_mut().unwrap().formed.cluster = ClusterId(1);
    assert!(matches!(member(1).validate(&liar), Err(PeerHandshakeError::Inconsistent { .. })));
}

#[test]
fn an_older_incarnation_does_not_replace_a_newer_one() {
    let mut one = formation(1, 2);
    one.on_hello(formation(2, 2).hello(BootId(5))).unwrap();
    let mut older = formation(2, 2);
    older.identity.store = DataDirId(5);
    one.on_hello(older.hello(BootId(4))).unwrap();
    assert_eq!(one.decide(), FormationDecision::Form(founded(formed(2))));
}

#[test]
fn the_metadata_group_has_five_voters_and_the_rest_are_learners() {
    let group = formed(7).metadata_group();
    assert_eq!(group.voters, (1..=5).map(ReplicaId).collect::<Vec<_>>());
    assert_eq!(group.learners, [ReplicaId(6), ReplicaId(7)]);
    assert_eq!(group.replicas[&NodeId(7)], ReplicaId(7));
}

#[test]
fn a_clone_exits_even_before_it_joins_but_a_replacement_waits() {
    let mut replacement = formation(2, 3);
    replacement.on_duplicate_process("10.0.0.2".to_owned(), Some(data_dir_id(9)));
    assert!(matches!(replacement.decide(), FormationDecision::Waiting { .. }));
    for mut clone in [formation(2, 3), member(2)] {
        clone.on_duplicate_process("10.0.0.2".to_owned(), Some(data_dir_id(2)));
        assert!(matches!(clone.decide(), FormationDecision::Refuse(FormationError::DuplicateProcess { .. })));
    }
}
