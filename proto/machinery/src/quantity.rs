//! Kubernetes resource quantities (`100m`, `1.5Gi`, `1e3`) with exact arithmetic.
//!
//! Follows `k8s.io/apimachinery/pkg/api/resource`: values finer than 10^-9 are rounded up, each
//! format has one canonical string, and a parsed value prints its original text if that text is
//! already canonical.
//!
//! ```
//! use kontiki_machinery::quantity::{self, Quantity};
//!
//! let sum = Quantity::parse("1Gi")?.add(&Quantity::parse("512Mi")?);
//! assert_eq!(sum.to_string(), "1536Mi");
//! assert_eq!(quantity::parse_milli("1.5"), Some(1500));
//! # Ok::<(), quantity::QuantityError>(())
//! ```

use std::cmp::Ordering;
use std::fmt;

/// The notation in which a quantity is printed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// `500m`, `2`, `3k`: powers of 1000.
    DecimalSi,
    /// `512Mi`: powers of 1024.
    BinarySi,
    /// `1e3`: powers of 1000 as an exponent.
    DecimalExponent,
}

/// A quantity parse error. The messages are the same as in Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The text does not match the quantity syntax.
    #[error(
        "quantities must match the regular expression \
         '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
    )]
    Format,
    /// The suffix is unknown.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

/// An exact quantity.
#[derive(Clone, Debug)]
pub struct Quantity {
    /// The value in units of 10^-9. Inputs are bounded so that this cannot overflow.
    nanos: i128,
    format: Format,
    /// The parsed text, if it is printed instead of the canonical form.
    original_text: Option<String>,
}

const NANOS_PER_UNIT: i128 = 1_000_000_000;
/// Maximum magnitude of a binary quantity. Kubernetes caps binary values here, and so do all its
/// consumers.
const MAX_MAGNITUDE: i128 = i64::MAX as i128;
/// Larger inputs saturate at this value. It exceeds any meaningful quantity and is small enough to
/// multiply without overflow.
const MAX_NANOS: i128 = MAX_MAGNITUDE * 1_000_000_000 * NANOS_PER_UNIT;

const DECIMAL_SUFFIXES: [(&str, i32); 10] = [
    ("n", -9),
    ("u", -6),
    ("m", -3),
    ("", 0),
    ("k", 3),
    ("M", 6),
    ("G", 9),
    ("T", 12),
    ("P", 15),
    ("E", 18),
];
const BINARY_SUFFIXES: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// Parses a quantity into thousandths: `1` is 1000 and `250m` is 250. See [`parse_units`].
pub fn parse_milli(text: &str) -> Option<i64> {
    parse_scaled(text, 3)
}

/// Parses a quantity into whole units, such as bytes, without allocating. Returns `None` if the
/// text, apart from surrounding spaces, is not a quantity.
///
/// The value is rounded away from zero. It saturates, so that an impossibly large request is not
/// treated as a request for nothing.
pub fn parse_units(text: &str) -> Option<i64> {
    parse_scaled(text, 0)
}

fn parse_scaled(text: &str, decimals: i32) -> Option<i64> {
    let literal = Literal::parse(text.trim()).ok()?;
    let magnitude = saturate(literal.magnitude(decimals).0);
    Some(if literal.is_negative {
        -magnitude
    } else {
        magnitude
    })
}

/// Formats bytes for a message, with the largest of `Ki`, `Mi` and `Gi` that divides them evenly.
pub fn format_bytes(bytes: i64) -> String {
    format_binary(i128::from(bytes), &BINARY_SUFFIXES[..3])
}

impl Quantity {
    /// Creates a quantity from a whole number.
    pub const fn from_value(value: i64) -> Self {
        Self {
            nanos: value as i128 * NANOS_PER_UNIT,
            format: Format::DecimalSi,
            original_text: None,
        }
    }

    /// Creates a quantity from a number of thousandths.
    pub const fn from_milli(milli: i64) -> Self {
        Self {
            nanos: milli as i128 * 1_000_000,
            format: Format::DecimalSi,
            original_text: None,
        }
    }

    /// Returns the same value, to be printed in `format`.
    #[must_use]
    pub fn with_format(&self, format: Format) -> Self {
        Self {
            nanos: self.nanos,
            format,
            original_text: None,
        }
    }

