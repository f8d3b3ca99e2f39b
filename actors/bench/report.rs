//! A benchmark's results, with the hardware and data set, formatted as text or JSON.

use std::fmt::Write as _;
use std::fs;
use std::time::Duration;

use serde::Serialize;

/// The results of one benchmark.
#[derive(Debug, Serialize)]
pub(super) struct BenchReport {
    bench: String,
    machine: String,
    data: String,
    figures: Vec<BenchMeasurement>,
    /// Remarks printed below the measurements.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    /// Descriptions of incorrect query results.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    wrong: Vec<String>,
    /// The number of measurements that could not be taken. Each counts as a missed target.
    #[serde(skip)]
    failures: usize,
}

/// One named value in a benchmark report, with its unit and any targets.
#[derive(Debug, Serialize)]
pub(super) struct BenchMeasurement {
    name: String,
    value: f64,
    unit: String,
    /// The value divided by its baseline, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    ratio: Option<f64>,
    /// The highest value that meets the performance target, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    at_most: Option<f64>,
    /// The lowest value that meets the performance target, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    at_least: Option<f64>,
}

impl BenchMeasurement {
    /// Records the ratio of this measurement to `baseline`.
    pub(super) fn relative_to(&mut self, baseline: f64) -> &mut Self {
        self.ratio = (baseline > 0.0).then(|| self.value / baseline);
        self
    }

    /// Sets the highest value that meets the performance target.
    pub(super) fn at_most(&mut self, most: f64) -> &mut Self {
        self.at_most = Some(most);
        self
    }

    /// Sets the lowest value that meets the performance target.
    pub(super) fn at_least(&mut self, least: f64) -> &mut Self {
        self.at_least = Some(least);
        self
    }

    fn has_target(&self) -> bool {
        self.at_most.is_some() || self.at_least.is_some()
    }

    /// Returns true if the value misses a target.
    pub(super) fn misses(&self) -> bool {
        self.at_most.is_some_and(|most| self.value > most) || self.at_least.is_some_and(|least| self.value < least)
    }

    /// Formats the PASS or MISS verdict for each target.
    fn verdict(&self) -> String {
        let verdict = if self.misses() { "MISS" } else { "PASS" };
        let bounds = [("most", self.at_most), ("least", self.at_least)].into_iter();
        let with_target = bounds.filter_map(|(word, bound)| Some((word, bound?))).map(|(word, bound)| {
            let times = if self.misses() { format!(", {:.1} x target", self.value / bound) } else { String::new() };
            format!("   {verdict}: at {word} {bound:.2}{times}")
        });
        with_target.collect()
    }
}

impl BenchReport {
    pub(super) fn new(bench: impl Into<String>, data: impl Into<String>) -> Self {
        Self {
            bench: bench.into(),
            machine: host(),
            data: data.into(),
            figures: vec![],
            notes: vec![],
            wrong: vec![],
            failures: 0,
        }
    }

    pub(super) fn figure(&mut self, name: &str, value: f64, unit: &str) -> &mut BenchMeasurement {
        let (name, unit) = (name.to_owned(), unit.to_owned());
        self.figures.push(BenchMeasurement { name, value, unit, ratio: None, at_most: None, at_least: None });
        self.figures.last_mut().expect("a figure was just pushed")
    }

    pub(super) fn figure_over(&mut self, name: &str, value: f64, unit: &str, baseline: f64) -> &mut BenchMeasurement {
        self.figure(name, value, unit).relative_to(baseline)
    }

    pub(super) fn milliseconds(&mut self, name: &str, value: Duration) -> &mut BenchMeasurement {
        self.figure(name, value.as_secs_f64() * 1e3, "ms")
    }

    pub(super) fn note(&mut self, note: String) {
        self.notes.push(note);
    }

    /// Records why a measurement could not be taken.
    pub(super) fn failed(&mut self, why: &str) {
        self.failures += 1;
        self.note(format!("FAILED: {why}"));
    }

