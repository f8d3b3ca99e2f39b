//! Checks Raft group membership and replica moves against the events that nodes report.
//!
//! - All replicas of a group have the same configuration at the same log index.
//! - A replica id belongs to one data directory forever.
//! - A move completes only after its group has left the joint configuration.
//! - A replica is never removed from its node while it is a voter.
//! - A node that is not a cluster member runs no replicas.
//!
//! The caller passes in events in order, with the current time where needed, and gets back any violation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A Raft configuration as reported by a replica, as sets of replica ids.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftConfiguration {
    pub voters: BTreeSet<u64>,
    /// The old voters of a joint configuration.
    pub outgoing: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
}

/// Returns true if a replica move's reported reason is to replace a failed replica: one whose node or data directory is lost (`rehome`), or
/// one that crashed too often (`given-up`).
fn is_rehoming(why: &str) -> bool {
    why == "rehome" || why == "given-up"
}

#[derive(Debug)]
struct ObservedReplicaMove {
    began: Duration,
    rehomes: bool,
    finished: bool,
}

/// The membership and move history of all Raft groups in a run.
#[derive(Debug, Default)]
pub struct RaftGroupChecker {
    /// Configurations by group and by the index of the entry that set them.
    configurations: BTreeMap<String, BTreeMap<u64, RaftConfiguration>>,
    /// The data directory of every replica that has started, by group and replica id.
    replica_data_dirs: BTreeMap<(String, u64), u128>,
    /// The current data directory of each node.
    node_data_dirs: BTreeMap<u64, u128>,
    /// Nodes that are not cluster members, and since when.
    non_member: BTreeMap<u64, Duration>,
    moves: BTreeMap<u64, ObservedReplicaMove>,
    /// Start and end time of each injected fault.
    faults: Vec<(Duration, Duration)>,
    draining: BTreeSet<u64>,
    reported: BTreeSet<(u64, &'static str)>,
}

impl RaftGroupChecker {
    /// Records the data directory that a node started with.
    pub fn node_started(&mut self, node: u64, data_dir: u128) {
        self.node_data_dirs.insert(node, data_dir);
    }

    /// Records that a node is not a cluster member, until [`RaftGroupChecker::node_admitted`] is called.
    pub fn non_member(&mut self, node: u64, now: Duration) {
        self.non_member.insert(node, now);
    }

    /// Records that an operator asked to add a node.
    pub fn node_admitted(&mut self, node: u64) {
        self.non_member.remove(&node);
    }

    /// Returns a violation if the node participates in a Raft group without being a cluster member. Events at the instant of leaving are
    /// ignored, because they come from the process that is stopping.
    pub fn check_participation(&self, node: u64, shard: &str, now: Duration) -> Option<String> {
        let outside = self.non_member.get(&node).is_some_and(|since| *since < now);
        outside.then(|| format!("outside: node {node} participates in {shard}, but was never added to the cluster"))
    }

    /// Records that a replica started. Returns a violation if its id was used in another data directory.
    pub fn replica_started(&mut self, node: u64, shard: &str, id: u64) -> Option<String> {
        let data_dir = *self.node_data_dirs.get(&node)?;
        let first = *self.replica_data_dirs.entry((shard.to_owned(), id)).or_insert(data_dir);
        let other = first != data_dir;
        other.then(|| {
            format!("identity: replica {id} of {shard} was started in two data directories, the second on node {node}")
        })
    }

    /// Records the configuration that a replica reports at a log index. Returns any violation, and whether this is the first report of a
    /// learner's promotion.
    pub fn configuration_changed(
        &mut self,
        shard: &str,
        index: u64,
        members: RaftConfiguration,
        node: &str,
    ) -> (Option<String>, bool) {
        let group = self.configurations.entry(shard.to_owned()).or_default();
        if let Some(known) = group.get(&index) {
            let other = *known != members;
            let wrong = || {
                format!(
                    "members: the configuration of {shard} at entry {index} is {known:?}, but node {node} reports {members:?}"
                )
            };
            return (other.then(wrong), false);
        }
        let before = group.range(..index).next_back().map(|(_, before)| before);
        let promoted = before.is_some_and(|before| before.learners.intersection(&members.voters).next().is_some());
        group.insert(index, members);
        (None, promoted)
    }

