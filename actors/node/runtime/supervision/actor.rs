//! The [`Actor`] trait, and the wrapper that runs it on ractor.

use std::any::Any;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use ractor::{ActorCell, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};

use super::SupervisedChildren;
use super::address::{CurrentMailboxHolder, MailboxEnvelope, SelfRef};
use super::record::MailboxCounters;

/// An error that stops an actor. It is recorded as the exit reason.
pub type ActorError = ActorProcessingErr;

/// An actor, which handles one message at a time. The value is its in-memory state, which is created anew at each restart.
pub trait Actor: Sized + Send + 'static {
    type Message: Send + 'static;
    /// The arguments that the actor gets at each start and restart.
    type Arguments: Send + 'static;

    /// Creates the actor at each start and restart. Messages sent to its address during the start are queued.
    ///
    /// # Errors
    /// The supervisor counts an error or a panic as an exit.
    fn pre_start(
        myself: &SelfRef<Self::Message>,
        arguments: Self::Arguments,
    ) -> impl Future<Output = Result<Self, ActorError>> + Send;

    /// Handles one message. It must not wait for another actor.
    ///
    /// # Errors
    /// An error or a panic stops the incarnation, and the supervisor counts it as an exit.
    fn handle(
        &mut self,
        myself: &SelfRef<Self::Message>,
        message: Self::Message,
    ) -> impl Future<Output = Result<(), ActorError>> + Send;

    /// Called on a requested stop, before the children are stopped. Not called after a panic or an error.
    ///
    /// # Errors
    /// An error is logged as the exit reason.
    fn post_stop(&mut self, _myself: &SelfRef<Self::Message>) -> impl Future<Output = Result<(), ActorError>> + Send {
        async { Ok(()) }
    }

    /// Returns a supervisor's children, so that the wrapper can forward supervision events. Other actors return `None`.
    fn children(&mut self) -> Option<&mut SupervisedChildren> {
        None
    }
}

/// Spawns an actor on ractor, linked to `supervisor`.
pub(super) fn spawn<A: Actor>(
    slot: Arc<CurrentMailboxHolder<A::Message>>,
    arguments: A::Arguments,
    supervisor: ActorCell,
) -> BoxFuture<'static, Result<ActorCell, SpawnErr>> {
    let start: StartActor = Box::new(move |mailbox| {
        Box::pin(async move {
            let guard = IncarnationGuard(slot.occupy(mailbox));
            let actor = A::pre_start(&guard.0, arguments).await?;
            Ok(Box::new(RunningActor { guard, actor }) as Box<dyn ErasedActor>)
        })
    });
    ActorWrapper::spawn_erased(start, supervisor)
}

/// Detaches the actor's mailbox from its stable address when this run of the actor ends, for any reason.
struct IncarnationGuard<M: Send + 'static>(SelfRef<M>);

impl<M: Send + 'static> Drop for IncarnationGuard<M> {
    fn drop(&mut self) {
        self.0.slot().vacate(self.0.incarnation());
    }
}

/// The guard is dropped first, so that the address rejects messages before the actor is gone.
struct RunningActor<A: Actor> {
    guard: IncarnationGuard<A::Message>,
    actor: A,
}

/// A [`RunningActor`] of any type.
trait ErasedActor: Send {
    fn mark_running(&self);
    fn counters(&self) -> &MailboxCounters;
    fn handle(&mut self, message: Box<dyn Any + Send>) -> BoxFuture<'_, Result<(), ActorError>>;
    fn post_stop(&mut self) -> BoxFuture<'_, Result<(), ActorError>>;
    fn children(&mut self) -> Option<&mut SupervisedChildren>;
}

impl<A: Actor> ErasedActor for RunningActor<A> {
    fn mark_running(&self) {
        self.guard.0.slot().record().mark_running(self.guard.0.incarnation());
    }

    fn counters(&self) -> &MailboxCounters {
        self.guard.0.counters()
    }

    fn handle(&mut self, message: Box<dyn Any + Send>) -> BoxFuture<'_, Result<(), ActorError>> {
        let message = message.downcast().expect("an address accepts only its actor's message type");
        Box::pin(self.actor.handle(&self.guard.0, *message))
    }

    fn post_stop(&mut self) -> BoxFuture<'_, Result<(), ActorError>> {
        Box::pin(self.actor.post_stop(&self.guard.0))
    }

    fn children(&mut self) -> Option<&mut SupervisedChildren> {
        self.actor.children()
    }
}

/// Attaches a mailbox to the actor's address and runs [`Actor::pre_start`].
type StartActor =
    Box<dyn FnOnce(ActorRef<MailboxEnvelope>) -> BoxFuture<'static, Result<Box<dyn ErasedActor>, ActorError>> + Send>;

/// Runs any [`Actor`] on ractor. It is not generic, because ractor's runtime is large and is compiled once per actor type.
struct ActorWrapper;

impl ActorWrapper {
    fn spawn_erased(start: StartActor, supervisor: ActorCell) -> BoxFuture<'static, Result<ActorCell, SpawnErr>> {
        Box::pin(async move {
            let (actor, _task) = ractor::Actor::spawn_linked(None, Self, start, supervisor).await?;
            Ok(actor.get_cell())
        })
    }
}

impl ractor::Actor for ActorWrapper {
    type Msg = MailboxEnvelope;
    type State = Box<dyn ErasedActor>;
    type Arguments = StartActor;

    async fn pre_start(&self, myself: ActorRef<Self::Msg>, start: StartActor) -> Result<Self::State, ActorError> {
        let actor = start(myself).await?;
        // Not in `post_start`, which runs after the spawn has returned: the caller of the spawn must see the actor as running.
        actor.mark_running();
        Ok(actor)
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        envelope: Self::Msg,
        actor: &mut Self::State,
    ) -> Result<(), ActorError> {
        actor.counters().messages.begin();
        let outcome = match envelope {
            MailboxEnvelope::Message(message) => actor.handle(message).await,
            MailboxEnvelope::Child(notice) => match actor.children() {
                Some(children) => children.on_start_result(notice),
                None => Ok(()),
            },
            MailboxEnvelope::Crash => panic!("crashed on purpose"),
            MailboxEnvelope::TaskPanicked => Err("a task panicked".into()),
        };
        actor.counters().messages.end();
        outcome
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        actor: &mut Self::State,
    ) -> Result<(), ActorError> {
        match actor.children() {
            Some(children) => children.on_event(event),
            None => Ok(()),
        }
    }

    async fn post_stop(&self, _: ActorRef<Self::Msg>, actor: &mut Self::State) -> Result<(), ActorError> {
        actor.post_stop().await?;
        if let Some(children) = actor.children() {
            children.stop_all().await;
        }
        Ok(())
    }
}
