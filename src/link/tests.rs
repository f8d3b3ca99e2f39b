//! Tests of two link ends over a network that drops, duplicates and reorders frames.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::id::ShardId;
use crate::limits::{FRAME_BYTES_MAX, FRAME_OVERHEAD_BYTES, LINK_CREDIT_BYTES, LINK_QUEUE_BYTES_MAX};

const STEP: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, Debug)]
struct FrameFaultRates {
    lose: u64,
    repeat: u64,
    reorder: u64,
}

const NO_FAULTS: FrameFaultRates = FrameFaultRates { lose: 0, repeat: 0, reorder: 0 };

struct TestEndpoint {
    link: LinkEndpoint,
    events: Vec<LinkState>,
    restarts: usize,
    unresponsive_count: usize,
    /// The delivery count of each Raft message, keyed by the number it starts with.
    delivered: BTreeMap<u64, usize>,
    outcomes: BTreeMap<u64, Result<Bytes, CallFailure>>,
    dropped: usize,
}

struct LinkPair {
    now: Duration,
    ends: [TestEndpoint; 2],
    wires: [Vec<(Bytes, Bytes)>; 2],
    faults: FrameFaultRates,
    seed: u64,
    refuse: bool,
}

fn message(number: u64, length: usize) -> Bytes {
    let mut bytes = number.to_le_bytes().to_vec();
    bytes.extend((8..length.max(8)).map(|at| (at as u64).wrapping_mul(number | 1) as u8));
    Bytes::from(bytes)
}

fn end(index: usize, incarnation: u64) -> TestEndpoint {
    let (node, peer) = (NodeId(index as u64 + 1), NodeId(2 - index as u64));
    let life = LinkIncarnation { boot: BootId(7), incarnation };
    let link = LinkEndpoint::new(node, peer, life, Bytes::from_static(b"hello"), LINK_CREDIT_BYTES);
    TestEndpoint {
        link,
        events: vec![],
        restarts: 0,
        unresponsive_count: 0,
        delivered: BTreeMap::new(),
        outcomes: BTreeMap::new(),
        dropped: 0,
    }
}

impl LinkPair {
    fn new(seed: u64, faults: FrameFaultRates) -> Self {
        let ends = [end(0, 1), end(1, 1)];
        Self { now: Duration::ZERO, ends, wires: [vec![], vec![]], faults, seed: seed | 1, refuse: false }
    }

    fn random_below(&mut self, below: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % below
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.random_below(100) < percent
    }

    fn step(&mut self, at: usize, event: Event) {
        let mut effects = vec![];
        self.ends[at].link.step(self.now, event, &mut effects);
        // Handle follow-up events after all effects of this step, so frames are sent in sequence order.
        let mut later = vec![];
        for effect in effects {
            match effect {
                Effect::Send { header, payload } => self.wires[1 - at].push((header, payload)),
                Effect::ValidateHello { incarnation, hello } => {
                    assert_eq!(hello, "hello");
                    let verdict = if self.refuse { Err("another cluster".to_owned()) } else { Ok(()) };
                    later.push(Event::HelloValidated { incarnation, verdict });
                }
                Effect::Raft(messages) => {
                    for (_, bytes) in messages {
                        let number = u64::from_le_bytes(bytes[..8].try_into().unwrap());
                        assert_eq!(bytes, message(number, bytes.len()), "a payload was corrupted");
                        *self.ends[at].delivered.entry(number).or_default() += 1;
                    }
                }
                Effect::Request { incarnation, call, method, body } => {
                    let outcome = if method == RpcMethod::Append { Ok(body) } else { Err(RpcFault::application(body)) };
                    later.extend([Event::Response { incarnation, call, outcome }, Event::Flush]);
                }
                Effect::CallCompleted { call, outcome } => {
                    assert!(self.ends[at].outcomes.insert(call, outcome).is_none(), "a call completed twice");
                }
                Effect::Changed(state) => self.ends[at].events.push(state),
                Effect::Restarted(_) => self.ends[at].restarts += 1,
                Effect::PeerUnresponsive => self.ends[at].unresponsive_count += 1,
                Effect::Dropped { .. } => self.ends[at].dropped += 1,
                Effect::Reconnect | Effect::Rejected(_) => {}
            }
        }
        for event in later {
            self.step(at, event);
        }
        let link = &self.ends[at].link;
        assert!(link.outgoing.outstanding(LinkPriority::Bulk) <= LINK_CREDIT_BYTES as u64);
        assert!(link.outgoing.outstanding(LinkPriority::Control) <= LINK_CREDIT_BYTES as u64);
        assert!(link.queued() <= 2 * LINK_QUEUE_BYTES_MAX);
    }