    /// Checks the Raft configuration that a replica starts with against the group's last reported configuration at or before log index
    /// `index`. An empty configuration is valid: the replica learns it from the Raft log.
    pub fn check_initial_configuration(
        &mut self,
        shard: &str,
        index: u64,
        members: &RaftConfiguration,
        node: &str,
    ) -> Option<String> {
        if *members == RaftConfiguration::default() {
            return None;
        }
        if index == 0 {
            return self.configuration_changed(shard, 0, members.clone(), node).0;
        }
        let group = self.configurations.get(shard)?;
        let (at, known) = group.range(..=index).next_back()?;
        (known != members).then(|| {
            format!(
                "members: a replica of {shard} on node {node} starts at {index} with {members:?}, but entry {at} set the \
                 configuration to {known:?}"
            )
        })
    }

    /// Returns true if the group's latest reported configuration is joint.
    fn is_joint(&self, shard: &str) -> bool {
        let last = self.configurations.get(shard).and_then(|group| group.last_key_value());
        last.is_some_and(|(_, members)| !members.outgoing.is_empty())
    }

    /// Returns a violation if a replica that was removed from its node is still a voter.
    pub fn check_removed_replica(&self, shard: &str, id: u64) -> Option<String> {
        let (at, last) = self.configurations.get(shard)?.last_key_value()?;
        let votes = last.voters.contains(&id) || last.outgoing.contains(&id);
        votes.then(|| {
            format!(
                "placement: replica {id} of {shard} was removed from its node, but is a voter at entry {at}: {last:?}"
            )
        })
    }

    /// Returns true if any group is in a joint configuration.
    pub fn any_joint(&self) -> bool {
        self.configurations.keys().any(|shard| self.is_joint(shard))
    }

    /// Records the time span of an injected fault.
    pub fn record_fault(&mut self, from: Duration, until: Duration) {
        self.faults.push((from, until));
    }

    /// Records the start of a replica move.
    pub fn move_started(&mut self, id: u64, why: &str, now: Duration) {
        self.moves.entry(id).or_insert(ObservedReplicaMove { began: now, rehomes: is_rehoming(why), finished: false });
    }

    /// Records the completion of a replica move. Returns the coverage counters to increment and any violation. Only the first report
    /// counts.
    pub fn move_completed(&mut self, id: u64, shard: &str, now: Duration) -> (Vec<&'static str>, Option<String>) {
        let joint = self.is_joint(shard);
        let Some(over) = self.moves.get_mut(&id).filter(|under_way| !under_way.finished) else {
            return (Vec::new(), None);
        };
        over.finished = true;
        let mut rare = vec!["move completed"];
        if over.rehomes {
            rare.push("rehoming completed");
            if self.faults.iter().any(|(from, until)| *from <= now && *until >= over.began) {
                rare.push("rehoming overlapped another fault");
            }
        }
        let wrong = joint.then(|| {
            format!("placement: move {id} of {shard} completed before its group left the joint configuration")
        });
        (rare, wrong)
    }

    /// Records the cancellation of a replica move. Returns true if it had not been reported before.
    pub fn move_cancelled(&mut self, id: u64) -> bool {
        let news = self.moves.get_mut(&id).filter(|under_way| !under_way.finished);
        news.map(|under_way| under_way.finished = true).is_some()
    }

    /// Records a change of a node's member state. Returns the coverage counter to increment for the first report of a removal.
    pub fn node_state_changed(&mut self, node: u64, state: &str) -> Option<&'static str> {
        match state {
            "draining" => {
                self.draining.insert(node);
                None
            }
            "removed" => {
                let rare = if self.draining.contains(&node) { "drained node removed" } else { "idle node removed" };
                self.reported.insert((node, "removed")).then_some(rare)
            }
            _ => {
                self.draining.remove(&node);
                None
            }
        }
    }

