//! The root of the supervision tree, whose exit the process can wait for.

use std::sync::Arc;

use millpond_api::tree::ActorState;
use ractor::{ActorCell, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::sync::oneshot;

use super::actor::{Actor, ActorError, spawn};
use super::address::ActorAddress;
use super::record::ActorRecord;

/// The way that a root actor exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RootExit {
    Stopped,
    Failed(String),
}

/// A handle to a running root actor.
#[derive(Debug)]
pub struct RootActorHandle {
    cell: ActorCell,
    outcome: oneshot::Receiver<RootExit>,
}

impl RootActorHandle {
    /// Asks the root to stop. Its children are stopped first, in reverse start order.
    pub fn stop(&self, reason: &str) {
        self.cell.stop(Some(reason.to_owned()));
    }

    /// Kills the root and all its descendants immediately, without a graceful shutdown.
    pub fn kill(&self) {
        self.cell.kill();
    }

    /// Waits for the root to exit.
    pub async fn outcome(&mut self) -> RootExit {
        (&mut self.outcome)
            .await
            .unwrap_or_else(|_| RootExit::Failed("the root's monitor stopped unexpectedly".to_owned()))
    }
}

/// Starts an actor without a supervisor and waits until it and its children are running.
pub async fn spawn_root<A: Actor>(
    address: &ActorAddress<A::Message>,
    arguments: A::Arguments,
) -> Result<RootActorHandle, ActorError> {
    let record = Arc::clone(address.record());
    let (end, outcome) = oneshot::channel();
    let watch = RootMonitor { record: Arc::clone(&record) };
    let (watch, _ends) = ractor::Actor::spawn(None, watch, end).await?;
    match spawn::<A>(Arc::clone(address.slot()), arguments, watch.get_cell()).await {
        Ok(cell) => Ok(RootActorHandle { cell, outcome }),
        Err(error) => {
            watch.stop(None);
            record.record_exit(&error.to_string(), ActorState::Stopped);
            match error {
                ractor::SpawnErr::StartupFailed(reason) => Err(reason),
                ractor::SpawnErr::ActorAlreadyStarted | ractor::SpawnErr::ActorAlreadyRegistered(_) => {
                    Err(error.into())
                }
            }
        }
    }
}

/// Monitors the root for its exit. It supervises nothing else, sends no messages and is never restarted.
struct RootMonitor {
    record: Arc<ActorRecord>,
}

struct NoMessage;

impl ractor::Message for NoMessage {}

impl ractor::Actor for RootMonitor {
    type Msg = NoMessage;
    type State = Option<oneshot::Sender<RootExit>>;
    type Arguments = oneshot::Sender<RootExit>;

    async fn pre_start(
        &self,
        _: ActorRef<NoMessage>,
        end: oneshot::Sender<RootExit>,
    ) -> Result<Self::State, ActorProcessingErr> {
        Ok(Some(end))
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<NoMessage>,
        event: SupervisionEvent,
        end: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let outcome = match &event {
            SupervisionEvent::ActorFailed(_, error) => RootExit::Failed(error.to_string()),
            SupervisionEvent::ActorTerminated(..) => RootExit::Stopped,
            SupervisionEvent::ActorStarted(_)
            | SupervisionEvent::ProcessGroupChanged(_)
            | SupervisionEvent::PidLifecycleEvent(_) => return Ok(()),
        };
        if let RootExit::Failed(reason) = &outcome {
            self.record.record_exit(reason, ActorState::Down);
        }
        if let Some(end) = end.take() {
            // If the receiver is gone, the process is already exiting.
            let _ = end.send(outcome);
        }
        myself.stop(None);
        Ok(())
    }
}
