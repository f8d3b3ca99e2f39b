//! The arguments of `millpond import`.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::{Args as ClapArgs, Subcommand, ValueEnum, value_parser};
use hyper::header::HeaderValue;
use millpond_actors::runtime::timestamp;
use millpond_actors::security::tls;
use millpond_client::credentials::Credentials;
use millpond_client::http::Client;
use millpond_core::label::is_label_name;
use millpond_core::limits::LABEL_VALUE_BYTES_MAX;

use super::days::{SECOND, TimeRange};
use super::elasticsearch::Elasticsearch;
use super::loki::Loki;
use super::source::Source;
use crate::cluster::ClusterClient;
use crate::commands::read::time_input::TimeInput;
use crate::commands::{TenantScopedNodesArgs, label_argument, node_argument, now};
use crate::files::read_text;

const SOURCE: &str = "Source access";
/// Timeout for one request to the source. Longer than Loki's default query timeout of one minute.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(120);

const NOTES: &str = "If an import fails or is killed, run the same command again to resume it. Each record is stored once. At the end, the counts
of the source and the target are compared for each day. An import requires the `admin` role for the target tenant. It stops
before a record that the tenant's pipeline would take out of the selector or the day.

Exit codes: 0 all records are stored and the counts match, 1 a failure, a difference, or rejected or truncated records, 2 usage
error.";

/// Import history from Loki, Elasticsearch or OpenSearch
#[derive(ClapArgs, Debug)]
pub(crate) struct Args {
    #[command(subcommand)]
    source: SourceCommand,
}

#[derive(Subcommand, Debug)]
enum SourceCommand {
    Loki(LokiArgs),
    #[command(visible_alias = "opensearch")]
    Elasticsearch(ElasticsearchArgs),
}

/// Import from Loki, through its query API
#[derive(ClapArgs, Debug)]
#[command(after_help = format!(r#"Examples:
  millpond import loki http://loki:3100 --selector '{{namespace=~".+"}}' --from 365d
  millpond import loki https://loki.example --selector '{{job="api"}}' --from 2026-01-01 --to 2026-06-30 \
    --source-tenant team-a --source-token-file loki.token --tenant acme --rate 20000

{NOTES}"#))]
pub(super) struct LokiArgs {
    /// Stream selector of the records to import. Streams without its labels are left out
    #[arg(long, value_name = "SELECTOR", value_parser = selector_argument)]
    pub(super) selector: String,
    /// Tenant to read from Loki
    #[arg(long, value_name = "NAME")]
    source_tenant: Option<String>,
    /// The most records per query; reduced to Loki's limit, and to about 2 MiB
    #[arg(long, value_name = "N", default_value_t = 5_000, value_parser = value_parser!(u32).range(2..=1_000_000))]
    pub(super) page_size: u32,
    #[command(flatten)]
    common: CommonArgs,
}

/// Import from Elasticsearch or OpenSearch
#[derive(ClapArgs, Debug)]
#[command(after_help = format!(r#"Examples:
  millpond import elasticsearch http://elastic:9200 --index 'logs-*' --from 365d
  millpond import elasticsearch https://elastic.example:9200 --index 'filebeat-*' --query 'service.name:api' \
    --from 2026-01-01 --source-user reader --source-password-file password --source-authority http_ca.crt

{NOTES}"#))]
pub(super) struct ElasticsearchArgs {
    /// Indices, data streams or aliases to import, separated by commas; `*` is a wildcard
    #[arg(long, value_name = "PATTERN", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) index: String,
    /// Import only the documents that match this query, in Lucene syntax
    #[arg(long, value_name = "QUERY")]
    pub(super) query: Option<String>,
    /// The date field that holds a document's time
    #[arg(long, value_name = "FIELD", default_value = "@timestamp")]
    pub(super) time_field: String,
    /// Use the scroll API even if the server supports a point in time
    #[arg(long)]
    pub(super) scroll: bool,
    /// Documents per search
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=10_000))]
    pub(super) page_size: u32,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(ClapArgs, Debug)]
