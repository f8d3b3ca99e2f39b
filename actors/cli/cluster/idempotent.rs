//! Sends requests that read, replace or delete a named object, and are therefore safe to repeat.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Error, Result};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use millpond_client::http::{Client, ClientError, HttpResponse};
use serde::de::DeserializeOwned;

use super::request::{RETRY_PAUSE, RETRY_TIMEOUT, Refusal, is_transient};
use crate::commands::{NodesArgs, describe_no_response, no_response_error};
use crate::output::escape::escaped;

/// How long to retry until a node has responded: enough for one that was just started, while a wrong URL still fails soon.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends requests to one node, and moves on to the next if it fails.
pub(crate) struct IdempotentClient {
    client: Client,
    nodes: Vec<String>,
    headers: &'static [(&'static str, &'static str)],
    /// Recognizes the body of a 404 for a missing object. Any other one means a wrong URL or an older node.
    means_absent: fn(&str) -> bool,
    current: usize,
    has_response: bool,
    /// Whether an attempt of the last request failed after it may have had its effect.
    was_repeated: bool,
}

impl IdempotentClient {
    pub(crate) fn new(nodes: &NodesArgs, timeout: Duration, means_absent: fn(&str) -> bool) -> Result<Self> {
        let client = nodes.client(timeout)?;
        let (nodes, headers) = (nodes.urls(), &[]);
        Ok(Self { client, nodes, headers, means_absent, current: 0, has_response: false, was_repeated: false })
    }

    /// Declares the bodies of all requests as JSON.
    pub(crate) fn with_json_bodies(self) -> Self {
        Self { headers: &[("content-type", "application/json")], ..self }
    }

    /// Returns the first successful response, or `None` if the object does not exist. Any other error response is a [`Refusal`].
    pub(crate) async fn send(&mut self, method: Method, path: &str, body: Bytes) -> Result<Option<HttpResponse>> {
        let began = Instant::now();
        self.was_repeated = false;
        loop {
            let (mut unreachable, mut unavailable) = (Vec::new(), None);
            for _ in 0..self.nodes.len() {
                let node = &self.nodes[self.current];
                match self.client.request(method.clone(), &format!("{node}{path}"), self.headers, body.clone()).await {
                    Ok(response) => {
                        self.has_response = true;
                        if response.status.is_success() {
                            return Ok(Some(response));
                        }
                        let (status, text) = (response.status, escaped(response.text().trim()));
                        if status == StatusCode::NOT_FOUND && (self.means_absent)(&text) {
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

    /// Like [`Self::send`], but decodes the response.
    pub(crate) async fn send_json<T: DeserializeOwned>(
        &mut self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<T> {
        let body = self.send(method, path, body).await?.map(|response| response.body).unwrap_or_default();
        serde_json::from_slice(&body).with_context(|| format!("{path}: unexpected response"))
    }

    /// Like [`Self::send_json`], but an error says if `object` may have changed.
    pub(crate) async fn change<T: DeserializeOwned>(
        &mut self,
        method: Method,
        path: &str,
        body: Bytes,
        object: &str,
    ) -> Result<T> {
        match self.send_json(method, path, body).await {
            Err(error) if self.was_repeated => {
                Err(error.context(format!("{object} may or may not have changed; run the command again")))
            }
            outcome => outcome,
        }
    }

    /// Returns true if the last request may have had its effect, although it failed.
    pub(crate) fn is_outcome_unknown(&self) -> bool {
        self.was_repeated
    }
}
