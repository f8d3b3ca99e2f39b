//! Responses that list stored objects. They are built on a worker thread, and count as memory until they are sent.

use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use millpond_core::limits;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;

use crate::context::NodeContext;
use crate::context::memory::MemoryReservation;
use crate::http::auth::caller_identity;
use crate::http::common::headers::tenant_header;
use crate::http::error::RequestError;

struct ListingBody {
    bytes: Vec<u8>,
    _memory: MemoryReservation,
    _slot: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for ListingBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// The tenant in whose queue a list waits. Callers that see all tenants share one.
pub(crate) struct ListingOwner(String);

impl ListingOwner {
    pub(crate) fn of(request: &Request) -> Result<Self, RequestError> {
        let (principal, named) = (caller_identity(request)?, tenant_header(request.headers()).ok().flatten());
        let tenants = principal.query_tenants(named).or_else(|_| principal.query_tenants(None))?;
        Ok(Self(tenants.unwrap_or_default().split('|').take(1).collect()))
    }
}

/// Builds a response after the earlier ones for the same owner.
pub(crate) async fn listing(
    context: &NodeContext,
    owner: ListingOwner,
    content_type: &'static str,
    build: impl FnOnce() -> Result<Vec<u8>, RequestError> + Send + 'static,
) -> Result<Response, RequestError> {
    let ListingOwner(owner) = owner;
    let (slot, mut memory) =
        (context.memory.listings.acquire(&owner).await, context.memory.objects.empty_reservation());
    // The job has the slot, because it goes on if the client disconnects.
    let job = move || {
        let bytes = build()?;
        memory.force_resize(bytes.len() as u64);
        let slot = (bytes.len() >= limits::LISTING_LARGE_BYTES).then_some(slot);
        Ok::<_, RequestError>(ListingBody { bytes, _memory: memory, _slot: slot })
    };
    let failed =
        || RequestError::new(StatusCode::INTERNAL_SERVER_ERROR, "building the list panicked; see the server log");
    let body = context.env.compute_for(&owner, job).await.ok_or_else(failed)??;
    Ok(([(header::CONTENT_TYPE, content_type)], Bytes::from_owner(body)).into_response())
}

/// Like [`listing`], for JSON.
pub(crate) async fn json_listing<T: Serialize>(
    context: &NodeContext,
    owner: ListingOwner,
    build: impl FnOnce() -> Result<T, RequestError> + Send + 'static,
) -> Result<Response, RequestError> {
    let encode = || Ok(serde_json::to_vec(&build()?).expect("response types have only string keys"));
    listing(context, owner, "application/json", encode).await
}