    /// Delivers frames with the configured faults until none are in flight.
    fn deliver_all(&mut self) {
        for _ in 0..10_000 {
            let to = usize::from(!self.wires[1].is_empty() && (self.wires[0].is_empty() || self.chance(50)));
            if self.wires[to].is_empty() {
                return;
            }
            let ahead = self.wires[to].len().min(6) as u64;
            let pick = if self.chance(self.faults.reorder) { self.random_below(ahead) as usize } else { 0 };
            let (header, payload) = self.wires[to].remove(pick);
            if self.chance(self.faults.lose) {
                continue;
            }
            if self.chance(self.faults.repeat) {
                self.wires[to].push((header.clone(), payload.clone()));
            }
            assert!(payload.len() <= FRAME_BYTES_MAX);
            let header = FrameHeader::decode(&header).unwrap();
            self.step(to, Event::Frame { header, payload });
        }
        panic!("the links never become idle");
    }

    fn advance(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.now += STEP;
            for at in 0..2 {
                self.step(at, Event::Tick);
            }
            self.deliver_all();
        }
    }

    fn raft(&mut self, from: usize, number: u64, length: usize, control: bool) {
        self.step(from, Event::Raft { shard: ShardId(3), message: message(number, length), control });
    }

    fn call(&mut self, from: usize, call: u64, method: RpcMethod, body: Bytes) {
        let deadline = self.now + Duration::from_secs(2);
        self.step(from, Event::Call { call, method, body, deadline });
        self.step(from, Event::Flush);
    }

    fn connected(&self) -> bool {
        self.ends.iter().all(|end| *end.link.state() == LinkState::Connected)
    }
}

fn connected() -> LinkPair {
    let mut world = LinkPair::new(1, NO_FAULTS);
    world.advance(STEP);
    assert!(world.connected());
    world
}

#[test]
fn two_links_complete_the_handshake_and_batch_messages() {
    let mut world = connected();
    for number in 0..50 {
        world.raft(0, number, 100, true);
    }
    world.step(0, Event::Flush);
    assert_eq!(world.wires[1].len(), 1, "fifty messages share one frame");
    world.deliver_all();
    assert_eq!(world.ends[1].delivered.len(), 50);
}

#[test]
fn nothing_is_delivered_before_the_hello_is_accepted() {
    let mut world = LinkPair::new(1, NO_FAULTS);
    world.refuse = true;
    world.advance(Duration::from_secs(1));
    let reason = "another cluster".to_owned();
    assert_eq!(*world.ends[0].link.state(), LinkState::Refused { by_us: true, reason });
    world.raft(0, 1, 10, true);
    world.call(0, 1, RpcMethod::Append, Bytes::new());
    assert_eq!(world.ends[0].dropped, 1);
    assert_eq!(world.ends[0].outcomes[&1], Err(CallFailure::Unreachable));
    world.refuse = false;
    world.advance(Duration::from_secs(1));
    assert!(world.connected(), "a rejected peer can be accepted later");
}

#[test]
fn the_rejected_end_learns_the_reason() {
    let mut world = LinkPair::new(1, NO_FAULTS);
    world.step(0, Event::Tick);
    world.deliver_all();
    world.refuse = true;
    let incarnation = world.ends[0].link.incarnation;
    world.step(1, Event::HelloValidated { incarnation, verdict: Err("blank store".to_owned()) });
    world.deliver_all();
    let reason = "blank store".to_owned();
    assert_eq!(*world.ends[0].link.state(), LinkState::Refused { by_us: false, reason });
}

#[test]
fn a_silent_peer_is_reported_unresponsive_once_before_it_is_suspected() {
    let mut world = connected();
    world.advance(10 * LINK_SUSPECT_AFTER);
    assert_eq!(world.ends[0].unresponsive_count, 0);
    world.faults.lose = 100;
    world.advance(LINK_CAMPAIGN_AFTER);
    assert!(world.ends[0].unresponsive_count == 1 && world.connected());
    world.advance(10 * LINK_SUSPECT_AFTER);
    assert_eq!(world.ends[0].unresponsive_count, 1);
}

