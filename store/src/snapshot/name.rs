//! The names of scheduled snapshots, which hold the time at which each was started.

use kontiki_base::env::WallMs;

use super::SnapshotError;

const PREFIX: &str = "snapshot-";
const SUFFIX: &str = ".db";
const TIMESTAMP_FORMAT: &str = "%Y%m%dT%H%M%SZ";
/// The timestamp between the prefix and the suffix. `0` stands for any digit.
const TIMESTAMP_PATTERN: &str = "00000000T000000Z";

/// Returns the file name for a snapshot taken at `now`. The names sort by time.
///
/// # Errors
/// Fails if the time is out of range.
pub fn snapshot_name(now: WallMs) -> Result<String, SnapshotError> {
    let time = jiff::Timestamp::from_millisecond(now.0)
        .map_err(|_| SnapshotError::Refused("the clock is out of range".into()))?;
    Ok(format!(
        "{PREFIX}{}{SUFFIX}",
        time.strftime(TIMESTAMP_FORMAT)
    ))
}

/// Formats a second since the epoch as in RFC 3339.
pub fn format_second(second: i64) -> String {
    jiff::Timestamp::from_second(second)
        .map_or_else(|_| second.to_string(), |time| time.to_string())
}

/// Returns the time in a snapshot's name, in seconds since the epoch.
pub fn snapshot_time(name: &str) -> Option<i64> {
    let text = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
    let time = jiff::civil::DateTime::strptime(TIMESTAMP_FORMAT, text).ok()?;
    Some(jiff::tz::Offset::UTC.to_timestamp(time).ok()?.as_second())
}

/// Returns whether `name` has the form that [`snapshot_name`] produces.
pub fn is_snapshot_name(name: &str) -> bool {
    let time = name
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.strip_suffix(SUFFIX));
    let matches_pattern = |(actual, expected): (u8, u8)| {
        if expected == b'0' {
            actual.is_ascii_digit()
        } else {
            actual == expected
        }
    };
    time.is_some_and(|time| {
        time.len() == TIMESTAMP_PATTERN.len()
            && time
                .bytes()
                .zip(TIMESTAMP_PATTERN.bytes())
                .all(matches_pattern)
    })
}
