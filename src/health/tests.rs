use super::*;

const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Three nodes that exchange their health after every tick.
struct Nodes {
    health: [ClusterHealth; 3],
    now: Duration,
    latency_ms: [u64; 3],
    is_full: [bool; 3],
    /// The senders and receivers between which nothing arrives.
    cut: Vec<(u64, u64)>,
}

impl Nodes {
    fn new(latency_ms: [u64; 3]) -> Self {
        Self {
            health: VOTERS.map(ClusterHealth::new),
            now: Duration::ZERO,
            latency_ms,
            is_full: [false; 3],
            cut: Vec::new(),
        }
    }

    fn run(&mut self, seconds: u64) -> [Fitness; 3] {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            self.now += limits::HEALTH_TICK;
            for (at, health) in self.health.iter_mut().enumerate() {
                health.assess(self.now, Duration::from_millis(self.latency_ms[at]), self.is_full[at].then_some(5));
            }
            for from in self.health.clone() {
                for to in self.health.iter_mut().filter(|to| to.node != from.node) {
                    let arrives = !self.cut.contains(&(from.node.0, to.node.0));
                    to.set_peer(from.node, arrives.then(|| from.own.clone()));
                }
            }
        }
        self.health.each_ref().map(|health| health.own.fitness())
    }
}

#[test]
fn a_stalled_disk_counts_at_once_and_until_it_has_been_healthy_for_a_while() {
    let mut nodes = Nodes::new([2_000, 1, 1]);
    assert_eq!(nodes.run(1), [Fitness::Stalled, Fitness::Healthy, Fitness::Healthy]);
    nodes.latency_ms[0] = 1;
    assert_eq!(nodes.run(29)[0], Fitness::Recovering);
    assert_eq!(nodes.run(1)[0], Fitness::Healthy);
}

#[test]
fn a_slow_disk_counts_only_if_it_stays_slow() {
    let mut nodes = Nodes::new([200, 1, 1]);
    assert_eq!(nodes.run(3)[0], Fitness::Healthy);
    assert_eq!(nodes.run(2)[0], Fitness::Slow);
}

#[test]
fn equally_slow_disks_are_healthy_and_lengthen_elections() {
    let mut nodes = Nodes::new([2_000, 1_500, 3_000]);
    assert_eq!(nodes.run(10), [Fitness::Healthy; 3]);
    assert_eq!(nodes.health[1].election_slowdown(&VOTERS), 9);
}

#[test]
fn a_single_node_is_stalled_only_if_no_write_could_succeed() {
    let mut health = ClusterHealth::new(NodeId(1));
    for (seconds, fitness) in [(9, Fitness::Healthy), (10, Fitness::Stalled)] {
        health.assess(Duration::from_secs(seconds), Duration::from_secs(seconds), None);
        assert_eq!(health.own().fitness(), fitness);
    }
}

#[test]
fn both_ends_of_a_broken_link_notice_it_but_an_isolated_node_breaks_no_link() {
    let broken = [Fitness::Cut(1), Fitness::Cut(1), Fitness::Healthy];
    let healthy = [Fitness::Healthy; 3];
    for (cut, expected) in [
        (vec![(1, 2), (2, 1)], broken),
        (vec![(1, 2)], broken),
        (vec![(1, 2), (1, 3)], healthy),
        (vec![(2, 1), (3, 1)], healthy),
    ] {
        let mut nodes = Nodes::new([1; 3]);
        nodes.run(2);
        nodes.cut = cut;
        assert_eq!(nodes.run(3), expected, "{:?}", nodes.cut);
    }
}

#[test]
fn a_full_follower_takes_only_the_records_that_its_group_needs_it_for() {
    let decisions = |is_full, cut| {
        let mut nodes = Nodes { is_full, cut, ..Nodes::new([1; 3]) };
        nodes.run(1);
        (nodes.health[0].has_room(&VOTERS), nodes.health[2].intake(&VOTERS, false))
    };
    assert_eq!(decisions([false, false, true], vec![]), (true, RecordIntake::None));
    assert_eq!(decisions([false, true, true], vec![]), (false, RecordIntake::Uncommitted));
    assert_eq!(decisions([false, false, true], vec![(2, 1), (2, 3)]), (false, RecordIntake::All));
}

#[test]
fn an_absent_voter_does_not_count_as_a_full_one() {
    for (is_full, cut, room) in [
        ([false, false, true], vec![], DiskRoom::Enough),
        ([false, false, true], vec![(2, 1), (2, 3)], DiskRoom::Unknown),
        (
            [false, true, true],
            vec![],
            DiskRoom::Lacking(FullDisks { free_bytes: [(NodeId(2), 5), (NodeId(3), 5)].into(), needed: 1 }),
        ),
    ] {
        let mut nodes = Nodes { is_full, cut, ..Nodes::new([1; 3]) };
        nodes.run(1);
        assert_eq!(nodes.health[0].disk_room(&VOTERS), room);
    }
}

#[test]
fn latency_includes_a_running_sync_and_forgets_an_old_one() {
    let at = Duration::from_secs;
    let mut latency = DiskLatency::default();
    latency.begin(SyncSource::Wal, at(0), at(1));
    assert_eq!(latency.current(at(4)), at(3));
    latency.end(SyncSource::Wal, at(5));
    for (now, expected) in [(6, 4), (7, 0)] {
        latency.begin(SyncSource::Probe, at(now), at(0));
        latency.end(SyncSource::Probe, at(now));
        assert_eq!(latency.current(at(now)), at(expected));
    }
}

#[test]
fn a_file_operation_counts_as_latency_only_while_it_hangs() {
    let (mut latency, second) = (DiskLatency::default(), Duration::from_secs(1));
    let [hung, fast] = [(); 2].map(|()| latency.begin_operation(second));
    latency.end_operation(fast);
    let late = limits::FILE_OPERATION_ALLOWANCE + second;
    assert_eq!([latency.current(late), latency.current(late + second)], [Duration::ZERO, second]);
    latency.end_operation(hung);
    assert_eq!(latency.current(late + second), Duration::ZERO);
}

#[test]
fn repeated_bad_reads_make_a_disk_slow_but_a_single_one_does_not() {
    for (bad_reads, expected) in [(1, DiskCondition::Healthy), (10, DiskCondition::Slow)] {
        let (mut health, mut latency) = (ClusterHealth::new(NodeId(1)), DiskLatency::default());
        health.set_peer(NodeId(2), Some(health.own().clone()));
        for second in 0..10 {
            let now = Duration::from_secs(second);
            if second < bad_reads {
                latency.note_bad_read(now);
            }
            health.assess(now, latency.current(now), None);
        }
        assert_eq!((health.own().disk, health.own().is_recovering), (expected, bad_reads > 1));
    }
}