#[test]
fn an_exited_peer_is_suspected_immediately_and_until_it_responds() {
    let mut world = connected();
    world.call(0, 1, RpcMethod::Append, Bytes::from_static(b"x"));
    world.step(0, Event::PeerExited);
    assert_eq!((world.ends[0].unresponsive_count, &world.ends[0].outcomes[&1]), (1, &Err(CallFailure::Unknown)));
    assert_eq!(*world.ends[0].link.state(), LinkState::Suspected);
    world.advance(2 * LINK_HEARTBEAT);
    assert!(world.connected());
}

#[test]
fn a_silent_peer_is_suspected_and_its_queues_are_dropped() {
    let mut world = connected();
    world.faults.lose = 100;
    for number in 0..100 {
        world.raft(0, number, 200_000, false);
    }
    world.call(0, 1, RpcMethod::Append, Bytes::from_static(b"x"));
    world.step(0, Event::Flush);
    world.call(0, 2, RpcMethod::Append, message(2, 300_000));
    world.advance(LINK_SUSPECT_AFTER + LINK_HEARTBEAT);
    assert_eq!(*world.ends[0].link.state(), LinkState::Suspected);
    assert_eq!(world.ends[0].link.queued(), 0);
    assert_eq!(world.ends[0].outcomes[&1], Err(CallFailure::Unknown));
    assert_eq!(world.ends[0].outcomes[&2], Err(CallFailure::Unreachable));
    let before = world.ends[0].link.report().counters.bytes_sent;
    world.raft(0, 200, 200_000, false);
    world.advance(Duration::from_secs(10));
    assert!(
        world.ends[0].link.report().counters.bytes_sent - before < 20_000,
        "a suspected peer must get only heartbeats"
    );
    world.faults = NO_FAULTS;
    world.advance(Duration::from_secs(1));
    assert!(world.connected());
    world.raft(0, 300, 200_000, false);
    world.step(0, Event::Flush);
    world.deliver_all();
    assert_eq!(world.ends[1].delivered[&300], 1);
}

#[test]
fn a_call_whose_request_or_response_is_lost_fails_before_its_deadline() {
    for lose_answer in [false, true] {
        let mut world = connected();
        world.advance(2 * LINK_HEARTBEAT);
        world.call(0, 1, RpcMethod::Append, Bytes::from_static(b"x"));
        if lose_answer {
            let (header, payload) = world.wires[1].pop().unwrap();
            world.step(1, Event::Frame { header: FrameHeader::decode(&header).unwrap(), payload });
        }
        world.wires[usize::from(!lose_answer)].clear();
        world.advance(3 * LINK_HEARTBEAT);
        assert_eq!(world.ends[0].outcomes[&1], Err(CallFailure::Unknown), "response lost: {lose_answer}");
        assert!(world.connected());
        world.call(0, 2, RpcMethod::Append, Bytes::from_static(b"y"));
        world.deliver_all();
        world.advance(3 * LINK_HEARTBEAT);
        assert_eq!(world.ends[0].outcomes[&2], Ok(Bytes::from_static(b"y")), "a loss must not fail later calls");
    }
}

#[test]
fn a_loss_before_a_call_was_sent_does_not_fail_it() {
    let mut world = connected();
    world.advance(2 * LINK_HEARTBEAT);
    world.faults.lose = 100;
    world.advance(2 * LINK_HEARTBEAT);
    world.faults = NO_FAULTS;
    world.advance(LINK_HEARTBEAT);
    assert!(world.connected(), "the silence was too short for suspicion");
    world.call(0, 1, RpcMethod::Append, Bytes::from_static(b"x"));
    let request = world.wires[1].pop().unwrap();
    let missed = |world: &LinkPair| [0, 1].map(|at| world.ends[at].link.peer.as_ref().unwrap().missed);
    for _ in 0..20 {
        if missed(&world).contains(&0) {
            world.advance(STEP);
        }
    }
    assert!(!missed(&world).contains(&0), "both ends must have detected the loss");
    assert_eq!(world.ends[0].outcomes.get(&1), None);
    world.wires[1].push(request);
    world.deliver_all();
    assert_eq!(world.ends[0].outcomes[&1], Ok(Bytes::from_static(b"x")));
}

