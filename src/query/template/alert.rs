//! The templates in the labels and annotations of alerting rules. They add Prometheus's variables and functions
//! (<https://prometheus.io/docs/prometheus/latest/configuration/template_reference/>) to those of LogQL.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use millpond_base::deletion::Dialect;
use millpond_base::units;

use super::dates::TemplateTime;
use super::error::{TemplateError, TemplateErrorKind};
use super::functions::{FunctionCall, TemplateFunction};
use super::number::general;
use super::parser::{self, TemplateDialect, TemplateTree};
use super::render::Escape;
use super::value::{TemplateValue, of_json};
use super::{TemplateContext, render, strings};

/// The predefined variables, each with the field of `.` that has the same value.
pub(super) const VARIABLES: [(&str, &str); 6] = [
    ("labels", "Labels"),
    ("value", "Value"),
    ("externalLabels", "ExternalLabels"),
    ("externalURL", "ExternalURL"),
    ("lines", "Lines"),
    ("link", "Link"),
];

/// The alert that a template is rendered for.
#[derive(Clone, Copy, Debug)]
pub struct AlertTemplateData<'a> {
    /// The labels of the series.
    pub labels: &'a BTreeMap<String, String>,
    pub value: f64,
    pub external_labels: &'a BTreeMap<String, String>,
    pub external_url: &'a str,
    pub lines: &'a [String],
    pub link: &'a str,
}

/// A compiled template of an alerting rule.
#[derive(Clone, Debug)]
pub struct AlertTemplate(TemplateTree);

impl AlertTemplate {
    pub fn new(text: &str) -> Result<Self, TemplateError> {
        parser::parse(text, TemplateDialect::Alert, Dialect::V1).map(Self)
    }

    /// Returns the number of compiled regular expressions in the template.
    pub fn regex_count(&self) -> usize {
        self.0.regexes
    }

    pub fn render(&self, data: &AlertTemplateData<'_>) -> Result<String, TemplateError> {
        let values = [
            map(data.labels),
            TemplateValue::Float(data.value),
            map(data.external_labels),
            TemplateValue::text(data.external_url),
            TemplateValue::List(Rc::new(data.lines.iter().map(|line| TemplateValue::text(line.as_str())).collect())),
            TemplateValue::text(data.link),
        ];
        let fields = VARIABLES.iter().zip(&values).map(|((_, field), value)| ((*field).to_owned(), value.clone()));
        let root = TemplateValue::Map(Rc::new(fields.collect()));
        let no_record = TemplateContext { line: "", timestamp: 0, lookup: &|_| None, has_bytes: false };
        render::render(&self.0, &no_record, Some([root].into_iter().chain(values).collect()), None)
    }

    /// Renders the template with a JSON document as `.`, and escapes what each action writes.
    pub fn render_document(&self, document: serde_json::Value, escape: Escape) -> Result<String, TemplateError> {
        let no_record = TemplateContext { line: "", timestamp: 0, lookup: &|_| None, has_bytes: false };
        render::render(&self.0, &no_record, Some(vec![of_json(document)]), Some(escape))
    }
}

fn map(labels: &BTreeMap<String, String>) -> TemplateValue<'_> {
    TemplateValue::Map(Rc::new(
        labels.iter().map(|(name, value)| (name.clone(), TemplateValue::text(value.as_str()))).collect(),
    ))
}

type Outcome<'r> = Result<TemplateValue<'r>, TemplateErrorKind>;

const fn unary(name: &'static str, run: for<'c, 'r> fn(&mut FunctionCall<'c, 'r>) -> Outcome<'r>) -> TemplateFunction {
    TemplateFunction { name, min_args: 1, max_args: 1, run }
}

static FUNCTIONS: [TemplateFunction; 13] = [
    unary("humanize", |call| formatted(call, with_si_prefix)),
    unary("humanize1024", |call| formatted(call, with_binary_prefix)),
    unary("humanizeDuration", |call| formatted(call, duration)),
    unary("humanizePercentage", |call| formatted(call, |value| format!("{}%", short(value * 100.0)))),
    unary("humanizeTimestamp", |call| match number(call)? {
        value if value.is_finite() => Ok(TemplateValue::text(time(call)?.to_string())),
        value => Ok(TemplateValue::text(short(value))),
    }),
    unary("toTime", |call| time(call).map(TemplateValue::Time)),
    unary("parseDuration", |call| {
        let duration = units::parse_duration(call.text(0)?).ok_or_else(|| call.invalid_value(0, "duration"))?;
        Ok(TemplateValue::Float(duration.as_secs_f64()))
    }),
    unary("safeHtml", |call| Ok(call.args[0].clone())),
    unary("stripDomain", |call| Ok(TemplateValue::text(without_domain(call.text(0)?)))),
    unary("stripPort", |call| {
        let address = call.text(0)?;
        Ok(TemplateValue::text(split_port(address).map_or(address, |(host, _)| host).to_owned()))
    }),
    unary("toLower", strings::lower),
    unary("toUpper", strings::upper),
    unary("urlQueryEscape", strings::urlencode),
];

pub(super) fn lookup(name: &str) -> Option<&'static TemplateFunction> {
    FUNCTIONS.iter().find(|function| function.name == name)
}

fn number(call: &FunctionCall<'_, '_>) -> Result<f64, TemplateErrorKind> {
    if let TemplateValue::Float(value) = call.args[0] {
        Ok(value)
    } else if let TemplateValue::Int(value) = call.args[0] {
        Ok(value as f64)
    } else {
        call.text(0)?.parse().map_err(|_| call.invalid_value(0, "number"))
    }
}

