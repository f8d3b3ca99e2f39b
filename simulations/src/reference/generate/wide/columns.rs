//! Generates the values of wide records. A block chooses each column's encoding from the form and the frequency of its values, so both
//! vary by seed. Half of the columns have a few outliers of another form.

use super::super::super::pipeline::ERROR;
use super::super::pick_str;
use crate::generator::SimRng;
use ValueKind::*;

/// The form of a column's values.
#[derive(Clone, Copy, Debug)]
enum ValueKind {
    OneOf(&'static [&'static str]),
    /// An integer between two inclusive bounds.
    Integer(u64, u64),
    SignedInteger,
    /// An integer with leading zeros.
    PaddedInteger,
    /// An integer that grows with the row number.
    Counter,
    /// A decimal whose integer part is below `whole`, with exactly `scale` fractional digits.
    FixedDecimal {
        whole: u64,
        scale: u32,
        signed: bool,
    },
    /// A decimal without trailing zeros, and without a point if it is an integer.
    TrimmedDecimal,
    /// The shortest decimal for a random float, with up to 17 digits.
    Float,
    /// This many hexadecimal digits.
    Hex(usize),
    /// Four hexadecimal digits that often read as a number, such as `0123` or `12e4`.
    NumericHex,
    Uuid,
    /// A prefix followed by a number.
    Numbered(&'static str),
    Path,
    Address,
    Duration,
    Size,
}

const INTEGERS: &[ValueKind] = &[
    Integer(0, 9),
    Integer(0, 100_000),
    Integer((1 << 53) - 50, (1 << 53) + 50),
    Integer(1_000_000_000_000_000_000, 9_999_999_999_999_999_999),
    Integer(9_000_000_000_000_000_000, u64::MAX),
    SignedInteger,
    PaddedInteger,
    Counter,
];
const DECIMALS: &[ValueKind] = &[
    FixedDecimal { whole: 500, scale: 2, signed: false },
    FixedDecimal { whole: 2, scale: 1, signed: true },
    FixedDecimal { whole: 1, scale: 7, signed: false },
    FixedDecimal { whole: 1_000_000_000, scale: 9, signed: true },
    FixedDecimal { whole: 10, scale: 18, signed: false },
    TrimmedDecimal,
    TrimmedDecimal,
    Float,
];
/// Words whose case folding changes their length or depends on the position.
const CITIES: &[&str] =
    &["İstanbul", "istanbul", "Straße", "STRASSE", "Москва", "москва", "ΟΔΟΣ", "οδος", "\u{212a}iel", "kiel"];
const NOTES: &[&str] = &["all good", "All Good", "retry 3 of 5", "say \"hi\" 2", "a/b", "x=1 y=2", "café 7"];

/// The names of the columns and the forms that each may have. `app`, `region` and `replica` are also stream labels. `__error__` is last.
const COLUMNS: [(&str, &[ValueKind]); 22] = [
    ("method", &[OneOf(&["GET", "POST", "get", "Get", "PUT"])]),
    ("status", &[OneOf(&["200", "201", "404", "500"])]),
    ("http.route", &[Path]),
    ("http_route", &[Path, Numbered("/Route/")]),
    ("trace_id", &[Hex(16), Hex(32)]),
    ("span", &[NumericHex, Hex(4), Hex(10)]),
    ("k8s.pod.uid", &[Uuid]),
    ("k8s_pod", &[Numbered("api-7d9f8c6b5a-"), Numbered("Web_")]),
    ("user_id", &[Numbered("user-"), Numbered("User-"), Numbered("U1234567"), Numbered("юзер-")]),
    ("client/addr", &[Address]),
    ("took", &[Duration]),
    ("size", &[Size, Integer(0, 5_000)]),
    ("n", INTEGERS),
    ("9lives", INTEGERS),
    ("ratio", DECIMALS),
    ("cost.usd", DECIMALS),
    ("note", &[OneOf(NOTES), OneOf(CITIES)]),
    ("app", &[OneOf(&["inner", "api", "Inner"])]),
    ("app_extracted", &[OneOf(&["literal", "inner"])]),
    ("region", &[OneOf(&["eu", "ap", "Us"])]),
    ("replica", &[Integer(1, 4), TrimmedDecimal]),
    (ERROR, &[OneOf(&["boom", "", "JSONParserErr"])]),
];

/// Groups of outliers. A column takes one or two values from one group, so that nothing else stands in the way of a compact encoding.
const OUTLIERS: [&[&str]; 7] = [
    &[""],
    &["007", "00", "0", "-3", "+5", "-0"],
    &["9223372036854775807", "9223372036854775808", "-9223372036854775808", "18446744073709551616"],
    &["1.50", "1.5", "2", "2.0", "0.0", "-0.0", "-0", ".5", "5.", "-.5", "01.5", "0.30000000000000004", "1e3", "1E-2"],
    &["NaN", "Inf", "-Inf", "+Inf", "infinity", "-NaN", "1e999"],
    &["-", "n/a", "null", "1,024", "1.2.3", " 5", "0x1f", "1_000", "12e4", "12E4", "1e5"],
    &["a\0b", "\u{1}", "7\u{1}7", "\"", "a \"b\" 1", "a=b", "c:\\d 1", "two\nlines", "İ", "ß", "Привет 1", "\u{1f600}"],
];