#[test]
fn a_call_whose_request_or_response_loses_a_fragment_fails_immediately() {
    for tear_answer in [false, true] {
        let mut world = connected();
        world.call(0, 1, RpcMethod::Append, message(1, 600_000));
        if tear_answer {
            for (header, payload) in std::mem::take(&mut world.wires[1]) {
                world.step(1, Event::Frame { header: FrameHeader::decode(&header).unwrap(), payload });
            }
        }
        world.wires[usize::from(!tear_answer)].swap(1, 2);
        world.deliver_all();
        assert!(world.ends[0].outcomes[&1].is_err(), "response fragment lost: {tear_answer}");
    }
}

#[test]
fn late_frames_do_not_hide_a_later_loss() {
    let mut world = connected();
    world.advance(2 * LINK_HEARTBEAT);
    for number in 0..5 {
        world.raft(0, number, 100, true);
        world.step(0, Event::Flush);
    }
    let late = std::mem::take(&mut world.wires[1]);
    assert_eq!(late.len(), 5);
    world.advance(3 * LINK_HEARTBEAT);
    world.wires[1] = late;
    world.deliver_all();
    assert_eq!(world.ends[1].delivered.len(), 5, "late frames must be delivered");
    world.call(0, 1, RpcMethod::Append, Bytes::from_static(b"x"));
    world.wires[1].clear();
    world.advance(3 * LINK_HEARTBEAT);
    assert_eq!(world.ends[0].outcomes.get(&1), Some(&Err(CallFailure::Unknown)));
}

#[test]
fn reordered_frames_do_not_count_as_lost() {
    let mut world = LinkPair::new(3, FrameFaultRates { reorder: 60, ..NO_FAULTS });
    world.advance(Duration::from_secs(1));
    for call in 0..200 {
        world.call(0, call, RpcMethod::Append, message(call, 1_000));
        world.advance(STEP);
    }
    world.advance(Duration::from_secs(1));
    assert!(world.ends[0].outcomes.values().all(Result::is_ok), "{:?}", world.ends[0].outcomes);
    assert_eq!(world.ends[0].outcomes.len(), 200);
}

#[test]
fn bulk_traffic_stops_at_its_credit_and_control_traffic_overtakes_it() {
    let mut world = connected();
    for number in 0..40 {
        world.raft(0, number, 100_000, false);
    }
    world.step(0, Event::Flush);
    let bulk: usize = world.wires[1].iter().map(|(_, payload)| payload.len() + FRAME_OVERHEAD_BYTES).sum();
    assert!(bulk <= LINK_CREDIT_BYTES && bulk > LINK_CREDIT_BYTES / 2);
    let before = world.wires[1].len();
    world.raft(0, 1_000, 50, true);
    world.step(0, Event::Flush);
    assert_eq!(world.wires[1].len(), before + 1);
    world.deliver_all();
    assert_eq!(world.ends[1].delivered.len(), 41);
}

#[test]
fn a_full_queue_drops_new_messages() {
    let mut world = connected();
    for number in 0..300 {
        world.raft(0, number, 100_000, false);
    }
    assert!(world.ends[0].link.queued() <= LINK_QUEUE_BYTES_MAX);
    assert!(world.ends[0].dropped > 100);
    world.call(0, 1, RpcMethod::Append, message(1, 1 << 20));
    assert_eq!(world.ends[0].outcomes[&1], Err(CallFailure::Overloaded));
    world.deliver_all();
    assert_eq!(world.ends[1].delivered.len(), 300 - world.ends[0].dropped);
}

#[test]
fn a_call_returns_the_peers_response() {
    let mut world = connected();
    let body = message(5, 3 * FRAME_BYTES_MAX + 17);
    world.call(0, 1, RpcMethod::Append, body.clone());
    world.call(0, 2, RpcMethod::Records, Bytes::from_static(b"no"));
    world.call(0, 3, RpcMethod::Append, message(0, MESSAGE_BYTES_MAX + 1));
    world.deliver_all();
    assert_eq!(world.ends[0].outcomes[&1], Ok(body));
    let fault = RpcFault::application(Bytes::from_static(b"no"));
    assert_eq!(world.ends[0].outcomes[&2], Err(CallFailure::Fault(fault)));
    assert_eq!(world.ends[0].outcomes[&3], Err(CallFailure::TooLarge));
}

