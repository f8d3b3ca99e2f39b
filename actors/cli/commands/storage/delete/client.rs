//! Sends the requests of `millpond delete`. A query goes in a form body, because proxies log URLs and it may quote a secret.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use hyper::Method;
use millpond_api::deletes::{DELETE_PENDING_HEADER, DeleteReport, DeletesReport};
use millpond_client::http::HttpResponse;
use serde::de::DeserializeOwned;

use crate::cluster::query::QUERY_TIMEOUT;
use crate::cluster::{ClusterClient, Policy, Request};
use crate::commands::{TenantScopedNodesArgs, url_query};

pub(super) const DELETE_PATH: &str = "/loki/api/v1/delete";

pub(super) struct DeleteClient {
    client: ClusterClient,
    pub(super) tenant: Option<String>,
}

impl DeleteClient {
    pub(super) fn new(args: &TenantScopedNodesArgs) -> Result<Self> {
        let (nodes, tenant) = args.nodes_and_tenant()?;
        Ok(Self { client: nodes.connect(QUERY_TIMEOUT)?, tenant })
    }

    /// A change that may have been made is not repeated, because a second request would outlast a cancellation.
    pub(super) async fn send(&self, method: Method, path: &str, pairs: &[(&str, &str)]) -> Result<HttpResponse> {
        let (mut query, mut body) = (url_query(pairs), Bytes::new());
        let mut headers: Vec<_> = self.tenant.iter().map(|tenant| ("x-scope-orgid", tenant.as_str())).collect();
        if method == Method::POST {
            headers.push(("content-type", "application/x-www-form-urlencoded"));
            body = std::mem::take(&mut query).trim_start_matches('?').to_owned().into();
        }
        let text = pairs.iter().find_map(|(name, value)| (*name == "query").then_some(*value));
        let is_command = path == DELETE_PATH;
        let policy = if is_command { Policy::Unrepeatable } else { Policy::Read };
        let path = &format!("{path}{query}");
        let response =
            self.client.send(&Request { policy, method, path, headers: &headers, body, query: text, is_command }).await;
        let response = self.client.advise(response, "run `millpond delete list` to see whether the change was made")?;
        if response.headers.contains_key(DELETE_PENDING_HEADER) {
            eprintln!(
                "warning: the tier or a backup store has not confirmed this change yet, so it may be missed if every node is lost now. \
                 The cluster keeps trying; `millpond backup list URL --json` shows the requests that a backup store has"
            );
        }
        Ok(response)
    }

    pub(super) async fn json<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        pairs: &[(&str, &str)],
    ) -> Result<T> {
        let response = self.send(method, path, pairs).await?;
        serde_json::from_slice(&response.body).with_context(|| format!("{path}: unexpected response"))
    }

    /// Lists all requests, or the one with this ID. Checking the backups reads their stores.
    pub(super) async fn list(&self, id: Option<&str>, check_backups: bool) -> Result<DeletesReport> {
        let mut pairs = vec![("backups", if check_backups { "true" } else { "false" })];
        pairs.extend(id.map(|id| ("id", id)));
        self.json(Method::GET, "/api/v1/deletes", &pairs).await
    }

    /// Returns a request without its backups, or `None` if it does not exist.
    pub(super) async fn find(&self, id: &str) -> Result<Option<DeleteReport>> {
        Ok(self.list(Some(id), false).await?.requests.into_iter().find(|request| request.id == id))
    }
}
