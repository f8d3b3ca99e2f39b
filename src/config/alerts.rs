//! The `[alerts]` table of a cluster file. Only operators choose the addresses that nodes call; a rule can only name a receiver.
//!
//! Nodes may temporarily disagree on it. The evaluator uses the settings of its own node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize, Serializer};

use super::{ConfigDuration, ConfigError, ConfigName, WebOrigin, check_range, millis};
use crate::access::check_tenant;
use crate::label::is_label_name;
use crate::limits;
use crate::rules::body::BodyTemplate;
use crate::rules::message::ReceiverKind;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AlertSettings {
    /// The URL at which users reach the web page. The default is that of the evaluator's node.
    pub external_url: Option<String>,
    /// Labels that are added to every alert that lacks them.
    pub external_labels: BTreeMap<String, String>,
    /// The longest time after an outage for which metric rules wait for the records that senders have buffered.
    pub sender_wait: ConfigDuration,
    pub receivers: Vec<ReceiverSettings>,
}

impl Default for AlertSettings {
    fn default() -> Self {
        let (external_url, external_labels, receivers) = Default::default();
        Self { external_url, external_labels, sender_wait: ConfigDuration(limits::SENDER_WAIT.0), receivers }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReceiverSettings {
    pub name: ConfigName,
    pub kind: ReceiverKind,
    pub url: Option<ReceiverUrl>,
    /// The path of a file with the URL, which is read for each request.
    pub url_file: Option<String>,
    /// The path of a file with a bearer token, which is read for each request.
    pub token_file: Option<String>,
    /// The path of a PEM file with the certificate authorities to trust instead of the system's.
    pub ca_file: Option<String>,
    /// The tenants whose rules may use the receiver. Empty means all.
    #[serde(default)]
    pub tenants: BTreeSet<String>,
    /// Whether it gets the alerts of rules that name no receiver.
    #[serde(default = "yes")]
    pub default: bool,
    /// Whether its notifications have sample lines.
    #[serde(default = "yes")]
    pub lines: bool,
    #[serde(default)]
    pub headers: BTreeMap<String, HiddenText>,
    /// The template of a webhook's body.
    pub body: Option<HiddenText>,
    /// The member of a JSON response that is 0 if the request has succeeded.
    pub error_key: Option<String>,
    pause: Option<ConfigDuration>,
}

impl ReceiverSettings {
    /// Returns the time between requests. With one, they are sent one at a time.
    pub fn pause(&self) -> Duration {
        let default = if self.kind == ReceiverKind::Slack { limits::SLACK_MESSAGE_INTERVAL } else { Duration::ZERO };
        self.pause.map_or(default, |pause| pause.0)
    }

    /// Compiles the template of the body, for the content type in `headers`.
    pub fn template(&self) -> Result<Option<BodyTemplate>, String> {
        let content_type = self.headers.iter().find(|(name, _)| name.eq_ignore_ascii_case("content-type"));
        let compile = |body: &HiddenText| BodyTemplate::new(body.reveal(), content_type.map(|(_, kind)| kind.reveal()));
        self.body.as_ref().map(compile).transpose()
    }

    fn check(&self) -> Result<(), String> {
        self.tenants.iter().try_for_each(|tenant| check_tenant(tenant)).map_err(|error| error.to_string())?;
        if self.body.is_some() && self.kind != ReceiverKind::Webhook {
            return Err("only the kind `webhook` takes a `body`".to_owned());
        }
        if !self.default && self.kind == ReceiverKind::RemoteWrite {
            return Err("it gets the samples of all recording rules; limit it with `tenants`".to_owned());
        }
        if self.pause() > limits::RECEIVER_RETRY_AFTER_MAX {
            return Err(format!("`pause` may be at most {}s", limits::RECEIVER_RETRY_AFTER_MAX.as_secs()));
        }
        self.template().map(drop).map_err(|why| format!("`body`: {why}"))
    }
}

/// Text that may hold a secret, so it is shown only as a short hash.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct HiddenText(String);

impl HiddenText {
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

/// The hash lets a reload report a change.
fn hidden(text: &str) -> String {
    format!("[hidden-{:04x}]", xxhash_rust::xxh3::xxh3_64(text.as_bytes()) as u16)
}

impl std::fmt::Debug for HiddenText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&hidden(&self.0))
    }
}

impl Serialize for HiddenText {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hidden(&self.0))
    }
}

