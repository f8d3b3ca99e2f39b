//! A rule group as its author wrote it, and its YAML form.

use std::fmt::Write as _;
use std::time::Duration;

use millpond_base::limits;
use serde::{Deserialize, Serialize};

use crate::LabelMap;
use crate::yaml::quoted;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GroupSpec {
    pub name: String,
    /// Zero means the default.
    pub interval: Duration,
    /// The maximum number of alerts or series per rule. Zero means no limit.
    pub limit: u32,
    pub query_offset: Duration,
    pub labels: LabelMap,
    /// The receivers of the rules that name none. Empty means the default receivers.
    pub receivers: Vec<String>,
    pub rules: Vec<RuleSpec>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleSpec {
    /// The value of `alert` or `record`.
    pub name: String,
    pub is_recording: bool,
    /// The value of `expr` or `search`.
    pub query: String,
    pub is_search: bool,
    /// The value of `for`.
    pub pending_for: Duration,
    pub keep_firing_for: Duration,
    /// The names by which a match rule groups records. `None` means the service.
    pub by: Option<Vec<String>>,
    pub labels: LabelMap,
    pub annotations: LabelMap,
    pub receivers: Vec<String>,
}

impl RuleSpec {
    /// Returns the query without white space, by which a reformatted rule is recognized.
    pub(crate) fn compact_query(&self) -> impl Iterator<Item = char> {
        self.query.chars().filter(|character| !character.is_whitespace())
    }
}

impl GroupSpec {
    /// Returns the time between evaluations, and between the notifications of a match rule.
    pub fn effective_interval(&self) -> Duration {
        if self.interval.is_zero() { limits::RULE_INTERVAL } else { self.interval }
    }

    /// Formats the group as a YAML document.
    pub fn to_yaml(&self) -> String {
        let mut yaml = YamlMap::default();
        yaml.text("name", &self.name);
        yaml.duration("interval", self.interval);
        if self.limit > 0 {
            yaml.raw("limit", &self.limit.to_string());
        }
        yaml.duration("query_offset", self.query_offset);
        yaml.map("labels", &self.labels);
        yaml.list("receivers", Some(&self.receivers).filter(|names| !names.is_empty()));
        yaml.documents("rules", self.rules.iter().map(RuleSpec::to_yaml));
        yaml.0
    }
}

impl RuleSpec {
    fn to_yaml(&self) -> String {
        let mut yaml = YamlMap::default();
        yaml.text(if self.is_recording { "record" } else { "alert" }, &self.name);
        yaml.text(if self.is_search { "search" } else { "expr" }, &self.query);
        yaml.duration("for", self.pending_for);
        yaml.duration("keep_firing_for", self.keep_firing_for);
        yaml.list("by", self.by.as_ref());
        yaml.map("labels", &self.labels);
        yaml.map("annotations", &self.annotations);
        yaml.list("receivers", Some(&self.receivers).filter(|names| !names.is_empty()));
        yaml.0
    }
}

/// Formats a YAML mapping from keys, such as namespaces, to lists of groups.
pub fn groups_to_yaml<'a>(lists: impl IntoIterator<Item = (&'a str, Vec<&'a GroupSpec>)>) -> String {
    let mut yaml = YamlMap::default();
    for (key, groups) in lists {
        yaml.documents(&quoted(key), groups.into_iter().map(GroupSpec::to_yaml));
    }
    yaml.0
}

/// Formats a duration as Prometheus does, such as `1h30m`.
pub fn duration_text(duration: Duration) -> String {
    let (mut text, mut rest) = (String::new(), duration.as_millis());
    for (unit, millis) in [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)] {
        if rest >= millis {
            write!(text, "{}{unit}", rest / millis).expect("writing to a String cannot fail");
            rest %= millis;
        }
    }
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// Writes a block mapping, leaving out default values.
#[derive(Default)]
struct YamlMap(String);

impl YamlMap {
    fn raw(&mut self, key: &str, value: &str) {
        writeln!(self.0, "{key}: {value}").expect("writing to a String cannot fail");
    }

    fn text(&mut self, key: &str, value: &str) {
        self.raw(key, &quoted(value));
    }

    fn duration(&mut self, key: &str, value: Duration) {
        if !value.is_zero() {
            self.raw(key, &duration_text(value));
        }
    }

    fn list(&mut self, key: &str, items: Option<&Vec<String>>) {
        if let Some(items) = items {
            self.raw(key, &format!("[{}]", items.iter().map(|item| quoted(item)).collect::<Vec<_>>().join(", ")));
        }
    }

    fn map(&mut self, key: &str, entries: &LabelMap) {
        if !entries.is_empty() {
            self.0.extend([key, ":\n"]);
            entries.iter().for_each(|(name, value)| self.text(&format!("  {}", quoted(name)), value));
        }
    }

    fn documents(&mut self, key: &str, documents: impl ExactSizeIterator<Item = String>) {
        self.0.extend([key, if documents.len() == 0 { ": []\n" } else { ":\n" }]);
        for document in documents {
            for (at, line) in document.lines().enumerate() {
                self.0.extend([if at == 0 { "  - " } else { "    " }, line, "\n"]);
            }
        }
    }
}
