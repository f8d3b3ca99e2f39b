//! Tests of the registry, and an assertion for the metric tests of other modules.

use super::*;

/// Asserts that a scrape contains all `lines`. A line that ends with a space matches any value.
#[track_caller]
pub(crate) fn assert_scraped(metrics: &Metrics, lines: &[&str]) {
    let text = metrics.encode().unwrap();
    for line in lines {
        let matches = |scraped: &str| if line.ends_with(' ') { scraped.starts_with(line) } else { scraped == *line };
        assert!(text.lines().any(matches), "{line} is missing in\n{text}");
    }
}

struct VisitMetrics(CounterFamily<1>);

impl MetricSet for VisitMetrics {
    fn register(metrics: &Metrics) -> Self {
        Self(metrics.add("visits", "Visits, by page"))
    }
}

#[test]
fn a_scrape_has_the_process_metrics_and_an_end_marker() {
    let metrics = Metrics::default();
    assert_scraped(&metrics, &["process_threads ", "process_resident_memory_bytes ", "process_cpu_seconds_total "]);
    assert!(metrics.encode().unwrap().ends_with("# EOF\n"));
}

#[test]
fn all_users_of_a_set_share_one_instance() {
    let metrics = Metrics::default();
    for _ in 0..2 {
        metrics.of::<VisitMetrics>().0.get_or_create(&[("page", "home".into())]).inc();
    }
    assert_scraped(&metrics, &["millpond_visits_total{page=\"home\"} 2"]);
}

#[test]
fn a_family_without_samples_is_listed_but_not_scraped() {
    let metrics = Metrics::default();
    metrics.register::<VisitMetrics>();
    let family =
        MetricFamily { name: "millpond_visits".to_owned(), kind: "counter".to_owned(), help: "Visits, by page" };
    assert!(metrics.families().contains(&family));
    assert!(!metrics.encode().unwrap().contains("visits"));
}

#[test]
#[should_panic(expected = "millpond_visits is registered twice")]
fn a_duplicate_name_is_rejected() {
    let metrics = Metrics::default();
    metrics.register::<VisitMetrics>();
    metrics.gauge("visits", "Another metric", || None);
}