fn yes() -> bool {
    true
}

/// The URL of a receiver. Its path is often a secret, so it is shown only as its origin and a short hash.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct ReceiverUrl(String);

/// Returns the scheme, host and port of an HTTP URL, without any user and password.
fn origin(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let origin = format!("{scheme}://{}", authority.rsplit('@').next()?);
    let is_plain = !url.contains(|c: char| c.is_whitespace() || c.is_control());
    (is_plain && matches!(scheme, "http" | "https") && WebOrigin::try_from(origin.clone()).is_ok()).then_some(origin)
}

impl ReceiverUrl {
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for ReceiverUrl {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        origin(&text).map(|_| Self(text)).ok_or("expected a URL that starts with http:// or https://")
    }
}

impl std::fmt::Debug for ReceiverUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let origin = origin(&self.0).unwrap_or_default();
        if origin == self.0.trim_end_matches('/') {
            return f.write_str(&self.0);
        }
        write!(f, "{origin}/{}", hidden(&self.0))
    }
}

impl Serialize for ReceiverUrl {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&format!("{self:?}"))
    }
}

impl AlertSettings {
    pub(super) fn with_paths(mut self, map_path: impl Fn(String) -> String) -> Self {
        for receiver in &mut self.receivers {
            for path in [&mut receiver.url_file, &mut receiver.token_file, &mut receiver.ca_file] {
                *path = path.take().map(&map_path);
            }
        }
        self
    }

    pub(super) fn checked(self, file: &str) -> Result<Self, ConfigError> {
        let invalid = |why: String| Err(ConfigError::Access { file: file.to_owned(), why });
        if self.external_url.as_ref().is_some_and(|url| origin(url).is_none() || url.contains(['?', '#', '|'])) {
            return invalid("`alerts.external_url` must start with http:// or https://, and have no query".to_owned());
        }
        if let Some(name) = self.external_labels.keys().find(|name| !is_label_name(name)) {
            return invalid(format!("`alerts.external_labels`: `{}` is not a label name", name.escape_debug()));
        }
        let mut names = BTreeSet::new();
        check_range(file, "alerts.sender_wait (ms)", millis(self.sender_wait.0), 0, millis(limits::SENDER_WAIT.1))?;
        for receiver @ ReceiverSettings { name, url, url_file, .. } in &self.receivers {
            if !names.insert(name) {
                return invalid(format!("two receivers are named `{name}`"));
            }
            if url.is_some() == url_file.is_some() {
                return invalid(format!("the receiver `{name}` needs either `url` or `url_file`"));
            }
            if let Err(error) = receiver.check() {
                return invalid(format!("the receiver `{name}`: {error}"));
            }
        }
        Ok(self)
    }

    fn open_to<'a>(&'a self, tenant: &'a str) -> impl Iterator<Item = &'a ReceiverSettings> {
        self.receivers.iter().filter(move |receiver| receiver.tenants.is_empty() || receiver.tenants.contains(tenant))
    }

    /// Returns the receivers that a tenant's rules may notify.
    pub fn receivers_of<'a>(&'a self, tenant: &'a str) -> impl Iterator<Item = &'a ReceiverSettings> {
        self.open_to(tenant).filter(|receiver| receiver.kind != ReceiverKind::RemoteWrite)
    }

    /// Returns the receivers of a tenant's recorded samples.
    pub fn sample_receivers_of<'a>(&'a self, tenant: &'a str) -> impl Iterator<Item = &'a ReceiverSettings> {
        self.open_to(tenant).filter(|receiver| receiver.kind == ReceiverKind::RemoteWrite)
    }

    pub fn receiver<'a>(&'a self, tenant: &'a str, name: &str) -> Option<&'a ReceiverSettings> {
        self.receivers_of(tenant).find(|receiver| receiver.name.as_str() == name)
    }

    /// Returns the receivers of a rule that names these. A name that is not configured stays, so that its notifications wait for it. If
    /// none is configured, the default receivers are added.
    pub fn selected<'a>(&'a self, tenant: &'a str, named: &'a [String]) -> Vec<&'a str> {
        let uses_default = named.iter().all(|name| self.receiver(tenant, name).is_none());
        let default = self.receivers_of(tenant).filter(|receiver| uses_default && receiver.default);
        named.iter().map(String::as_str).chain(default.map(|receiver| receiver.name.as_str())).collect()
    }
}
