//! What a command shows to nodes: a token, a certificate, a tenant; and whom it believes.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use millpond_actors::tls;
use millpond_client::credentials::Credentials;

use super::NodesArgs;

const HEADING: &str = "Access";

/// Who asks. Secrets come from files or the environment: others can read a command line.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct CredentialsArgs {
    /// File with the token to show. MILLPOND_TOKEN_FILE sets the default, MILLPOND_TOKEN holds the token itself
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    token_file: Option<PathBuf>,
    /// Certificate of the authority that vouches for the nodes; by default whom this machine believes. MILLPOND_AUTHORITY sets the
    /// default
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    authority: Option<PathBuf>,
    /// Certificate to show. MILLPOND_CERTIFICATE sets the default
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    certificate: Option<PathBuf>,
    /// Private key of the certificate. MILLPOND_KEY sets the default
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    key: Option<PathBuf>,
    /// Whose records are meant; see [`RecordsArgs`].
    #[arg(skip)]
    tenant: Option<String>,
}

/// The nodes that records are sent to and searched on, and whose these are.
#[derive(Args, Clone, Debug)]
pub(crate) struct RecordsArgs {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Whose records are meant; `a|b` searches those of both. MILLPOND_TENANT sets the default
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    tenant: Option<String>,
}

impl RecordsArgs {
    /// The nodes, which are told whose records are meant.
    pub(crate) fn chosen(&self) -> NodesArgs {
        let tenant = self.tenant.clone().or_else(|| variable("MILLPOND_TENANT"));
        self.nodes.showing(|credentials| CredentialsArgs { tenant, ..credentials })
    }
}

/// What an environment variable says; an empty one says nothing.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn file(chosen: Option<&Path>, name: &str) -> Option<PathBuf> {
    chosen.map(Path::to_owned).or_else(|| variable(name).map(PathBuf::from))
}

impl CredentialsArgs {
    /// What is shown to nodes. TLS is only set up where a node speaks it.
    pub(crate) fn read(&self, of_tls: bool) -> Result<Credentials> {
        let mut credentials = if of_tls { Credentials::new(self.tls()?) } else { Credentials::default() };
        if let Some(token) = self.token()? {
            credentials = credentials.token(token.trim()).context("the token has letters that no token has")?;
        }
        if let Some(tenant) = &self.tenant {
            credentials = credentials.tenant(tenant).with_context(|| format!("`{tenant}` is no name of a tenant"))?;
        }
        Ok(credentials)
    }

    fn token(&self) -> Result<Option<String>> {
        let read = |path: PathBuf| fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()));
        match &self.token_file {
            Some(path) => read(path.clone()).map(Some),
            None => match variable("MILLPOND_TOKEN") {
                Some(token) => Ok(Some(token)),
                None => variable("MILLPOND_TOKEN_FILE").map(PathBuf::from).map(read).transpose(),
            },
        }
    }

    fn tls(&self) -> Result<rustls::ClientConfig> {
        let authority = file(self.authority.as_deref(), "MILLPOND_AUTHORITY");
        let certificate = file(self.certificate.as_deref(), "MILLPOND_CERTIFICATE");
        let key = file(self.key.as_deref(), "MILLPOND_KEY");
        let shows = match (&certificate, &key) {
            (Some(certificate), Some(key)) => Some((certificate.as_path(), key.as_path())),
            (None, None) => None,
            (Some(_), None) => bail!("a certificate needs its key: name it with --key"),
            (None, Some(_)) => bail!("a key needs its certificate: name it with --certificate"),
        };
        Ok(tls::client_config(authority.as_deref(), shows)?)
    }
}
