//! A supervisor's children, restarted one-for-one.
//!
//! A supervisor keeps a [`SupervisedChildren`] in its state, and the actor wrapper forwards supervision events to it. A child's first start may be
//! awaited, because a starting supervisor has nothing else to do. Every later start runs in a background task and reports back, so a slow
//! start does not block the supervisor.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use millpond_api::tree::ActorState;
use ractor::{ActorCell, SpawnErr, SupervisionEvent};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::actor::{Actor, ActorError, spawn};
use super::address::{ActorAddress, SelfRef};
use super::budget::{RestartBudget, RestartDecision, RestartLimitAction, RestartPolicy};
use super::record::ActorRecord;

/// How long a stopping supervisor waits for each child.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of exits kept for children whose start has not been reported yet. Few children start concurrently.
const EARLY_EXITS_MAX: usize = 64;

type ChildStartFuture = Pin<Box<dyn Future<Output = Result<ActorCell, SpawnErr>> + Send>>;

/// The recipe for starting and restarting a child.
pub struct ChildSpec {
    record: Arc<ActorRecord>,
    restart: RestartPolicy,
    start: Arc<dyn Fn(ActorCell) -> ChildStartFuture + Send + Sync>,
}

impl fmt::Debug for ChildSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChildSpec").field("name", self.record.name()).field("restart", &self.restart).finish()
    }
}

impl ChildSpec {
    /// Describes a child at `address`. `make` creates the arguments for each incarnation.
    pub fn new<A: Actor>(
        address: &ActorAddress<A::Message>,
        restart: RestartPolicy,
        make: impl Fn() -> A::Arguments + Send + Sync + 'static,
    ) -> Self {
        let slot = Arc::clone(address.slot());
        let start = move |supervisor| spawn::<A>(Arc::clone(&slot), make(), supervisor);
        Self { record: Arc::clone(address.record()), restart, start: Arc::new(start) }
    }

    /// Describes a child that is a plain ractor actor, for example one that must be remotable. The tree shows its state and restarts
    /// but does not count its messages.
    pub fn plain<A>(record: Arc<ActorRecord>, restart: RestartPolicy, arguments: A::Arguments) -> Self
    where
        A: ractor::Actor<Arguments: Clone + Sync> + Default,
    {
        let actor_record = Arc::clone(&record);
        let start = move |supervisor: ActorCell| -> ChildStartFuture {
            let (incarnation, _) = actor_record.begin_incarnation();
            let (actor_record, arguments) = (Arc::clone(&actor_record), arguments.clone());
            Box::pin(async move {
                let (actor, _task) = A::spawn_linked(None, A::default(), arguments, supervisor).await?;
                actor_record.mark_running(incarnation);
                Ok(actor.get_cell())
            })
        };
        Self { record, restart, start: Arc::new(start) }
    }
}

/// The result of starting a child actor in a background task.
pub(super) struct ChildStartResult {
    child: Arc<str>,
    attempt: u64,
    outcome: Result<ActorCell, SpawnErr>,
}

enum ChildPhase {
    Starting(JoinHandle<()>),
    Running(ActorCell),
    /// The child was asked to stop. Once it exits, it is removed, or replaced by the given specification.
    Stopping(ActorCell, Option<ChildSpec>),
}

struct SupervisedChild {
    spec: ChildSpec,
    budget: RestartBudget,
    order: u64,
    attempt: u64,
    phase: ChildPhase,
}

/// The children of one supervisor. Each has its own restart budget, and one child's exit does not affect the others.
pub struct SupervisedChildren {
    supervisor: ActorCell,
    notify: Arc<dyn Fn(ChildStartResult) + Send + Sync>,
    children: BTreeMap<Arc<str>, SupervisedChild>,
    attempts: u64,
    /// Child actors that exited before the supervisor learned that they had started, oldest first.
    early_exits: VecDeque<(ActorCell, String)>,
}

impl fmt::Debug for SupervisedChildren {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.children.keys()).finish()
    }
}

impl Drop for SupervisedChildren {
    fn drop(&mut self) {
        for child in self.children.values() {
            if let ChildPhase::Starting(start) = &child.phase {
                start.abort();
            }
        }
    }
}

