//! Go's duration notation (`time.ParseDuration` and `Duration.String`): a sequence of decimal
//! numbers with units, such as `1h30m` or `-1.5s`.
//!
//! ```
//! use kontiki_machinery::duration;
//!
//! let nanos = duration::parse("1.5h")?;
//! assert_eq!(duration::format(nanos), "1h30m0s");
//! # Ok::<(), duration::DurationError>(())
//! ```

use std::time::Duration;

const NANOS_PER_SECOND: u64 = 1_000_000_000;

/// The reason why a string is not an acceptable duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error("expected numbers with units, such as 250ms or 1h30m")]
    Syntax,
    /// The syntax is valid, but the value does not fit the result type.
    #[error("the duration is too long")]
    Overflow,
}

/// Parses a duration into nanoseconds, as Go does. Only `0` needs no unit.
pub fn parse(text: &str) -> Result<i64, DurationError> {
    parse_signed(text, go_unit)
}

/// Parses a duration that has no sign, such as a timeout. It may exceed Go's limit of 292 years.
pub fn parse_unsigned(text: &str) -> Result<Duration, DurationError> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    parse_with_units(text, go_unit)
}

/// Parses the OpenAPI string format `duration` into nanoseconds. It is Go's notation with the units
/// of [`openapi_unit`]: `2 days`.
pub fn parse_openapi(text: &str) -> Result<i64, DurationError> {
    parse_signed(text, openapi_unit)
}

/// Parses one or more numbers with units, and returns their sum. `unit_of` is called for each unit
/// from left to right, and returns its length, or `None` to reject it.
pub fn parse_with_units(
    text: &str,
    mut unit_of: impl FnMut(&str) -> Option<Duration>,
) -> Result<Duration, DurationError> {
    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text;
    let mut nanos: u128 = 0;
    loop {
        let number_len = rest.find(|c| !is_numeric(c)).ok_or(DurationError::Syntax)?;
        let (number, tail) = rest.split_at(number_len);
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let unit = unit_of(unit).ok_or(DurationError::Syntax)?;
        nanos = nanos.saturating_add(multiply(number, unit.as_nanos())?);
        rest = tail;
        if rest.is_empty() {
            break;
        }
    }
    if nanos > Duration::MAX.as_nanos() {
        return Err(DurationError::Overflow);
    }
    Ok(Duration::from_nanos_u128(nanos))
}

fn parse_signed(text: &str, unit_of: fn(&str) -> Option<Duration>) -> Result<i64, DurationError> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    if unsigned == "0" {
        return Ok(0);
    }
    let magnitude = parse_with_units(unsigned, unit_of)?
        .as_nanos()
        .cast_signed();
    let sign = if text.starts_with('-') { -1 } else { 1 };
    i64::try_from(sign * magnitude).map_err(|_| DurationError::Overflow)
}

/// Multiplies `number`, which consists of digits and points, by `unit`. The result is rounded down
/// and saturates.
fn multiply(number: &str, unit: u128) -> Result<u128, DurationError> {
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    if (integer.is_empty() && fraction.is_empty()) || fraction.contains('.') {
        return Err(DurationError::Syntax);
    }
    let scaled = |digit: u8| u128::from(digit - b'0') * unit;
    let whole = integer.bytes().fold(0, |sum: u128, digit| {
        sum.saturating_mul(10).saturating_add(scaled(digit))
    });
    let part = fraction
        .bytes()
        .rfold(0, |sum, digit| (sum + scaled(digit)) / 10);
    Ok(whole.saturating_add(part))
}

pub(crate) fn go_unit(name: &str) -> Option<Duration> {
    Some(match name {
        "ns" => Duration::from_nanos(1),
        // The micro sign and the Greek letter mu.
        "us" | "\u{b5}s" | "\u{3bc}s" => Duration::from_micros(1),
        "ms" => Duration::from_millis(1),
        "s" => Duration::from_secs(1),
        "m" => Duration::from_mins(1),
        "h" => Duration::from_hours(1),
        _ => return None,
    })
}

