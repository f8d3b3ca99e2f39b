//! Finds the indices that a pattern matches but a search leaves out. Counts leave them out too, so the comparison cannot notice them.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use bytes::Bytes;
use hyper::Method;
use serde::Deserialize;

use super::source::excerpt;
use crate::cluster::ClusterClient;

#[derive(Deserialize)]
struct Resolved {
    indices: Vec<Index>,
    #[serde(default)]
    aliases: Vec<Group>,
    #[serde(default)]
    data_streams: Vec<Group>,
}

#[derive(Deserialize)]
struct Index {
    name: String,
    attributes: Vec<String>,
}

/// An alias or a data stream.
#[derive(Deserialize)]
struct Group {
    #[serde(default, alias = "backing_indices")]
    indices: Vec<String>,
}

impl Resolved {
    fn names(&self) -> BTreeSet<&str> {
        let members = self.aliases.iter().chain(&self.data_streams).flat_map(|group| &group.indices);
        self.indices.iter().map(|index| &index.name).chain(members).map(String::as_str).collect()
    }
}

/// Fails if `pattern`, which is encoded for a path, matches a closed or hidden index. Only warns if the server does not tell.
pub(super) async fn ensure_searchable(client: &ClusterClient, pattern: &str) -> Result<()> {
    // The members of an alias or a data stream come without attributes, so those are taken from the list of all indices.
    let (Some(matched), Some(searched), Some(all)) = (
        resolve(client, pattern, "all").await?,
        resolve(client, pattern, "open").await?,
        resolve(client, "*", "all").await?,
    ) else {
        eprintln!("warning: the source refuses /_resolve/index, so closed or hidden indices may be left out unnoticed");
        return Ok(());
    };
    let (mut matched, searched) = (matched.names(), searched.names());
    // A leading dot marks the server's own indices and data streams.
    matched.retain(|name| searched.contains(name) || !name.trim_start_matches(".ds-").starts_with('.'));
    let closed = all.indices.iter().filter(|index| index.attributes.iter().any(|attribute| attribute == "closed"));
    let closed: Vec<&str> = closed.map(|index| index.name.as_str()).filter(|name| matched.contains(name)).collect();
    ensure!(
        closed.is_empty(),
        "--index matches closed indices, which cannot be read: {}. Open them, or exclude each by adding `,-NAME` to --index",
        excerpt(&closed.join(", "))
    );
    let hidden: Vec<&str> = matched.difference(&searched).copied().collect();
    ensure!(
        hidden.is_empty(),
        "--index matches hidden indices, which a wildcard leaves out: {}. Add `,NAME` to --index to import one, or `,-NAME` to exclude it",
        excerpt(&hidden.join(", "))
    );
    Ok(())
}

async fn resolve(client: &ClusterClient, pattern: &str, states: &str) -> Result<Option<Resolved>> {
    let path = format!("/_resolve/index/{pattern}?expand_wildcards={states}");
    let response = client.request(Method::GET, &path, &[], Bytes::new()).await?;
    Ok(serde_json::from_slice(&response.body).ok().filter(|_| response.status.is_success()))
}
