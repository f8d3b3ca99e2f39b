//! The [`Actor`] trait, and the wrapper that runs it on ractor.

use std::sync::Arc;

use ractor::{ActorCell, ActorProcessingErr, ActorRef, SpawnErr, SupervisionEvent};

use super::SupervisedChildren;
use super::address::{ActorSlot, MailboxEnvelope, SelfRef};

/// An error that stops an actor. It is recorded as the exit reason.
pub type ActorError = ActorProcessingErr;

/// An actor, which handles one message at a time and has exclusive access to its state.
pub trait Actor: Sized + Send + Sync + 'static {
    type Message: Send + 'static;
    /// The arguments that the actor gets at each start and restart.
    type Arguments: Send + 'static;
    /// The actor's in-memory state, which is created anew at each restart.
    type State: Send + 'static;

    /// Creates the actor's state at each start and restart. Messages sent to its address during the start are queued.
    ///
    /// # Errors
    /// The supervisor counts an error or a panic as an exit.
    fn pre_start(
        &self,
        myself: &SelfRef<Self::Message>,
        arguments: Self::Arguments,
    ) -> impl Future<Output = Result<Self::State, ActorError>> + Send;

    /// Handles one message. It must not wait for another actor.
    ///
    /// # Errors
    /// An error or a panic stops the incarnation, and the supervisor counts it as an exit.
    fn handle(
        &self,
        myself: &SelfRef<Self::Message>,
        message: Self::Message,
        state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorError>> + Send;

    /// Called on a requested stop, before the children are stopped. Not called after a panic or an error.
    ///
    /// # Errors
    /// An error is logged as the exit reason.
    fn post_stop(
        &self,
        _myself: &SelfRef<Self::Message>,
        _state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorError>> + Send {
        async { Ok(()) }
    }

    /// Returns a supervisor's children, so that the wrapper can forward supervision events. Other actors return `None`.
    fn children<'s>(&self, _state: &'s mut Self::State) -> Option<&'s mut SupervisedChildren> {
        None
    }
}

pub(super) struct ActorWrapper<A: Actor> {
    actor: A,
    slot: Arc<ActorSlot<A::Message>>,
}

impl<A: Actor> ActorWrapper<A> {
    pub(super) async fn spawn(
        actor: A,
        slot: Arc<ActorSlot<A::Message>>,
        arguments: A::Arguments,
        supervisor: ActorCell,
    ) -> Result<ActorCell, SpawnErr> {
        let wrapper = Self { actor, slot };
        let (actor, _ends) = ractor::Actor::spawn_linked(None, wrapper, arguments, supervisor).await?;
        Ok(actor.get_cell())
    }
}

/// Detaches the actor's mailbox from its stable address when this run of the actor ends, for any reason.
struct IncarnationGuard<M: Send + 'static>(SelfRef<M>);

impl<M: Send + 'static> Drop for IncarnationGuard<M> {
    fn drop(&mut self) {
        self.0.slot().vacate(self.0.incarnation());
    }
}

pub(super) struct ActorWrapperState<A: Actor> {
    guard: IncarnationGuard<A::Message>,
    state: A::State,
}

impl<A: Actor> ractor::Actor for ActorWrapper<A> {
    type Msg = MailboxEnvelope<A::Message>;
    type State = ActorWrapperState<A>;
    type Arguments = A::Arguments;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        arguments: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        let guard = IncarnationGuard(self.slot.occupy(myself));
        let state = self.actor.pre_start(&guard.0, arguments).await?;
        Ok(ActorWrapperState { guard, state })
    }

    async fn post_start(&self, _: ActorRef<Self::Msg>, state: &mut Self::State) -> Result<(), ActorProcessingErr> {
        self.slot.record().mark_running(state.guard.0.incarnation());
        Ok(())
    }

    async fn handle(
        &self,
        _: ActorRef<Self::Msg>,
        envelope: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        state.guard.0.count_handled();
        match envelope {
            MailboxEnvelope::Message(message) => self.actor.handle(&state.guard.0, message, &mut state.state).await,
            MailboxEnvelope::Child(notice) => match self.actor.children(&mut state.state) {
                Some(children) => children.on_start_result(notice),
                None => Ok(()),
            },
            MailboxEnvelope::Crash => panic!("crashed on purpose"),
        }
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        match self.actor.children(&mut state.state) {
            Some(children) => children.on_event(event),
            None => Ok(()),
        }
    }

    async fn post_stop(&self, _: ActorRef<Self::Msg>, state: &mut Self::State) -> Result<(), ActorProcessingErr> {
        self.actor.post_stop(&state.guard.0, &mut state.state).await?;
        if let Some(children) = self.actor.children(&mut state.state) {
            children.stop_all().await;
        }
        Ok(())
    }
}