/// Returns the length of a unit of the OpenAPI format `duration`: one of Go's units, days, weeks or
/// a spelled-out name. Case and surrounding spaces are ignored.
pub fn openapi_unit(name: &str) -> Option<Duration> {
    let name = name.trim().to_ascii_lowercase();
    go_unit(&name).or_else(|| match name.trim_end_matches('s') {
        "w" | "wk" | "week" => Some(Duration::from_hours(7 * 24)),
        "d" | "day" => Some(Duration::from_hours(24)),
        "hr" | "hour" => go_unit("h"),
        "min" | "minute" => go_unit("m"),
        "sec" | "second" => go_unit("s"),
        "milli" | "millisecond" => go_unit("ms"),
        "micro" | "microsecond" => go_unit("us"),
        "nano" | "nanosecond" => go_unit("ns"),
        _ => None,
    })
}

/// Formats nanoseconds as Go does: `1h30m0s`, `1.5s`, `250ms`, `0s`.
pub fn format(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    match nanos.unsigned_abs() {
        0 => "0s".into(),
        n @ ..1_000 => format!("{sign}{n}ns"),
        n @ ..1_000_000 => format!("{sign}{}µs", format_ratio(n, 1_000)),
        n @ ..NANOS_PER_SECOND => format!("{sign}{}ms", format_ratio(n, 1_000_000)),
        n => {
            let seconds = format_ratio(n % (60 * NANOS_PER_SECOND), NANOS_PER_SECOND);
            match n / (60 * NANOS_PER_SECOND) {
                0 => format!("{sign}{seconds}s"),
                minutes @ ..60 => format!("{sign}{minutes}m{seconds}s"),
                minutes => format!("{sign}{}h{}m{seconds}s", minutes / 60, minutes % 60),
            }
        }
    }
}

/// Formats `value / unit` as a decimal number without trailing zeros. `unit` is a power of ten.
fn format_ratio(value: u64, unit: u64) -> String {
    let width = unit.ilog10() as usize;
    let text = format!("{}.{:0width$}", value / unit, value % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn formatted_durations_round_trip() {
        for text in [
            "0s",
            "1ns",
            "1.5µs",
            "250ms",
            "1.5s",
            "10s",
            "1m0s",
            "1h30m0s",
            "-2h0m0.000000001s",
            "2562047h47m16.854775807s",
            "-2562047h47m16.854775808s",
        ] {
            assert_eq!(format(parse(text).unwrap()), text);
        }
    }

    #[test]
    fn parse_accepts_what_go_accepts() {
        for (text, nanos) in [
            ("0", 0),
            ("-0", 0),
            ("+5s", 5 * SECOND),
            (".5s", SECOND / 2),
            ("5.s", 5 * SECOND),
            ("1s1m", 61 * SECOND),
            ("1us1\u{b5}s1\u{3bc}s", 3_000),
            ("0.3333333333333333333h", 1_200 * SECOND - 1),
            ("000000000000000000000001s", SECOND),
        ] {
            assert_eq!(parse(text), Ok(nanos), "{text}");
        }
    }

    #[test]
    fn parse_tells_bad_syntax_from_overflow() {
        for text in [
            "",
            "-",
            "1",
            "1x",
            "1d",
            ".s",
            "1.2.3s",
            "s",
            "--1s",
            "1 s",
            "9999999h1",
        ] {
            assert_eq!(parse(text), Err(DurationError::Syntax), "{text}");
        }
        for text in [
            "9999999h",
            "9223372036854775808ns",
            &format!("{}h", "9".repeat(50)),
        ] {
            assert_eq!(parse(text), Err(DurationError::Overflow), "{text}");
        }
    }

    #[test]
    fn unsigned_durations_have_no_sign_and_a_wider_range() {
        assert_eq!(parse_unsigned("0"), Ok(Duration::ZERO));
        assert_eq!(parse_unsigned("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(
            parse_unsigned("9999999h"),
            Ok(Duration::from_hours(9_999_999))
        );
        assert_eq!(parse_unsigned("-1s"), Err(DurationError::Syntax));
    }

    #[test]
    fn openapi_durations_have_long_units() {
        assert_eq!(parse_openapi("2 Days"), Ok(2 * 86_400 * SECOND));
        assert_eq!(parse_openapi("-1w"), Ok(-7 * 86_400 * SECOND));
        assert_eq!(parse_openapi("22 ns"), Ok(22));
        assert_eq!(parse_openapi("1 year"), Err(DurationError::Syntax));
    }
}
