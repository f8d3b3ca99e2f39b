//! Sends the requests of `millpond delete`. A query goes in a form body, because proxies log URLs and it may quote a secret.

use anyhow::{Context as _, Error, Result, bail};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_api::deletes::{DeleteReport, DeletesReport};
use millpond_client::http::{Client, ClientError, HttpResponse};
use serde::de::DeserializeOwned;

use crate::cluster::request::{QUERY_TIMEOUT, Refusal};
use crate::commands::{TenantScopedNodesArgs, describe_no_response, no_response_error, url_query};

pub(super) const DELETE_PATH: &str = "/loki/api/v1/delete";

pub(super) struct DeleteClient {
    client: Client,
    nodes: Vec<String>,
    pub(super) tenant: Option<String>,
}

impl DeleteClient {
    pub(super) fn new(args: &TenantScopedNodesArgs) -> Result<Self> {
        let (nodes, tenant) = args.nodes_and_tenant()?;
        Ok(Self { client: nodes.client(QUERY_TIMEOUT)?, nodes: nodes.urls(), tenant })
    }

    /// Tries each node in turn. A change that may have been made is not repeated, because a second request would outlast a cancellation.
    pub(super) async fn send(&self, method: Method, path: &str, pairs: &[(&str, &str)]) -> Result<HttpResponse> {
        let (mut query, mut body) = (url_query(pairs), Bytes::new());
        let mut headers: Vec<_> = self.tenant.iter().map(|tenant| ("x-scope-orgid", tenant.as_str())).collect();
        if method == Method::POST {
            headers.push(("content-type", "application/x-www-form-urlencoded"));
            body = std::mem::take(&mut query).trim_start_matches('?').to_owned().into();
        }
        let text = pairs.iter().find_map(|(name, value)| (*name == "query").then_some(*value));
        let (mut unreachable, mut unavailable) = (Vec::new(), None);
        for node in &self.nodes {
            match self.client.request(method.clone(), &format!("{node}{path}{query}"), &headers, body.clone()).await {
                Ok(response) if response.status.is_success() => return Ok(response),
                Ok(response) => {
                    let refusal = Refusal::new(node, response.status, &response.text(), text);
                    if response.status != StatusCode::SERVICE_UNAVAILABLE {
                        return Err(refusal.into());
                    }
                    unavailable = Some(refusal);
                }
                Err(error) => {
                    let is_unsent = matches!(&error, ClientError::Connection { source, .. } if source.is_connect());
                    let why = describe_no_response(node, &error);
                    if path == DELETE_PATH && !is_unsent {
                        bail!("{why}; run `millpond delete list` to see whether the change was made");
                    }
                    unreachable.push(why);
                }
            }
        }
        Err(unavailable.map_or_else(|| no_response_error(&unreachable), Error::new))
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
