//! The request bodies for Alertmanager, webhooks and Slack.
//!
//! Log text appears only inside JSON strings. Slack interprets those too, so it gets all labels, annotations and lines escaped and inside
//! code blocks, where they can neither mention anyone nor form links.

use std::fmt::Write as _;

use millpond_base::access::SINGLE_TENANT;
use millpond_base::label::Labels;
use millpond_base::limits;
use millpond_base::time::{nanos, to_rfc3339};
use serde_json::{Value, json};

use crate::alerts::{Alert, fingerprint};
use crate::body::BodyTemplate;
use crate::message::{AlertStatus, ReceiverKind};
use crate::rule::{ALERT_NAME_LABEL, External, Rule, RuleIdentity};
use crate::silence::AlertmanagerSilence;
use crate::{LabelMap, shortened};

/// The label that keeps the alerts of different tenants apart at a shared receiver. A rule cannot set it.
pub const TENANT_LABEL: &str = "millpond_tenant";
/// The label that makes a further notification of a match rule a new alert for Alertmanager, which would otherwise ignore it.
pub const BATCH_LABEL: &str = "millpond_batch";
/// The label that keeps Alertmanager from taking a match for the alert of a metric rule with the same name.
const MATCH_LABEL: &str = "millpond_match";
/// The size from which a Slack message gets no further alert. Escaping can make one alert 20,000 bytes, and Slack cuts a message at 40,000.
const SLACK_FULL_BYTES: usize = 10_000;
/// The size of an alert's annotations, and that of its text in a chat, in the shortest form.
const SHORTEST_BYTES: usize = 400;
const LINES: &str = "lines";
const OMITTED: &str = "annotations_omitted";
const LINK: &str = "link";
/// Go's zero time, which Prometheus and Alertmanager use for a time that is not set.
pub const NO_TIME: &str = "0001-01-01T00:00:00Z";

/// The sample lines of an alert.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SampleLines {
    /// Timestamps and lines, oldest first.
    Found(Vec<(i64, String)>),
    /// They could not be read, for this reason.
    Unavailable(String),
}

/// How much a request says. A receiver that has refused one form gets the next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Form {
    #[default]
    Full,
    /// Without sample lines.
    Short,
    /// Also with little of the annotations, and with one alert unless it is for Alertmanager. So a larger incident is not refused.
    Shortest,
}

impl Form {
    pub fn shorter(self) -> Option<Self> {
        match self {
            Self::Full => Some(Self::Short),
            Self::Short => Some(Self::Shortest),
            Self::Shortest => None,
        }
    }
}

/// An alert as receivers see it.
#[derive(Clone, Debug)]
pub struct ExpandedAlert {
    labels: LabelMap,
    annotations: LabelMap,
    link: String,
    status: AlertStatus,
    starts_at: i64,
    value: f64,
    is_match: bool,
    /// Whether Alertmanager may still have an alert with the same labels.
    needs_batch: bool,
}

/// Formats the requests of one rule.
#[derive(Clone, Copy, Debug)]
pub struct Payload<'a> {
    pub identity: &'a RuleIdentity,
    /// See [`RuleState::key`](crate::state::RuleState::key).
    pub key: &'a str,
    /// `None` if the rule was deleted.
    pub rule: Option<&'a Rule>,
    pub external: &'a External,
    pub receiver: &'a str,
    /// The number of alerts in the request.
    pub alerts: usize,
    pub now: i64,
    pub form: Form,
}

/// Adds the operator's labels and that of the tenant.
pub(crate) fn with_external_labels(own: &LabelMap, tenant: &str, external: &External) -> LabelMap {
    let mut labels: LabelMap = external.labels.clone().into_iter().chain(own.clone()).collect();
    labels.remove(TENANT_LABEL);
    labels.extend((tenant != SINGLE_TENANT).then(|| (TENANT_LABEL.to_owned(), tenant.to_owned())));
    labels
}

/// Renders a template for made-up alerts, so that its mistakes show before the first real one.
pub(crate) fn try_examples(template: &BodyTemplate) -> Result<(), String> {
    let [id, tenant, namespace, group, name] = ["example"; 5].map(str::to_owned);
    let (selector, receivers, silence, is_recording) = Default::default();
    let identity = &RuleIdentity { id, tenant, namespace, group, name, selector, receivers, silence, is_recording };
    let external = &External::default();
    let (key, receiver, form) = ("example", "example", Form::Full);
    let payload = Payload { identity, key, rule: None, external, receiver, alerts: 1, now: 0, form };
    let lines = SampleLines::Found(vec![(0, "a line".to_owned())]);
    let [firing, resolved] = [AlertStatus::New, AlertStatus::Resolved { at: 0 }]
        .map(|status| payload.expand(&payload.blank(), status, &lines));
    let alerts = [firing.clone(), firing, resolved.clone(), resolved];
    [("a firing alert", &alerts[..1]), ("a resolved alert", &alerts[3..]), ("several alerts", &alerts)]
        .into_iter()
        .try_for_each(|(what, alerts)| {
            payload.templated(template, alerts).map(drop).map_err(|why| format!("for {what}, {why}"))
        })
}

