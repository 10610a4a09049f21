//! Value parsers for flags and settings that take a duration.
//!
//! All accept the same notation: Go's, with `d` for days, as in `90s`, `1h30m` or `7d`. They differ
//! in their range, and in the unit of a bare number.

use std::time::Duration;

use crate::duration::{self, DurationError};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

/// The reason why a flag does not accept a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DurationFlagError {
    #[error("not a duration; use a value such as 250ms, 90s, 1h30m or 7d")]
    Syntax,
    #[error("the duration is too long")]
    TooLong,
    #[error("the duration must be at least 1s")]
    TooShort,
    #[error("the duration must be a whole number of {0}")]
    Fraction(&'static str),
}

/// Parses a duration. A bare number is in seconds.
pub fn parse_duration(text: &str) -> Result<Duration, DurationFlagError> {
    parse(text, "s")
}

/// Parses a duration of at least one second. A bare number is in seconds.
pub fn parse_interval(text: &str) -> Result<Duration, DurationFlagError> {
    Some(parse_duration(text)?)
        .filter(|interval| *interval >= SECOND)
        .ok_or(DurationFlagError::TooShort)
}

/// Parses a duration. A bare number is in nanoseconds, as in etcd's configuration file. New flags
/// use [`parse_duration`].
pub fn parse_duration_or_nanos(text: &str) -> Result<Duration, DurationFlagError> {
    parse(text, "ns")
}

/// Parses a duration into milliseconds, which are also the unit of a bare number.
pub fn parse_millis(text: &str) -> Result<u64, DurationFlagError> {
    count(parse(text, "ms")?, Duration::from_millis(1), "milliseconds")
}

/// Parses a duration into seconds, which are also the unit of a bare number.
pub fn parse_secs<T: TryFrom<u128>>(text: &str) -> Result<T, DurationFlagError> {
    count(parse(text, "s")?, SECOND, "seconds")
}

/// Parses a duration into days, which are also the unit of a bare number.
pub fn parse_days(text: &str) -> Result<u16, DurationFlagError> {
    count(parse(text, "d")?, DAY, "days")
}

fn parse(text: &str, bare_unit: &str) -> Result<Duration, DurationFlagError> {
    let with_unit: &str = match text.parse::<u128>() {
        Ok(number) => &format!("{number}{bare_unit}"),
        Err(_) => text,
    };
    let unit_of = |name: &str| duration::go_unit(name).or((name == "d").then_some(DAY));
    duration::parse_with_units(with_unit, unit_of).map_err(|error| match error {
        DurationError::Syntax => DurationFlagError::Syntax,
        DurationError::Overflow => DurationFlagError::TooLong,
    })
}

fn count<T: TryFrom<u128>>(
    duration: Duration,
    unit: Duration,
    unit_name: &'static str,
) -> Result<T, DurationFlagError> {
    if !duration.as_nanos().is_multiple_of(unit.as_nanos()) {
        return Err(DurationFlagError::Fraction(unit_name));
    }
    T::try_from(duration.as_nanos() / unit.as_nanos()).map_err(|_| DurationFlagError::TooLong)
}

#[cfg(test)]
mod tests {
    use super::DurationFlagError::{Fraction, Syntax, TooLong, TooShort};
    use super::*;

    #[test]
    fn notation_is_that_of_go_with_days() {
        for (text, millis) in [
            ("1h30m", 5_400_000),
            ("100ms", 100),
            ("1.5s", 1_500),
            ("0s", 0),
            ("1d1s", 86_401_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)));
            assert_eq!(parse_millis(text), Ok(millis));
        }
        for text in ["", "s", "5 s", "1w", "-1s", "-1", "1..2s", "1m30"] {
            assert_eq!(parse_duration(text), Err(Syntax), "{text}");
        }
    }

    #[test]
    fn bare_number_has_the_unit_of_its_parser() {
        assert_eq!(parse_interval("7"), Ok(7 * SECOND));
        assert_eq!(parse_duration_or_nanos("7000000000"), Ok(7 * SECOND));
        assert_eq!(parse_millis("7"), Ok(7));
        assert_eq!(parse_secs::<u16>("7"), Ok(7));
        assert_eq!(parse_days("7"), Ok(7));
    }

    #[test]
    fn duration_that_does_not_fit_is_rejected_and_not_rounded() {
        assert_eq!(parse_interval("999ms"), Err(TooShort));
        assert_eq!(parse_duration("99999999999999999999h"), Err(TooLong));
        assert_eq!(parse_secs::<u16>("1d"), Err(TooLong));
        assert_eq!(parse_days("36h"), Err(Fraction("days")));
    }
}