    pub fn parse(text: &str) -> Result<Self, QuantityError> {
        let literal = Literal::parse(text)?;
        let format = literal.format;
        let (magnitude, exact) = literal.magnitude(9);
        let mut nanos = if format == Format::BinarySi {
            magnitude.min(MAX_MAGNITUDE * NANOS_PER_UNIT)
        } else {
            magnitude
        };
        let capped = nanos != magnitude;
        if literal.is_negative {
            nanos = -nanos;
        }
        let mut quantity = Self {
            nanos,
            format,
            original_text: None,
        };
        if exact && !capped && quantity.keeps_original_text(&literal) {
            quantity.original_text = Some(text.to_owned());
        }
        Ok(quantity)
    }

    /// Returns whether the quantity prints the text that it was parsed from. Upstream stores small
    /// values without a fraction as scaled integers, and those keep their original text.
    fn keeps_original_text(&self, literal: &Literal<'_>) -> bool {
        let Scale::Ten(exponent) = literal.scale else {
            return false;
        };
        literal.fraction.is_empty() && literal.integer.len() < 19 && exponent % 3 == 0 && {
            // Only when the canonical form would not choose another suffix.
            let digits = literal.integer.trim_start_matches('0');
            let suffix = suffix_text(self.format, exponent);
            let plain = format!(
                "{}{}{}",
                if self.nanos < 0 { "-" } else { "" },
                if digits.is_empty() { "0" } else { digits },
                suffix
            );
            plain.eq_ignore_ascii_case(&self.canonical_text())
        }
    }

    pub const fn format(&self) -> Format {
        self.format
    }

    /// Returns the value rounded up to a whole number, saturating at the `i64` bounds.
    pub fn value(&self) -> i64 {
        saturate(ceil_div(self.nanos, NANOS_PER_UNIT))
    }

    /// Returns the value in thousandths, rounded up and saturating at the `i64` bounds.
    pub fn milli_value(&self) -> i64 {
        saturate(ceil_div(self.nanos, 1_000_000))
    }

    /// Returns the value in units of 10^-9.
    pub const fn nanos(&self) -> i128 {
        self.nanos
    }

    /// Returns the approximate value, for computing ratios.
    pub fn as_f64(&self) -> f64 {
        self.nanos as f64 / 1e9
    }

    pub const fn is_zero(&self) -> bool {
        self.nanos == 0
    }

    /// Returns the sum, in the format of `self`, or in that of `other` if `self` is zero.
    #[must_use]
    pub fn add(&self, other: &Self) -> Self {
        let format = if self.is_zero() {
            other.format
        } else {
            self.format
        };
        Self {
            nanos: (self.nanos + other.nanos).clamp(-MAX_NANOS, MAX_NANOS),
            format,
            original_text: None,
        }
    }

    /// Returns the difference, in the format of `self`, or in that of `other` if `self` is zero.
    #[must_use]
    pub fn sub(&self, other: &Self) -> Self {
        let format = if self.is_zero() {
            other.format
        } else {
            self.format
        };
        Self {
            nanos: (self.nanos - other.nanos).clamp(-MAX_NANOS, MAX_NANOS),
            format,
            original_text: None,
        }
    }

    /// Rounds up to thousandths, as the API server does for pod resources.
    #[must_use]
    pub fn rounded_to_milli(&self) -> Self {
        let nanos = ceil_div(self.nanos, 1_000_000) * 1_000_000;
        if nanos == self.nanos {
            self.clone()
        } else {
            Self {
                nanos,
                format: self.format,
                original_text: None,
            }
        }
    }

    /// Returns the canonical string, regardless of the text that the quantity was parsed from.
    pub fn canonical_text(&self) -> String {
        match self.format {
            Format::BinarySi
                if self.nanos.abs() >= 1024 * NANOS_PER_UNIT
                    && self.nanos % NANOS_PER_UNIT == 0 =>
            {
                format_binary(self.nanos / NANOS_PER_UNIT, &BINARY_SUFFIXES)
            }
            // Small or fractional binary values print as decimals.
            Format::BinarySi | Format::DecimalSi => format_decimal(self.nanos, false),
            Format::DecimalExponent => format_decimal(self.nanos, true),
        }
    }
}

