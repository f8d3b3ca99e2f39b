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
use tokio::time::Instant;

use super::fetch::Consumer;
use super::produce::Producer;
use super::{Closed, KafkaPort, PROTOCOL, Reply, frames, offsets};
use crate::context::memory::MemoryReservation;
use crate::http::auth::credentials::Credentials;
use crate::kafka::brokers::Brokers;
use crate::security::audit::AuditRequest;

pub(super) struct Session {
    pub(super) port: KafkaPort,
    pub(super) address: Option<IpAddr>,
    pub(super) principal: Arc<Principal>,
    credentials: Credentials,
    pub(super) tenant: Arc<str>,
    producer: Producer,
    consumer: Option<Consumer>,
    /// The version in which the client has asked for the node's versions, which may have been before its login.
    pub(super) greeting: Option<i16>,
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
            greeting: None,
            is_refusal_audited: false,
        }
    }

    pub(super) fn rate_limit_delay(&self) -> Option<Duration> {
        self.port.service.ingest_handler().admission.rate_limit_delay(&self.tenant)
    }

    /// Checks a role. Clients repeat refused requests many times a second, so only the first of a connection is audited.
    pub(super) fn authorize(&mut self, role: Role, code: ErrorCode) -> Result<(), Refusal> {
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
        request: (ProduceRequest, Instant),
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
            Request::Metadata { .. } | Request::DescribeCluster if !self.port.kafka.context.state.is_in_majority() => {
                return Err(Closed::Because("this node is not connected to a majority of the nodes".to_owned()));
            }
            Request::Metadata { topics, may_create } => {
                let response = self.metadata(self.topic_names(topics, may_create).await?);
                if response.bytes() > limits::KAFKA_METADATA_BYTES_MAX {
                    let why = format!("the metadata of {} topics is too large; ask for fewer", response.topics.len());
                    return Err(Closed::Because(why));
                }
                frames::reserve(memory, response.bytes()).await?;
                let error = first_error(response.topics.iter().map(|(_, error)| *error));
                (error, header.respond(|writer, version| response.write(writer, version)))
            }
            Request::DescribeCluster => (
                ErrorCode::None,
                header.respond(|writer, version| self.metadata(BTreeSet::new()).write_cluster(writer, version)),
            ),
            Request::InitProducerId { is_transactional } => {
                let allowed = refuse_transactions(is_transactional)
                    .and_then(|()| self.authorize(Role::Write, ErrorCode::ClusterAuthorizationFailed));
                let id = (self.port.kafka.context.env.random.next_u64() >> 1).cast_signed();
                let error = ErrorCode::of(&allowed);
                (error, header.respond(|writer, _| write_producer_id(writer, allowed.map(|()| id).map_err(|_| error))))
            }
            Request::Fetch(request) => {
                let shows_markers = header.is_of_kafka_go(self.greeting);
                let topics = match self.consumer() {
                    Ok(consumer) => consumer.fetch(request, shows_markers).await,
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
            Request::FindCoordinator { groups, is_transactional } => {
                let found = refuse_transactions(is_transactional).and_then(|()| self.find_coordinator());
                (
                    ErrorCode::of(&found),
                    header.respond(|writer, version| write_coordinator(writer, version, &groups, &found)),
                )
            }
            Request::Group { group, request } => {
                let response = self.coordinate(group, request).await;
                (response.error(), header.respond(|writer, version| response.write(writer, version)))
            }
            Request::ReadOffsets(groups) => {
                self.coordinate_all(header, groups, GroupRequest::ReadOffsets, memory).await?
            }
            Request::DescribeGroups(names) => {
                let groups = names.into_iter().map(|name| (name, ())).collect();
                self.coordinate_all(header, groups, |()| GroupRequest::Describe, memory).await?
            }
            Request::ListGroups(filter) => self.list_groups(header, &filter).await,
            Request::DeleteGroups(names) => self.delete_groups(header, names).await,
            Request::CreateTopics(request) => self.create_topics(header, request).await,
            Request::DescribeConfigs(resources) => self.describe_configs(header, &resources),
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

    /// Any valid name is answered, also if it cannot be made known.
    async fn topic_names(&self, named: Option<Vec<String>>, may_create: bool) -> Result<BTreeSet<String>, Closed> {
        let (kafka, tenant, began) = (&self.port.kafka, &*self.tenant, Instant::now());
        let may_write = self.principal.has_role(Role::Write) && self.principal.write_tenant(Some(tenant)).is_ok();
        if let Some(names) = named {
            for name in names.iter().filter(|name| may_create && may_write && check_name(name).is_ok()) {
                if began.elapsed() < limits::KAFKA_TOPICS_DEADLINE {
                    drop(kafka.format_for_write(tenant, name).await);
                }
            }
            return Ok(names.into_iter().collect());
        }
        let may_read = self.principal.has_role(Role::Read);
        if !may_read && !may_write {
            return Ok(BTreeSet::new());
        }
        // A selector does not restrict writes, and kafka-go writes only to the topics that are listed.
        let selector = if may_write { &[][..] } else { &self.principal.grant.matchers };
        let topics = kafka.list_topics(tenant, selector).await.map_err(Closed::Because)?;
        let (cluster, prefix) = (kafka.context.state.cluster().current(), tenant_prefix(tenant));
        let feeds = cluster.catalogue().list::<Feed>(&prefix).filter(|_| may_read);
        let feeds = feeds.filter_map(|(name, ..)| Some(cluster.catalogue().get::<Feed>(name).ok()??.value.name));
        Ok(topics.into_iter().map(|topic| topic.name).chain(feeds).collect())
    }

    pub(super) fn metadata(&self, names: BTreeSet<String>) -> MetadataResponse {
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

    fn find_coordinator(&mut self) -> Result<Broker, Refusal> {
        self.authorize(Role::Read, ErrorCode::GroupAuthorizationFailed)?;
        let why = "the metadata group has no leader, or its node has no Kafka listener; add the listener to every node";
        let brokers = Brokers::new(&self.port.kafka.context, self.port.index);
        brokers.leader(ShardId::METADATA).cloned().ok_or_else(|| ErrorCode::CoordinatorNotAvailable.because(why))
    }

    pub(super) async fn coordinate(&mut self, name: String, request: GroupRequest) -> GroupResponse {
        if let Err(refusal) = self.authorize(Role::Read, ErrorCode::GroupAuthorizationFailed) {
            return request.refusal(refusal.code);
        }
        let (kafka, group) = (&self.port.kafka, GroupId::new(&self.principal, &self.tenant, name));
        let cluster = kafka.context.state.cluster().current();
        // Tools subtract the offset from the end of the shard, so a group that is caught up should be there.
        if matches!(request, GroupRequest::ReadOffsets(_))
            && kafka.is_coordinator()
            && let Ok(Some(stored)) = cluster.catalogue().get(&group.object_name())
        {
            let deadline = Instant::now() + limits::GROUP_QUIET_DEADLINE.1;
            kafka.note_quiet_ranges(cluster.catalogue(), &stored.value, deadline, None, false).await;
        }
        let mut response = kafka.coordinate(group.clone(), request).await;
        if let GroupResponse::Offsets(error @ ErrorCode::None, topics) = &mut response
            && let Ok(consumer) = self.consumer()
            && offsets::renew(consumer, &group, topics).await.is_err()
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
