//! Human-readable durations (`250ms`, `4s`, `1m30s`) and duration ranges (`4s..9s`) for plans and
//! flags.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use kontiki_machinery::duration;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::rng::PlanRng;

/// A duration that is parsed and displayed with units, such as `1m30s`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HumanDuration(pub Duration);

/// An inclusive range from which a duration is sampled uniformly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationRange {
    pub min: Duration,
    pub max: Duration,
}

/// Unit suffixes and their lengths in milliseconds, longest first.
const UNITS: &[(&str, u64)] = &[("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// A duration parse error, with the input and an optional hint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration {0:?}: use numbers with units, such as 250ms, 4s or 1m30s{1}")]
pub struct InvalidDuration(String, &'static str);

impl HumanDuration {
    pub const fn secs(seconds: u64) -> Self {
        Self(Duration::from_secs(seconds))
    }

    pub const fn millis(ms: u64) -> Self {
        Self(Duration::from_millis(ms))
    }
}

impl DurationRange {
    /// Returns a range that contains only `duration`.
    pub const fn fixed(duration: Duration) -> Self {
        Self {
            min: duration,
            max: duration,
        }
    }

    /// Returns a range that contains only this number of seconds.
    pub const fn secs(seconds: u64) -> Self {
        Self::fixed(Duration::from_secs(seconds))
    }

    /// Returns a random duration from the range.
    pub fn sample(self, rng: &mut PlanRng) -> Duration {
        rng.between(self.min, self.max)
    }
}

impl FromStr for HumanDuration {
    type Err = InvalidDuration;

    fn from_str(text: &str) -> Result<Self, InvalidDuration> {
        let mut units = UNITS.iter();
        // Each search continues after the previous unit, so units must be in descending order.
        // `5s1m` is probably a typo.
        let parsed = duration::parse_with_units(text.trim(), |name| {
            let (_, ms) = units.find(|(known, _)| *known == name)?;
            Some(Duration::from_millis(*ms))
        });
        // Plans store whole milliseconds.
        match parsed {
            Ok(total) if !text.contains('.') && u64::try_from(total.as_millis()).is_ok() => {
                Ok(Self(total))
            }
            _ => Err(InvalidDuration(text.to_owned(), "")),
        }
    }
}

impl FromStr for DurationRange {
    type Err = InvalidDuration;

    fn from_str(text: &str) -> Result<Self, InvalidDuration> {
        let Some((min, max)) = text.split_once("..") else {
            return Ok(Self::fixed(text.parse::<HumanDuration>()?.0));
        };
        let min = min.parse::<HumanDuration>()?.0;
        let max = max.parse::<HumanDuration>()?.0;
        if min > max {
            return Err(InvalidDuration(
                text.to_owned(),
                "; a range must start with the shorter duration",
            ));
        }
        Ok(Self { min, max })
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut remaining_ms = u64::try_from(self.0.as_millis()).unwrap_or(u64::MAX);
        if remaining_ms == 0 {
            return f.write_str("0s");
        }
        for (name, unit) in UNITS {
            if remaining_ms >= *unit {
                write!(f, "{}{name}", remaining_ms / unit)?;
                remaining_ms %= unit;
            }
        }
        Ok(())
    }
}

impl fmt::Display for DurationRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.min == self.max {
            return HumanDuration(self.min).fmt(f);
        }
        write!(
            f,
            "{}..{}",
            HumanDuration(self.min),
            HumanDuration(self.max)
        )
    }
}

macro_rules! as_text {
    ($type:ty, $name:literal, $pattern:literal, $about:literal) => {
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }

        impl JsonSchema for $type {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                $name.into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "string", "pattern": $pattern, "description": $about })
            }
        }
    };
}

as_text!(
    HumanDuration,
    "Span",
    r"^(\d+h)?(\d+m)?(\d+s)?(\d+ms)?$",
    "A duration, such as 250ms, 4s or 1m30s."
);
as_text!(
    DurationRange,
    "Spread",
    r"^(\d+h)?(\d+m)?(\d+s)?(\d+ms)?(\.\.(\d+h)?(\d+m)?(\d+s)?(\d+ms)?)?$",
    "A duration, or a range from which one is chosen at random, such as 4s or 4s..9s."
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_and_format() {
        for (text, ms) in [
            ("250ms", 250),
            ("4s", 4_000),
            ("1m30s", 90_000),
            ("2h", 7_200_000),
            ("1s500ms", 1_500),
        ] {
            let duration: HumanDuration = text.parse().unwrap();
            assert_eq!(
                (duration.0.as_millis(), duration.to_string()),
                (ms, text.to_owned())
            );
        }
        for invalid in [
            "",
            "4",
            "s",
            "4x",
            "-1s",
            "5s1m",
            "1s1s",
            "1.5s",
            "99999999999999999999s",
            "18446744073709551615h",
        ] {
            assert!(invalid.parse::<HumanDuration>().is_err(), "{invalid}");
        }
        assert_eq!(HumanDuration::default().to_string(), "0s");
    }

    #[test]
    fn range_samples_stay_within_bounds() {
        let range: DurationRange = "4s..9s".parse().unwrap();
        let mut rng = PlanRng::new(3, "test");
        for _ in 0..1_000 {
            let duration = range.sample(&mut rng);
            assert!((Duration::from_secs(4)..=Duration::from_secs(9)).contains(&duration));
        }
        assert_eq!(range.to_string(), "4s..9s");
        assert!(
            "9s..4s"
                .parse::<DurationRange>()
                .unwrap_err()
                .to_string()
                .contains("shorter")
        );
    }
}
