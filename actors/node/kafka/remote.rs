//! What an operator asks of the coordinator, from any node: the members of groups, and the deletion of a group.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use millpond_core::access::AUDIT_TENANT;
use millpond_core::id::ShardId;
use millpond_core::kafka::error::ErrorCode;
use millpond_core::kafka::groups::{GroupDescription, GroupId};
use millpond_core::limits;
use millpond_core::link::{RpcFault, RpcMethod};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::KafkaHandle;
use crate::peers::links::RpcResponder;
use crate::runtime::supervision::spawn_for_request;
use crate::status::live::peers::{call, encode};

/// The tenants that a request reads. `None` means all except the audit log, as in a query.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TenantFilter(pub Option<BTreeSet<String>>);

impl TenantFilter {
    pub fn contains(&self, tenant: &str) -> bool {
        self.0.as_ref().map_or(tenant != AUDIT_TENANT, |tenants| tenants.contains(tenant))
    }
}

/// The groups that a request asks for and may see. A field that is `None` matches all.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupFilter {
    pub tenants: TenantFilter,
    pub name: Option<String>,
    pub selector: Option<String>,
}

impl GroupFilter {
    pub(super) fn matches(&self, group: &GroupId) -> bool {
        self.tenants.contains(&group.tenant)
            && self.name.as_ref().is_none_or(|name| *name == group.name)
            && self.selector.as_ref().is_none_or(|selector| *selector == group.selector)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupDeletion {
    Deleted,
    HasMembers,
    NotFound,
}

/// The response is an `Option`, which is `None` if the node does not coordinate.
#[derive(Debug, Serialize, Deserialize)]
enum CoordinatorRequest {
    Describe(GroupFilter),
    Delete(GroupId),
}

impl KafkaHandle {
    /// Returns the groups that have members, or why the coordinator has not told.
    pub(super) async fn fetch_members(
        &self,
        filter: &GroupFilter,
    ) -> Result<BTreeMap<GroupId, GroupDescription>, String> {
        let request = CoordinatorRequest::Describe(filter.clone());
        let groups: Vec<(GroupId, GroupDescription)> = self.ask(request, limits::GROUP_REPORT_DEADLINE).await?;
        Ok(groups.into_iter().collect())
    }

    /// After an error, the group may or may not be deleted.
    pub async fn request_deletion(&self, group: GroupId) -> Result<GroupDeletion, String> {
        self.ask(CoordinatorRequest::Delete(group), limits::METADATA_COMMAND_DEADLINE).await
    }

    async fn ask<T: DeserializeOwned>(&self, request: CoordinatorRequest, deadline: Duration) -> Result<T, String> {
        let leader = self.context.state.shards().leader(ShardId::METADATA).ok_or("the metadata group has no leader")?;
        let response: Result<Option<T>, String> = if leader == self.context.env.node {
            let response = timeout(deadline, self.answer(request)).await;
            let response = response.map_err(|_| "the coordinator did not respond in time")?;
            rmp_serde::from_slice(&response).map_err(|error| error.to_string())
        } else {
            let response = call(&self.context, leader, (RpcMethod::Groups, encode(&request)), deadline).await;
            response.map_err(|error| format!("cannot ask the coordinator: {error}"))
        };
        response?.ok_or_else(|| "the coordinator is changing".to_owned())
    }

    async fn answer(&self, request: CoordinatorRequest) -> Bytes {
        match request {
            CoordinatorRequest::Describe(filter) => {
                let mut groups = self.active_groups().await;
                groups.iter_mut().for_each(|groups| groups.retain(|(group, _)| filter.matches(group)));
                encode(&groups)
            }
            CoordinatorRequest::Delete(group) => {
                let outcomes = [
                    (ErrorCode::None, GroupDeletion::Deleted),
                    (ErrorCode::NonEmptyGroup, GroupDeletion::HasMembers),
                    (ErrorCode::GroupIdNotFound, GroupDeletion::NotFound),
                ];
                let code = self.delete_group(group).await;
                encode(&outcomes.into_iter().find_map(|(known, outcome)| (known == code).then_some(outcome)))
            }
        }
    }

    /// Handles another node's request.
    pub fn serve(&self, body: &[u8], answer: RpcResponder) {
        let Ok(request) = rmp_serde::from_slice(body) else {
            return answer.send(Err(RpcFault::application(Bytes::from_static(b"cannot decode the request"))));
        };
        let kafka = self.clone();
        spawn_for_request(async move { answer.send(Ok(kafka.answer(request).await)) });
    }
}