#[test]
fn an_unknown_method_returns_a_fault() {
    let mut world = connected();
    world.call(0, 1, RpcMethod::Append, Bytes::new());
    let (header, payload) = world.wires[1].pop().unwrap();
    let mut header = FrameHeader::decode(&header).unwrap();
    header.code = 99;
    world.step(1, Event::Frame { header, payload });
    world.deliver_all();
    let fault = RpcFault::of(RpcFaultCode::UnknownMethod);
    assert_eq!(world.ends[0].outcomes[&1], Err(CallFailure::Fault(fault)));
}

#[test]
fn a_restarted_peer_is_a_new_incarnation() {
    let mut world = connected();
    for number in 0..40 {
        world.raft(0, number, 100_000, false);
    }
    world.call(0, 1, RpcMethod::Append, Bytes::from_static(b"x"));
    world.wires = [vec![], vec![]];
    world.ends[1] = end(1, 1);
    world.ends[1].link.incarnation.boot = BootId(8);
    world.advance(Duration::from_secs(1));
    assert!(world.connected());
    assert_eq!(world.ends[0].restarts, 1);
    assert_eq!(world.ends[0].outcomes[&1], Err(CallFailure::Unknown));
    assert!(world.ends[1].delivered.is_empty(), "messages for the previous incarnation must not be delivered");
    world.raft(0, 99, 900_000, false);
    world.raft(1, 98, 900_000, false);
    world.step(0, Event::Flush);
    world.step(1, Event::Flush);
    world.deliver_all();
    assert_eq!((world.ends[1].delivered[&99], world.ends[0].delivered[&98]), (1, 1));
}

#[test]
fn a_peer_whose_clock_went_back_is_accepted_once_its_previous_incarnation_is_suspected() {
    let mut world = connected();
    let mut late = end(1, 1);
    late.link.incarnation.boot = BootId(3);
    world.ends[1] = late;
    world.advance(LINK_SUSPECT_AFTER / 2);
    assert!(!world.connected(), "the frames could be delayed ones from an earlier incarnation");
    world.advance(2 * LINK_SUSPECT_AFTER);
    assert!(world.connected());
}

#[test]
fn a_link_restarted_in_the_same_process_is_a_new_incarnation_but_not_a_process_restart() {
    let mut world = connected();
    world.raft(0, 1, 900_000, false);
    world.step(0, Event::Flush);
    world.deliver_all();
    world.ends[1] = end(1, 2);
    world.advance(Duration::from_secs(1));
    assert!(world.connected());
    assert_eq!(world.ends[0].restarts, 0);
    world.raft(0, 2, 900_000, false);
    world.step(0, Event::Flush);
    world.deliver_all();
    assert_eq!(world.ends[1].delivered, BTreeMap::from([(2, 1)]));
}

#[test]
fn a_new_connection_restores_the_credit_immediately() {
    let mut world = connected();
    for number in 0..40 {
        world.raft(0, number, 100_000, false);
    }
    world.step(0, Event::Flush);
    world.wires = [vec![], vec![]];
    world.step(0, Event::Opened);
    world.step(0, Event::Flush);
    world.deliver_all();
    assert!(world.ends[1].delivered.len() >= 30);
    assert_eq!(world.ends[0].link.queued(), 0);
}

#[derive(Clone, Debug)]
enum TestAction {
    Raft { from: usize, length: usize, control: bool },
    Call { from: usize, length: usize },
    Pass(u64),
}

fn any_action() -> impl Strategy<Value = TestAction> {
    prop_oneof![
        (0usize..2, 8usize..2_000, any::<bool>()).prop_map(|(from, length, control)| TestAction::Raft {
            from,
            length,
            control
        }),
        (0usize..2, 100_000usize..700_000).prop_map(|(from, length)| TestAction::Raft { from, length, control: false }),
        (0usize..2, 0usize..600_000).prop_map(|(from, length)| TestAction::Call { from, length }),
        (1u64..8).prop_map(TestAction::Pass),
    ]
}