fn time(nanos: i64) -> String {
    to_rfc3339(nanos).to_string()
}

/// Cuts the longest annotations until all have at most `bytes` in JSON. If they are too many for that, the last ones are left out
/// and counted, except for the link and the summary.
fn fit(annotations: &mut LabelMap, bytes: usize) {
    const VALUE_BYTES_MIN: usize = 64;
    let (mut longest, mut omitted) = (bytes, 0);
    while json!(annotations).to_string().len() > bytes {
        if longest < VALUE_BYTES_MIN {
            let mut others = annotations.keys().filter(|name| ![LINK, OMITTED, "summary"].contains(&name.as_str()));
            let Some(last) = others.next_back().cloned() else { return };
            annotations.remove(&last);
            omitted += 1;
            annotations.insert(OMITTED.to_owned(), omitted.to_string());
            continue;
        }
        let values = annotations.iter_mut().filter(|(name, value)| *name != LINK || value.len() > bytes * 3 / 4);
        values.for_each(|(_, value)| *value = shortened(value, longest));
        longest /= 2;
    }
}

fn capitalized(object: Value) -> Value {
    let Value::Object(members) = object else { return object };
    members.into_iter().map(|(name, value)| (name[..1].to_uppercase() + &name[1..], value)).collect()
}

/// Returns the alert that stands for the whole rule. It is resolved only if all are.
fn leading(alerts: &[ExpandedAlert]) -> Option<&ExpandedAlert> {
    alerts.iter().find(|alert| alert.resolved_at().is_none()).or(alerts.first())
}

impl ExpandedAlert {
    fn title(&self) -> String {
        match self.status {
            AlertStatus::New if self.is_match => format!("MATCHED {}", self.value),
            AlertStatus::New => "FIRING".to_owned(),
            AlertStatus::Unchanged => "STILL FIRING".to_owned(),
            AlertStatus::Resolved { .. } => "RESOLVED".to_owned(),
            AlertStatus::Missed { .. } => "FIRED AND RESOLVED".to_owned(),
        }
    }

    fn resolved_at(&self) -> Option<i64> {
        match self.status {
            AlertStatus::New | AlertStatus::Unchanged => None,
            AlertStatus::Resolved { at } | AlertStatus::Missed { resolved_at: at } => Some(at),
        }
    }
}

