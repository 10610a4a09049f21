//! [`Moment`]: the value of flags such as `--at` and `--since`.

use std::str::FromStr;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use jiff::Timestamp;
use kontiki_machinery::duration_flags::parse_duration;

/// A time, or how long ago it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    At(Timestamp),
    Ago(Duration),
}

impl FromStr for Moment {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        // A bare number could be meant as a revision or as a Unix time, so an age needs its unit.
        let has_unit = text == "0" || text.ends_with(char::is_alphabetic);
        let ago = parse_duration(text)
            .ok()
            .filter(|_| has_unit)
            .map(Self::Ago);
        ago.or_else(|| text.parse().ok().map(Self::At))
            .ok_or_else(|| {
                anyhow!(
                    "expected an age such as 10m or 1h30m, or a time with its offset such as \
                 2027-01-01T09:30:00Z"
                )
            })
    }
}

impl Moment {
    /// Returns the time. `now` should be a server's time, because the servers date the changes.
    pub fn resolve(self, now: Timestamp) -> Result<Timestamp> {
        let time = match self {
            Self::At(time) => time,
            Self::Ago(age) => now.checked_sub(age).unwrap_or(Timestamp::UNIX_EPOCH),
        };
        ensure!(
            time <= now,
            "{time} is in the future: the server's time is {now:.0}"
        );
        Ok(time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moment_is_an_age_or_a_time_in_the_past() {
        let now = Timestamp::from_second(200_000).unwrap();
        let resolve = |text: &str| anyhow::Ok(text.parse::<Moment>()?.resolve(now)?.as_second());
        for (text, second) in [
            ("1m40s", 199_900),
            ("2d", 27_200),
            ("1970-01-01T01:00:07+01:00", 7),
        ] {
            assert_eq!(resolve(text).unwrap(), second, "{text}");
        }
        for text in ["10", "-5m", "1970-01-01 00:00", "2000-01-01T00:00:00Z"] {
            assert!(resolve(text).is_err(), "{text}");
        }
    }
}
