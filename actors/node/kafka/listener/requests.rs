//! Authorizes and answers the requests of a known client.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::BoxFuture;
use millpond_core::access::{AccessError, AccessOperation, Principal, Role};
use millpond_core::id::ShardId;
use millpond_core::kafka::api::groups::{GroupRequest, GroupResponse};
use millpond_core::kafka::api::metadata::{Broker, MetadataResponse, write_coordinator};
use millpond_core::kafka::api::produce::{ProduceRequest, write_producer_id};
use millpond_core::kafka::api::{self, Request, RequestHeader, fetch};
use millpond_core::kafka::error::{ErrorCode, Refusal};
use millpond_core::kafka::groups::GroupId;
use millpond_core::kafka::topic::{Feed, check_name, tenant_prefix};
use millpond_core::limits;
use millpond_core::protocol::kafka::BatchError;
use tokio::time::timeout;

use super::fetch::Consumer;
use super::produce::Producer;
use super::{Closed, KafkaPort, PROTOCOL, Reply, frames, offsets};
use crate::context::memory::MemoryReservation;
use crate::http::auth::credentials::Credentials;
use crate::kafka::brokers::Brokers;
use crate::kafka::scope;
use crate::security::audit::AuditRequest;

pub(super) struct Session {
    port: KafkaPort,
    address: Option<IpAddr>,
    principal: Arc<Principal>,
    credentials: Credentials,
    tenant: Arc<str>,
    producer: Producer,
    consumer: Option<Consumer>,
    /// The last list of all topics, which is repeated if a shard is unavailable. A subscription by pattern would otherwise lose its topics.
    listed: Vec<String>,
    is_refusal_audited: bool,
}

pub(super) fn first_error(mut errors: impl Iterator<Item = ErrorCode>) -> ErrorCode {
    errors.find(|error| *error != ErrorCode::None).unwrap_or_default()
}

impl Session {
    pub(super) fn new(
        port: KafkaPort,
        address: Option<IpAddr>,
        principal: Arc<Principal>,
        credentials: Credentials,
        tenant: Arc<str>,
    ) -> Self {
        let producer = Producer::new(port.clone(), Arc::clone(&tenant));
        Self {
            port,
            address,
            principal,
            credentials,
            tenant,
            producer,
            consumer: None,
            listed: Vec::new(),
            is_refusal_audited: false,
        }
    }

    pub(super) fn rate_limit_delay(&self) -> Option<Duration> {
        self.port.service.ingest_handler().admission.rate_limit_delay(&self.tenant)
    }

    /// Checks a role. Clients repeat refused requests many times a second, so only the first of a connection is audited.
    fn authorize(&mut self, role: Role, code: ErrorCode) -> Result<(), Refusal> {
        let writes =
            || if role == Role::Write { self.principal.write_tenant(Some(&self.tenant)).map(drop) } else { Ok(()) };
        let Err(error) = self.principal.authorize(AccessOperation::Use(role)).and_then(|()| writes()) else {
            return Ok(());
        };
        if let (false, Some(from)) = (std::mem::replace(&mut self.is_refusal_audited, true), self.address) {
            let request = AuditRequest::connection(PROTOCOL, from);
            self.port.service.audit().refused(request, StatusCode::FORBIDDEN.as_u16(), &error.to_string());
        }
        Err(code.because(error))
    }