impl Payload<'_> {
    /// Adds the external labels, the annotations, the lines and the link to an alert.
    pub fn expand(&self, alert: &Alert, status: AlertStatus, lines: &SampleLines) -> ExpandedAlert {
        let labels = with_external_labels(&alert.labels, &self.identity.tenant, self.external);
        let (texts, block) = match lines {
            _ if self.form > Form::Full => (Vec::new(), String::new()),
            SampleLines::Found(lines) => {
                let texts: Vec<_> =
                    lines.iter().map(|(_, line)| shortened(line, limits::ALERT_LINE_BYTES_MAX)).collect();
                let dated = lines.iter().zip(&texts).map(|((at, _), text)| format!("{} {text}", to_rfc3339(*at)));
                let block = dated.collect::<Vec<_>>().join("\n");
                (texts, block)
            }
            SampleLines::Unavailable(why) => (Vec::new(), format!("(no sample lines: {why})")),
        };
        let share = limits::NOTIFICATION_ANNOTATIONS_BYTES_MAX / self.alerts.max(1);
        let share = match self.form {
            Form::Full => share.max(limits::ALERT_ANNOTATIONS_BYTES_MIN),
            Form::Short => limits::ALERT_ANNOTATIONS_BYTES_MIN,
            Form::Shortest => SHORTEST_BYTES,
        };
        let query = self.rule.map(|rule| rule.link(alert)).filter(|query| query.len() <= share / 2);
        let link = format!("{}/{}", self.external.url, query.as_deref().unwrap_or("?view=alerts"));
        let mut annotations = LabelMap::from([(LINK.to_owned(), link.clone())]);
        annotations.extend((!block.is_empty()).then(|| (LINES.to_owned(), block)));
        annotations.extend(alert.matched.as_ref().map(|matched| ("records".to_owned(), matched.count.to_string())));
        annotations.extend(self.rule.into_iter().flat_map(|rule| rule.annotations(alert, &texts, self.external)));
        fit(&mut annotations, share);
        let starts_at = alert.fired_at.unwrap_or(alert.active_at);
        ExpandedAlert {
            labels,
            annotations,
            link,
            status,
            starts_at,
            value: alert.value,
            is_match: alert.matched.is_some(),
            needs_batch: alert.matched.as_ref().is_some_and(|matched| !matched.is_after_quiet),
        }
    }

    /// Returns the JSON body of a request. `alerts` must not be empty. `silences` are those of Alertmanager.
    pub fn body(&self, kind: ReceiverKind, alerts: &[ExpandedAlert], silences: &[AlertmanagerSilence]) -> Vec<u8> {
        let body = match kind {
            ReceiverKind::Alertmanager => alerts.iter().map(|alert| self.alertmanager(alert, silences)).collect(),
            ReceiverKind::Webhook => self.webhook(alerts),
            ReceiverKind::Slack => json!({ "text": self.slack(alerts), "unfurl_links": false }),
            ReceiverKind::RemoteWrite => unreachable!("such a receiver is not among those that rules can notify"),
        };
        body.to_string().into_bytes()
    }

    /// Renders a template with the webhook's document, whose members begin with a capital as in Alertmanager's templates.
    pub fn templated(&self, template: &BodyTemplate, alerts: &[ExpandedAlert]) -> Result<Vec<u8>, String> {
        let mut document = capitalized(self.webhook(alerts));
        document["Alerts"].as_array_mut().into_iter().flatten().for_each(|alert| *alert = capitalized(alert.take()));
        let (shown, mut text) = (self.shown(alerts), String::new());
        for alert in &alerts[..shown] {
            text.extend(["[", &alert.title(), "] ", self.details(alert).trim(), "\n\n"]);
        }
        text.extend((alerts.len() > shown).then(|| format!("and {} more", alerts.len() - shown)));
        let title = leading(alerts).map(ExpandedAlert::title).unwrap_or_default();
        document["Title"] = format!("[{title}] {}", self.identity.name).into();
        document["Text"] = text.trim_end().into();
        document["Link"] = if let [alert] = alerts { self.short_link(alert) } else { self.overview() }.into();
        template.render(document)
    }

    /// Returns the alert that takes the place of those for which a template has failed, so that the receiver is still notified.
    pub fn stand_in(&self, alerts: &[ExpandedAlert], why: &str) -> ExpandedAlert {
        let (status, starts_at) = leading(alerts).map_or((AlertStatus::New, self.now), |it| (it.status, it.starts_at));
        let count = alerts.len();
        let summary = format!("The receiver's template failed for this notification (alerts: {count}): {why}");
        let annotations = LabelMap::from([("summary".to_owned(), summary), (LINK.to_owned(), self.overview())]);
        let blank = Payload { rule: None, ..*self }.expand(&self.blank(), status, &SampleLines::Found(Vec::new()));
        ExpandedAlert { annotations, starts_at, ..blank }
    }

    fn blank(&self) -> Alert {
        Alert { labels: [(ALERT_NAME_LABEL.to_owned(), self.identity.name.clone())].into(), ..Alert::default() }
    }

    fn alertmanager(&self, alert: &ExpandedAlert, silences: &[AlertmanagerSilence]) -> Value {
        let mut labels = alert.labels.clone();
        labels.extend(alert.is_match.then(|| (MATCH_LABEL.to_owned(), "true".to_owned())));
        // A silence that was made from an earlier match has the label of that one.
        let silenced = silences.iter().find_map(|silence| silence.batch_for(&labels)).filter(|_| alert.is_match);
        let batch = silenced.map(str::to_owned).or_else(|| alert.needs_batch.then(|| time(alert.starts_at)));
        labels.extend(batch.map(|batch| (BATCH_LABEL.to_owned(), batch)));
        let interval = self.rule.map_or(0, |rule| rule.schedule.interval).max(nanos(limits::ALERT_RESEND_EVERY));
        let now = self.now.max(alert.starts_at);
        let ends_at = match alert.status {
            AlertStatus::Resolved { at } => at,
            AlertStatus::New | AlertStatus::Unchanged if !alert.is_match => now.saturating_add(4 * interval),
            // Alertmanager notifies nobody of an alert that has already ended.
            AlertStatus::New | AlertStatus::Unchanged | AlertStatus::Missed { .. } => {
                now.saturating_add(nanos(limits::ALERT_HOLD))
            }
        };
        json!({
            "labels": labels,
            "annotations": alert.annotations,
            "startsAt": time(alert.starts_at),
            "endsAt": time(ends_at.max(alert.starts_at)),
            "generatorURL": alert.link,
        })
    }

    fn webhook(&self, alerts: &[ExpandedAlert]) -> Value {
        let status = |is_firing| if is_firing { "firing" } else { "resolved" };
        let common = |of: fn(&ExpandedAlert) -> &LabelMap| {
            let mut common = alerts.first().map(of).cloned().unwrap_or_default();
            common.retain(|name, value| alerts.iter().all(|alert| of(alert).get(name) == Some(value)));
            common
        };
        let group = LabelMap::from([(ALERT_NAME_LABEL.to_owned(), self.identity.name.clone())]);
        let entry = |alert: &ExpandedAlert| {
            json!({
                "status": status(alert.resolved_at().is_none()),
                "labels": alert.labels,
                "annotations": alert.annotations,
                "startsAt": time(alert.starts_at),
                "endsAt": alert.resolved_at().map_or_else(|| NO_TIME.to_owned(), time),
                "generatorURL": alert.link,
                "fingerprint": format!("{:016x}", fingerprint(&alert.labels)),
            })
        };
        let listed = if self.form == Form::Shortest { alerts.len().min(1) } else { alerts.len() };
        json!({
            "version": "4",
            "status": status(alerts.iter().any(|alert| alert.resolved_at().is_none())),
            "receiver": self.receiver,
            "groupKey": format!("{}:{}", self.key, Labels::new(group.clone())),
            "groupLabels": group,
            "commonLabels": common(|alert| &alert.labels),
            "commonAnnotations": common(|alert| &alert.annotations),
            "externalURL": self.external.url,
            "truncatedAlerts": alerts.len() - listed,
            "alerts": alerts[..listed].iter().map(entry).collect::<Vec<_>>(),
        })
    }

    /// Returns the number of alerts that a chat's message describes at most.
    fn shown(&self, alerts: &[ExpandedAlert]) -> usize {
        let changed = alerts.iter().filter(|alert| alert.status != AlertStatus::Unchanged).count();
        let max = if self.form == Form::Shortest { 1 } else { limits::SLACK_ALERTS_MAX };
        if changed == 0 { alerts.len() } else { changed }.min(max)
    }

    fn overview(&self) -> String {
        format!("{}/?view=alerts", self.external.url)
    }

    fn short_link(&self, alert: &ExpandedAlert) -> String {
        if alert.link.len() <= SLACK_FULL_BYTES / 2 { alert.link.clone() } else { self.overview() }
    }

    /// Returns the labels, annotations and lines of an alert as plain text.
    fn details(&self, alert: &ExpandedAlert) -> String {
        let mut labels = alert.labels.clone();
        labels.retain(|name, value| name != ALERT_NAME_LABEL || *value != self.identity.name);
        let is_own = |(name, value): &(&String, &String)| *name != LINES && **value != alert.link;
        let own = alert.annotations.iter().filter(is_own).map(|(name, value)| format!("{name}: {value}"));
        let details = (!labels.is_empty()).then(|| Labels::new(labels).to_string()).into_iter().chain(own);
        let max = if self.form == Form::Shortest { SHORTEST_BYTES } else { limits::SLACK_TEXT_BYTES_MAX };
        let mut block = shortened(&details.collect::<Vec<_>>().join("\n"), max);
        if let Some(lines) = alert.annotations.get(LINES) {
            block.extend(["\n\n", &shortened(lines, 2 * max)]);
        }
        block
    }

    fn slack(&self, alerts: &[ExpandedAlert]) -> String {
        let (mut text, mut shown) = (String::new(), 0);
        for alert in &alerts[..self.shown(alerts)] {
            if text.len() > SLACK_FULL_BYTES {
                break;
            }
            shown += 1;
            let (title, block, link) = (alert.title(), self.details(alert), &self.short_link(alert));
            let (name, link) = (slack_text(&self.identity.name).replace('@', "@\u{200b}"), slack_text(link));
            writeln!(text, "*[{title}] {name}* <{link}|Open in Millpond>").expect("writing to a String cannot fail");
            if !block.trim().is_empty() {
                text.extend(["```\n", &slack_text(block.trim()), "\n```\n"]);
            }
        }
        if alerts.len() > shown {
            let firing = alerts[shown..].iter().filter(|alert| alert.resolved_at().is_none()).count();
            let (rest, url) = (alerts.len() - shown, slack_text(&self.external.url));
            write!(text, "and <{url}/?view=alerts|{rest} more>, of which {firing} firing")
                .expect("writing to a String cannot fail");
        }
        text
    }
}

/// Escapes Slack's special characters, shows control characters as symbols, and keeps backticks from ending a code block.
fn slack_text(text: &str) -> String {
    let symbol = |c: char| char::from_u32(0x2400 + u32::from(c)).filter(|_| c < ' ' && !matches!(c, '\n' | '\t'));
    let text: String = text.chars().map(|c| symbol(c).unwrap_or(c)).collect();
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('`', "`\u{200b}")
}
