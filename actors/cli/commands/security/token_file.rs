//! The file of `millpond token create --out`. It makes the command repeatable, although the cluster shows a secret only once.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use hyper::StatusCode;
use millpond_api::access::TokenReport;
use millpond_core::access::TOKEN_PREFIX;

use crate::cluster::Refusal;
use crate::commands::{NodesArgs, fetch_json};

/// Returns what the cluster knows about the token in a file, or `None` if there is no token or the cluster rejects it.
///
/// Fails if the file holds something else, which must not be overwritten.
pub(super) async fn identify(nodes: &NodesArgs, path: &Path) -> Result<Option<TokenReport>> {
    let name = path.display();
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        found => ensure!(found.is_ok_and(|found| found.is_file()), "{name} is not an accessible regular file"),
    }
    let text = crate::files::read_text(path)?;
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [] => return Ok(None),
        [token] if token.starts_with(TOKEN_PREFIX) => {}
        _ => bail!("{name} exists and does not hold a token: remove it, or choose another file"),
    }
    match fetch_json(&nodes.map_credentials(|credentials| credentials.with_token_file(path)), "/api/v1/whoami").await {
        Err(error)
            if Refusal::of(&error).is_some_and(|refusal| refusal.response.status == StatusCode::UNAUTHORIZED) =>
        {
            Ok(None)
        }
        report => report.map(Some).with_context(|| format!("cannot check the token in {name}")),
    }
}