impl SupervisedChildren {
    pub fn new<M: Send + 'static>(myself: &SelfRef<M>) -> Self {
        Self {
            supervisor: myself.cell(),
            notify: Arc::new(myself.notifier()),
            children: BTreeMap::new(),
            attempts: 0,
            early_exits: VecDeque::new(),
        }
    }

    /// Starts a child and waits until it is running. For use during the supervisor's own start.
    ///
    /// # Errors
    /// If the child fails to start, it is not added.
    pub async fn start(&mut self, spec: ChildSpec) -> Result<(), ActorError> {
        assert!(!self.children.contains_key(spec.record.name()), "{} is already a child", spec.record.name());
        spec.record.set_policy(spec.restart);
        let name = Arc::clone(spec.record.name());
        match (spec.start)(self.supervisor.clone()).await {
            Ok(cell) => {
                self.insert(spec, ChildPhase::Running(cell));
                Ok(())
            }
            Err(error) => {
                let reason = start_reason(&error);
                spec.record.record_exit(&reason, ActorState::Stopped);
                Err(format!("{name} did not start: {reason}").into())
            }
        }
    }

    /// Starts a child in the background. A failed start counts against its restart budget.
    ///
    /// If a removed child with the same name is still stopping, the start waits for it. If such a child is running, this does nothing.
    pub fn add(&mut self, spec: ChildSpec) {
        if let Some(child) = self.children.get_mut(spec.record.name()) {
            if let ChildPhase::Stopping(_, next) = &mut child.phase {
                *next = Some(spec);
            }
            return;
        }
        spec.record.set_policy(spec.restart);
        let start = self.spawn_start(&spec, Duration::ZERO);
        self.insert(spec, ChildPhase::Starting(start));
    }

    /// Stops a child and removes it once it has exited. Returns whether the child existed.
    pub fn remove(&mut self, name: &str, reason: &str) -> bool {
        let Some(child) = self.children.get_mut(name) else { return false };
        match &mut child.phase {
            ChildPhase::Starting(start) => {
                start.abort();
                child.spec.record.record_exit(reason, ActorState::Stopped);
                self.children.remove(name);
            }
            ChildPhase::Running(cell) => {
                cell.stop(Some(reason.to_owned()));
                child.phase = ChildPhase::Stopping(cell.clone(), None);
            }
            ChildPhase::Stopping(_, next) => *next = None,
        }
        true
    }

    /// Returns the children's names in alphabetical order.
    pub fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.children.keys()
    }

    /// Stops the children in reverse start order, waiting a few seconds at most for each. Any that remain are killed with the supervisor.
    pub async fn stop_all(&mut self) {
        let mut children: Vec<SupervisedChild> = std::mem::take(&mut self.children).into_values().collect();
        children.sort_by_key(|child| std::cmp::Reverse(child.order));
        for child in children {
            match child.phase {
                ChildPhase::Starting(start) => start.abort(),
                ChildPhase::Running(cell) | ChildPhase::Stopping(cell, _) => {
                    let stopped =
                        cell.stop_and_wait(Some("the supervisor is stopping".to_owned()), Some(STOP_TIMEOUT)).await;
                    if let Err(error) = stopped {
                        tracing::warn!(actor = %child.spec.record.name(), %error, "actor did not stop in time");
                    }
                }
            }
        }
    }

    fn insert(&mut self, spec: ChildSpec, phase: ChildPhase) {
        let budget = RestartBudget::new(spec.restart);
        let name = Arc::clone(spec.record.name());
        let child = SupervisedChild { spec, budget, order: self.attempts, attempt: self.attempts, phase };
        self.attempts += 1;
        self.children.insert(name, child);
    }

    /// Starts a child in a background task. The attempt number distinguishes its result from those of earlier starts.
    #[expect(clippy::disallowed_methods, reason = "ractor catches the panic of a start, and this task reports it")]
    fn spawn_start(&mut self, spec: &ChildSpec, wait: Duration) -> JoinHandle<()> {
        let (start, child) = (Arc::clone(&spec.start), Arc::clone(spec.record.name()));
        let (supervisor, notify, attempt) = (self.supervisor.clone(), Arc::clone(&self.notify), self.attempts);
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            let outcome = start(supervisor).await;
            notify(ChildStartResult { child, attempt, outcome });
        })
    }

    pub(super) fn on_start_result(&mut self, result: ChildStartResult) -> Result<(), ActorError> {
        let awaited = self.children.get_mut(&result.child).filter(|child| child.attempt == result.attempt);
        let Some(child) = awaited.filter(|child| matches!(child.phase, ChildPhase::Starting(_))) else {
            // The child was removed while it was starting, so stop the orphaned incarnation.
            if let Ok(cell) = result.outcome {
                cell.stop(Some("removed while starting".to_owned()));
            }
            return Ok(());
        };
        match result.outcome {
            Ok(cell) => {
                child.phase = ChildPhase::Running(cell.clone());
                let at = self.early_exits.iter().position(|(ended, _)| *ended == cell);
                let exit = at.and_then(|at| self.early_exits.remove(at));
                exit.map_or(Ok(()), |(_, reason)| self.on_exit(&result.child, reason))
            }
            Err(error) => self.on_exit(&result.child, start_reason(&error)),
        }
    }

    pub(super) fn on_event(&mut self, event: SupervisionEvent) -> Result<(), ActorError> {
        let (cell, reason) = match &event {
            SupervisionEvent::ActorFailed(cell, error) => (cell, error.to_string()),
            SupervisionEvent::ActorTerminated(cell, _, reason) => {
                (cell, reason.clone().unwrap_or_else(|| "stopped by itself".to_owned()))
            }
            SupervisionEvent::ActorStarted(_)
            | SupervisionEvent::ProcessGroupChanged(_)
            | SupervisionEvent::PidLifecycleEvent(_) => return Ok(()),
        };
        let ended = self.children.iter().find(|(_, child)| match &child.phase {
            ChildPhase::Running(running) | ChildPhase::Stopping(running, _) => running == cell,
            ChildPhase::Starting(_) => false,
        });
        let Some((name, child)) = ended.map(|(name, child)| (Arc::clone(name), child)) else {
            if self.early_exits.len() == EARLY_EXITS_MAX {
                self.early_exits.pop_front();
            }
            self.early_exits.push_back((cell.clone(), reason));
            return Ok(());
        };
        if matches!(child.phase, ChildPhase::Stopping(..)) {
            self.on_stopped(&name, &reason);
            return Ok(());
        }
        self.on_exit(&name, reason)
    }

    fn on_stopped(&mut self, name: &Arc<str>, reason: &str) {
        let Some(child) = self.children.remove(name) else { return };
        child.spec.record.record_exit(reason, ActorState::Stopped);
        if let ChildPhase::Stopping(_, Some(next)) = child.phase {
            self.add(next);
        }
    }

    fn on_exit(&mut self, name: &Arc<str>, reason: String) -> Result<(), ActorError> {
        let Some(mut child) = self.children.remove(name) else { return Ok(()) };
        let record = Arc::clone(&child.spec.record);
        let decision = if record.is_renewed() {
            RestartDecision::RestartAfter(Duration::ZERO)
        } else {
            child.budget.on_exit(Instant::now())
        };
        record.set_budget(&child.budget);
        let wait = match decision {
            RestartDecision::RestartAfter(Duration::ZERO) => {
                tracing::info!(actor = %name, %reason, "restarting actor at its own request");
                record.record_exit(&reason, ActorState::BackingOff);
                Duration::ZERO
            }
            RestartDecision::RestartAfter(wait) => {
                tracing::warn!(name: "actor_restarted", actor = %name, error = %reason, wait = ?wait, "actor failed; restarting it");
                record.record_exit(&reason, ActorState::BackingOff);
                wait
            }
            RestartDecision::GiveUp => {
                record.record_exit(&reason, ActorState::Down);
                match child.spec.restart.after_budget {
                    RestartLimitAction::StopParent => {
                        tracing::error!(actor = %name, error = %reason, "actor exhausted its restart budget; stopping its parent");
                        return Err(format!("{name} failed permanently: {reason}").into());
                    }
                    RestartLimitAction::DownThenRetry(wait) => {
                        tracing::error!(name: "actor_down", actor = %name, error = %reason, wait = ?wait, "actor is down");
                        wait
                    }
                }
            }
        };
        child.attempt = self.attempts;
        child.phase = ChildPhase::Starting(self.spawn_start(&child.spec, wait));
        self.attempts += 1;
        self.children.insert(Arc::clone(name), child);
        Ok(())
    }
}

