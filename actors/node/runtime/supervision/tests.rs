//! Tests of supervision: restarts, budgets, timers and shutdown order.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use millpond_api::tree::ActorState;
use millpond_core::id::{BootId, NodeId};
use millpond_core::limits::ACTOR_STALLED_AFTER;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::*;
use crate::runtime::clock::Clock;

#[derive(Debug)]
pub(crate) struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> i64 {
        0
    }
}

/// Returns an empty tree whose clock is stopped at 0.
pub(crate) fn test_tree(crash_allowed: bool) -> SupervisionTreeHandle {
    let identity = TreeIdentity { node: NodeId(1), name: "node-1".to_owned(), boot: BootId(1) };
    SupervisionTreeHandle::new(identity, Arc::new(FixedClock), crash_allowed)
}

enum WorkerMessage {
    Panic,
    Fail,
    PanicInTask,
    Hang,
    Tick,
    Ask(oneshot::Sender<u64>),
}

/// A test actor that reports each of its starts, and panics or fails on request.
struct FailingWorker {
    ticks: u64,
}

struct WorkerArguments {
    incarnations: mpsc::UnboundedSender<(u64, Instant)>,
    /// The number of upcoming starts that will fail.
    refused: Arc<AtomicU64>,
    tick: Option<Duration>,
}

impl Actor for FailingWorker {
    type Message = WorkerMessage;
    type Arguments = WorkerArguments;

    async fn pre_start(myself: &SelfRef<WorkerMessage>, arguments: WorkerArguments) -> Result<Self, ActorError> {
        if arguments.refused.load(Ordering::Relaxed) > 0 {
            arguments.refused.fetch_sub(1, Ordering::Relaxed);
            return Err("not yet".into());
        }
        if let Some(period) = arguments.tick {
            myself.cast_every(period, || WorkerMessage::Tick);
        }
        arguments.incarnations.send((myself.incarnation().0, Instant::now())).unwrap();
        Ok(Self { ticks: 0 })
    }

    async fn handle(&mut self, myself: &SelfRef<WorkerMessage>, message: WorkerMessage) -> Result<(), ActorError> {
        match message {
            WorkerMessage::Panic => panic!("boom"),
            WorkerMessage::Fail => return Err("gave up".into()),
            WorkerMessage::PanicInTask => drop(myself.spawn(async { panic!("boom") })),
            WorkerMessage::Hang => tokio::time::sleep(2 * ACTOR_STALLED_AFTER).await,
            WorkerMessage::Tick => self.ticks += 1,
            WorkerMessage::Ask(reply) => reply.send(self.ticks).unwrap(),
        }
        Ok(())
    }
}

struct SupervisionFixture {
    tree: SupervisionTreeHandle,
    first: ActorAddress<WorkerMessage>,
    second: ActorAddress<WorkerMessage>,
    incarnations: mpsc::UnboundedReceiver<(u64, Instant)>,
    other_incarnations: mpsc::UnboundedReceiver<(u64, Instant)>,
    refused: Arc<AtomicU64>,
    node: ActorAddress<SupervisorMessage>,
    root: RootActorHandle,
}

const BUDGET: RestartPolicy = RestartPolicy {
    intensity: 2,
    period: Duration::from_secs(10),
    backoff: (Duration::from_millis(100), Duration::from_secs(1)),
    after_budget: RestartLimitAction::DownThenRetry(Duration::from_secs(60)),
};

async fn fixture(restart: RestartPolicy, tick: Option<Duration>) -> SupervisionFixture {
    let tree = test_tree(true);
    let node = tree.register("node", None);
    let (first, second) = (tree.register("first", Some("node")), tree.register("second", Some("node")));
    let refused = Arc::new(AtomicU64::new(0));
    let mut specs = Vec::new();
    let mut watched = Vec::new();
    for address in [&first, &second] {
        let (incarnations, seen) = mpsc::unbounded_channel();
        let refused = Arc::clone(&refused);
        specs.push(ChildSpec::new::<FailingWorker>(address, restart, move || WorkerArguments {
            incarnations: incarnations.clone(),
            refused: Arc::clone(&refused),
            tick,
        }));
        watched.push(seen);
    }
    let root = spawn_root::<SupervisorActor>(&node, specs).await.unwrap();
    let (other_incarnations, incarnations) = (watched.pop().unwrap(), watched.pop().unwrap());
    let mut fixture = SupervisionFixture { tree, first, second, incarnations, other_incarnations, refused, node, root };
    assert_eq!(fixture.incarnations.recv().await.unwrap().0, 1);
    assert_eq!(fixture.other_incarnations.recv().await.unwrap().0, 1);
    fixture
}

