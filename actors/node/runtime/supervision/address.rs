//! Actor addresses. A slot routes messages to the actor's current incarnation.
//!
//! The slot's lock is held for reading during one send to an unbounded mailbox, and for writing only when an incarnation starts or ends. It
//! is runtime bookkeeping: actors do not share state through it.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use millpond_core::id::Incarnation;
use ractor::{ActorCell, ActorRef};
use tokio::task::JoinHandle;

use super::children::ChildStartResult;
use super::history::NodeEventKind;
use super::record::{ActorRecord, MailboxCounters};

/// A mailbox item: a message for the actor or for its wrapper.
pub(super) enum MailboxEnvelope {
    /// A value of the actor's message type.
    Message(Box<dyn Any + Send>),
    /// The result of starting one of the actor's children.
    Child(ChildStartResult),
    /// Makes the actor panic, for fault injection.
    Crash,
    /// Fails the actor, because one of its tasks or jobs has panicked.
    TaskPanicked,
}

impl ractor::Message for MailboxEnvelope {}

/// The error for a message sent to an actor that is not running. It returns the message to the sender.
pub struct UndeliveredMessage<M> {
    pub actor: Arc<str>,
    pub message: M,
}

impl<M> fmt::Debug for UndeliveredMessage<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Undelivered").field("actor", &self.actor).finish_non_exhaustive()
    }
}

impl<M> fmt::Display for UndeliveredMessage<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} is not running", self.actor)
    }
}

impl<M> std::error::Error for UndeliveredMessage<M> {}

/// The mailbox of one run of an actor. A restart creates a new one.
#[derive(Clone)]
pub(super) struct Mailbox {
    actor: ActorRef<MailboxEnvelope>,
    counters: Arc<MailboxCounters>,
    incarnation: Incarnation,
}

impl Mailbox {
    fn send(&self, envelope: MailboxEnvelope) -> Result<(), Option<MailboxEnvelope>> {
        self.counters.sent.fetch_add(1, Ordering::Relaxed);
        self.actor.send_message(envelope).map_err(|error| {
            self.counters.sent.fetch_sub(1, Ordering::Relaxed);
            match error {
                ractor::MessagingErr::SendErr(envelope) => Some(envelope),
                ractor::MessagingErr::ChannelClosed | ractor::MessagingErr::InvalidActorType => None,
            }
        })
    }

    fn cast<M: Send + 'static>(&self, actor: &Arc<str>, message: M) -> Result<(), UndeliveredMessage<M>> {
        match self.send(MailboxEnvelope::Message(Box::new(message))) {
            Ok(()) => Ok(()),
            Err(Some(MailboxEnvelope::Message(message))) => {
                let message = *message.downcast().expect("the mailbox returns the message that was sent");
                Err(UndeliveredMessage { actor: Arc::clone(actor), message })
            }
            Err(Some(MailboxEnvelope::Child(_) | MailboxEnvelope::Crash | MailboxEnvelope::TaskPanicked) | None) => {
                unreachable!("a local mailbox of the same message type returns a rejected message")
            }
        }
    }
}

/// Holds the current mailbox of an actor, which changes at each restart. Shared by the actor and all its addresses.
pub(crate) struct CurrentMailboxHolder<M> {
    record: Arc<ActorRecord>,
    current: RwLock<Option<Mailbox>>,
    message_type: PhantomData<fn(M)>,
}

impl<M: Send + 'static> CurrentMailboxHolder<M> {
    pub(crate) fn new(record: Arc<ActorRecord>) -> Self {
        Self { record, current: RwLock::new(None), message_type: PhantomData }
    }

    pub(super) fn record(&self) -> &Arc<ActorRecord> {
        &self.record
    }

    fn mailbox(&self) -> Option<Mailbox> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn occupy(self: &Arc<Self>, actor: ActorRef<MailboxEnvelope>) -> SelfRef<M> {
        let (incarnation, counters) = self.record.begin_incarnation();
        let mailbox = Mailbox { actor, counters, incarnation };
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Some(mailbox.clone());
        SelfRef { slot: Arc::clone(self), mailbox }
    }

    pub(super) fn vacate(&self, incarnation: Incarnation) {
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        if current.as_ref().is_some_and(|mailbox| mailbox.incarnation == incarnation) {
            *current = None;
        }
        drop(current);
        self.record.mark_stopped(incarnation);
    }
}

/// A [`CurrentMailboxHolder`] of any message type.
pub(super) trait AnyMailboxHolder: Any + Send + Sync {
    /// Tells the actor to panic. Returns whether it was running.
    fn crash(&self) -> bool;
}

impl<M: Send + 'static> AnyMailboxHolder for CurrentMailboxHolder<M> {
    fn crash(&self) -> bool {
        self.mailbox().is_some_and(|mailbox| mailbox.send(MailboxEnvelope::Crash).is_ok())
    }
}

/// An actor's stable address. [`super::SupervisionTreeHandle::register`] creates it before the actor starts, and it stays valid across restarts.
pub struct ActorAddress<M> {
    slot: Arc<CurrentMailboxHolder<M>>,
}

impl<M> Clone for ActorAddress<M> {
    fn clone(&self) -> Self {
        Self { slot: Arc::clone(&self.slot) }
    }
}

impl<M: Send + 'static> fmt::Debug for ActorAddress<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Address({})", self.name())
    }
}