fn run_actions(world: &mut LinkPair, acts: &[TestAction]) -> [BTreeSet<u64>; 2] {
    let mut sent = [BTreeSet::new(), BTreeSet::new()];
    for (number, any_action) in acts.iter().enumerate() {
        let number = number as u64;
        match *any_action {
            TestAction::Raft { from, length, control } => {
                sent[from].insert(number);
                world.raft(from, number, length, control);
            }
            TestAction::Call { from, length } => world.call(from, number, RpcMethod::Append, message(number, length)),
            TestAction::Pass(steps) => {
                world.step(0, Event::Flush);
                world.step(1, Event::Flush);
                world.advance(STEP * u32::try_from(steps).unwrap());
            }
        }
    }
    sent
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_faulty_network_causes_no_duplicates_corruption_or_stalls(
        seed: u64, lose in 0u64..60, repeat in 0u64..40, reorder in 0u64..60,
        acts in prop::collection::vec(any_action(), 1..60),
    ) {
        let mut world = LinkPair::new(seed, FrameFaultRates { lose, repeat, reorder });
        world.advance(Duration::from_secs(1));
        let sent = run_actions(&mut world, &acts);
        world.faults = NO_FAULTS;
        world.step(0, Event::Flush);
        world.step(1, Event::Flush);
        world.advance(Duration::from_secs(4));
        prop_assert!(world.connected(), "the links did not reconnect");
        for (from, sent) in sent.iter().enumerate() {
            let delivered = &world.ends[1 - from].delivered;
            prop_assert!(delivered.keys().all(|number| sent.contains(number)));
            prop_assert!(delivered.values().all(|times| *times == 1), "a message was delivered twice");
            prop_assert_eq!(world.ends[from].link.queued(), 0, "queued data was never sent");
            prop_assert_eq!(world.ends[from].link.calls.len(), 0, "a call has no outcome");
            prop_assert_eq!(world.ends[from].link.outgoing.outstanding(LinkPriority::Bulk), 0, "credit was not restored");
            for (call, outcome) in &world.ends[from].outcomes {
                if let Ok(body) = outcome {
                    prop_assert_eq!(body, &message(*call, body.len()));
                }
            }
        }
        for from in 0..2 {
            let number = 1_000 + from as u64;
            world.raft(from, number, 3 * FRAME_BYTES_MAX, false);
            world.step(from, Event::Flush);
            world.deliver_all();
            prop_assert_eq!(world.ends[1 - from].delivered.get(&number), Some(&1), "the link stalls after loss");
        }
    }

    #[test]
    fn a_fault_free_network_loses_nothing(acts in prop::collection::vec(any_action(), 1..40)) {
        let mut world = connected();
        let sent = run_actions(&mut world, &acts);
        world.step(0, Event::Flush);
        world.step(1, Event::Flush);
        world.advance(STEP);
        for (from, sent) in sent.iter().enumerate() {
            prop_assert_eq!(&world.ends[1 - from].delivered.keys().copied().collect::<BTreeSet<_>>(), sent);
            prop_assert!(world.ends[from].outcomes.values().all(Result::is_ok));
        }
    }

    #[test]
    fn an_arbitrary_frame_never_causes_a_panic(
        numbers in prop::collection::vec(any::<u64>(), 12), small: bool, kind in 0u8..6, code: u8,
        fragment in 0u32..4, fragments in 0u32..4, payload in prop::collection::vec(any::<u8>(), 0..64),
    ) {
        let mut world = connected();
        let incarnation = world.ends[0].link.incarnation;
        let number = |at: usize| if small { numbers[at] % 9 } else { numbers[at] };
        let header = FrameHeader {
            from: NodeId(1), to: NodeId(2), life: LinkIncarnation { boot: BootId(number(0)), incarnation: number(1) }.max(incarnation),
            heard: world.ends[1].link.incarnation, sequence: number(2),
            lane: LinkPriority::try_from(u8::from(number(3) % 2 == 0)).unwrap(), kind: FrameKind::try_from(kind).unwrap(), code,
            call: number(4), message: number(5), fragment, fragments, length: payload.len() as u32,
            sent: [number(6), number(7)], received: [number(8), number(9)],
        };
        world.step(1, Event::Frame { header: header.clone(), payload: Bytes::from(payload) });
        world.step(1, Event::Frame { header, payload: Bytes::new() });
        world.step(1, Event::Tick);
    }
}