async fn ask(address: &ActorAddress<WorkerMessage>) -> u64 {
    let (reply, answer) = oneshot::channel();
    address.cast(WorkerMessage::Ask(reply)).unwrap();
    answer.await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_panicking_child_is_restarted_with_backoff_without_affecting_its_sibling() {
    let mut fixture = fixture(BUDGET, None).await;
    let mut before = Instant::now();
    for (incarnation, wait) in [(2, 100), (3, 200)] {
        fixture.first.cast(WorkerMessage::Panic).unwrap();
        let (began, at) = fixture.incarnations.recv().await.unwrap();
        assert_eq!(began, incarnation);
        assert_eq!((at - before).as_millis(), wait);
        ask(&fixture.first).await;
        before = Instant::now();
    }
    assert_eq!(fixture.first.record().restarts(), 2);
    assert_eq!(fixture.first.record().state(), ActorState::Running);
    let report = fixture.tree.report();
    let first = &report.actors[0].children[0];
    assert_eq!(first.last_reason.as_deref(), Some("boom"));
    assert_eq!(first.last_exit_planned, Some(false));
    assert_eq!(first.handled, 4, "counted across all incarnations");
    assert_eq!(fixture.second.record().restarts(), 0);
    ask(&fixture.second).await;
}

#[tokio::test(start_paused = true)]
async fn a_child_that_exhausts_its_budget_is_marked_down_and_retried() {
    let mut fixture = fixture(BUDGET, None).await;
    for _ in 0..2 {
        fixture.first.cast(WorkerMessage::Fail).unwrap();
        fixture.incarnations.recv().await.unwrap();
        ask(&fixture.first).await;
    }
    let spent = Instant::now();
    fixture.first.cast(WorkerMessage::Fail).unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(fixture.first.record().state(), ActorState::Down);
    let refused = fixture.first.cast(WorkerMessage::Fail).unwrap_err();
    assert_eq!(refused.to_string(), "first is not running");
    ask(&fixture.second).await;

    fixture.refused.store(1, Ordering::Relaxed);
    let (incarnation, at) = fixture.incarnations.recv().await.unwrap();
    assert_eq!(incarnation, 5, "the fourth incarnation failed to start");
    assert_eq!((at - spent).as_millis(), 60_100, "the budget is reset because the period has elapsed");
    ask(&fixture.first).await;
    assert_eq!(fixture.first.record().state(), ActorState::Running);
}

#[tokio::test(start_paused = true)]
async fn a_vital_child_that_exhausts_its_budget_stops_its_supervisor() {
    let mut fixture = fixture(RestartPolicy { intensity: 1, ..RestartPolicy::VITAL }, None).await;
    fixture.first.cast(WorkerMessage::Panic).unwrap();
    fixture.incarnations.recv().await.unwrap();
    ask(&fixture.first).await;
    fixture.first.cast(WorkerMessage::Panic).unwrap();
    assert_eq!(fixture.root.outcome().await, RootExit::Failed("first failed permanently: boom".to_owned()));
    while fixture.second.record().state() != ActorState::Stopped {
        tokio::task::yield_now().await;
    }
    assert_eq!(fixture.first.record().state(), ActorState::Down);
    assert_eq!(fixture.node.record().state(), ActorState::Down);
}

#[tokio::test(start_paused = true)]
async fn an_idle_actor_restarts_after_an_injected_panic() {
    let mut fixture = fixture(BUDGET, None).await;
    fixture.tree.crash("first").unwrap();
    assert_eq!(fixture.incarnations.recv().await.unwrap().0, 2);
    ask(&fixture.first).await;
    let report = fixture.tree.report();
    assert_eq!(report.actors[0].children[0].last_reason.as_deref(), Some("crashed on purpose"));
}

#[tokio::test(start_paused = true)]
async fn a_timer_ends_with_the_incarnation_that_set_it() {
    let mut fixture = fixture(BUDGET, Some(Duration::from_secs(1))).await;
    fixture.first.cast(WorkerMessage::Panic).unwrap();
    fixture.incarnations.recv().await.unwrap();
    tokio::time::sleep(Duration::from_millis(5_500)).await;
    assert_eq!(ask(&fixture.first).await, 5, "the first incarnation's timer must not fire in the second");
}

#[tokio::test(start_paused = true)]
async fn the_mailbox_depth_is_reported() {
    let fixture = fixture(BUDGET, None).await;
    for _ in 0..3 {
        fixture.second.cast(WorkerMessage::Tick).unwrap();
    }
    assert_eq!(fixture.second.depth(), 3, "the actor has not run yet on this single thread");
    assert_eq!(ask(&fixture.second).await, 3);
    assert_eq!(fixture.second.depth(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_child_is_removed_and_added_again_after_it_has_ended() {
    let mut fixture = fixture(BUDGET, None).await;
    let (incarnations, mut seen) = mpsc::unbounded_channel();
    let refused = Arc::clone(&fixture.refused);
    let again = ChildSpec::new::<FailingWorker>(&fixture.first, BUDGET, move || WorkerArguments {
        incarnations: incarnations.clone(),
        refused: Arc::clone(&refused),
        tick: None,
    });
    fixture.node.cast(SupervisorMessage::Remove { name: "first".into(), reason: "moved away".to_owned() }).unwrap();
    fixture.node.cast(SupervisorMessage::Add(again)).unwrap();
    assert_eq!(seen.recv().await.unwrap().0, 2);
    assert!(fixture.incarnations.recv().await.is_none(), "the old child spec is dropped");
}

#[tokio::test(start_paused = true)]
async fn a_stopped_root_stops_its_children_first() {
    let mut fixture = fixture(BUDGET, None).await;
    fixture.root.stop("the test is over");
    assert_eq!(fixture.root.outcome().await, RootExit::Stopped);
    for address in [&fixture.first, &fixture.second] {
        assert_eq!(address.record().state(), ActorState::Stopped);
        assert!(address.cast(WorkerMessage::Tick).is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn the_root_fails_to_start_if_a_child_does() {
    let tree = test_tree(true);
    let node = tree.register("node", None);
    let child = tree.register("child", Some("node"));
    let (incarnations, _seen) = mpsc::unbounded_channel();
    let spec = ChildSpec::new::<FailingWorker>(&child, BUDGET, move || WorkerArguments {
        incarnations: incarnations.clone(),
        refused: Arc::new(AtomicU64::new(1)),
        tick: None,
    });
    let refused = spawn_root::<SupervisorActor>(&node, vec![spec]).await.unwrap_err();
    assert_eq!(refused.to_string(), "child did not start: not yet");
}

#[tokio::test(start_paused = true)]
async fn a_panic_in_a_task_restarts_its_actor() {
    let mut fixture = fixture(BUDGET, None).await;
    fixture.first.cast(WorkerMessage::PanicInTask).unwrap();
    assert_eq!(fixture.incarnations.recv().await.unwrap().0, 2);
}

#[tokio::test(start_paused = true)]
async fn an_actor_is_marked_while_it_hangs_in_a_message_and_an_idle_one_is_not() {
    let fixture = fixture(BUDGET, None).await;
    let marks = || {
        [&fixture.first, &fixture.second].map(|actor| {
            actor.record().check_progress(Instant::now());
            actor.record().is_stalled()
        })
    };
    fixture.first.cast(WorkerMessage::Hang).unwrap();
    ask(&fixture.second).await;
    assert_eq!(marks(), [false, false]);
    tokio::time::advance(ACTOR_STALLED_AFTER).await;
    assert_eq!(marks(), [true, false]);
    ask(&fixture.first).await;
    assert_eq!(marks(), [false, false]);
}