pub(super) struct CommonArgs {
    /// URL of the source, with any path prefix of a proxy
    #[arg(value_parser = url_argument)]
    url: String,
    /// Start of the range, such as 365d (ago), 2026-01-01 or 2026-01-01T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time_argument)]
    from: TimeArgument,
    /// End of the range; a date includes that day. Defaults to the time when the import first started
    #[arg(long, value_name = "TIME", value_parser = time_argument)]
    to: Option<TimeArgument>,
    /// Add a label to every record; can be repeated. The target's records are then counted by these labels
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = added_label_argument)]
    pub(super) labels: Vec<(String, String)>,
    /// Maximum number of records per second
    #[arg(long, value_name = "N")]
    pub(super) rate: Option<NonZeroU32>,
    /// Start even if the target already has matching records in the range
    #[arg(long)]
    pub(super) append: bool,
    /// Directory for the checkpoint [default: `imports` in systemd's state directory, or ~/.local/state/millpond/imports]
    #[arg(long, value_name = "DIR")]
    pub(super) state: Option<PathBuf>,
    /// What to do with the last batch of an interrupted import. Needed only if the command asks for it
    #[arg(long, value_name = "CHOICE")]
    pub(super) pending: Option<PendingChoice>,
    /// How long to retry a request before the import fails
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = timestamp::parse_duration)]
    pub(super) patience: Duration,
    #[command(flatten)]
    pub(super) nodes: TenantScopedNodesArgs,
    #[command(flatten)]
    access: SourceAccessArgs,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum PendingChoice {
    Send,
    Skip,
}

/// Credentials for the source. They are separate from those for the nodes, so that neither side sees the other's.
#[derive(ClapArgs, Debug)]
struct SourceAccessArgs {
    /// File containing a bearer token
    #[arg(long, value_name = "FILE", group = "source_secret", help_heading = SOURCE)]
    source_token_file: Option<PathBuf>,
    /// File containing an encoded Elasticsearch API key
    #[arg(long, value_name = "FILE", group = "source_secret", help_heading = SOURCE)]
    source_api_key_file: Option<PathBuf>,
    /// User name for Basic authentication
    #[arg(long, value_name = "NAME", requires = "source_password_file", help_heading = SOURCE)]
    source_user: Option<String>,
    /// File containing the password for Basic authentication
    #[arg(long, value_name = "FILE", group = "source_secret", requires = "source_user", help_heading = SOURCE)]
    source_password_file: Option<PathBuf>,
    /// CA certificate for verifying the source; defaults to the system trust store
    #[arg(long, value_name = "FILE", help_heading = SOURCE)]
    source_authority: Option<PathBuf>,
    /// Client certificate for the source
    #[arg(long, value_name = "FILE", requires = "source_key", help_heading = SOURCE)]
    source_certificate: Option<PathBuf>,
    /// Private key of that certificate
    #[arg(long, value_name = "FILE", requires = "source_certificate", help_heading = SOURCE)]
    source_key: Option<PathBuf>,
}

/// A time with the text that was typed. The text identifies the import, because a relative time has another value in every run.
#[derive(Clone, Debug)]
struct TimeArgument {
    text: String,
    time: TimeInput,
}

fn time_argument(text: &str) -> Result<TimeArgument, String> {
    Ok(TimeArgument { text: text.to_owned(), time: TimeInput::from_argument(text)? })
}

fn url_argument(text: &str) -> Result<String, String> {
    // A usage error would repeat the password, so `source_client` refuses such a URL.
    if has_credentials(text) {
        return Ok(text.to_owned());
    }
    node_argument(text).map_err(|_| "expected a URL such as http://loki:3100".to_owned())
}

fn has_credentials(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.split('/').next().is_some_and(|authority| authority.contains('@'))
}

