//! Sends the requests of `millpond rules`. All of them are safe to repeat.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result, bail};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond::rules::spec::GroupSpec;
use millpond_api::rules::{RULER_PATH, Success};
use millpond_client::http::{Client, ClientError, HttpResponse};
use serde::de::DeserializeOwned;

use super::text::escaped;
use crate::commands::request::{QUERY_TIMEOUT, RETRY_PAUSE, RETRY_TIMEOUT, Refusal, encode_path_segment, is_transient};
use crate::commands::{TenantScopedNodesArgs, describe_no_response, no_response_error};

/// The bodies of the ruler's 404 responses. Any other one means a wrong URL or an older node.
const NOT_FOUND_TEXTS: [&str; 2] = ["no rule groups found", "group does not exist"];

/// How long to retry until a node has responded: enough for one that was just started, while a wrong URL still fails soon.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends requests to one node, and moves on to the next if it fails.
pub(super) struct RulesClient {
    client: Client,
    nodes: Vec<String>,
    current: usize,
    has_response: bool,
    /// Whether an attempt of the last request failed after it may have had its effect.
    was_repeated: bool,
}

impl RulesClient {
    pub(super) fn new(args: &TenantScopedNodesArgs) -> Result<Self> {
        Self::with_timeout(args, QUERY_TIMEOUT)
    }

    pub(super) fn with_timeout(args: &TenantScopedNodesArgs, timeout: Duration) -> Result<Self> {
        let nodes = args.nodes_with_tenant();
        let client = nodes.client(timeout)?;
        Ok(Self { client, nodes: nodes.urls(), current: 0, has_response: false, was_repeated: false })
    }

    /// Returns the first successful response, or `None` if the ruler has no such group. Any other error response is a [`Refusal`].
    async fn send(&mut self, method: Method, path: &str, body: Bytes) -> Result<Option<HttpResponse>> {
        let began = Instant::now();
        self.was_repeated = false;
        loop {
            let (mut unreachable, mut unavailable) = (Vec::new(), None);
            for _ in 0..self.nodes.len() {
                let node = &self.nodes[self.current];
                match self.client.request(method.clone(), &format!("{node}{path}"), &[], body.clone()).await {
                    Ok(response) => {
                        self.has_response = true;
                        if response.status.is_success() {
                            return Ok(Some(response));
                        }
                        let (status, text) = (response.status, escaped(response.text().trim()));
                        if status == StatusCode::NOT_FOUND && NOT_FOUND_TEXTS.contains(&text.as_str()) {
                            return Ok(None);
                        }
                        let refusal = Refusal::new(node, status, &text, None);
                        if !is_transient(status) || status.is_redirection() {
                            return Err(refusal.into());
                        }
                        (self.was_repeated, unavailable) = (true, Some(refusal));
                    }
                    Err(error) => {
                        self.was_repeated |=
                            !matches!(&error, ClientError::Connection { source, .. } if source.is_connect());
                        unreachable.push(describe_no_response(node, &error));
                    }
                }
                self.current = (self.current + 1) % self.nodes.len();
            }
            if began.elapsed() >= if self.has_response { RETRY_TIMEOUT } else { FIRST_RESPONSE_TIMEOUT } {
                return Err(unavailable.map_or_else(|| no_response_error(&unreachable), Error::new));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns true if the last request may have had its effect, although it failed.
    pub(super) fn is_outcome_unknown(&self) -> bool {
        self.was_repeated
    }

    async fn json<T: DeserializeOwned>(&mut self, method: Method, path: &str, body: Bytes) -> Result<T> {
        let body = self.send(method, path, body).await?.map(|response| response.body).unwrap_or_default();
        serde_json::from_slice(&body).with_context(|| format!("{path}: unexpected response"))
    }

    pub(super) async fn get<T: DeserializeOwned>(&mut self, path: &str) -> Result<T> {
        self.json(Method::GET, path, Bytes::new()).await
    }

    pub(super) async fn post<T: DeserializeOwned>(&mut self, path: &str, group: &GroupSpec) -> Result<T> {
        self.json(Method::POST, path, group.to_yaml().into()).await
    }

    /// Returns the stored groups of the tenant or of one namespace as a rule file, which is empty if there are none.
    pub(super) async fn rule_file(&mut self, namespace: Option<&str>) -> Result<String> {
        let response = self.send(Method::GET, &ruler_path(namespace), Bytes::new()).await?;
        response.map_or_else(|| Ok(String::new()), |response| to_rule_file(&String::from_utf8_lossy(&response.body)))
    }

    /// Stores a group, and returns the node's warnings.
    pub(super) async fn put(&mut self, namespace: &str, group: &GroupSpec) -> Result<Vec<String>> {
        Ok(self.post::<Success<()>>(&ruler_path([namespace]), group).await?.warnings)
    }

    /// Deletes a group or a whole namespace. Returns false if it did not exist.
    pub(super) async fn delete(&mut self, namespace: &str, group: Option<&str>) -> Result<bool> {
        let path = ruler_path([namespace].into_iter().chain(group));
        Ok(self.send(Method::DELETE, &path, Bytes::new()).await?.is_some() || self.was_repeated)
    }
}

fn ruler_path<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().fold(RULER_PATH.to_owned(), |path, name| format!("{path}/{}", encode_path_segment(name)))
}

/// Turns the ruler's mapping from namespaces to groups into one document per namespace. The ruler indents all lines but those keys.
fn to_rule_file(listing: &str) -> Result<String> {
    let mut file = String::new();
    for line in listing.lines() {
        match line.strip_suffix(':') {
            _ if line.starts_with(' ') => file.extend([line, "\n"]),
            Some(namespace) => {
                file.extend([if file.is_empty() { "" } else { "---\n" }, "namespace: ", namespace, "\ngroups:\n"]);
            }
            None => bail!("{RULER_PATH}: unexpected response"),
        }
    }
    Ok(file)
}

#[cfg(test)]
mod tests {
    use millpond::rules::file::{parse_file, parse_group};
    use millpond::rules::spec::groups_to_yaml;

    use super::*;

    #[test]
    fn the_rulers_listing_becomes_a_file_with_the_same_groups() {
        let group =
            parse_group("name: g\nrules:\n- {alert: A, search: x, annotations: {text: \"a:\\n---\\nb:\"}}").unwrap();
        let namespaces = ["plain", " it's: #odd/"];
        let file = to_rule_file(&groups_to_yaml(namespaces.map(|namespace| (namespace, vec![&group])))).unwrap();
        let read: Vec<_> = parse_file(&file).unwrap().into_iter().map(|read| (read.namespace, read.spec)).collect();
        assert_eq!(read, namespaces.map(|namespace| (Some(namespace.to_owned()), group.clone())));
        assert!(to_rule_file("<html>").is_err());
    }
}
