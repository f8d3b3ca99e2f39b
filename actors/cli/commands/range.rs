//! The time range arguments of queries: `--since`, `--from` and `--to`.

use std::time::Duration;

use clap::Args;
use clap::error::ErrorKind;
use millpond_actors::timestamp;

use super::now;

/// A time range.
#[derive(Args, Clone, Debug)]
pub(crate) struct RangeArgs {
    /// Length of the time range, counted back from --to: 90s, 15m, 1h30m, 2d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = timestamp::parse_duration)]
    since: Duration,
    /// Start of the range, instead of --since: RFC 3339, Unix time in s, ms, us or ns, `now`, or a duration ago such as 15m
    #[arg(long, value_name = "TIME", value_parser = time_argument, conflicts_with = "since")]
    from: Option<i64>,
    /// End of the range, in the same formats as --from; defaults to now
    #[arg(long, value_name = "TIME", value_parser = time_argument)]
    to: Option<i64>,
}

impl RangeArgs {
    /// Returns the start and end in nanoseconds since the Unix epoch. The end is exclusive, so it defaults to one nanosecond after now.
    ///
    /// Fails if the range ends before it starts.
    pub(crate) fn bounds(&self) -> Result<(i64, i64), clap::Error> {
        let to = self.to.unwrap_or_else(|| now() + 1);
        let since = i64::try_from(self.since.as_nanos()).unwrap_or(i64::MAX);
        let from = self.from.unwrap_or_else(|| to.saturating_sub(since));
        if from <= to {
            return Ok((from, to));
        }
        let (from, to) = (timestamp::format(from), timestamp::format(to));
        let what = format!("the range ends at {to}, before it starts at {from}\n");
        Err(clap::Error::raw(ErrorKind::ValueValidation, what))
    }
}

/// Parses an absolute or relative time argument.
fn time_argument(text: &str) -> Result<i64, String> {
    parse_time(text, now()).ok_or_else(|| {
        format!(
            "`{text}` is not a valid time; use RFC 3339 such as 2026-11-21T08:00:00Z, Unix time in s, ms, us or ns, now, or \
             15m for fifteen minutes ago"
        )
    })
}

fn parse_time(text: &str, now: i64) -> Option<i64> {
    let ago = |text| Some(now.saturating_sub(i64::try_from(timestamp::parse_duration(text).ok()?.as_nanos()).ok()?));
    match text.strip_prefix("now") {
        Some("") => Some(now),
        Some(rest) => ago(rest.strip_prefix('-')?),
        None => timestamp::parse(text).or_else(|| ago(text)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_date_a_number_now_or_a_duration_ago() {
        let now = 1_700_000_000_000_000_000;
        let second = 1_000_000_000;
        for (text, expected) in [
            ("now", Some(now)),
            ("15m", Some(now - 900 * second)),
            ("2d", Some(now - 172_800 * second)),
            ("now-1h30m", Some(now - 5_400 * second)),
            ("2023-11-14T22:13:20Z", Some(now)),
            ("1700000000", Some(now)),
            ("1700000000000", Some(now)),
            ("1700000000000000", Some(now)),
            ("1w", Some(now - 604_800 * second)),
            ("nowhere", None),
            ("now-", None),
            ("now+1h", None),
            ("-15m", None),
            ("yesterday", None),
        ] {
            assert_eq!(parse_time(text, now), expected, "{text}");
        }
        assert!(time_argument("soon").unwrap_err().contains("`soon` is not a valid time"));
    }

    #[test]
    fn since_counts_back_from_the_end_of_the_range() {
        let range = |from, to| RangeArgs { since: Duration::from_secs(60), from, to };
        assert_eq!(range(None, Some(100_000_000_000)).bounds().unwrap(), (40_000_000_000, 100_000_000_000));
        assert_eq!(range(Some(7), Some(9)).bounds().unwrap(), (7, 9));
        assert!(range(Some(9), Some(7)).bounds().unwrap_err().to_string().contains("before it starts"));
        let (from, to) = range(None, None).bounds().unwrap();
        assert_eq!(to - from, 60_000_000_000);
    }
}
