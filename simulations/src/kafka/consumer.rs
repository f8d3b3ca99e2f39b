//! A member of the consumer group. It fetches from any node and commits after each page. Sometimes it leaves, or stalls beyond its session.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use millpond_core::kafka::api::groups::Caller;
use millpond_core::kafka::error::ErrorCode;
use millpond_testbed::kafka::{Joined, Outcome};
use tokio::time::sleep;

use super::{Connection, KafkaClients, RETRY_DELAY, TOPIC, connect};
use crate::generator::SimRng;

const GROUP: &str = "billing";
const FETCH_WAIT: Duration = Duration::from_millis(50);
/// The errors after which a real consumer goes on without losing its position.
const RETRIABLE: [ErrorCode; 9] = [
    ErrorCode::UnknownTopicOrPartition,
    ErrorCode::NotLeaderOrFollower,
    ErrorCode::KafkaStorageError,
    ErrorCode::CoordinatorNotAvailable,
    ErrorCode::NotCoordinator,
    ErrorCode::IllegalGeneration,
    ErrorCode::UnknownMemberId,
    ErrorCode::RebalanceInProgress,
    ErrorCode::MemberIdRequired,
];

pub(super) struct GroupConsumer {
    clients: Arc<KafkaClients>,
    rng: SimRng,
    name: String,
    session: Duration,
    /// Empty until the coordinator has assigned an id.
    member: String,
    /// The connection for fetches, until one fails.
    fetching: Option<Connection>,
}

impl GroupConsumer {
    pub(super) fn new(clients: &Arc<KafkaClients>, rng: SimRng, name: String) -> Self {
        let session = Duration::from_millis(clients.knobs.session_ms);
        Self { clients: Arc::clone(clients), rng, name, session, member: String::new(), fetching: None }
    }

    pub(super) async fn run(mut self) {
        while !self.is_done() {
            self.take_part().await;
            sleep(RETRY_DELAY).await;
        }
    }

    fn is_done(&self) -> bool {
        let KafkaClients { workload, drains, observed, .. } = &*self.clients;
        workload.is_ending() && (!drains || self.clients.ledger().is_consumed() || !observed.has_no_violations())
    }

    /// Returns the value of a successful response.
    async fn call<T>(&mut self, what: &str, patience: Duration, call: impl Future<Output = Outcome<T>>) -> Option<T> {
        let response = self.clients.within(patience, call).await;
        let error = response.as_ref().map(|response| response.as_ref().err().copied().unwrap_or(0));
        self.clients.observed.trace.line(format_args!("{}: {what} gets {error:?}", self.name));
        response?.inspect_err(|error| self.note_error(what, *error)).ok()
    }

    fn note_error(&mut self, what: &str, error: i16) {
        if error == ErrorCode::UnknownMemberId as i16 {
            self.member.clear();
            self.clients.observed.saw("kafka member unknown");
        } else if RETRIABLE.iter().all(|code| *code as i16 != error) {
            self.clients.report(Err(format!("{what} got error {error}")));
        }
    }

    /// Joins the group, and consumes until its generation ends or a request to the coordinator fails.
    async fn take_part(&mut self) -> Option<Infallible> {
        let (clients, session) = (Arc::clone(&self.clients), self.session);
        let mut any = connect(&*clients.any_node(&mut self.rng)?)?;
        let broker = self.call("FindCoordinator", session, any.find_coordinator(GROUP)).await?;
        let mut coordinator = connect(clients.nodes.iter().find(|node| i32::try_from(node.id.0) == Ok(broker.id))?)?;
        let Joined { caller, members, .. } = self.join(&mut coordinator).await?;
        let count = clients.ledger().partitions.len();
        let share =
            |(index, id): (usize, &String)| (id.clone(), (index as i32..count as i32).step_by(members.len()).collect());
        let assigned: Vec<_> = members.iter().enumerate().map(share).collect();
        let mut positions = Vec::new();
        for partition in self.call("SyncGroup", 2 * session, coordinator.sync(GROUP, &caller, TOPIC, &assigned)).await?
        {
            let before = clients.ledger().partitions[partition as usize].committed;
            let offset = self.call("OffsetFetch", session, coordinator.committed(GROUP, TOPIC, partition)).await?;
            clients.report(clients.ledger().partitions[partition as usize].note_committed(before, offset.max(0)));
            if offset > 0 {
                clients.observed.saw("kafka consumer resumed");
            }
            positions.push((partition, offset.max(0)));
        }
        // The leader joins again when there are more partitions to assign.
        while !self.is_done() && (members.is_empty() || clients.ledger().partitions.len() == count) {
            for (partition, position) in &mut positions {
                self.consume(&mut coordinator, &caller, *partition, position).await?;
            }
            self.call("Heartbeat", session, coordinator.heartbeat(GROUP, &caller)).await?;
            if self.misbehaves() {
                self.member.clear();
                self.call("LeaveGroup", session, coordinator.leave(GROUP, &caller.member.id)).await;
                break;
            }
            sleep(Duration::from_millis(self.rng.between(1, 2 * clients.knobs.consume_pause_ms))).await;
        }
        None
    }

    fn misbehaves(&mut self) -> bool {
        !self.clients.workload.is_ending() && self.rng.one_in(60)
    }

    async fn join(&mut self, coordinator: &mut Connection) -> Option<Joined> {
        let (member, session) = (self.member.clone(), self.session);
        let joining = async {
            let mut joined = coordinator.join(GROUP, &member, session).await?;
            if joined.error == ErrorCode::MemberIdRequired as i16 {
                joined = coordinator.join(GROUP, &joined.caller.member.id, session).await?;
            }
            Ok(if joined.error == 0 { Ok(joined) } else { Err(joined.error) })
        };
        let joined = self.call("JoinGroup", 2 * session, joining).await?;
        self.member.clone_from(&joined.caller.member.id);
        Some(joined)
    }

    /// Fetches and commits one page. Returns `None` if the consumer must join again.
    async fn consume(
        &mut self,
        coordinator: &mut Connection,
        caller: &Caller,
        partition: i32,
        position: &mut i64,
    ) -> Option<()> {
        let (clients, session, from) = (Arc::clone(&self.clients), self.session, *position);
        let fetching = self.fetching.take().filter(|_| !self.rng.one_in(10));
        let mut fetching = fetching.or_else(|| connect(&*clients.any_node(&mut self.rng)?))?;
        let what = format!("Fetch of {partition} from {from}");
        let Some(page) = self.call(&what, session * 3 / 4, fetching.fetch(TOPIC, partition, from, FETCH_WAIT)).await
        else {
            return self.call("Heartbeat", session, coordinator.heartbeat(GROUP, caller)).await;
        };
        (self.fetching, *position) = (Some(fetching), page.next);
        clients.report(clients.ledger().partitions[partition as usize].note_page(from, &page));
        if page.next == from {
            return Some(());
        }
        if self.misbehaves() {
            sleep(session * 3 / 2).await;
        }
        let (before, what) =
            (clients.ledger().partitions[partition as usize].committed, format!("commit of {}", page.next));
        self.call(&what, session, coordinator.commit(GROUP, caller, TOPIC, partition, page.next)).await?;
        clients.report(clients.ledger().partitions[partition as usize].note_committed(before, page.next));
        Some(())
    }
}