/// Quantities are compared by value: `1000m` equals `1`.
impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nanos == other.nanos
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanos.cmp(&other.nanos)
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.original_text {
            Some(text) => f.write_str(text),
            None => f.write_str(&self.canonical_text()),
        }
    }
}

impl std::str::FromStr for Quantity {
    type Err = QuantityError;

    fn from_str(text: &str) -> Result<Self, QuantityError> {
        Self::parse(text)
    }
}

/// The text of a quantity, split into its parts.
struct Literal<'a> {
    is_negative: bool,
    /// The digits before the decimal point.
    integer: &'a str,
    /// The digits after the decimal point.
    fraction: &'a str,
    format: Format,
    scale: Scale,
}

impl<'a> Literal<'a> {
    fn parse(text: &'a str) -> Result<Self, QuantityError> {
        let (integer, rest) = split_digits(text.strip_prefix(['+', '-']).unwrap_or(text));
        let (fraction, suffix) = rest.strip_prefix('.').map_or(("", rest), split_digits);
        if integer.is_empty() && fraction.is_empty() {
            return Err(QuantityError::Format);
        }
        let (format, scale) = match parse_suffix(suffix) {
            Some(parsed) => parsed,
            None if suffix_is_well_formed(suffix) => return Err(QuantityError::Suffix),
            None => return Err(QuantityError::Format),
        };
        Ok(Self {
            is_negative: text.starts_with('-'),
            integer,
            fraction,
            format,
            scale,
        })
    }

    /// Returns the absolute value in units of 10^-`decimals`, rounded up, and whether it is exact.
    /// Saturates at [`MAX_NANOS`].
    fn magnitude(&self, decimals: i32) -> (i128, bool) {
        let fraction = self.fraction.trim_end_matches('0');
        let digits = self.integer.bytes().chain(fraction.bytes());
        let digits = digits.skip_while(|digit| *digit == b'0');
        let count = digits.clone().count() as i32;
        if count == 0 {
            return (0, true);
        }
        let (bits, exponent) = match self.scale {
            Scale::Ten(exponent) => (0, exponent),
            Scale::Two(bits) => (bits, 0),
        };
        // The result is digits * 10^power * 2^bits.
        let power = exponent - fraction.len() as i32 + decimals;
        if count + power > 37 {
            return (MAX_NANOS, false);
        }
        let append = |number: i128, digit: u8| number * 10 + i128::from(digit - b'0');
        if count > 37 || (bits > 0 && count > 18) {
            // No format can print this many digits, so round up to 18 significant digits.
            let rounded = digits.take(18).fold(0, append) + 1;
            return apply_scale(rounded, power + count - 18, bits);
        }
        apply_scale(digits.fold(0, append), power, bits)
    }
}

/// Splits `text` after its leading digits.
fn split_digits(text: &str) -> (&str, &str) {
    text.split_at(text.bytes().take_while(u8::is_ascii_digit).count())
}

/// The multiplier that a suffix denotes.
#[derive(Clone, Copy, Debug)]
enum Scale {
    /// A power of ten.
    Ten(i32),
    /// A power of two.
    Two(u32),
}

/// Returns whether `suffix` matches `[eEinumkKMGTP]*[-+]?[0-9]*`.
fn suffix_is_well_formed(suffix: &str) -> bool {
    let rest = suffix.trim_start_matches(|c| "eEinumkKMGTP".contains(c));
    let rest = rest.strip_prefix(['-', '+']).unwrap_or(rest);
    rest.bytes().all(|b| b.is_ascii_digit())
}

fn parse_suffix(suffix: &str) -> Option<(Format, Scale)> {
    let decimal = |exponent| (Format::DecimalSi, Scale::Ten(exponent));
    let binary = |bits| (Format::BinarySi, Scale::Two(bits));
    Some(match suffix {
        "n" => decimal(-9),
        "u" => decimal(-6),
        "m" => decimal(-3),
        "" => decimal(0),
        "k" => decimal(3),
        "M" => decimal(6),
        "G" => decimal(9),
        "T" => decimal(12),
        "P" => decimal(15),
        "E" => decimal(18),
        "Ki" => binary(10),
        "Mi" => binary(20),
        "Gi" => binary(30),
        "Ti" => binary(40),
        "Pi" => binary(50),
        "Ei" => binary(60),
        _ => {
            let exponent: i64 = suffix.strip_prefix(['e', 'E'])?.parse().ok()?;
            (
                Format::DecimalExponent,
                Scale::Ten(exponent.clamp(-1000, 1000) as i32),
            )
        }
    })
}

