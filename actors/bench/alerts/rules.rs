//! The rules of the alerts benchmark. No two have the same query, so that none can reuse another's result.

use std::collections::BTreeMap;
use std::time::Duration;

use millpond_core::rules::spec::{GroupSpec, RuleSpec};

const WINDOWS: [&str; 5] = ["1m", "5m", "10m", "15m", "1h"];
/// The number of kinds of metric rules, which is also the size of a group.
const KINDS: usize = 10;
/// One rule in this many fires if its query has a result. It is a prime, so that these are of all kinds and services.
const FIRING_EVERY: usize = 19;
/// The field that identifies the record of one latency measurement.
pub(super) const PROBE_FIELD: &str = "probe";
pub(super) const PROBE_STREAM: &str = r#"{service="probe"}"#;
pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// For each family of generated services: a text in its lines, a parser, and a number that the parser extracts.
const FORMATS: [(&str, &str, &str, &str); 7] = [
    ("gateway", "GET /cart", r#"| pattern `<_> "<method> <path> <_>" <code> <size> <_>`"#, "size"),
    ("nginx-json", "/api/", "| json", "body_bytes_sent"),
    ("checkout", "payment provider", "|= `order placed` | json", "cents"),
    ("database", "FROM orders", r"| regexp `rows=(?P<rows>\d+)`", "rows"),
    ("auth", "Accepted publickey", "| pattern `<_> port <port> <_>`", "port"),
    ("queue", "group=billing", "| logfmt", "lag"),
    ("storage", "Received block", "| pattern `<_> of size <size> <_>`", "size"),
];
const OTHER_FORMAT: (&str, &str, &str, &str) = ("", "job", r"| regexp `(?P<number>\d+)`", "number");

fn format_of(service: &str) -> (&'static str, &'static str, &'static str) {
    let (_, text, parser, number) =
        FORMATS.into_iter().find(|(family, ..)| service.starts_with(family)).unwrap_or(OTHER_FORMAT);
    (text, parser, number)
}

/// Selects a service. Each further `variant` leaves out another host.
fn streams(service: &str, variant: usize) -> String {
    if variant == 0 {
        format!("{{service={service:?}}}")
    } else {
        format!("{{service={service:?}, host!={:?}}}", format!("{service}-{}", variant - 1))
    }
}

fn metric_query(service: &str, kind: usize, window: &str, variant: usize) -> String {
    let (logs, (text, parser, number)) = (streams(service, variant), format_of(service));
    let unwrapped = format!(r#"{logs} {parser} | {number}!="" | unwrap {number} | __error__="" [{window}]"#);
    match kind {
        0 => format!(r#"sum(count_over_time({logs} | level="error" [{window}]))"#),
        1 => format!("sum by (host) (rate({logs} [{window}]))"),
        2 => format!("sum(bytes_over_time({logs} [{window}]))"),
        3 => format!("absent_over_time({logs} [{window}])"),
        4 => format!(r#"sum(rate({logs} | level=~"warn|error" [{window}])) / sum(rate({logs} [{window}]))"#),
        5 => format!("sum by (host) (count_over_time({logs} |= `{text}` != `healthz` [{window}]))"),
        6 => format!("sum(count_over_time({logs} |~ `(?i)timeout|refused|panic` [{window}]))"),
        7 => format!(r#"sum(count_over_time({logs} {parser} | {number} > 2000 | __error__="" [{window}]))"#),
        8 => format!("avg_over_time({unwrapped}) by (host)"),
        _ => format!("quantile_over_time(0.99, {unwrapped}) by (service)"),
    }
}

fn alerting_rule(name: String, query: String) -> RuleSpec {
    let labels = [("severity".to_owned(), "warning".to_owned())].into();
    let annotations = [("summary".to_owned(), "{{ $labels }} is at {{ $value | humanize }}".to_owned())].into();
    RuleSpec { name, query, labels, annotations, ..RuleSpec::default() }
}

/// Puts each rule in the group that is named with it.
fn grouped(rules: impl Iterator<Item = (String, RuleSpec)>) -> Vec<GroupSpec> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    rules.for_each(|(group, rule)| groups.entry(group).or_default().push(rule));
    groups.into_iter().map(|(name, rules)| GroupSpec { name, rules, ..GroupSpec::default() }).collect()
}

/// Returns `count` rules that go through all combinations of a service, a kind and a window.
pub(super) fn metric_groups(services: &[&str], count: usize) -> Vec<GroupSpec> {
    grouped((0..count).map(|at| {
        let (kind, service, round) = (at % KINDS, at / KINDS % services.len(), at / KINDS / services.len());
        let (window, service) = (WINDOWS[(kind + service + round) % WINDOWS.len()], services[service]);
        let query = metric_query(service, kind, window, round / WINDOWS.len());
        let threshold = if at.is_multiple_of(FIRING_EVERY) { 0 } else { u64::from(u32::MAX) };
        (format!("{service}/{round}"), alerting_rule(format!("Metric{at}"), format!("{query} > {threshold}")))
    }))
}

/// Returns `count` match rules. Most wait for a line that never comes, and one in five of those searches all services.
pub(super) fn match_groups(services: &[&str], count: usize) -> Vec<GroupSpec> {
    grouped((0..count).map(|at| {
        let (service, round) = (services[at % services.len()], at / services.len());
        let (logs, (text, parser, number)) = (streams(service, round), format_of(service));
        let kind = (!at.is_multiple_of(FIRING_EVERY)).then_some((at + round) % 5);
        let query = match kind {
            None => format!("{logs} |= `{text}`"),
            Some(0) => format!("{logs} |= `OutOfMemoryError`"),
            Some(1) => format!("{logs} |~ `(?i)panic|segfault|deadlock`"),
            Some(2) => format!(r#"{logs} | level="fatal""#),
            Some(3) => format!(r#"{logs} {parser} | {number} < 0 | __error__="""#),
            Some(_) => format!("corrupted volume{at}"),
        };
        let (is_search, by) = (kind == Some(4), Some(vec!["service".to_owned()]));
        (service.to_owned(), RuleSpec { is_search, by, ..alerting_rule(format!("Match{at}"), query) })
    }))
}

/// Returns the group whose notifications are timed.
pub(super) fn probe_group() -> GroupSpec {
    let rule = alerting_rule("Probe".to_owned(), format!("{PROBE_STREAM} |= `panic`"));
    let rules = vec![RuleSpec { by: Some(vec![PROBE_FIELD.to_owned()]), ..rule }];
    GroupSpec { name: "probe".to_owned(), interval: PROBE_INTERVAL, rules, ..GroupSpec::default() }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use millpond_core::rules::file::parse_group;

    use super::*;

    #[test]
    fn the_rules_are_valid_and_differ_in_more_than_their_thresholds() {
        let services: Vec<_> = FORMATS.iter().map(|(family, ..)| *family).chain(["other"]).collect();
        let groups = [metric_groups(&services, 480), match_groups(&services, 40), vec![probe_group()]].concat();
        for group in &groups {
            assert_eq!(&parse_group(&group.to_yaml()).unwrap(), group);
        }
        let queries = groups.iter().flat_map(|group| &group.rules).map(|rule| rule.query.as_str());
        let distinct: BTreeSet<_> =
            queries.map(|query| query.rsplit_once(" > ").map_or(query, |(query, _)| query)).collect();
        assert_eq!(distinct.len(), 521);
    }
}