    /// Records an incorrect result, which fails the benchmark.
    pub(super) fn wrong(&mut self, what: String) {
        self.wrong.push(what);
    }

    /// Returns true if no result was incorrect.
    pub(super) fn is_correct(&self) -> bool {
        self.wrong.is_empty()
    }

    /// Returns the number of missed targets.
    pub(super) fn misses(&self) -> usize {
        self.figures.iter().filter(|figure| figure.misses()).count() + self.failures
    }

    pub(super) fn json(&self) -> String {
        serde_json::to_string(self).expect("a report contains only numbers and strings")
    }

    pub(super) fn text(&self) -> String {
        let Self { bench, machine: host, data, figures, notes, wrong, failures } = self;
        let mut text = format!("bench    {bench}\nmachine  {host}\ndata     {data}\n\n");
        let width = figures.iter().map(|figure| figure.name.chars().count()).max().unwrap_or(0);
        for figure in figures {
            let BenchMeasurement { name, value, unit, ratio, .. } = figure;
            let ratio = ratio.map_or_else(String::new, |ratio| format!("   {ratio:.2} x baseline"));
            let _ = writeln!(text, "{name:width$}  {value:>12.2} {unit}{ratio}{}", figure.verdict());
        }
        let with_target = figures.iter().filter(|figure| figure.has_target()).count() + failures;
        if with_target > 0 {
            let _ = writeln!(text, "\n{} of {with_target} targets met", with_target - self.misses());
        }
        for note in notes {
            let _ = writeln!(text, "{note}");
        }
        for what in wrong {
            let _ = writeln!(text, "WRONG: {what}");
        }
        text
    }
}

fn host() -> String {
    let field = |file: &str, name: &str| -> Option<String> {
        let text = fs::read_to_string(file).ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.trim_start_matches([' ', '\t', ':']).trim().to_owned())
    };
    let cpu = field("/proc/cpuinfo", "model name").unwrap_or_else(|| std::env::consts::ARCH.to_owned());
    let cores = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    let memory = field("/proc/meminfo", "MemTotal").unwrap_or_default();
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let build = if cfg!(debug_assertions) { ", DEBUG BUILD" } else { "" };
    format!("{cpu}, {cores} cores, {memory}, Linux {}{build}", kernel.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_measurement_is_shown_relative_to_its_baseline() {
        let mut report = BenchReport::new("wal", "nothing");
        report.figure("baseline", 100.0, "MB/s");
        report.figure_over("wal", 95.0, "MB/s", 100.0);
        assert!(report.text().contains("0.95 x baseline"));
        let json: serde_json::Value = serde_json::from_str(&report.json()).unwrap();
        assert_eq!(json["figures"][1]["ratio"], 0.95);
        assert!(json.get("notes").is_none() && !report.text().contains("targets met"));
    }

    #[test]
    fn only_measurements_with_a_target_pass_or_miss() {
        let mut report = BenchReport::new("query", "nothing");
        report.milliseconds("needle", Duration::from_millis(6)).at_most(3.0);
        report.milliseconds("absent", Duration::from_millis(2)).relative_to(4.0).at_most(2.0);
        report.figure("loaded", 9e9, "MB/s");
        let text = report.text();
        assert!(text.contains("6.00 ms   MISS: at most 3.00, 2.0 x target"), "{text}");
        assert!(text.contains("2.00 ms   0.50 x baseline   PASS: at most 2.00"), "{text}");
        assert!(text.contains("1 of 2 targets met"), "{text}");
        assert_eq!((report.misses(), report.is_correct()), (1, true));
        report.figure("decoding", 250.0, "MB/s").at_least(500.0);
        report.figure("searching", 500.0, "MB/s").at_least(500.0);
        let text = report.text();
        assert!(text.contains("250.00 MB/s   MISS: at least 500.00, 0.5 x target"), "{text}");
        assert!(text.contains("2 of 4 targets met"), "{text}");
        report.wrong("needle: 2 records".to_owned());
        assert!(!report.is_correct() && report.text().ends_with("WRONG: needle: 2 records\n"));
    }
}
