//! Lists, shows and deletes consumer groups. A reader with a selector sees only the groups that have the same one.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::kafka::{DeletedGroup, GroupList};
use millpond_core::id::ClusterVersion;
use millpond_core::kafka::groups::GroupId;

use super::{configured_tenant, read_tenants};
use crate::http::auth::caller_identity;
use crate::http::common::params::RequestParams;
use crate::http::common::response::json;
use crate::http::error::RequestError;
use crate::kafka::{GroupChange, GroupFilter, KafkaHandle, scope};
use crate::metadata::routes::catalogue::{audited, unavailable, upgraded_cluster};
use crate::query::QueryScope;

/// Returns the parameters `name` and `selector`.
fn named_group(request: &Request) -> Result<(String, String), RequestError> {
    let params = RequestParams::from_query(request.uri().query())?;
    let name = params.get("name").ok_or_else(|| RequestError::bad_request("the parameter `name` is missing"))?;
    Ok((name.to_owned(), params.get("selector").unwrap_or_default().to_owned()))
}

async fn report(kafka: &KafkaHandle, request: Request, name: Option<String>) -> Result<GroupList, RequestError> {
    let (principal, tenants) = (caller_identity(&request)?, read_tenants(&request)?);
    let selector = principal.has_stream_selector().then(|| GroupId::new(&principal, "", String::new()).selector);
    let names = tenants.0.as_ref().map(|tenants| Vec::from_iter(tenants.iter().map(String::as_str)).join("|"));
    let caller = QueryScope { tenant: names.map(Into::into), ..scope(&principal, "") };
    let cluster = kafka.context.current_cluster().await?;
    if cluster.version() < ClusterVersion::KAFKA {
        return Ok(GroupList::default());
    }
    kafka
        .report_groups(cluster.catalogue(), &GroupFilter { tenants, name, selector }, &caller)
        .await
        .map_err(unavailable)
}

pub(super) async fn list(kafka: KafkaHandle, request: Request) -> Result<Response, RequestError> {
    Ok(json(StatusCode::OK, &report(&kafka, request, None).await?))
}

/// Responds with all groups of the name, which differ in tenant or selector.
pub(super) async fn show(kafka: KafkaHandle, request: Request) -> Result<Response, RequestError> {
    let (name, _) = named_group(&request)?;
    let list = report(&kafka, request, Some(name.clone())).await?;
    match &list.members_unknown {
        _ if !list.groups.is_empty() => Ok(json(StatusCode::OK, &list)),
        Some(why) => Err(unavailable(format!("the group {name:?} has no offsets, and its members are unknown: {why}"))),
        None => Err(RequestError::new(StatusCode::NOT_FOUND, format!("there is no consumer group {name:?}"))),
    }
}

pub(super) async fn delete(kafka: KafkaHandle, request: Request) -> Result<Response, RequestError> {
    let (tenant, (name, selector)) = (configured_tenant(&request)?, named_group(&request)?);
    upgraded_cluster(&kafka.context, ClusterVersion::KAFKA, "consumer groups").await?;
    let with =
        if selector.is_empty() { "without a selector".to_owned() } else { format!("with the selector {selector}") };
    let described = format!("consumer group {name:?} {with}");
    let group = GroupId { tenant: tenant.clone(), name: name.clone(), selector: selector.clone() };
    match kafka.request_deletion(group).await.map_err(|why| unavailable(format!("{why}; try again")))? {
        GroupChange::Done => {
            let detail = format!("delete the {described} of tenant {tenant}");
            Ok(audited(&DeletedGroup { tenant, name, selector }, detail))
        }
        GroupChange::HasMembers => {
            let why = format!("the group {name:?} has members; stop its consumers, and wait until they have left");
            Err(RequestError::new(StatusCode::CONFLICT, why))
        }
        GroupChange::NotFound | GroupChange::NoRoom => {
            Err(RequestError::new(StatusCode::NOT_FOUND, format!("the tenant {tenant} has no {described}")))
        }
    }
}
