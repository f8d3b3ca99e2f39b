//! `kafka/coordinator`: runs the [`Coordinator`] while its node leads the metadata group, and stores its changes.
//!
//! It starts with the first request of a term, so a cluster without consumer groups has no entries from it. Dropping a reply tells the
//! client that this node is not the coordinator.

use std::pin::pin;

use futures_util::FutureExt as _;
use futures_util::future::Fuse;
use millpond_core::cluster::{Catalogue, CatalogueValue as _, ClusterCommand};
use millpond_core::consensus::RaftRole;
use millpond_core::id::{ClusterVersion, ShardId};
use millpond_core::kafka::api::groups::GroupResponse;
use millpond_core::kafka::groups::{Coordinator, Effect, Event, GroupDescription, GroupId, GroupOffsets, Now};
use millpond_core::limits;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use super::{KafkaHandle, SUPERVISOR};
use crate::context::NodeContext;
use crate::context::messages::append::{AppendOutcome, MetadataOutcome};
use crate::metadata::propose::propose_locally;
use crate::runtime::supervision::ChildSpec;

#[derive(Debug)]
pub(super) enum CoordinatorMessage {
    Event(Box<Event<oneshot::Sender<GroupResponse>>>),
    Describe(oneshot::Sender<Vec<(GroupId, GroupDescription)>>),
}

pub(super) fn spec(kafka: &KafkaHandle) -> ChildSpec {
    let address = kafka.context.tree.register(&format!("{SUPERVISOR}/coordinator"), Some(SUPERVISOR));
    let kafka = kafka.clone();
    ChildSpec::task(&address, kafka.context.env.knobs.isolated, move |_| run(kafka.clone()))
}

async fn run(kafka: KafkaHandle) {
    let (mut inbox, state) = (kafka.inbox.lock().await, &kafka.context.state);
    let mut metadata = state.shards().watch(ShardId::METADATA).expect("every node has the metadata group").subscribe();
    while let Some(message) = inbox.recv().await {
        let (role, term) = {
            let report = &metadata.borrow().report;
            (report.role, report.term)
        };
        match message {
            _ if role != RaftRole::Leader => {}
            CoordinatorMessage::Describe(reply) => drop(reply.send(Vec::new())),
            CoordinatorMessage::Event(_) if state.cluster().version() < ClusterVersion::KAFKA => {}
            CoordinatorMessage::Event(first) => {
                let deposed =
                    metadata.wait_for(|status| status.report.role != RaftRole::Leader || status.report.term != term);
                tokio::select! {
                    biased;
                    () = deposed.map(drop) => {}
                    _ = lead(&kafka, &mut inbox, *first) => {}
                }
                kafka.metrics.set_groups(0, 0);
            }
        }
    }
}

/// Coordinates until it is dropped, or the outcome of a change is unknown.
async fn lead(
    KafkaHandle { context, metrics, .. }: &KafkaHandle,
    inbox: &mut mpsc::Receiver<CoordinatorMessage>,
    first: Event<oneshot::Sender<GroupResponse>>,
) -> Option<()> {
    // Once an empty change is applied, so is every change of an earlier coordinator that ever will be.
    let barrier = ClusterCommand::PutObjects { kind: GroupOffsets::KIND.to_owned(), changes: Vec::new() };
    let (_, catalogue) = store(context, barrier).await.filter(|(is_stored, _)| *is_stored)?;
    tracing::info!(name: "coordinator_started", "this node coordinates the consumer groups");
    let (mut coordinator, began) = (Coordinator::new(catalogue, context.env.random.next_u64()), Instant::now());
    let (mut memory, mut storing) = (context.memory.requests.empty_reservation(), pin!(Fuse::terminated()));
    let mut event = first;
    loop {
        let wall = context.now();
        let now = Now { elapsed: began.elapsed(), wall, removal: context.state.time().without_jumps(wall) };
        let is_tick = matches!(event, Event::Tick);
        coordinator.set_quotas(context.state.cluster().current().access().tenants());
        for effect in coordinator.handle(now, event) {
            match effect {
                // The client may have disconnected.
                Effect::Respond(reply, response) => drop(reply.send(response)),
                Effect::Store(command) => storing.set(store(context, command).fuse()),
                Effect::Rebalanced => metrics.rebalanced(),
            }
        }
        memory.force_resize(coordinator.bytes() as u64);
        if is_tick || memory.bytes() == 0 {
            metrics.set_groups(coordinator.groups().count(), coordinator.groups().map(|(_, members)| members).sum());
        }
        event = loop {
            tokio::select! {
                biased;
                outcome = &mut storing => {
                    let (is_stored, catalogue) = outcome?;
                    break Event::Stored { is_stored, catalogue };
                }
                () = sleep_until(began + coordinator.next_tick()) => break Event::Tick,
                message = inbox.recv() => match message? {
                    CoordinatorMessage::Event(event) => break *event,
                    CoordinatorMessage::Describe(reply) => {
                        let describe = |(id, _): (&GroupId, _)| Some((id.clone(), coordinator.describe(id)?));
                        drop(reply.send(coordinator.groups().filter_map(describe).collect()));
                    }
                },
            }
        };
    }
}

/// Returns whether the command was stored and the catalogue afterwards, or `None` if that is unknown. It is never forwarded, so a deposed
/// coordinator stores nothing.
async fn store(context: &NodeContext, command: ClusterCommand) -> Option<(bool, Catalogue)> {
    let deadline = Instant::now() + limits::METADATA_COMMAND_DEADLINE;
    let is_stored = match propose_locally(context, ShardId::METADATA, command.encode().into(), deadline).await {
        AppendOutcome::Metadata(outcome) => outcome == MetadataOutcome::Done,
        AppendOutcome::Busy => false,
        AppendOutcome::NotLeader(_)
        | AppendOutcome::Unknown
        | AppendOutcome::Applied(_)
        | AppendOutcome::Controlled(_) => return None,
    };
    Some((is_stored, context.state.cluster().current().catalogue().clone()))
}