fn suffix_text(format: Format, exponent: i32) -> String {
    match (format, exponent) {
        (_, 0) => String::new(),
        (Format::DecimalExponent, e) => format!("e{e}"),
        (_, e) => DECIMAL_SUFFIXES
            .iter()
            .find(|(_, x)| *x == e)
            .map_or_else(String::new, |(s, _)| (*s).to_owned()),
    }
}

/// Returns `digits * 2^bits * 10^power`, rounded up, and whether it is exact. The power of two is
/// applied first, because it may make a division by a power of ten exact.
fn apply_scale(digits: i128, power: i32, bits: u32) -> (i128, bool) {
    let Some(shifted) = digits.checked_mul(1i128 << bits) else {
        return (MAX_NANOS, false);
    };
    if power >= 0 {
        return match 10i128
            .checked_pow(power as u32)
            .and_then(|p| shifted.checked_mul(p))
        {
            Some(n) if n <= MAX_NANOS => (n, true),
            _ => (MAX_NANOS, false),
        };
    }
    match 10i128.checked_pow(power.unsigned_abs()) {
        None => (1, false),
        Some(p) => (ceil_div(shifted, p).min(MAX_NANOS), shifted % p == 0),
    }
}

/// Divides, rounding away from zero.
const fn ceil_div(n: i128, d: i128) -> i128 {
    let q = n / d;
    if n % d == 0 {
        q
    } else if n < 0 {
        q - 1
    } else {
        q + 1
    }
}

fn saturate(n: i128) -> i64 {
    i64::try_from(n).unwrap_or(if n < 0 { i64::MIN } else { i64::MAX })
}

/// Formats `value` with the last of `suffixes` whose power of 1024 divides it evenly.
fn format_binary(mut value: i128, suffixes: &[&str]) -> String {
    let mut suffix = "";
    for larger in suffixes {
        if value == 0 || value % 1024 != 0 {
            break;
        }
        value /= 1024;
        suffix = larger;
    }
    format!("{value}{suffix}")
}