impl<M: Send + 'static> ActorAddress<M> {
    pub(crate) fn new(slot: Arc<CurrentMailboxHolder<M>>) -> Self {
        Self { slot }
    }

    pub(super) fn slot(&self) -> &Arc<CurrentMailboxHolder<M>> {
        &self.slot
    }

    pub fn name(&self) -> &Arc<str> {
        self.slot.record.name()
    }

    pub fn record(&self) -> &Arc<ActorRecord> {
        &self.slot.record
    }

    /// Puts a message into the actor's mailbox. An accepted message is still lost if the incarnation ends before handling it.
    ///
    /// # Errors
    /// Returns the message if the actor is not running.
    pub fn cast(&self, message: M) -> Result<(), UndeliveredMessage<M>> {
        let current = self.slot.current.read().unwrap_or_else(PoisonError::into_inner);
        match &*current {
            Some(mailbox) => mailbox.cast(self.name(), message),
            None => Err(UndeliveredMessage { actor: Arc::clone(self.name()), message }),
        }
    }

    /// Returns the number of messages in the mailbox.
    pub fn depth(&self) -> u64 {
        self.slot.record.depth()
    }
}

/// A reference to one incarnation of an actor, which is one run between restarts. Messages sent through it never reach a later one.
pub struct SelfRef<M> {
    slot: Arc<CurrentMailboxHolder<M>>,
    mailbox: Mailbox,
}

impl<M> Clone for SelfRef<M> {
    fn clone(&self) -> Self {
        Self { slot: Arc::clone(&self.slot), mailbox: self.mailbox.clone() }
    }
}

impl<M: Send + 'static> fmt::Debug for SelfRef<M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SelfRef({}, incarnation {})", self.name(), self.incarnation())
    }
}

impl<M: Send + 'static> SelfRef<M> {
    pub fn name(&self) -> &Arc<str> {
        self.slot.record.name()
    }

    /// Returns the number of this run of the actor. It starts at 1 and increases with each restart.
    pub fn incarnation(&self) -> Incarnation {
        self.mailbox.incarnation
    }

    /// Returns the actor's stable address.
    pub fn address(&self) -> ActorAddress<M> {
        ActorAddress::new(Arc::clone(&self.slot))
    }

    /// Returns whether this run of the actor is still alive. Work started by a run that has ended must have no effects.
    pub fn is_current(&self) -> bool {
        self.slot.mailbox().is_some_and(|mailbox| mailbox.incarnation == self.mailbox.incarnation)
    }

    /// Returns ractor's untyped handle to this actor, so that actors spawned without a [`super::ChildSpec`] can be linked to it as
    /// children.
    pub fn cell(&self) -> ActorCell {
        self.mailbox.actor.get_cell()
    }

    /// Sends a message to this incarnation.
    ///
    /// # Errors
    /// Returns the message if this incarnation has ended.
    pub fn cast(&self, message: M) -> Result<(), UndeliveredMessage<M>> {
        self.mailbox.cast(self.name(), message)
    }

    /// Sends a message to this incarnation after a delay. Aborting the handle cancels the timer; dropping it does not.
    pub fn cast_after(&self, wait: Duration, message: M) -> JoinHandle<()> {
        self.cast_when(async move {
            tokio::time::sleep(wait).await;
            message
        })
    }

    /// Sends a message every `period`, starting after the first period, until this incarnation ends. Missed ticks are skipped.
    pub fn cast_every(&self, period: Duration, message: impl Fn() -> M + Send + 'static) -> JoinHandle<()> {
        let own = self.clone();
        self.spawn(async move {
            let mut ticks = tokio::time::interval_at(tokio::time::Instant::now() + period, period);
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            loop {
                ticks.tick().await;
                if own.cast(message()).is_err() {
                    return;
                }
            }
        })
    }

    /// Stops gracefully after the current message. The supervisor counts this as an exit unless it requested the stop.
    pub fn stop(&self, reason: &str) {
        self.mailbox.actor.stop(Some(reason.to_owned()));
    }

    /// Stops after the current message and restarts immediately. This is not a failure and does not count against the restart budget.
    pub fn restart_self(&self, reason: &str) {
        self.slot.record.renew(self.incarnation());
        self.stop(reason);
    }

    /// Sets a detail that the supervision tree shows for this actor, such as its role, term or applied index.
    pub fn detail(&self, name: &'static str, value: impl fmt::Display) {
        self.slot.record.detail(name, value);
    }

    /// Adds an event to the node's list of recent actor and peer events.
    pub fn record_event(&self, kind: NodeEventKind, text: &str) {
        self.slot.record.record_event(kind, text);
    }

    pub(super) fn notifier(&self) -> impl Fn(ChildStartResult) + Send + Sync + 'static {
        let own = self.clone();
        // The send fails only if the supervisor has stopped, which also stops its children.
        move |notice| drop(own.mailbox.send(MailboxEnvelope::Child(notice)))
    }

    pub(super) fn counters(&self) -> &Arc<MailboxCounters> {
        &self.mailbox.counters
    }

    /// Returns a guard that fails this incarnation if it is dropped during a panic.
    pub(super) fn fail_on_panic(&self) -> impl Send + use<M> {
        let mailbox = self.mailbox.clone();
        // The send fails only if this incarnation has ended.
        super::on_panic(move || drop(mailbox.send(MailboxEnvelope::TaskPanicked)))
    }

    pub(super) fn slot(&self) -> &Arc<CurrentMailboxHolder<M>> {
        &self.slot
    }
}
