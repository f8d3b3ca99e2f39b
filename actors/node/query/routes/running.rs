//! `GET /api/v1/queries` lists the running queries of all nodes, and `DELETE /api/v1/queries/{id}` cancels one.
//!
//! A query's text may quote a secret, so it never goes into the audit log.

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::Response;
use futures_util::future::join_all;
use millpond_api::queries::{MissingQueriesReport, QueriesReport, RunningQueryReport};
use millpond_core::access::Role;
use millpond_core::id::NodeId;

use crate::http::auth::caller_identity;
use crate::http::common::headers::tenant_header;
use crate::http::common::response::json;
use crate::http::common::urls::node_urls;
use crate::http::error::RequestError;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes, path_param};
use crate::metadata::routes::catalogue::{audited, formed_cluster};
use crate::peers::call::PeerRequestError;
use crate::query::remote::{CancelQuery, ListQueries};
use crate::query::running::{QueryVisibility, RunningQueries, node_of_query};

pub fn routes(running: RunningQueries) -> Routes {
    Routes::builder(RouteTrafficKind::Admin, running)
        .get("/api/v1/queries", RequiredAccess::OPERATE, list)
        .route(&[Method::DELETE], "/api/v1/queries/{id}", RequiredAccess::AnyOperator, cancel)
        .build()
}

/// Returns what the caller may see. The tenant header narrows it.
fn visibility(request: &Request) -> Result<QueryVisibility, RequestError> {
    let principal = caller_identity(request)?;
    let named = tenant_header(request.headers())?.map(|named| principal.query_tenants(Some(named))).transpose()?;
    let tenants = match named.flatten() {
        Some(named) => named.split('|').map(str::to_owned).collect(),
        None => principal.grant.tenants.clone(),
    };
    let (matchers, with_values) = (principal.grant.matchers.clone(), principal.has_role(Role::Read));
    Ok(QueryVisibility { tenants, matchers, with_values })
}

fn nodes(running: &RunningQueries) -> Vec<NodeId> {
    let (context, others) = (running.context(), node_urls(running.context()));
    let others = others.into_iter().map(|(node, _)| node).filter(|node| *node != context.env.node);
    others.chain([context.env.node]).collect()
}

fn describe(error: &PeerRequestError) -> String {
    match error {
        PeerRequestError::OlderBuild => "it runs a build that cannot list or cancel queries; upgrade it".to_owned(),
        PeerRequestError::Failed(_) | PeerRequestError::Call(_) | PeerRequestError::Decode(_) => error.to_string(),
    }
}

async fn list(running: RunningQueries, request: Request) -> Result<Response, RequestError> {
    let (visibility, nodes) = (visibility(&request)?, nodes(&running));
    formed_cluster(running.context())?;
    let list = |node| running.context().ask(node, &running, ListQueries::List { visibility: visibility.clone() });
    let lists = join_all(nodes.iter().copied().map(list)).await;
    let mut all = QueriesReport::default();
    for (node, list) in nodes.into_iter().zip(lists) {
        match list {
            Ok(QueriesReport { queries, missing }) => {
                all.queries.extend(queries);
                all.missing.extend(missing);
            }
            Err(error) => all.missing.push(MissingQueriesReport { node, error: describe(&error) }),
        }
    }
    all.queries.sort_by(|one, other| other.seconds.total_cmp(&one.seconds));
    Ok(json(StatusCode::OK, &all))
}

async fn cancel(running: RunningQueries, request: Request) -> Result<Response, RequestError> {
    let (visibility, id) = (visibility(&request)?, path_param(&request, "id"));
    // A query that the caller may not see gets the same response as one that has ended.
    let unknown = || RequestError::new(StatusCode::NOT_FOUND, "no running query has this ID; it may have ended");
    let node = node_of_query(&id).filter(|node| nodes(&running).contains(node)).ok_or_else(unknown)?;
    let unconfirmed = |error| {
        let why =
            format!("node {node} did not confirm the cancellation, so the query may still run: {}", describe(&error));
        RequestError::new(StatusCode::SERVICE_UNAVAILABLE, why)
    };
    let cancelled = running.context().ask(node, &running, CancelQuery::Cancel { id, visibility }).await;
    let query = cancelled.map_err(unconfirmed)?.ok_or_else(unknown)?;
    let RunningQueryReport { id, kind, principal, tenant, .. } = &query;
    let tenant = tenant.as_ref().map_or_else(|| "all tenants".to_owned(), |tenant| format!("tenant {tenant}"));
    Ok(audited(&query, format!("cancel {kind} query {id} of {principal} on {tenant}")))
}
