//! The CLI commands. Each has a module with its `Args` or its subcommands, and a `run` function. Shared helpers are defined here.
//!
//! Commands talk to nodes only through the public HTTP API. Only `serve` runs a node.

pub(crate) mod ingest;
pub(crate) mod inspect;
pub(crate) mod kafka;
pub(crate) mod operate;
pub(crate) mod read;
pub(crate) mod rules;
pub(crate) mod security;
pub(crate) mod serve;
pub(crate) mod storage;

pub(crate) use millpond_actors::runtime::host::system::now;
pub(crate) use millpond_api::url::{percent_encode, url_query};
pub(crate) use millpond_core::text::{human_bytes, pluralize, selector};
pub(crate) use millpond_core::units::bytes_argument;

pub(crate) use crate::cluster::credentials::{CredentialsArgs, TenantScopedNodesArgs};
pub(crate) use crate::cluster::query::is_closed_pipe;

use std::fmt::Write as _;
use std::io::IsTerminal as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use clap::Args;
use hyper::Uri;
use millpond_client::credentials::Credentials;
use millpond_client::http::{Client, ClientError};
use serde::de::DeserializeOwned;

use crate::cluster::{ClusterClient, Request};

/// Timeout for admin queries. Long enough for a cluster-wide tree request, which waits for unreachable nodes.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The nodes to connect to.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodesArgs {
    /// URL of a node, with any path prefix of a proxy; repeat it to fail over to the next node. Can also be set with MILLPOND_URL (comma-separated)
    #[arg(long = "node", value_name = "URL", default_values_t = default_nodes(), value_parser = node_argument)]
    nodes: Vec<String>,
    #[command(flatten)]
    credentials: CredentialsArgs,
    /// Shared by a command's clients, so that it waits for a failed node only once.
    #[arg(skip)]
    current_node: Arc<AtomicUsize>,
}

/// The options of a command that lists what a node reports.
#[derive(Args, Debug)]
pub(crate) struct ReportArgs {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print the node's JSON response
    #[arg(long)]
    json: bool,
}

/// The options of a command that prints its own result.
#[derive(Args, Debug)]
pub(crate) struct ResultArgs {
    #[command(flatten)]
    nodes: NodesArgs,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// The node file of a node on this host.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeFileArgs {
    /// Node configuration file; without one, the environment and the defaults apply. Can also be set with MILLPOND_CONFIG
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
}

impl NodeFileArgs {
    pub(crate) fn path(&self) -> Option<PathBuf> {
        let named = || std::env::var_os("MILLPOND_CONFIG").filter(|path| !path.is_empty());
        self.config.clone().or_else(|| named().map(PathBuf::from))
    }
}

/// Returns the comma-separated URLs in `MILLPOND_URL`, or the URL of a local node with default settings.
fn default_nodes() -> Vec<String> {
    let urls = std::env::var("MILLPOND_URL").unwrap_or_default();
    let named: Vec<String> = urls.split(',').map(str::trim).filter(|url| !url.is_empty()).map(str::to_owned).collect();
    if named.is_empty() { vec!["http://127.0.0.1:3100".to_owned()] } else { named }
}

impl NodesArgs {
    pub(crate) fn new(nodes: Vec<String>, credentials: CredentialsArgs) -> Self {
        Self { nodes, credentials, current_node: Arc::default() }
    }

    /// Returns a copy of these arguments with different node URLs.
    pub(crate) fn with_nodes(&self, nodes: Vec<String>) -> Self {
        Self::new(nodes, self.credentials.clone())
    }

    /// Returns a copy of these arguments with `change` applied to the credentials.
    pub(crate) fn map_credentials(&self, change: impl FnOnce(CredentialsArgs) -> CredentialsArgs) -> Self {
        Self { credentials: change(self.credentials.clone()), ..self.clone() }
    }

    pub(crate) fn credentials(&self) -> anyhow::Result<Credentials> {
        self.credentials.read(self.nodes.iter().any(|node| node.starts_with("https")))
    }

    /// Returns a client that uses `deadline` as the timeout for each request.
    pub(crate) fn client(&self, deadline: Duration) -> anyhow::Result<Client> {
        Ok(Client::with_credentials(deadline, self.credentials()?))
    }