fn selector_argument(text: &str) -> Result<String, String> {
    let text = text.trim();
    let is_selector = text.starts_with('{') && text.ends_with('}');
    is_selector.then(|| text.to_owned()).ok_or_else(|| r#"expected a stream selector such as {job=~".+"}"#.to_owned())
}

fn added_label_argument(text: &str) -> Result<(String, String), String> {
    let (name, value) = label_argument(text)?;
    if !is_label_name(&name) || value.len() > LABEL_VALUE_BYTES_MAX {
        return Err(format!("a name has letters, digits and `_`, and a value at most {LABEL_VALUE_BYTES_MAX} bytes"));
    }
    Ok((name, value))
}

impl Args {
    pub(super) const fn common(&self) -> &CommonArgs {
        match &self.source {
            SourceCommand::Loki(args) => &args.common,
            SourceCommand::Elasticsearch(args) => &args.common,
        }
    }

    /// Returns the selector of the imported streams in the target.
    pub(super) fn selector(&self) -> String {
        let labels = &self.common().labels;
        if labels.is_empty() {
            return self.unlabeled_selector();
        }
        crate::commands::selector(labels.iter().map(|(name, value)| (&**name, &**value)))
    }

    /// Returns a selector that also matches the same records from an import with another `--label`, or with none.
    pub(super) fn unlabeled_selector(&self) -> String {
        match &self.source {
            SourceCommand::Loki(args) => args.selector.clone(),
            SourceCommand::Elasticsearch(_) => r#"{index=~".+"}"#.to_owned(),
        }
    }

    pub(super) fn has_documents(&self) -> bool {
        matches!(self.source, SourceCommand::Elasticsearch(_))
    }

    /// Returns the arguments that decide which records are imported. The others may change when an import is resumed.
    pub(super) fn identity(&self) -> serde_json::Value {
        let CommonArgs { url, from, to, labels, .. } = self.common();
        let source = match &self.source {
            SourceCommand::Loki(args) => serde_json::json!(["loki", args.selector, args.source_tenant]),
            SourceCommand::Elasticsearch(args) => {
                serde_json::json!(["elasticsearch", args.index, args.query, args.time_field])
            }
        };
        serde_json::json!([source, url, from.text, to.as_ref().map(|to| &to.text), labels])
    }

    pub(super) async fn open_source(&self) -> Result<Source> {
        let mut client = self.common().source_client()?;
        Ok(match &self.source {
            SourceCommand::Loki(args) => {
                client.headers.extend(args.source_tenant.clone().map(|tenant| ("x-scope-orgid", tenant)));
                Source::Loki(Loki::new(client, args))
            }
            SourceCommand::Elasticsearch(args) => Source::Elasticsearch(Elasticsearch::connect(client, args).await?),
        })
    }
}

impl CommonArgs {
    /// Returns the range in whole seconds, which every source can count exactly. It ends at the current time at the latest.
    pub(super) fn range(&self) -> Result<TimeRange> {
        let start = self.from.time.start().max(0);
        let end = self.to.as_ref().map_or(i64::MAX, |to| to.time.end(Some(start))).min(now());
        let range = TimeRange { start: start / SECOND * SECOND, end: end / SECOND * SECOND };
        ensure!(range.start < range.end, "the range is empty: --from must be before --to and in the past");
        Ok(range)
    }

    /// Removes the source's secret from an error, which may quote a server that repeats the request's headers.
    pub(super) fn redact(&self, error: anyhow::Error) -> anyhow::Error {
        let (header, text) = (self.access.authorization().ok().flatten().unwrap_or_default(), format!("{error:#}"));
        match header.split_once(' ') {
            Some((_, secret)) if !secret.is_empty() && text.contains(secret) => {
                anyhow!(text.replace(secret, "[secret]"))
            }
            _ => error,
        }
    }

    fn source_client(&self) -> Result<ClusterClient> {
        ensure!(
            !has_credentials(&self.url),
            "the URL must not contain credentials; use --source-user and --source-password-file"
        );
        let access = &self.access;
        let credentials = if self.url.starts_with("https") {
            let certificate = access.source_certificate.as_deref().zip(access.source_key.as_deref());
            Credentials::new(tls::client_config(access.source_authority.as_deref(), certificate)?)
        } else {
            Credentials::default()
        };
        let http = Client::with_credentials(SOURCE_TIMEOUT, credentials);
        let mut client = ClusterClient::new(http, vec![self.url.clone()], Default::default())?;
        client.headers.extend(access.authorization()?.map(|value| ("authorization", value)));
        Ok(client.with_patience(self.patience))
    }
}

impl SourceAccessArgs {
    fn authorization(&self) -> Result<Option<String>> {
        let read = |path: &Path| read_text(path).map(|text| text.trim_end_matches(['\r', '\n']).to_owned());
        let value = if let Some(path) = &self.source_token_file {
            format!("Bearer {}", read(path)?)
        } else if let Some(path) = &self.source_api_key_file {
            format!("ApiKey {}", read(path)?)
        } else if let Some((user, path)) = self.source_user.as_ref().zip(self.source_password_file.as_ref()) {
            format!("Basic {}", STANDARD.encode(format!("{user}:{}", read(path)?)))
        } else {
            return Ok(None);
        };
        ensure!(HeaderValue::from_str(&value).is_ok(), "the file with the source's token or key must have one line");
        Ok(Some(value))
    }
}
