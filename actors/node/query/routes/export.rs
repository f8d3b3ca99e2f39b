//! `/api/v1/search/export`: streams any number of records in one response.
//!
//! Each page is a query of its own, which starts when the client has read the page before. An export therefore holds one page of memory,
//! and takes turns with other queries. An error aborts the connection, so an incomplete export never looks complete.

use axum::BoxError;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderValue, header};
use axum::response::Response;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use millpond_core::class::ErrorClass;
use millpond_core::limits;
use millpond_core::query::QueryError;
use millpond_core::query::plan::Query;
use millpond_core::query::search::page::RecordFormat;
use tokio::time::{Instant, sleep};

use super::request::respond;
use super::search::{page_request, records_response};
use super::streaming;
use crate::http::route_table::{RequiredAccess, RouteTrafficKind, Routes};
use crate::query::{QueryAdmission, QueryRequest};

pub(super) fn routes(admission: QueryAdmission) -> Routes {
    Routes::builder(RouteTrafficKind::Query, admission)
        .get_or_post("/api/v1/search/export", RequiredAccess::READ, export)
        .build()
}

async fn export(admission: QueryAdmission, request: Request) -> Response {
    let admission = &admission;
    respond(admission, "export", request, |context| async move {
        let left = context.params.number("limit")?.unwrap_or(u64::MAX);
        if left == 0 {
            return Err(QueryError::parameter("limit", "0", "a positive number, or no limit for all records").into());
        }
        if context.params.get("format") == Some("json") {
            return Err(QueryError::parameter("format", "json", "ndjson, csv or text").into());
        }
        let (request, content_type) = page_request(&context, page_limit(left), RecordFormat::Ndjson)?;
        // The first page comes before the headers, so that its error has a status code.
        let (first, rest) = Export { admission: admission.clone(), request, left }.page().await?;
        let rest = stream::try_unfold(rest, |export| async {
            let Some(export) = export else { return Ok(None) };
            let page = export.later_page().await;
            page.map(Some).inspect_err(|error| tracing::warn!(%error, "aborting an export"))
        });
        let chunks = stream::iter([Ok(first)])
            .chain(rest)
            .err_into::<BoxError>()
            .map_ok(|page| page.into_data_stream().err_into::<BoxError>());
        let mut response = records_response(Body::from_stream(chunks.try_flatten()), content_type);
        // This keeps nginx from spooling the export to its disk.
        response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
        response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(response)
    })
    .await
}

fn page_limit(left: u64) -> u32 {
    left.min(limits::RECORDS_PER_RESULT.1 as u64) as u32
}

/// The rest of an export.
#[derive(Clone)]
struct Export {
    admission: QueryAdmission,
    /// The request for the next page.
    request: QueryRequest,
    /// The most records that may still be sent.
    left: u64,
}

impl Export {
    /// Returns the next page, and the rest of the export if there is any.
    async fn page(mut self) -> Result<(Body, Option<Self>), QueryError> {
        let reply = self.admission.query(self.request.clone()).await?;
        let (Some(summary), Some(page), Query::Logs(query)) =
            (reply.page, &mut self.request.page, &mut self.request.query)
        else {
            unreachable!("an export requests pages of a log query");
        };
        self.left -= summary.records as u64;
        (page.after, query.limit) = (summary.next, page_limit(self.left));
        Ok((streaming::body(reply), (summary.next.is_some() && self.left > 0).then_some(self)))
    }

    /// Like [`Export::page`], once the client can no longer be told to retry.
    async fn later_page(self) -> Result<(Body, Option<Self>), QueryError> {
        let give_up_at = Instant::now() + limits::EXPORT_RETRY_FOR;
        loop {
            match self.clone().page().await {
                Err(error) if error.class() == ErrorClass::Retry && Instant::now() < give_up_at => {
                    sleep(limits::EXPORT_RETRY_DELAY).await;
                }
                page => return page,
            }
        }
    }
}
