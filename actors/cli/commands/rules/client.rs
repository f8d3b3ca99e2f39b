//! Sends the requests of `millpond rules`. All of them are safe to repeat.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use hyper::{Method, StatusCode};
use millpond_api::rules::{GroupReport, RULER_PATH, RULES_PATH, RulesReport, SILENCE_PATH, SilenceRequest, Success};
use millpond_client::ErrorCode;
use millpond_client::http::HttpResponse;
use millpond_core::access::SINGLE_TENANT;
use millpond_core::rules::spec::GroupSpec;
use serde::de::DeserializeOwned;

use crate::cluster::query::QUERY_TIMEOUT;
use crate::cluster::{ClusterClient, Policy, Refusal, Request};
use crate::commands::{TenantScopedNodesArgs, percent_encode};

pub(super) struct RulesClient(ClusterClient);

impl RulesClient {
    pub(super) fn new(args: &TenantScopedNodesArgs) -> Result<Self> {
        Self::with_timeout(args, QUERY_TIMEOUT)
    }

    pub(super) fn with_timeout(args: &TenantScopedNodesArgs, timeout: Duration) -> Result<Self> {
        Ok(Self(args.nodes_with_tenant().connect(timeout)?.with_retries()))
    }

    /// Returns true if the last request may have had its effect, although it failed.
    pub(super) fn is_outcome_unknown(&self) -> bool {
        self.0.is_outcome_unknown()
    }

    /// Returns `None` if no group matches. Any other 404 means a wrong URL or an older node.
    async fn find(&self, request: &Request<'_>) -> Result<Option<HttpResponse>> {
        match self.0.send(request).await {
            Err(error) if Refusal::of(&error).is_some_and(|refusal| refusal.code == ErrorCode::NoRuleGroup) => Ok(None),
            response => response.map(Some),
        }
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.0.json(&Request::get(path)).await
    }

    pub(super) async fn post<T: DeserializeOwned>(&self, policy: Policy, path: &str, group: &GroupSpec) -> Result<T> {
        self.0.json(&Request { policy, ..Request::new(Method::POST, path, group.to_yaml().into()) }).await
    }

    /// Returns the stored groups of the tenant or of one namespace as a rule file, which is empty if there are none.
    pub(super) async fn rule_file(&self, namespace: Option<&str>) -> Result<String> {
        let response = self.find(&Request::get(&ruler_path(namespace))).await?;
        response.map_or_else(|| Ok(String::new()), |response| to_rule_file(&String::from_utf8_lossy(&response.body)))
    }

    /// Returns the tenant's groups with their selectors.
    pub(super) async fn groups(&self) -> Result<Vec<GroupReport>> {
        let mut groups =
            self.get::<Success<RulesReport>>(&format!("{RULES_PATH}?exclude_alerts=true")).await?.data.groups;
        // If the request names no tenant, this lists all of them, but a change applies to the default one.
        let has_several = groups.iter().any(|group| group.tenant != groups[0].tenant);
        groups.retain(|group| !has_several || group.tenant == SINGLE_TENANT);
        Ok(groups)
    }

    /// Stores a group, and returns the node's warnings.
    pub(super) async fn put(&self, namespace: &str, group: &GroupSpec, select: Option<&str>) -> Result<Vec<String>> {
        let path = ruler_path([namespace]);
        let Some(select) = select else {
            return Ok(self.post::<Success<()>>(Policy::Repeatable, &path, group).await?.warnings);
        };
        let path = format!("{path}?select={}", percent_encode(select));
        let request =
            Request { policy: Policy::Repeatable, ..Request::new(Method::PUT, &path, group.to_yaml().into()) };
        match self.0.json::<Success<()>>(&request).await {
            Err(error)
                if Refusal::of(&error)
                    .is_some_and(|refusal| refusal.response.status == StatusCode::METHOD_NOT_ALLOWED) =>
            {
                Err(error).context("cannot set the selector, which needs nodes of 0.3.0 or later")
            }
            stored => Ok(stored?.warnings),
        }
    }

    /// Sets or ends a silence, and returns the node's warnings.
    pub(super) async fn silence(&self, silence: &SilenceRequest) -> Result<Vec<String>> {
        let request = Request::json(Method::PUT, SILENCE_PATH, &serde_json::to_value(silence)?);
        Ok(self.0.json::<Success<()>>(&request).await?.warnings)
    }

    /// Deletes a group or a whole namespace. Returns false if it did not exist.
    pub(super) async fn delete(&self, namespace: &str, group: Option<&str>) -> Result<bool> {
        let path = ruler_path([namespace].into_iter().chain(group));
        Ok(self.find(&Request::delete(&path)).await?.is_some() || self.is_outcome_unknown())
    }
}

fn ruler_path<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().fold(RULER_PATH.to_owned(), |path, name| format!("{path}/{}", percent_encode(name)))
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
    use millpond_core::rules::file::{parse_file, parse_group};
    use millpond_core::rules::spec::groups_to_yaml;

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