    /// Starts storing the batches, and returns the future of the response.
    pub(super) fn produce(
        &mut self,
        header: RequestHeader,
        request: ProduceRequest,
    ) -> Result<BoxFuture<'static, Reply>, Closed> {
        self.credentials.check().map_err(revoked)?;
        let allowed = self.authorize(Role::Write, ErrorCode::TopicAuthorizationFailed);
        Ok(self.producer.start(header, request, allowed))
    }

    /// Answers any request but Produce. `memory` is held until the response is written.
    pub(super) async fn answer(
        &mut self,
        header: &RequestHeader,
        request: Request,
        memory: &mut MemoryReservation,
    ) -> Result<Reply, Closed> {
        let credentials = self.credentials.clone();
        credentials.check().map_err(revoked)?;
        let (error, frame) = tokio::select! {
            biased;
            answered = self.dispatch(header, request, memory) => answered?,
            error = credentials.wait_for_failure() => return Err(revoked(error)),
        };
        // The token may have been revoked while a Fetch waited.
        credentials.check().map_err(revoked)?;
        self.port.kafka.metrics.answered(header.api, error);
        Ok(frame.into())
    }

    async fn dispatch(
        &mut self,
        header: &RequestHeader,
        request: Request,
        memory: &mut MemoryReservation,
    ) -> Result<(ErrorCode, Vec<bytes::Bytes>), Closed> {
        Ok(match request {
            Request::ApiVersions => (ErrorCode::None, header.respond(api::write_api_versions)),
            // This node would name itself as the only broker, and the client would forget the others.
            Request::Metadata(_) if !self.port.kafka.context.state.is_in_majority() => {
                return Err(Closed::Because("this node is not connected to a majority of the nodes".to_owned()));
            }
            Request::Metadata(topics) => {
                let response = self.metadata(topics).await;
                if response.bytes() > limits::KAFKA_METADATA_BYTES_MAX {
                    let why = format!("the metadata of {} topics is too large; ask for fewer", response.topics.len());
                    return Err(Closed::Because(why));
                }
                frames::reserve(memory, response.bytes()).await?;
                let error = first_error(response.topics.iter().map(|(_, error)| *error));
                (error, header.respond(|writer, version| response.write(writer, version)))
            }
            Request::InitProducerId { is_transactional } => {
                let allowed = refuse_transactions(is_transactional)
                    .and_then(|()| self.authorize(Role::Write, ErrorCode::ClusterAuthorizationFailed));
                let id = (self.port.kafka.context.env.random.next_u64() >> 1).cast_signed();
                let error = ErrorCode::of(&allowed);
                (error, header.respond(|writer, _| write_producer_id(writer, allowed.map(|()| id).map_err(|_| error))))
            }
            Request::Fetch(request) => {
                let topics = match self.consumer() {
                    Ok(consumer) => consumer.fetch(request).await,
                    Err(error) => super::fetch::refuse(request, error),
                };
                let error = first_error(topics.iter().flat_map(|(_, all)| all).filter_map(|fetched| fetched.end.err()));
                (error, header.respond(|writer, version| fetch::write_fetched(writer, version, &topics)))
            }
            Request::ListOffsets(lookups) => {
                let topics = offsets::list(self.consumer(), lookups).await;
                let error = first_error(topics.iter().flat_map(|(_, all)| all).filter_map(|(_, found)| found.err()));
                (error, header.respond(|writer, version| fetch::write_offsets(writer, version, &topics)))
            }
            Request::FindCoordinator { is_transactional } => {
                let found = refuse_transactions(is_transactional).and_then(|()| self.find_coordinator());
                (ErrorCode::of(&found), header.respond(|writer, version| write_coordinator(writer, version, &found)))
            }
            Request::Group { group, request } => {
                let response = self.coordinate(group, request).await;
                (response.error(), header.respond(|writer, version| response.write(writer, version)))
            }
            Request::Admin(request) => {
                (ErrorCode::PolicyViolation, header.respond(|writer, version| request.write_refusal(writer, version)))
            }
            Request::SaslHandshake { .. } | Request::SaslAuthenticate(_) | Request::Produce(_) => {
                return Err(Closed::Because("the client tried to log in after other requests".to_owned()));
            }
        })
    }

    fn consumer(&mut self) -> Result<&mut Consumer, ErrorCode> {
        self.authorize(Role::Read, ErrorCode::TopicAuthorizationFailed).map_err(|refusal| refusal.code)?;
        Ok(self
            .consumer
            .get_or_insert_with(|| Consumer::new(self.port.clone(), &self.principal, Arc::clone(&self.tenant))))
    }

    async fn metadata(&mut self, topics: Option<Vec<String>>) -> MetadataResponse {
        let names: BTreeSet<String> = match topics {
            Some(names) => names.into_iter().collect(),
            None if self.principal.has_role(Role::Read) => self.list_topics().await,
            None => BTreeSet::new(),
        };
        let context = &self.port.kafka.context;
        let (brokers, cluster) = (Brokers::new(context, self.port.index), context.state.cluster().current().id());
        let checked = |name: String| {
            let error = ErrorCode::of(&check_name(&name));
            (name, error)
        };
        MetadataResponse {
            brokers: brokers.all(),
            cluster: cluster.map(|id| id.to_string()).unwrap_or_default(),
            controller: brokers.serving(ShardId::METADATA),
            partitions: brokers.partitions(),
            topics: names.into_iter().map(checked).collect(),
        }
    }

    async fn list_topics(&mut self) -> BTreeSet<String> {
        let kafka = &self.port.kafka;
        match timeout(limits::KAFKA_TOPICS_DEADLINE, kafka.topics(scope(&self.principal, &self.tenant))).await {
            Ok(Ok(topics)) => self.listed = topics,
            Ok(Err(error)) => self.port.warn(&format_args!("a client's list of topics may be incomplete: {error}")),
            Err(_) => self.port.warn(&"a client's list of topics may be incomplete, because listing them timed out"),
        }
        let (catalogue, prefix) =
            (kafka.context.state.cluster().current().catalogue().clone(), tenant_prefix(&self.tenant));
        let feeds = catalogue.list::<Feed>(&prefix).filter_map(|(name, ..)| catalogue.get::<Feed>(name).ok()?);
        let topics = self.listed.iter().filter(|name| check_name(name).is_ok()).cloned();
        topics.chain(feeds.map(|feed| feed.value.name)).collect()
    }

    fn find_coordinator(&mut self) -> Result<Broker, Refusal> {
        self.authorize(Role::Read, ErrorCode::GroupAuthorizationFailed)?;
        let why = "the metadata group has no leader, or its node has no Kafka listener; add the listener to every node";
        let brokers = Brokers::new(&self.port.kafka.context, self.port.index);
        brokers.leader(ShardId::METADATA).cloned().ok_or_else(|| ErrorCode::CoordinatorNotAvailable.because(why))
    }

    async fn coordinate(&mut self, name: String, request: GroupRequest) -> GroupResponse {
        if let Err(refusal) = self.authorize(Role::Read, ErrorCode::GroupAuthorizationFailed) {
            return request.refusal(refusal.code);
        }
        let mut response = self.port.kafka.coordinate(GroupId::new(&self.principal, &self.tenant, name), request).await;
        if let GroupResponse::Offsets(error @ ErrorCode::None, topics) = &mut response
            && let Ok(consumer) = self.consumer()
            && offsets::renew(consumer, topics).await.is_err()
        {
            *error = ErrorCode::CoordinatorNotAvailable;
        }
        response
    }
}

pub(super) fn refuse_transactions(is_transactional: bool) -> Result<(), Refusal> {
    if is_transactional { Err(BatchError::Transactional.into()) } else { Ok(()) }
}

/// The client reconnects, and its login then reports the cause.
fn revoked(error: AccessError) -> Closed {
    Closed::Because(error.to_string())
}
