//! Precomputed row counts per minute, so that queries with whole-minute windows need not decode timestamps.
//!
//! Like a query window, a minute is identified by its end, includes its end and excludes its start. For each stream run, the column holds:
//!
//! ```text
//!   signed varint  the run's first minute, as a delta from the previous run's (from 1970 for the first run)
//!   varints        the row count of each following minute, until all rows of the run are covered;
//!                  a 0 is followed by the number of additional empty minutes
//! ```
//!
//! The column is omitted if it would take more than one byte per [`MIN_ROWS_PER_COUNT_BYTE`] rows. Queries then read the timestamps.

use std::ops::Range;

use super::column::{ColumnByteCursor, MIN_ROWS_PER_COUNT_BYTE, put, zigzag};

/// One minute in nanoseconds.
pub const MINUTE: i64 = 60 * 1_000_000_000;

/// Returns the minute since 1970 that contains `time`, rounding up.
fn minute_of(time: i64) -> i64 {
    time.div_euclid(MINUTE) + i64::from(time.rem_euclid(MINUTE) > 0)
}

/// Encodes each stream's row count per minute. Returns no bytes if the counts would be too large to be worth storing. `runs` holds pairs of
/// stream index and row count. Timestamps must ascend within each stream.
pub(super) fn write(times: &[i64], runs: &[(u32, u32)]) -> Vec<u8> {
    let (mut out, mut rest, mut before) = (Vec::new(), times, 0);
    for (_, rows) in runs {
        let (mut run, behind) = rest.split_at(*rows as usize);
        rest = behind;
        let mut minute = minute_of(run[0]);
        put(&mut out, zigzag(minute - before));
        before = minute;
        while let Some(first) = run.first() {
            let next = minute_of(*first);
            if next > minute {
                put(&mut out, 0);
                put(&mut out, (next - minute - 1).cast_unsigned());
            }
            let Some(end) = next.checked_mul(MINUTE) else { return Vec::new() };
            let rows = run.partition_point(|time| *time <= end);
            put(&mut out, rows as u64);
            run = &run[rows..];
            minute = next + 1;
            if out.len() * MIN_ROWS_PER_COUNT_BYTE > times.len() {
                return Vec::new();
            }
        }
    }
    out
}

/// Decodes per-minute row counts, calling `visit` with the stream index, end time and row count of each non-empty minute. Returns `None` if
/// they do not add up to the streams' row ranges in `runs`.
pub(super) fn read(bytes: &[u8], runs: &[(u32, Range<u32>)], visit: &mut dyn FnMut(u32, i64, u32)) -> Option<()> {
    let (mut reader, mut before) = (ColumnByteCursor(bytes), 0_i64);
    for (stream, run) in runs {
        let mut minute = before.checked_add(reader.signed()?)?;
        before = minute;
        let mut rest = run.len() as u64;
        while rest > 0 {
            match reader.varint()? {
                0 => minute = minute.checked_add_unsigned(reader.varint()?)?.checked_add(1)?,
                rows if rows <= rest => {
                    visit(*stream, minute.checked_mul(MINUTE)?, rows as u32);
                    minute = minute.checked_add(1)?;
                    rest -= rows;
                }
                _ => return None,
            }
        }
    }
    reader.0.is_empty().then_some(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn minute_excludes_its_start_and_includes_its_end(
            runs in prop::collection::vec((0_i64..400, prop::collection::vec((0_i64..4, -2_i64..3), 1..200)), 1..4),
        ) {
            let (mut times, mut counted, mut expected) = (Vec::new(), Vec::new(), std::collections::BTreeMap::new());
            for (stream, (first, steps)) in (0_u32..).zip(&runs) {
                let mut of_run: Vec<i64> =
                    steps.iter().map(|(minute, beside)| (first - 200 + minute) * MINUTE + beside).collect();
                of_run.sort_unstable();
                for time in &of_run {
                    let end = (-300..300).map(|minute| minute * MINUTE).find(|end| time <= end).unwrap();
                    *expected.entry((stream, end)).or_insert(0) += 1;
                }
                counted.push((stream, of_run.len() as u32));
                times.extend(of_run);
            }
            let bytes = write(&times, &counted);
            prop_assume!(!bytes.is_empty());
            let mut start = 0;
            let ranges: Vec<(u32, Range<u32>)> = counted.iter().map(|(stream, rows)| {
                start += rows;
                (*stream, start - rows..start)
            }).collect();
            let mut found = std::collections::BTreeMap::new();
            read(&bytes, &ranges, &mut |stream, end, rows| { found.insert((stream, end), rows); }).unwrap();
            prop_assert_eq!(found, expected);
            let cut = read(&bytes[..bytes.len() - 1], &ranges, &mut |_, _, _| {});
            prop_assert_eq!(cut, None);
        }
    }

    #[test]
    fn column_is_omitted_for_sparse_rows_or_if_the_last_minute_overflows() {
        let hours: Vec<i64> = (0..100).map(|hour| hour * 60 * MINUTE).collect();
        assert!(write(&hours, &[(0, 100)]).is_empty());
        assert!(write(&[i64::MAX; 100], &[(0, 100)]).is_empty());
        assert!(!write(&[i64::MIN; 100], &[(0, 100)]).is_empty() && !write(&[7; 100], &[(0, 100)]).is_empty());
    }
}
