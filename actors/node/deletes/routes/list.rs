//! Lists the delete requests that a caller may see, with their progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use millpond_api::deletes::{DeleteReport, DeleteStageReport, DeletesReport};
use millpond_core::access::{Principal, StreamScope};
use millpond_core::backup::held_advice;
use millpond_core::cluster::{ClusterState, ErasureProgress, StorageReports, Versioned};
use millpond_core::deletion::{DeleteRequest, DeleteStage};
use millpond_core::time::to_rfc3339;
use serde::Serialize;

use super::SECOND;
use crate::backup::deletes::backups_holding;
use crate::http::auth::caller_identity;
use crate::http::common::headers::tenant_header;
use crate::http::common::params::RequestParams;
use crate::http::error::RequestError;
use crate::maintenance::StorageHandle;
use crate::metadata::routes::listing::{ListingOwner, json_listing};
use crate::runtime::timestamp;

/// Decides which requests a caller may list and cancel.
pub(super) struct Visibility {
    principal: Arc<Principal>,
    /// `None` means all of the principal's tenants.
    tenant: Option<String>,
}

impl Visibility {
    pub(super) fn of(request: &Request) -> Result<Self, RequestError> {
        let (principal, named) = (caller_identity(request)?, tenant_header(request.headers())?);
        let tenant = named.map(|named| principal.write_tenant(Some(named)).map(str::to_owned)).transpose()?;
        Ok(Self { principal, tenant })
    }

    pub(super) fn includes(&self, request: &DeleteRequest) -> bool {
        let Principal { name, grant, .. } = &*self.principal;
        let is_within_selector = match request.selection() {
            Some(selection) => StreamScope(&grant.matchers).includes(&selection.restriction),
            // The selector was dropped with the query, so only the name is left to compare.
            None => grant.matchers.is_empty() || request.requested_by == **name,
        };
        is_within_selector
            && (grant.tenants.is_empty() || grant.tenants.contains(&request.tenant))
            && self.tenant.as_ref().is_none_or(|tenant| *tenant == request.tenant)
    }

    /// Returns the visible requests, oldest first, or only the one with this ID.
    pub(super) fn requests(
        &self,
        cluster: &ClusterState,
        id: Option<&str>,
    ) -> Result<Vec<Versioned<DeleteRequest>>, RequestError> {
        let requests = cluster.catalogue().all::<DeleteRequest>();
        let mut requests = requests.map_err(|error| RequestError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
        requests.retain(|request| id.is_none_or(|id| id == request.name) && self.includes(&request.value));
        requests.sort_by_key(|request| request.value.created);
        Ok(requests)
    }
}

/// What is needed to tell the progress of the visible requests. It does not keep their queries, which may take megabytes.
struct Listing {
    ids: Vec<String>,
    cluster: Arc<ClusterState>,
    reports: StorageReports,
    /// Whether requests are published to a tier.
    is_published: bool,
    now: i64,
}

impl Listing {
    async fn load(storage: &StorageHandle, visibility: &Visibility, id: Option<&str>) -> Result<Self, RequestError> {
        let (cluster, now) = (storage.current_cluster().await?, storage.now());
        let (is_published, mut is_active, mut ids) = (storage.destination().is_some(), false, Vec::new());
        for Versioned { name, value, .. } in visibility.requests(&cluster, id)? {
            is_active |= !value.is_done() && (is_published || now >= value.erase_at);
            ids.push(name);
        }
        let reports = if is_active { storage.reports().await } else { StorageReports::new() };
        Ok(Self { ids, cluster, reports, is_published, now })
    }

    fn requests(&self) -> impl Iterator<Item = Versioned<DeleteRequest>> {
        let decode = |id: &String| self.cluster.catalogue().get(id).ok().flatten().expect("it was decoded before");
        self.ids.iter().map(decode)
    }

    /// Returns the percentage, of which erasing and purging each count for half, and the unfinished steps.
    fn progress(&self, Versioned { name, version, value: request }: &Versioned<DeleteRequest>) -> (u8, Vec<String>) {
        let (base, ErasureProgress { done, mut waiting }) = match request.stage {
            DeleteStage::Hidden(_) if request.is_held() => return (0, vec![held_advice(name, request)]),
            DeleteStage::Hidden(_) if self.now < request.erase_at => {
                let is_missing = self.is_published && self.reports.values().all(|report| report.described < *version);
                let step = "this cluster has not published the request to the tier yet, so an attachment may miss it";
                return (0, Vec::from_iter(is_missing.then(|| step.to_owned())));
            }
            DeleteStage::Hidden(_) => (0, ErasureProgress::default()),
            DeleteStage::Erasing { .. } => (0, self.cluster.erasing_progress(*version, &self.reports)),
            DeleteStage::Purging { .. } => (50, self.cluster.purging_progress(*version, &self.reports)),
            DeleteStage::Done { .. } => return (100, Vec::new()),
        };
        // Entering the next stage is a step too.
        let share = u8::try_from(50 * done / (done + waiting.len() + 1)).expect("less than 50");
        waiting.extend(self.reports.iter().filter_map(|(node, report)| {
            Some(format!("node {node} cannot advance the request: {}", report.coordinator_error.as_ref()?))
        }));
        if waiting.is_empty() && matches!(request.stage, DeleteStage::Hidden(_)) {
            waiting.push("it waits to begin with the next erasure".to_owned());
        }
        (base + share, waiting)
    }

