//! Client credentials for commands: token, client certificate, tenant and trusted CA.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use hyper::header::HeaderValue;
use millpond_actors::security::tls;
use millpond_client::credentials::Credentials;

use crate::commands::NodesArgs;
use crate::files::read_text;

const HEADING: &str = "Access";

/// Client credentials. Secrets come from files or the environment, because other users can read the command line.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct CredentialsArgs {
    /// File containing the access token. Can also be set with MILLPOND_TOKEN_FILE, or set MILLPOND_TOKEN to the token itself
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    token_file: Option<PathBuf>,
    /// CA certificate for verifying the nodes; defaults to the system trust store. Can also be set with MILLPOND_AUTHORITY
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    authority: Option<PathBuf>,
    /// Client certificate. Can also be set with MILLPOND_CERTIFICATE
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    certificate: Option<PathBuf>,
    /// Private key of the client certificate. Can also be set with MILLPOND_KEY
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    key: Option<PathBuf>,
    /// Set by [`TenantScopedNodesArgs`].
    #[arg(skip)]
    tenant: Option<String>,
}

/// The nodes and tenant for commands that write or query records.
#[derive(Args, Clone, Debug)]
pub(crate) struct TenantScopedNodesArgs {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Tenant to use; a query can name several, as `a|b`. Can also be set with MILLPOND_TENANT
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    tenant: Option<String>,
}

impl TenantScopedNodesArgs {
    /// Returns the nodes, with the selected tenant added to the credentials.
    pub(crate) fn nodes_with_tenant(&self) -> NodesArgs {
        self.nodes.map_credentials(|credentials| CredentialsArgs { tenant: self.tenant(), ..credentials })
    }

    /// Returns the nodes and the selected tenant separately, for a client that also reads other tenants.
    pub(crate) fn nodes_and_tenant(&self) -> Result<(&NodesArgs, Option<String>)> {
        match self.tenant() {
            Some(tenant) if HeaderValue::from_str(&tenant).is_err() => bail!("`{tenant}` is not a valid tenant name"),
            tenant => Ok((&self.nodes, tenant)),
        }
    }

    fn tenant(&self) -> Option<String> {
        self.tenant.clone().or_else(|| env_value("MILLPOND_TENANT"))
    }
}

/// Returns the value of an environment variable. An empty value counts as unset.
fn env_value(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn file(chosen: Option<&Path>, name: &str) -> Option<PathBuf> {
    chosen.map(Path::to_owned).or_else(|| env_value(name).map(PathBuf::from))
}

impl CredentialsArgs {
    /// Loads the credentials. TLS is configured only if `use_tls` is set.
    pub(crate) fn read(&self, use_tls: bool) -> Result<Credentials> {
        let mut credentials = if use_tls { Credentials::new(self.tls()?) } else { Credentials::default() };
        if let Some(token) = self.token()? {
            credentials = credentials.token(token.trim()).context("the token contains invalid characters")?;
        }
        if let Some(tenant) = &self.tenant {
            credentials =
                credentials.tenant(tenant).with_context(|| format!("`{tenant}` is not a valid tenant name"))?;
        }
        Ok(credentials)
    }

    /// Returns these credentials with another token, which nodes prefer to a client certificate.
    pub(crate) fn with_token_file(self, path: &Path) -> Self {
        Self { token_file: Some(path.to_owned()), ..self }
    }

    /// Returns the file of the token. `MILLPOND_TOKEN` takes precedence over `MILLPOND_TOKEN_FILE`.
    pub(crate) fn token_path(&self) -> Option<PathBuf> {
        let from_env = || file(None, "MILLPOND_TOKEN_FILE").filter(|_| env_value("MILLPOND_TOKEN").is_none());
        self.token_file.clone().or_else(from_env)
    }

    fn token(&self) -> Result<Option<String>> {
        self.token_path().map_or_else(|| Ok(env_value("MILLPOND_TOKEN")), |path| read_text(&path).map(Some))
    }

    fn tls(&self) -> Result<rustls::ClientConfig> {
        let authority = file(self.authority.as_deref(), "MILLPOND_AUTHORITY");
        let certificate = file(self.certificate.as_deref(), "MILLPOND_CERTIFICATE");
        let key = file(self.key.as_deref(), "MILLPOND_KEY");
        let client_certificate = match (&certificate, &key) {
            (Some(certificate), Some(key)) => Some((certificate.as_path(), key.as_path())),
            (None, None) => None,
            (Some(_), None) => bail!("a client certificate requires its private key: pass --key"),
            (None, Some(_)) => bail!("a private key requires its certificate: pass --certificate"),
        };
        Ok(tls::client_config(authority.as_deref(), client_certificate)?)
    }
}
