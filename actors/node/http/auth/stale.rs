//! Who may make a stale read. The node may have missed a revocation or a delete, so a secured one must opt in, and admits only
//! unrestricted admins.

use axum::http::StatusCode;
use millpond_core::access::{AccessOperation, Principal, Role};
use millpond_core::config::NodeSettings;

use crate::http::error::RequestError;

/// The request parameter.
pub(crate) const PARAMETER: &str = "stale";
/// The response header that says how old the result may be.
pub(crate) const NOTICE_HEADER: &str = "x-millpond-stale";
pub(super) const OPERATION: AccessOperation<'static> = AccessOperation::ClusterWide(Role::Admin);

const HOW_TO_ENABLE: &str = "set `stale_reads = true` in its node file and send it SIGHUP";

fn is_enabled(node: &NodeSettings) -> bool {
    node.stale_reads || !node.authentication
}

pub(crate) fn authorize(node: &NodeSettings, principal: &Principal) -> Result<(), RequestError> {
    if !is_enabled(node) {
        return Err(RequestError::new(
            StatusCode::FORBIDDEN,
            format!("this node does not allow stale reads: {HOW_TO_ENABLE}"),
        ));
    }
    Ok(principal.authorize(OPERATION)?)
}

/// Adds the next step to the error of a query that failed for lack of a majority.
pub(crate) fn suggest(node: &NodeSettings, mut error: RequestError) -> RequestError {
    let enable = if is_enabled(node) { String::new() } else { format!("{HOW_TO_ENABLE}, then ") };
    let who = if node.authentication { " as an unrestricted admin" } else { "" };
    error.message += &format!(
        ". To read what this node has, which may be out of date, {enable}use --stale (in a URL, stale=true){who}"
    );
    error
}
