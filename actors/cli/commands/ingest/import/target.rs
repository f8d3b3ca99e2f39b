//! The cluster and tenant that an import writes to.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_api::access::TokenReport;
use millpond_api::backup::BackupReport;
use millpond_api::pipelines::{PIPELINE_PATH, PipelineReport};
use millpond_api::rules::{IMPORT_NOTICE_PATH, ImportNotice, RULES_PATH, RulesReport, Success};
use millpond_core::access::{Role, SINGLE_TENANT};
use millpond_core::protocol::{LENIENT_HEADER, SPLIT_HEADER};
use millpond_core::time::to_rfc3339;
use serde::Deserialize;

use super::args::CommonArgs;
use super::batch::Batch;
use super::days::TimeRange;
use super::logql;
use super::pipeline::PipelineCheck;
use super::source::rejection;
use crate::cluster::ClusterClient;
use crate::commands::fetch_json;

const PATH: &str = "/api/v1/import";
/// Timeout for storing a batch. Longer than a node's own timeout, so that the node's 504 arrives first.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for counting a day's records.
const COUNT_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct Target {
    writer: ClusterClient,
    counter: ClusterClient,
    /// Selects the imported streams.
    pub(super) selector: String,
    /// The cluster and tenant. The node URLs may change when an import is resumed.
    pub(super) identity: String,
    /// Whether the records are documents that were split into their message and fields.
    is_split: bool,
}

#[derive(Deserialize)]
pub(super) struct IngestReport {
    accepted: u64,
    /// Those of the accepted records that the tenant's pipeline has dropped.
    #[serde(default)]
    pub(super) dropped: u64,
    /// Once [`Target::store`] has succeeded, the records that a retry would not store either.
    pub(super) refused_count: u64,
    /// The kinds of rejection, each with an explanation.
    pub(super) refused: Vec<Refusal>,
}

#[derive(Deserialize)]
pub(super) struct Refusal {
    pub(super) reason: String,
    pub(super) why: String,
}

impl Target {
    pub(super) async fn connect(args: &CommonArgs, selector: &str, is_split: bool) -> Result<Self> {
        let (nodes, tenant) = args.nodes.nodes_and_tenant()?;
        let caller: TokenReport = fetch_json(nodes, "/api/v1/whoami").await?;
        ensure!(caller.roles.contains(&Role::Admin), "an import requires the `admin` role for the target tenant");
        // A query without a tenant would count the records of all tenants.
        let tenant = match (tenant, &caller.tenants.into_iter().collect::<Vec<_>>()[..]) {
            (Some(tenant), _) => tenant,
            (None, []) => SINGLE_TENANT.to_owned(),
            (None, [own]) => own.clone(),
            (None, _) => bail!("the credentials are valid for several tenants; choose one with --tenant"),
        };
        let report: BackupReport = fetch_json(nodes, "/api/v1/backup").await?;
        let cluster = report.cluster.context("the cluster has not formed yet")?;
        let client = |timeout| {
            let mut client = nodes.connect(timeout)?.with_patience(args.patience);
            client.headers.push(("x-scope-orgid", tenant.clone()));
            anyhow::Ok(client)
        };
        let (writer, counter) = (client(STORE_TIMEOUT)?, client(COUNT_TIMEOUT)?);
        Ok(Self { writer, counter, selector: selector.to_owned(), identity: format!("{cluster} {tenant}"), is_split })
    }

    pub(super) async fn count(&self, range: TimeRange) -> Result<u64> {
        self.count_matching(&self.selector, range).await
    }

    pub(super) async fn count_matching(&self, selector: &str, range: TimeRange) -> Result<u64> {
        logql::count(&self.counter, selector, range).await.context("counting the target's records")
    }

    /// Keeps the records before `end` from the tenant's match rules for a while. Returns false if the cluster is too old for that.
    pub(super) async fn announce(&self, end: i64) -> Result<bool> {
        let notice = ImportNotice { selector: self.selector.clone(), before: to_rfc3339(end).to_string() };
        let (headers, body) = ([("content-type", "application/json")], serde_json::to_vec(&notice)?);
        let response = self.writer.request(Method::PUT, IMPORT_NOTICE_PATH, &headers, body.into()).await?;
        match response.status {
            StatusCode::OK => Ok(true),
            StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::CONFLICT => Ok(false),
            _ => Err(rejection(IMPORT_NOTICE_PATH, &response)),
        }
    }

    /// Returns the number of the tenant's match rules. Nodes that predate rules have none.
    pub(super) async fn match_rules(&self) -> Result<u64> {
        let path = format!("{RULES_PATH}?exclude_alerts=true");
        let response = self.writer.request(Method::GET, &path, &[], Bytes::new()).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(0);
        }
        let report: Success<RulesReport> =
            serde_json::from_slice(&response.body).map_err(|_| rejection(&path, &response))?;
        let rules = report.data.groups.iter().flat_map(|group| &group.rules).filter_map(|rule| rule.alerting.as_ref());
        Ok(rules.filter(|rule| rule.is_match_rule).count() as u64)
    }

    /// Nodes that predate pipelines have none.
    pub(super) async fn pipeline_check(&self, range: TimeRange) -> Result<Option<PipelineCheck>> {
        let response = self.writer.request(Method::GET, PIPELINE_PATH, &[], Bytes::new()).await?;
        if response.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let report: PipelineReport =
            serde_json::from_slice(&response.body).map_err(|_| rejection(PIPELINE_PATH, &response))?;
        PipelineCheck::new(&report.source, &self.selector, range, self.is_split).map(Some)
    }

    /// Stores a batch on a majority of replicas. Fails unless each record is either stored or rejected for good.
    pub(super) async fn store(&self, key: &str, batch: &Batch) -> Result<IngestReport> {
        let [lenient, split] = [batch.is_current, self.is_split].map(|is| if is { "true" } else { "false" });
        let headers = [
            ("content-type", "application/x-protobuf"),
            ("idempotency-key", key),
            (LENIENT_HEADER, lenient),
            (SPLIT_HEADER, split),
        ];
        let response = self.writer.request(Method::POST, PATH, &headers, batch.body.clone()).await?;
        let is_unknown = matches!(response.status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED);
        ensure!(!is_unknown, "the node runs an older version without {PATH}: upgrade it first");
        let report: IngestReport = serde_json::from_slice(&response.body).map_err(|_| rejection(PATH, &response))?;
        if let Some(Refusal { why, .. }) = report.refused.iter().find(|refusal| refusal.reason == "too_many_streams") {
            bail!(
                "{why}\nThe records of the last two hours count against the stream limit. Raise it with `millpond tenant set \
                 --streams`, or wait until they are older, and run the same command again to resume"
            );
        }
        if report.accepted + report.refused_count != batch.records {
            return Err(rejection(PATH, &response));
        }
        Ok(report)
    }
}
