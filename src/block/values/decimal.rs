//! Decimal numbers stored as scaled integers, from which their text can be restored exactly.

use super::value::{PackedValue, write_number};

/// The most digits in a scaled decimal: 10^18 fits in an `i64`.
const DIGITS_MAX: usize = 18;
/// Integers up to this magnitude convert to floats exactly.
pub(in super::super) const EXACT_FLOAT_MAX: u64 = 1 << f64::MANTISSA_DIGITS;

/// How the decimals of one column are scaled and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) struct DecimalFormat {
    /// A stored integer is the value times ten to this power.
    scale: u8,
    /// Trailing zeros of the fraction are dropped down to this many digits. With none left, the point is dropped too.
    fraction_min: u8,
}

/// The parts of a decimal's text.
struct ParsedDecimal {
    /// The digits as one integer, with the sign.
    digits: i64,
    whole_len: usize,
    fraction_len: usize,
}

fn parse(text: &[u8]) -> Option<ParsedDecimal> {
    let (sign, text) = text.strip_prefix(b"-").map_or((1, text), |rest| (-1, rest));
    let (whole, rest) = text.split_at(text.iter().take_while(|byte| byte.is_ascii_digit()).count());
    let fraction = if rest.is_empty() { rest } else { rest.strip_prefix(b".").filter(|digits| !digits.is_empty())? };
    if matches!(whole, [] | [b'0', _, ..]) || whole.len() + fraction.len() > DIGITS_MAX {
        return None;
    }
    let digit = |digits: i64, byte: &u8| byte.is_ascii_digit().then(|| digits * 10 + i64::from(byte - b'0'));
    let digits = whole.iter().chain(fraction).try_fold(0, digit)?;
    // An integer has no negative zero.
    (sign > 0 || digits > 0).then_some(ParsedDecimal {
        digits: sign * digits,
        whole_len: whole.len(),
        fraction_len: fraction.len(),
    })
}

impl DecimalFormat {
    /// Validates a stored format.
    pub(super) fn new(scale: u8, fraction_min: u8) -> Option<Self> {
        (usize::from(scale) <= DIGITS_MAX && fraction_min <= scale).then_some(Self { scale, fraction_min })
    }

    pub(super) fn to_bytes(self) -> [u8; 2] {
        [self.scale, self.fraction_min]
    }

    /// Converts the values to scaled integers, if that is lossless.
    pub(super) fn scale_all(values: &[PackedValue], pool: &[u8]) -> Option<(Self, Vec<i64>)> {
        let parsed = values.iter().map(|value| parse(value.text(pool))).collect::<Option<Vec<_>>>()?;
        let lengths = parsed.iter().map(|decimal| decimal.fraction_len);
        let (fraction_min, scale) = (lengths.clone().min()?, lengths.max()?);
        let scaled = parsed.iter().map(|ParsedDecimal { digits, whole_len, fraction_len }| {
            let is_trimmed = *fraction_len == fraction_min || digits % 10 != 0;
            (is_trimmed && whole_len + scale <= DIGITS_MAX).then(|| digits * 10_i64.pow((scale - fraction_len) as u32))
        });
        Some((Self::new(scale as u8, fraction_min as u8)?, scaled.collect::<Option<_>>()?))
    }

    /// Appends the text of a scaled integer.
    pub(super) fn write(self, scaled: i64, out: &mut Vec<u8>) {
        let unit = 10_u64.pow(self.scale.into());
        out.extend((scaled < 0).then_some(b'-'));
        write_number(scaled.unsigned_abs() / unit, 0, out);
        let (mut fraction, mut digits) = (scaled.unsigned_abs() % unit, self.scale);
        while digits > self.fraction_min && fraction % 10 == 0 {
            (fraction, digits) = (fraction / 10, digits - 1);
        }
        if digits > 0 {
            out.push(b'.');
            write_number(fraction, digits.into(), out);
        }
    }

    /// Returns the scaled form of 1, which a float holds exactly.
    pub(super) fn unit(self) -> f64 {
        10_u64.pow(self.scale.into()) as f64
    }

    /// Returns a function that converts a scaled integer to the float that parsing its text gives, or to `None` if it has too many digits.
    /// Both operands of the division are exact, so its result is correctly rounded.
    #[inline]
    pub(super) fn to_float(self) -> impl Fn(i64) -> Option<f64> {
        let unit = self.unit();
        move |scaled| (scaled.unsigned_abs() <= EXACT_FLOAT_MAX).then(|| scaled as f64 / unit)
    }
}