fn start_reason(error: &SpawnErr) -> String {
    match error {
        SpawnErr::StartupFailed(reason) => reason.to_string(),
        SpawnErr::ActorAlreadyStarted | SpawnErr::ActorAlreadyRegistered(_) => error.to_string(),
    }
}

pub enum SupervisorMessage {
    /// Starts a child. See [`SupervisedChildren::add`].
    Add(ChildSpec),
    /// Stops and removes a child. See [`SupervisedChildren::remove`].
    Remove {
        name: Arc<str>,
        /// The reason for the removal, shown in the supervision tree as the child's exit reason.
        reason: String,
    },
}

/// A supervisor with no work of its own.
#[derive(Debug)]
pub struct SupervisorActor(SupervisedChildren);

impl Actor for SupervisorActor {
    type Message = SupervisorMessage;
    type Arguments = Vec<ChildSpec>;

    async fn pre_start(myself: &SelfRef<SupervisorMessage>, specs: Vec<ChildSpec>) -> Result<Self, ActorError> {
        let mut children = SupervisedChildren::new(myself);
        for spec in specs {
            children.start(spec).await?;
        }
        Ok(Self(children))
    }

    async fn handle(&mut self, _: &SelfRef<SupervisorMessage>, message: SupervisorMessage) -> Result<(), ActorError> {
        match message {
            SupervisorMessage::Add(spec) => self.0.add(spec),
            SupervisorMessage::Remove { name, reason } => drop(self.0.remove(&name, &reason)),
        }
        Ok(())
    }

    fn children(&mut self) -> Option<&mut SupervisedChildren> {
        Some(&mut self.0)
    }
}