    /// Like [`Self::client`], but fails over between the nodes.
    pub(crate) fn connect(&self, deadline: Duration) -> anyhow::Result<ClusterClient> {
        ClusterClient::new(self.client(deadline)?, self.urls(), Arc::clone(&self.current_node))
    }

    /// Returns a builder for a client that balances over the nodes, and rereads the token file if there is one.
    pub(crate) fn client_builder(&self) -> anyhow::Result<millpond_client::ClientBuilder> {
        let builder = millpond_client::Client::builder(self.urls()).credentials(self.credentials()?);
        Ok(match self.credentials.token_path() {
            Some(path) => builder.token_file(path),
            None => builder,
        })
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.nodes.clone()
    }
}

/// Parses a node URL argument. Adds a missing scheme and removes trailing slashes, so that a route can be appended to any path prefix.
pub(crate) fn node_argument(text: &str) -> Result<String, String> {
    let text = text.trim();
    let url = if text.contains("://") { text.to_owned() } else { format!("http://{text}") };
    let url = url.trim_end_matches('/').to_owned();
    let valid = |uri: &Uri| uri.host().is_some_and(|host| !host.is_empty()) && !url.contains(['?', '#']);
    match (url.split_once("://"), url.parse::<Uri>()) {
        (Some(("http" | "https", _)), Ok(uri)) if valid(&uri) => Ok(url.clone()),
        (_, _) if text.contains(',') => Err("give one URL; repeat --node for several".to_owned()),
        (_, _) => Err(format!("`{text}` is not a node URL; use for example http://127.0.0.1:3100")),
    }
}

/// Reads JSON from the first node that serves it.
pub(crate) async fn fetch_json<T: DeserializeOwned>(nodes: &NodesArgs, path: &str) -> anyhow::Result<T> {
    nodes.connect(REQUEST_TIMEOUT)?.json(&Request::get(path)).await
}

/// Describes why a node did not respond.
pub(crate) fn describe_no_response(node: &str, error: &ClientError) -> String {
    match error {
        ClientError::Connection { source, .. } if source.is_connect() => format!("{node}: {}", root_cause(error)),
        ClientError::Connection { .. } => format!("{node}: no HTTP response: {}", root_cause(error)),
        ClientError::Timeout { after, .. } => format!("{node}: no response within {} s", after.as_secs()),
        ClientError::Request { .. } | ClientError::Body { .. } => error.to_string(),
    }
}

/// Returns the message of the root cause of an error.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.last().map_or_else(String::new, ToString::to_string)
}

/// Formats an error and its causes. Skips a cause that the previous message already ends with.
pub(crate) fn format_error_chain(error: &anyhow::Error) -> String {
    let mut message = String::new();
    for cause in error.chain().map(ToString::to_string) {
        if message.is_empty() {
            message = cause;
        } else if !message.ends_with(&cause) {
            let _ = write!(message, ": {cause}");
        }
    }
    message
}

/// Parses a `name=value` argument.
pub(crate) fn label_argument(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or_else(|| format!("`{text}` is not NAME=VALUE"))?;
    if name.is_empty() || value.is_empty() {
        return Err(format!("`{text}` is not NAME=VALUE: the name and the value must not be empty"));
    }
    Ok((name.to_owned(), value.to_owned()))
}

/// Returns the default directory for checkpoints: systemd's state directory if set, otherwise one under the user's.
fn state_dir() -> PathBuf {
    let of = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = || Some(of("HOME")?.join(".local/state"));
    let dir = of("STATE_DIRECTORY").or_else(|| Some(of("XDG_STATE_HOME").or_else(home)?.join("millpond")));
    dir.unwrap_or_else(|| PathBuf::from("/var/tmp/millpond"))
}

/// Returns true for control, line separator and bidirectional formatting characters, which can make a terminal display misleading text.
pub(crate) fn is_terminal_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{2028}' | '\u{2029}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Colours and escapes text for a terminal. Leaves it unchanged for a pipe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TextStyle {
    terminal: bool,
    colour: bool,
}

impl TextStyle {
    /// Detects whether standard output is a terminal. Honours `NO_COLOR`.
    pub(crate) fn stdout() -> Self {
        let terminal = std::io::stdout().is_terminal();
        Self { terminal, colour: terminal && std::env::var_os("NO_COLOR").is_none() }
    }

