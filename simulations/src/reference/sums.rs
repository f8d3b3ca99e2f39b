//! Sums, variances and extremes whose results do not depend on the order of the values.

/// The largest magnitude for which a variance is defined (see `docs/LOGQL.md`).
const VARIANCE_VALUE_MAX: f64 = 1e140;

/// Returns the exact sum, rounded once, like Python's `math.fsum`. A sum of zero is positive.
pub(super) fn sum(values: impl Iterator<Item = f64> + Clone) -> f64 {
    let plain: f64 = values.clone().sum();
    if !plain.is_finite() {
        return plain;
    }
    // The parts add up to the exact sum. They have no bits in common and increase in magnitude.
    let mut parts: Vec<f64> = Vec::new();
    for mut value in values {
        parts.retain_mut(|part| {
            (value, *part) = add(value, *part);
            *part != 0.0
        });
        parts.push(value);
    }
    let (mut total, mut error) = (0.0, 0.0);
    while let Some(part) = parts.pop_if(|_| error == 0.0) {
        (total, error) = add(total, part);
    }
    // If the last addition was a tie, the smaller parts decide it.
    let is_tie = total + 2.0 * error - total == 2.0 * error;
    if is_tie && parts.last().is_some_and(|next| (*next < 0.0) == (error < 0.0)) { total + 2.0 * error } else { total }
}

/// Returns the rounded sum of two numbers and its rounding error.
fn add(left: f64, right: f64) -> (f64, f64) {
    let (large, small) = if left.abs() >= right.abs() { (left, right) } else { (right, left) };
    let total = large + small;
    (total, small - (total - large))
}

/// Returns the population variance. `values` must not be empty.
pub(super) fn variance(values: &[f64]) -> f64 {
    if values.iter().any(|value| value.abs() > VARIANCE_VALUE_MAX) {
        return f64::NAN;
    }
    // Subtracting one of the values keeps the rounding error of the mean small compared with the spread.
    let shifted = values.iter().map(|value| value - values[0]);
    let count = values.len() as f64;
    let mean = sum(shifted.clone()) / count;
    sum(shifted.map(|value| (value - mean) * (value - mean))) / count
}

/// Returns the smallest value, where -0 is less than 0. The result is NaN only if all values are.
pub(super) fn min(values: &[f64]) -> f64 {
    values.iter().copied().filter(|value| !value.is_nan()).min_by(f64::total_cmp).unwrap_or(f64::NAN)
}

/// Returns the largest value, where -0 is less than 0. The result is NaN only if all values are.
pub(super) fn max(values: &[f64]) -> f64 {
    values.iter().copied().filter(|value| !value.is_nan()).max_by(f64::total_cmp).unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sum_is_exact_and_rounded_once() {
        for (values, expected) in [
            (&[0.1; 10][..], 1.0_f64),
            (&[1e100, 1.0, -1e100], 1.0),
            (&[1e16, 1.0], 1e16),
            (&[1e16, 1.0, 1e-16], 10_000_000_000_000_002.0),
            (&[-0.0], 0.0),
        ] {
            assert_eq!(sum(values.iter().copied()).to_bits(), expected.to_bits(), "{values:?}");
        }
    }

    #[test]
    fn large_equal_values_have_no_variance() {
        assert_eq!(variance(&[9_999_999_999_999_997_952.0; 3]), 0.0);
        assert!(variance(&[f64::INFINITY, 1.0]).is_nan());
    }
}