    /// Records that a node participates in a Raft group. Returns true on the first call for that node.
    pub fn joined(&mut self, node: u64) -> bool {
        self.reported.insert((node, "joined"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configuration(voters: &[u64], outgoing: &[u64], learners: &[u64]) -> RaftConfiguration {
        let set = |ids: &[u64]| ids.iter().copied().collect();
        RaftConfiguration { voters: set(voters), outgoing: set(outgoing), learners: set(learners) }
    }

    #[test]
    fn configurations_must_match_at_the_same_index_and_at_replica_start() {
        let mut groups = RaftGroupChecker::default();
        let learner = configuration(&[1, 2, 3], &[], &[4]);
        assert_eq!(groups.configuration_changed("shard-0", 7, learner.clone(), "1"), (None, false));
        assert_eq!(groups.configuration_changed("shard-0", 7, learner.clone(), "2"), (None, false));
        let joint = configuration(&[1, 2, 4], &[1, 2, 3], &[]);
        assert_eq!(groups.configuration_changed("shard-0", 9, joint.clone(), "1"), (None, true));
        assert!(groups.configuration_changed("shard-0", 9, learner.clone(), "3").0.unwrap().starts_with("members: "));
        assert_eq!(groups.check_initial_configuration("shard-0", 8, &learner, "4"), None);
        assert_eq!(
            groups.check_initial_configuration("shard-0", 6, &joint, "4"),
            None,
            "no configuration is known at that index"
        );
        assert_eq!(
            groups.check_initial_configuration("shard-0", 8, &RaftConfiguration::default(), "4"),
            None,
            "the replica learns its configuration from the Raft log"
        );
        assert_eq!(groups.check_initial_configuration("shard-0", 0, &configuration(&[1, 2, 3], &[], &[]), "1"), None);
        assert!(
            groups.check_initial_configuration("shard-0", 0, &joint, "2").is_some(),
            "differs from the group's initial configuration"
        );
        assert!(groups.check_initial_configuration("shard-0", 8, &joint, "4").unwrap().contains("entry 7"));
        assert!(groups.any_joint());
    }

    #[test]
    fn a_move_counts_once_and_must_not_complete_in_a_joint_configuration() {
        let mut groups = RaftGroupChecker::default();
        let second = Duration::from_secs;
        groups.record_fault(second(1), second(2));
        groups.move_started(1, "rehome", second(3));
        groups.move_started(1, "rehome", second(4));
        assert_eq!(
            groups.move_completed(1, "shard-0", second(5)),
            (vec!["move completed", "rehoming completed"], None)
        );
        assert_eq!(groups.move_completed(1, "shard-0", second(5)), (Vec::new(), None));
        groups.move_started(2, "given-up", second(6));
        groups.record_fault(second(7), second(9));
        groups.configuration_changed("shard-0", 9, configuration(&[1, 2, 4], &[1, 2, 3], &[]), "1");
        let (rare, wrong) = groups.move_completed(2, "shard-0", second(8));
        assert_eq!(rare, ["move completed", "rehoming completed", "rehoming overlapped another fault"]);
        assert!(wrong.unwrap().starts_with("placement: "));
        groups.move_started(3, "drain", second(9));
        assert!(groups.move_cancelled(3) && !groups.move_cancelled(3) && !groups.move_cancelled(4));
    }

    #[test]
    fn a_current_or_outgoing_voter_must_not_be_removed() {
        let mut groups = RaftGroupChecker::default();
        groups.configuration_changed("shard-0", 9, configuration(&[1, 2, 4], &[1, 2, 3], &[5]), "1");
        assert!(
            groups.check_removed_replica("shard-0", 3).is_some()
                && groups.check_removed_replica("shard-0", 4).is_some()
        );
        assert_eq!(
            (groups.check_removed_replica("shard-0", 5), groups.check_removed_replica("shard-0", 6)),
            (None, None)
        );
        groups.configuration_changed("shard-0", 10, configuration(&[1, 2, 4], &[], &[]), "1");
        assert_eq!(groups.check_removed_replica("shard-0", 3), None);
    }

    #[test]
    fn a_replica_id_belongs_to_one_data_directory() {
        let mut groups = RaftGroupChecker::default();
        groups.node_started(1, 100);
        groups.node_started(2, 200);
        assert_eq!(groups.replica_started(1, "shard-0", 5), None);
        assert_eq!(groups.replica_started(1, "shard-0", 5), None);
        assert_eq!(groups.replica_started(2, "shard-1", 5), None, "replica ids are per group");
        assert!(groups.replica_started(2, "shard-0", 5).unwrap().starts_with("identity: "));
        groups.node_started(1, 101);
        assert!(groups.replica_started(1, "shard-0", 5).is_some(), "same node, different data directory");
    }

    #[test]
    fn a_non_member_must_not_participate_in_any_group() {
        let mut groups = RaftGroupChecker::default();
        let (then, now) = (Duration::from_secs(1), Duration::from_secs(2));
        groups.non_member(4, then);
        assert!(
            groups.check_participation(4, "metadata", now).is_some()
                && groups.check_participation(3, "metadata", now).is_none()
        );
        assert!(
            groups.check_participation(4, "metadata", then).is_none(),
            "the previous incarnation was still stopping"
        );
        groups.node_admitted(4);
        assert!(groups.check_participation(4, "metadata", now).is_none());
        assert_eq!((groups.joined(4), groups.joined(4)), (true, false));
        assert_eq!(
            (groups.node_state_changed(4, "draining"), groups.node_state_changed(4, "removed")),
            (None, Some("drained node removed"))
        );
        assert_eq!(groups.node_state_changed(4, "removed"), None);
    }
}