/// Reads seconds since the Unix epoch, to the millisecond.
fn time(call: &FunctionCall<'_, '_>) -> Result<TemplateTime, TemplateErrorKind> {
    let nanos = number(call)? * 1e9;
    if nanos.abs() < i64::MAX as f64 {
        Ok(TemplateTime::from_nanos(nanos as i64 / 1_000_000 * 1_000_000))
    } else {
        Err(call.invalid_value(0, "time"))
    }
}

fn formatted<'r>(call: &FunctionCall<'_, 'r>, format: fn(f64) -> String) -> Outcome<'r> {
    Ok(TemplateValue::text(format(number(call)?)))
}

fn short(value: f64) -> String {
    general(value, Some(4))
}

/// Applies `step` to `value` while it `needs` another of the `prefixes`.
fn scaled(mut value: f64, prefixes: [&str; 8], needs: fn(f64) -> bool, step: fn(f64) -> f64) -> String {
    let mut prefix = "";
    for next in prefixes {
        if !value.is_normal() || !needs(value.abs()) {
            break;
        }
        (value, prefix) = (step(value), next);
    }
    short(value) + prefix
}

fn with_si_prefix(value: f64) -> String {
    if value.abs() >= 1.0 {
        scaled(value, ["k", "M", "G", "T", "P", "E", "Z", "Y"], |size| size >= 1e3, |value| value / 1e3)
    } else {
        scaled(value, ["m", "u", "n", "p", "f", "a", "z", "y"], |size| size < 1.0, |value| value * 1e3)
    }
}

fn with_binary_prefix(value: f64) -> String {
    scaled(value, ["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"], |size| size >= 1024.0, |value| value / 1024.0)
}

fn duration(seconds: f64) -> String {
    if !seconds.is_finite() {
        return short(seconds);
    }
    if seconds.abs() < 60.0 {
        return with_si_prefix(seconds) + "s";
    }
    let whole = seconds.abs() as u64;
    let parts = [(whole / 86_400, 'd'), (whole / 3_600 % 24, 'h'), (whole / 60 % 60, 'm'), (whole % 60, 's')];
    let parts = parts.iter().skip_while(|(count, _)| *count == 0).map(|(count, unit)| format!("{count}{unit}"));
    format!("{}{}", if seconds < 0.0 { "-" } else { "" }, parts.collect::<Vec<_>>().join(" "))
}

/// Splits `host:port` or `[host]:port`.
fn split_port(address: &str) -> Option<(&str, &str)> {
    let (host, port) = address.rsplit_once(':')?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    Some((bracketed.or((!host.contains(':')).then_some(host))?, port))
}

fn without_domain(address: &str) -> String {
    let (host, port) = split_port(address).unwrap_or((address, ""));
    if host.parse::<IpAddr>().is_ok() {
        return address.to_owned();
    }
    let name = host.split('.').next().unwrap_or(host);
    if port.is_empty() { name.to_owned() } else { format!("{name}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::template::GoTemplate;

    fn render(text: &str, value: f64) -> String {
        let labels = BTreeMap::from([("host".to_owned(), "db.example.com:5432".to_owned())]);
        let lines = ["{{ $value }}".to_owned(), "two".to_owned()];
        let data = AlertTemplateData {
            labels: &labels,
            value,
            external_labels: &labels,
            external_url: "u",
            lines: &lines,
            link: "l",
        };
        AlertTemplate::new(text).unwrap().render(&data).unwrap()
    }

    #[test]
    fn variables_and_functions_expand_as_in_prometheus() {
        for (text, value, expected) in [
            ("{{ $value }} {{ .Value | humanize }}", 1_234_567.0, "1.234567e+06 1.235M"),
            ("{{ humanize $value }} {{ humanize 0 }} {{ humanize1024 \"2048\" }}", 0.012, "12m 0 2ki"),
            ("{{ humanizeDuration $value }} {{ humanizeDuration 0.25 }}", 3_725.0, "1h 2m 5s 250ms"),
            ("{{ humanizePercentage $value }}", 0.123_456, "12.35%"),
            ("{{ humanizeTimestamp $value }}", 1_435_065_584.128, "2015-06-23 13:19:44.128 +0000 UTC"),
            ("[{{ $labels.none }}{{ index .Labels \"none\" }}] {{ externalURL }} {{ $link }}", 0.0, "[] u l"),
            ("{{ stripPort $labels.host }} {{ stripDomain $externalLabels.host }}", 0.0, "db.example.com db:5432"),
            (
                "{{ $labels.host | reReplaceAll \"(.*):.*\" \"$1\" }} {{ match \"^db\" $labels.host }}",
                0.0,
                "db.example.com true",
            ),
            ("{{ range $lines }}<{{ . }}>{{ end }}", 0.0, "<{{ $value }}><two>"),
        ] {
            assert_eq!(render(text, value), expected);
        }
    }

    #[test]
    fn alerts_cannot_run_queries_and_logql_does_not_gain_their_functions() {
        assert!(AlertTemplate::new("{{ query \"up\" }}").unwrap_err().to_string().contains("not available in alerts"));
        assert!(GoTemplate::new("{{ humanize 1 }}").is_err() && GoTemplate::new("{{ $labels }}").is_err());
    }
}
