//! The undisturbed evaluator. It shares only the times of the schedule with the real one.

use std::collections::BTreeMap;

use millpond_core::rules::schedule::Schedule;

use crate::case::AlertKnobs;
use crate::generator::SimRng;
use crate::workload::MILLISECOND;

/// The values of the label `series`. Each is a stream, so they are spread over the shards.
pub(super) const SERIES: [&str; 4] = ["a", "b", "c", "d"];
/// The range of the rules' queries.
pub(super) const WINDOW_MS: i64 = 1_500;
/// The number of records in the range above which a series alerts.
pub(super) const THRESHOLD: usize = 1;

/// The timestamps of each series' records.
pub(super) type SeriesRecords = BTreeMap<&'static str, Vec<i64>>;

/// Generates bursts and gaps that are both shorter and longer than `for` and `keep_firing_for`.
pub(super) fn generate_records(rng: &mut SimRng, start: i64, span_ms: u64) -> SeriesRecords {
    let mut timestamps = || {
        let (mut all, mut at_ms) = (Vec::new(), rng.below(4_000));
        while at_ms < span_ms {
            let burst_end_ms = span_ms.min(at_ms + rng.between(500, 9_000));
            while at_ms < burst_end_ms {
                all.push(start + at_ms.cast_signed() * MILLISECOND);
                at_ms += rng.between(200, 700);
            }
            at_ms += rng.between(500, 5_000);
        }
        all
    };
    SERIES.into_iter().map(|series| (series, timestamps())).collect()
}

/// A time during which a series fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Episode {
    pub(super) fired_at: i64,
    pub(super) resolved_at: i64,
}

/// What the alerting rule and the recording rule must produce. Every alert ends, because the records do.
#[derive(Debug, Default)]
pub(super) struct Reference {
    /// The time, series and name of each transition.
    pub(super) transitions: Vec<(i64, String, String)>,
    pub(super) episodes: BTreeMap<&'static str, Vec<Episode>>,
    /// The timestamp and line of each recorded sample.
    pub(super) samples: Vec<(i64, String)>,
}

impl Reference {
    /// Evaluates the rules at every time of the schedule after `since`.
    pub(super) fn new(knobs: &AlertKnobs, records: &SeriesRecords, schedule: Schedule, since: i64) -> Self {
        let [pending_for, keep_firing_for, offset] =
            [knobs.for_ms, knobs.keep_firing_for_ms, knobs.query_offset_ms].map(|ms| ms.cast_signed() * MILLISECOND);
        let (mut reference, window) = (Self::default(), WINDOW_MS * MILLISECOND);
        for (&series, timestamps) in records {
            let (mut active_at, mut fired_at, mut absent_since) = (None, None, None);
            let mut at = schedule.after(since);
            while active_at.is_some() || timestamps.last().is_some_and(|last| at - offset - window < *last) {
                let count = timestamps.iter().filter(|time| (0..window).contains(&(at - offset - **time))).count();
                if count > 0 {
                    reference.samples.push((at - offset, format!("level{{series=\"{series}\"}} {count}")));
                }
                let mut change = None;
                if count > THRESHOLD {
                    absent_since = None;
                    change = active_at.is_none().then_some("pending");
                    if at - *active_at.get_or_insert(at) >= pending_for && fired_at.is_none() {
                        (fired_at, change) = (Some(at), Some("firing"));
                    }
                } else if let Some(fired) = fired_at {
                    if at - *absent_since.get_or_insert(at) >= keep_firing_for {
                        (active_at, fired_at, change) = (None, None, Some("resolved"));
                        let episode = Episode { fired_at: fired, resolved_at: at };
                        reference.episodes.entry(series).or_default().push(episode);
                    }
                } else if active_at.take().is_some() {
                    change = Some("cancelled");
                }
                reference.transitions.extend(change.map(|change| (at, series.to_owned(), change.to_owned())));
                at += schedule.interval;
            }
        }
        reference
    }

    /// Returns the firing and resolved changes of a series in order, each as the start and the end that a receiver is told.
    pub(super) fn changes(&self, series: &str) -> Vec<(i64, Option<i64>)> {
        let both = |episode: &Episode| [(episode.fired_at, None), (episode.fired_at, Some(episode.resolved_at))];
        self.episodes.get(series).into_iter().flatten().flat_map(both).collect()
    }
}