    #[cfg(test)]
    pub(crate) fn plain() -> Self {
        Self { terminal: false, colour: false }
    }

    pub(crate) fn colour(self) -> bool {
        self.colour
    }

    pub(crate) fn dim(self, text: &str) -> String {
        self.paint("2", text)
    }

    pub(crate) fn bold(self, text: &str) -> String {
        self.paint("1", text)
    }

    /// Applies the colour used for charts.
    pub(crate) fn accent(self, text: &str) -> String {
        self.paint("36", text)
    }

    /// Marks text that a search found.
    pub(crate) fn matched(self, text: &str) -> String {
        self.paint("1;7", text)
    }

    /// Colours text by log level.
    pub(crate) fn level(self, level: &str, text: &str) -> String {
        let code = match level {
            "critical" | "fatal" => "1;31",
            "error" => "31",
            "warn" | "warning" => "33",
            "debug" | "trace" => "2",
            _ => return self.sanitize(text),
        };
        self.paint(code, text)
    }

    fn paint(self, code: &str, text: &str) -> String {
        let text = self.sanitize(text);
        if self.colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text }
    }

    /// Escapes control characters on a terminal, because log text is untrusted.
    pub(crate) fn sanitize(self, text: &str) -> String {
        if self.terminal {
            escape_chars(text, |character| character != '\t' && is_terminal_control(character))
        } else {
            text.to_owned()
        }
    }
}

/// Escapes the characters for which `escaped` returns true.
pub(crate) fn escape_chars(text: &str, escaped: impl Fn(char) -> bool) -> String {
    if !text.contains(&escaped) {
        return text.to_owned();
    }
    let mut escape_chars = String::with_capacity(text.len() + 8);
    for character in text.chars() {
        if escaped(character) { escape_chars.extend(character.escape_default()) } else { escape_chars.push(character) }
    }
    escape_chars
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_and_label_arguments_are_parsed_or_rejected() {
        assert_eq!(bytes_argument("1GB"), Ok(1_000_000_000));
        assert_eq!(bytes_argument("2 MiB"), Ok(2 << 20));
        assert!(bytes_argument("many").is_err() && bytes_argument("99999999999GB").is_err());
        assert_eq!(label_argument("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(label_argument("a").is_err() && label_argument("a=").is_err());
    }

    #[test]
    fn control_characters_are_escaped_on_a_terminal() {
        let terminal = TextStyle { terminal: true, colour: false };
        assert_eq!(terminal.sanitize("a\x1b[2Jb\tc"), "a\\u{1b}[2Jb\tc");
        assert_eq!(terminal.sanitize("\u{202e}live\u{202c} 👨\u{200d}👩"), "\\u{202e}live\\u{202c} 👨\u{200d}👩");
        assert_eq!(terminal.level("error", "a\x1bb"), "a\\u{1b}b", "also without colours");
        assert_eq!(TextStyle::plain().level("error", "a\x1bb"), "a\x1bb");
    }

    #[test]
    fn a_node_url_is_normalized_or_rejected() {
        assert_eq!(node_argument("10.0.0.1:3100/"), Ok("http://10.0.0.1:3100".to_owned()));
        assert_eq!(node_argument("http://[::1]:3100"), Ok("http://[::1]:3100".to_owned()));
        for wrong in ["", "not a url", "ht!tp://x", "ftp://x", "http://x/logs#top", "http://x?y=z", "http://"] {
            assert!(node_argument(wrong).unwrap_err().contains("is not a node URL"), "{wrong}");
        }
        assert_eq!(node_argument("https://logs.example/"), Ok("https://logs.example".to_owned()));
        assert_eq!(node_argument("https://example/team/logs/"), Ok("https://example/team/logs".to_owned()));
    }

    #[test]
    fn a_cause_already_in_the_message_is_not_repeated() {
        let cause = std::io::Error::from(std::io::ErrorKind::NotFound);
        let error = anyhow::Error::new(cause).context("/nope: entity not found").context("reading");
        assert_eq!(format_error_chain(&error), "reading: /nope: entity not found");
    }
}
