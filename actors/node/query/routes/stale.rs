//! The parameter `stale=true`: admits and logs a stale read, and marks its response.

use std::sync::Arc;

use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use millpond_core::access::Principal;
use millpond_core::health::ClusterHealth;

use crate::context::NodeContext;
use crate::http::auth::stale::{NOTICE_HEADER, PARAMETER, authorize, suggest};
use crate::http::common::params::RequestParams;
use crate::http::error::RequestError;
use crate::query::QueryScope;
use crate::query::metrics::QueryMetrics;
use crate::query::stale::StaleRead;
use crate::runtime::timestamp;
use crate::security::audit::AuditDetail;

/// The `kind` of a read by offset. A consumer must not see an uncommitted record, whose offset another one may take.
pub(super) const BY_OFFSET: &str = "records";

/// Begins a stale read if the request asks for one.
pub(super) async fn admit(
    context: &NodeContext,
    kind: &'static str,
    principal: &Principal,
    scope: &QueryScope,
    params: &RequestParams,
) -> Result<Option<Arc<StaleRead>>, RequestError> {
    if kind == BY_OFFSET {
        refuse(params)?;
    }
    if !params.flag(PARAMETER)? {
        return Ok(None);
    }
    authorize(&context.config().node, principal)?;
    let read = StaleRead::begin(context).await?;
    // The audit log cannot be written without a majority, so the server log has each use too.
    tracing::warn!(
        name: "stale_read", who = &*principal.name, tenant = scope.tenant.as_deref(), kind, as_of = as_of(&read), "serving a stale read"
    );
    context.metrics.of::<QueryMetrics>().stale.inc();
    Ok(Some(Arc::new(read)))
}

/// Fails if a request that follows offsets asks for a stale read.
pub(super) fn refuse(params: &RequestParams) -> Result<(), RequestError> {
    if params.flag(PARAMETER)? {
        return Err(RequestError::bad_request(
            "tails and reads by offset cannot be stale; use a query, a search or an export",
        ));
    }
    Ok(())
}

fn as_of(read: &StaleRead) -> String {
    read.as_of.map_or_else(|| "unknown".to_owned(), timestamp::format)
}

/// Marks the response to a stale read, or suggests one if an ordinary query has failed for lack of a leader.
pub(super) fn annotate(
    context: &NodeContext,
    kind: &'static str,
    read: Option<&StaleRead>,
    outcome: Result<Response, RequestError>,
) -> Result<Response, RequestError> {
    let state = &context.state;
    let may_lack_majority = || {
        !state.is_in_majority()
            || state.health().with(ClusterHealth::is_any_full)
            || state.shards().groups().any(|shard| state.shards().leader(shard).is_none())
    };
    match (read, outcome) {
        (Some(read), Ok(mut response)) => {
            for (name, text) in [(NOTICE_HEADER, read.notice.clone()), ("x-millpond-as-of", as_of(read))] {
                response.headers_mut().insert(name, HeaderValue::try_from(text).expect("the text is printable ASCII"));
            }
            response.extensions_mut().insert(AuditDetail("a stale read".into()));
            Ok(response)
        }
        (None, Err(error))
            if error.status == StatusCode::SERVICE_UNAVAILABLE && kind != BY_OFFSET && may_lack_majority() =>
        {
            Err(suggest(&context.config().node, error))
        }
        (Some(_), Err(mut error)) if error.status == StatusCode::INTERNAL_SERVER_ERROR => {
            error.message += ". A node that is behind may list files that the cluster has since tiered, rewritten or expired: \
                              narrow the time range, and repair nothing until a majority is back";
            Err(error)
        }
        (_, outcome) => outcome,
    }
}