/// A field name or key, and the distribution of its values.
#[derive(Debug)]
pub(super) struct ValueColumn {
    pub(super) name: &'static str,
    kind: ValueKind,
    /// The values that repeat.
    common: Vec<String>,
    /// The percentage of values that are new instead of common.
    new_percent: u64,
    outliers: Vec<&'static str>,
    /// One value in this many is an outlier.
    outlier_period: u64,
}

/// Generates every column for a data set of `rows` records.
pub(super) fn all(rng: &mut SimRng, rows: u64) -> Vec<ValueColumn> {
    COLUMNS.iter().map(|(name, kinds)| ValueColumn::random(rng, name, kinds, rows)).collect()
}

/// Returns the name of a random column.
pub(super) fn name(rng: &mut SimRng) -> &'static str {
    rng.pick(&COLUMNS).0
}

impl ValueColumn {
    fn random(rng: &mut SimRng, name: &'static str, kinds: &[ValueKind], rows: u64) -> Self {
        let kind = *rng.pick(kinds);
        // These lead to a small dictionary, a large one, a partial one and none.
        let (common, new_percent) = match rng.below(6) {
            0 | 1 => (rng.between(1, 6), 0),
            2 => (rows / 4, 0),
            3 => (3, 50),
            _ => (1, 100),
        };
        let common = (0..common).map(|row| kind.value(rng, row)).collect();
        let group = *rng.pick(&OUTLIERS);
        let outliers = (0..*rng.pick(&[0, 0, 1, 2])).map(|_| pick_str(rng, group)).collect();
        Self { name, kind, common, new_percent, outliers, outlier_period: *rng.pick(&[8, 30, 150]) }
    }

    pub(super) fn value(&self, rng: &mut SimRng, row: u64) -> String {
        if !self.outliers.is_empty() && rng.one_in(self.outlier_period) {
            pick_str(rng, &self.outliers).to_owned()
        } else if rng.below(100) < self.new_percent {
            self.kind.value(rng, row)
        } else {
            rng.pick(&self.common).clone()
        }
    }

    /// Returns true if a typical value is a number.
    pub(super) fn looks_numeric(&self) -> bool {
        self.common[0].parse::<f64>().is_ok()
    }
}

impl ValueKind {
    fn value(self, rng: &mut SimRng, row: u64) -> String {
        match self {
            OneOf(values) => pick_str(rng, values).to_owned(),
            Integer(least, most) => rng.between(least, most).to_string(),
            SignedInteger => (rng.below(2_000).cast_signed() - 1_000).to_string(),
            PaddedInteger => format!("{:03}", rng.below(1_000)),
            Counter => (1_000_000 + 1_000 * row + rng.below(20)).to_string(),
            FixedDecimal { whole, scale, signed } => {
                let sign = if signed && rng.one_in(3) { "-" } else { "" };
                format!("{sign}{}.{:0width$}", rng.below(whole), rng.below(10_u64.pow(scale)), width = scale as usize)
            }
            TrimmedDecimal => (rng.below(3_000) as f64 / *rng.pick(&[1.0, 10.0, 100.0, 1_000.0])).to_string(),
            Float => (rng.below(1 << 53) as f64 / (1_u64 << 43) as f64).to_string(),
            Hex(digits) => hex(rng, digits),
            NumericHex => format!("{:02}{}{}", rng.below(100), rng.pick(&['0', '7', 'e', 'b']), rng.below(10)),
            Uuid => [8, 4, 4, 4, 12].map(|digits| hex(rng, digits)).join("-"),
            Numbered(prefix) => format!("{prefix}{}", rng.below(5_000)),
            Path => match rng.below(4) {
                0 => pick_str(rng, &["/", "/health", "/Health", "/api/v1/items"]).to_owned(),
                1 => format!("/api/v2/orders/{}?page={}", hex(rng, 12), rng.below(9)),
                _ => format!("/api/v1/users/{}", rng.below(300)),
            },
            Address => match rng.below(12) {
                0 => format!("2001:db8::{:x}", rng.below(4_096)),
                1 => format!("192.168.4.{}:8080", rng.below(20)),
                _ => format!("10.0.{}.{}", rng.below(8), rng.below(256)),
            },
            Duration => match rng.below(6) {
                0 => format!("{}.{:02}s", rng.below(9), rng.below(100)),
                1 => format!("{}m{}s", rng.below(9), rng.below(60)),
                _ => format!("{}{}", rng.below(2_000), pick_str(rng, &["ms", "ms", "µs"])),
            },
            Size => format!("{}{}", rng.below(900), pick_str(rng, &["", "B", "KB", "kb", ".5KiB", " MiB"])),
        }
    }
}

fn hex(rng: &mut SimRng, digits: usize) -> String {
    format!("{:016x}{:016x}", rng.next_u64(), rng.next_u64())[..digits].to_owned()
}