fn format_decimal(nanos: i128, exponent_form: bool) -> String {
    if nanos == 0 {
        return "0".into();
    }
    let mut value = nanos;
    let mut exponent = -9;
    while value % 1000 == 0 && (exponent < 18) {
        value /= 1000;
        exponent += 3;
    }
    if exponent_form && exponent != 0 {
        return format!("{value}e{exponent}");
    }
    format!("{value}{}", suffix_text(Format::DecimalSi, exponent))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::Value;

    use super::*;

    #[test]
    fn quantities_match_golden_file() {
        let golden: Value =
            serde_json::from_str(include_str!("../tests/golden/quantity.jsonl")).unwrap();
        let cases = golden["cases"].as_array().unwrap();
        assert!(cases.len() > 60);
        for case in cases {
            let text = case["in"].as_str().unwrap();
            match (Quantity::parse(text), case["error"].as_str()) {
                (Err(e), Some(want)) => assert_eq!(e.to_string(), want, "{text}"),
                (Ok(q), None) => {
                    assert_eq!(q.to_string(), case["out"].as_str().unwrap(), "{text}");
                    // Go wraps around outside the int64 range, whereas this implementation
                    // saturates.
                    if q.nanos().abs() <= MAX_MAGNITUDE * NANOS_PER_UNIT {
                        assert_eq!(q.value(), case["value"].as_i64().unwrap(), "{text}");
                    }
                    if q.nanos().abs() <= MAX_MAGNITUDE * 1_000_000 {
                        assert_eq!(q.milli_value(), case["milli"].as_i64().unwrap(), "{text}");
                    }
                }
                (got, want) => panic!("{text}: got {got:?}, want {want:?}"),
            }
        }
    }

    #[test]
    fn sums_keep_the_format_of_the_left_operand() {
        let sum = |a: &str, b: &str| {
            Quantity::parse(a)
                .unwrap()
                .add(&Quantity::parse(b).unwrap())
                .to_string()
        };
        assert_eq!(sum("1Gi", "512Mi"), "1536Mi");
        assert_eq!(sum("0", "512Mi"), "512Mi");
        assert_eq!(sum("500m", "500m"), "1");
        assert_eq!(sum("1", "1Ki"), "1025");
        assert_eq!(
            Quantity::parse("1")
                .unwrap()
                .sub(&Quantity::parse("250m").unwrap())
                .to_string(),
            "750m"
        );
        assert_eq!(
            Quantity::parse("100u")
                .unwrap()
                .rounded_to_milli()
                .to_string(),
            "1m"
        );
        assert_eq!(Quantity::from_milli(1500).to_string(), "1500m");
    }

    #[test]
    fn quantities_parse_and_round_up() {
        let table = [
            ("0", Some(0)),
            ("1", Some(1000)),
            ("250m", Some(250)),
            ("1.5", Some(1500)),
            (".5", Some(500)),
            ("1.", Some(1000)),
            ("100u", Some(1)),
            ("1n", Some(1)),
            ("-250m", Some(-250)),
            ("2e3", Some(2_000_000)),
            ("1E-3", Some(1)),
            ("1Ki", Some(1_024_000)),
            ("", None),
            (".", None),
            ("1.2.3", None),
            ("1Kb", None),
            ("one", None),
            ("9999999999999999999999", Some(i64::MAX)),
            ("1e60", Some(i64::MAX)),
            ("-1000Ei", Some(-i64::MAX)),
            ("1e-60", Some(1)),
        ];
        for (text, expected) in table {
            assert_eq!(parse_milli(text), expected, "{text}");
        }
        assert_eq!(parse_units("1.5Gi"), Some(1_610_612_736));
        assert_eq!(parse_units("100m"), Some(1), "fractions of a byte round up");
        assert_eq!(parse_units("200M"), Some(200_000_000));
        assert_eq!(parse_units("1E"), Some(1_000_000_000_000_000_000));
    }

    #[test]
    fn amounts_are_printed_with_the_largest_exact_suffix() {
        let binary = |value| Quantity::from_value(value).with_format(Format::BinarySi);
        assert_eq!(binary(1 << 40).to_string(), "1Ti");
        assert_eq!(
            [0, 1_000, 3 << 10, 512 << 20, 1 << 40].map(format_bytes),
            ["0", "1000", "3Ki", "512Mi", "1024Gi"]
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn canonical_text_round_trips(
            text in "[+-]?[0-9]{1,12}(\\.[0-9]{0,6})?(n|u|m|k|M|G|Ki|Mi|Gi|e[0-9]|E-[0-9])?"
        ) {
            let q = Quantity::parse(&text).unwrap();
            let canonical = q.canonical_text();
            let reparsed = Quantity::parse(&canonical).unwrap();
            prop_assert_eq!(&reparsed, &q);
            prop_assert_eq!(reparsed.canonical_text(), canonical);
        }

        #[test]
        fn scaled_parsers_agree_with_quantity(
            text in "-?[0-9]{1,6}(\\.[0-9]{0,12})?(n|u|m|k|G|Ki|Gi|e-?[0-9])?"
        ) {
            let q = Quantity::parse(&text).unwrap();
            prop_assert_eq!(parse_units(&text), Some(q.value()));
            prop_assert_eq!(parse_milli(&text), Some(q.milli_value()));
        }

        #[test]
        fn parse_and_arithmetic_never_panic(text in "[-+0-9.eEinumkKMGTP]{0,60}") {
            let _ = Quantity::parse(&text).map(|q| {
                (
                    q.to_string(),
                    q.value(),
                    q.milli_value(),
                    q.add(&q),
                    q.sub(&q),
                )
            });
        }

        #[test]
        fn addition_commutes_and_orders(
            a in -1_000_000i64..1_000_000,
            b in -1_000_000i64..1_000_000
        ) {
            let x = Quantity::from_milli(a);
            let y = Quantity::from_milli(b);
            prop_assert_eq!(x.add(&y), y.add(&x));
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
            prop_assert_eq!(x.add(&y).sub(&y), x);
        }
    }
}