    fn report(&self, versioned: &Versioned<DeleteRequest>) -> DeleteReport {
        let ((percent, waiting), request) = (self.progress(versioned), &versioned.value);
        let (stage, finished) = match request.stage {
            DeleteStage::Hidden(_) => (DeleteStageReport::Hidden, None),
            DeleteStage::Erasing { .. } => (DeleteStageReport::Erasing, None),
            DeleteStage::Purging { .. } => (DeleteStageReport::Purging, None),
            DeleteStage::Done { at } => (DeleteStageReport::Done, Some(timestamp::format(at))),
        };
        DeleteReport {
            id: versioned.name.clone(),
            tenant: request.tenant.clone(),
            requested_by: request.requested_by.clone(),
            query: request.known_selection().map(|selection| selection.query.clone()),
            start: to_rfc3339(request.start).to_string(),
            end: to_rfc3339(request.end).to_string(),
            stage,
            created: timestamp::format(request.created),
            cancel_until: timestamp::format(request.erase_at),
            deadline: timestamp::format(request.deadline),
            finished,
            overdue: request.is_overdue(self.now),
            percent,
            waiting,
            has_rules: request.known_selection().is_some_and(|selection| selection.derived.is_some()),
            backups: None,
        }
    }
}

pub(super) async fn native(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let (visibility, params) = (Visibility::of(&request)?, RequestParams::from_query(request.uri().query())?);
    let (owner, listing) = (ListingOwner::of(&request)?, Listing::load(&storage, &visibility, params.get("id")).await?);
    let mut report =
        DeletesReport { requests: Vec::new(), backups_error: None, former_tiers: Vec::new(), tier_error: None };
    let mut backups = BTreeMap::new();
    if params.get("backups") != Some("false") {
        match backups_holding(&storage.context, &listing.ids).await {
            Ok(found) => backups = found,
            Err(why) => report.backups_error = Some(why),
        }
        let former = storage.former_tiers(listing.cluster.catalogue()).await;
        let (urls, error) = former.map_err(|error| RequestError::new(StatusCode::INTERNAL_SERVER_ERROR, error))?;
        report.former_tiers.extend(urls);
        report.tier_error = error;
    }
    let build = move || {
        let with_backups = |it: Versioned<_>| DeleteReport { backups: backups.remove(&it.name), ..listing.report(&it) };
        Ok(DeletesReport { requests: listing.requests().map(with_backups).collect(), ..report })
    };
    json_listing(&storage.context, owner, build).await
}

/// A request in Loki's format. Times are whole seconds, because `logcli` decodes them as integers.
#[derive(Serialize)]
struct LokiDelete {
    request_id: String,
    start_time: i64,
    end_time: i64,
    query: String,
    status: String,
    created_at: i64,
}

pub(super) async fn loki(storage: StorageHandle, request: Request) -> Result<Response, RequestError> {
    let (visibility, owner) = (Visibility::of(&request)?, ListingOwner::of(&request)?);
    // Loki's format has no field for the tenant, so it lists only one.
    let tenant = Some(visibility.principal.write_tenant(visibility.tenant.as_deref())?.to_owned());
    let listing = Listing::load(&storage, &Visibility { tenant, ..visibility }, None).await?;
    let listed = |listing: &Listing, versioned: &Versioned<DeleteRequest>| {
        let request = &versioned.value;
        LokiDelete {
            request_id: versioned.name.clone(),
            start_time: request.start.div_euclid(SECOND),
            end_time: request.end.div_euclid(SECOND),
            query: request.known_selection().map(|selection| selection.query.clone()).unwrap_or_default(),
            status: match request.stage {
                DeleteStage::Hidden(_) => "received".to_owned(),
                DeleteStage::Erasing { .. } | DeleteStage::Purging { .. } => {
                    format!("{}% Complete", listing.progress(versioned).0)
                }
                DeleteStage::Done { .. } => "processed".to_owned(),
            },
            created_at: request.created.div_euclid(SECOND),
        }
    };
    let build = move || Ok(listing.requests().map(|it| listed(&listing, &it)).collect::<Vec<_>>());
    json_listing(&storage.context, owner, build).await
}
