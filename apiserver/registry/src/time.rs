//! RFC 3339 timestamps: `metav1.Time` (whole seconds) and `metav1.MicroTime` (microseconds).

use jiff::civil::{DateTime, date};
use jiff::{SignedDuration, Timestamp};

const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// The Unix times, in seconds, that RFC 3339 can represent: the years 0 to 9999.
pub const RFC3339_RANGE: std::ops::RangeInclusive<i64> = -62_167_219_200..=253_402_300_799;

/// Parses a timestamp into nanoseconds since the Unix epoch.
fn parse_nanos(text: &str) -> Option<i128> {
    match text.parse::<Timestamp>() {
        Ok(t) => Some(t.as_nanosecond()),
        // Releases up to 0.3.0 stored a time before the year 0 in this form. It is not migrated,
        // because it can be in any object, and in a pod template a change would start a rollout.
        Err(_) if text.starts_with("-001-12-3") => {
            Some(i128::from(*RFC3339_RANGE.start()) * NANOS_PER_SECOND)
        }
        // jiff's `Timestamp` range ends about a day before the end of the year 9999, so that it is
        // valid in every time zone. Users do write `9999-12-31T23:59:59Z`, so fall back to a civil
        // time in UTC.
        Err(_) => {
            let t: DateTime = text.strip_suffix('Z')?.parse().ok()?;
            Some(t.duration_since(epoch()).as_nanos())
        }
    }
}

/// Returns false for the forms of ISO 8601 that jiff accepts and Go's `time.RFC3339` does not, and
/// for leap seconds.
fn has_go_layout(text: &str) -> bool {
    let bytes = text.as_bytes();
    matches!(
        bytes.get(10..18),
        Some([b'T', _, _, b':', _, _, b':', b'0'..=b'5'])
    ) && matches!(bytes, [.., b'Z'] | [.., b'+' | b'-', _, _, b':', _, _])
}

fn epoch() -> DateTime {
    date(1970, 1, 1).at(0, 0, 0, 0)
}

fn to_datetime(nanos: i128) -> DateTime {
    let nanos = nanos.max(i128::from(*RFC3339_RANGE.start()) * NANOS_PER_SECOND);
    let seconds = nanos.div_euclid(NANOS_PER_SECOND);
    let subsec_nanos = nanos.rem_euclid(NANOS_PER_SECOND);
    let seconds = i64::try_from(seconds).unwrap_or(if seconds < 0 { i64::MIN } else { i64::MAX });
    epoch().saturating_add(SignedDuration::new(
        seconds,
        i32::try_from(subsec_nanos).unwrap_or(0),
    ))
}

/// Parses a timestamp into seconds since the Unix epoch. Accepts any UTC offset and truncates
/// fractional seconds.
pub fn parse(text: &str) -> Option<i64> {
    i64::try_from(parse_nanos(text)?.div_euclid(NANOS_PER_SECOND)).ok()
}

/// Formats Unix seconds as `2006-01-02T15:04:05Z`. Out-of-range times are clamped.
pub fn format(seconds: i64) -> String {
    to_datetime(i128::from(seconds) * NANOS_PER_SECOND)
        .strftime("%Y-%m-%dT%H:%M:%SZ")
        .to_string()
}

/// Parses a timestamp into seconds since the Unix epoch and nanoseconds within that second. Returns
/// `None` if it is invalid.
pub fn parse_instant(text: &str) -> Option<(i64, u32)> {
    let nanos = parse_nanos(text)?;
    Some((
        i64::try_from(nanos.div_euclid(NANOS_PER_SECOND)).ok()?,
        u32::try_from(nanos.rem_euclid(NANOS_PER_SECOND)).ok()?,
    ))
}

/// Formats a `metav1.MicroTime`: `2006-01-02T15:04:05.000000Z`.
pub fn format_micro(seconds: i64, nanos: i32) -> String {
    format_nanos_as_micro(i128::from(seconds) * NANOS_PER_SECOND + i128::from(nanos))
}

fn format_nanos_as_micro(nanos: i128) -> String {
    to_datetime(nanos)
        .strftime("%Y-%m-%dT%H:%M:%S%.6fZ")
        .to_string()
}

/// Returns the canonical form of a `metav1.Time`, as after decoding and re-encoding it. Returns
/// `None` if it is invalid.
pub fn normalize(text: &str) -> Option<String> {
    parse(text).filter(|_| has_go_layout(text)).map(format)
}

/// Returns the canonical form of a `metav1.MicroTime`, which has exactly six fractional digits.
pub fn normalize_micro(text: &str) -> Option<String> {
    parse_nanos(text)
        .filter(|_| has_go_layout(text))
        .map(format_nanos_as_micro)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_truncated_to_their_precision() {
        assert_eq!(
            normalize("2026-01-01T02:00:00.987+02:00").as_deref(),
            Some("2026-01-01T00:00:00Z")
        );
        assert_eq!(
            normalize("1969-12-31T23:59:59.5Z").as_deref(),
            Some("1969-12-31T23:59:59Z")
        );
        assert_eq!(
            normalize_micro("2026-01-01T00:00:00Z").as_deref(),
            Some("2026-01-01T00:00:00.000000Z")
        );
        assert_eq!(
            normalize_micro("2026-01-01T00:00:00.1234567Z").as_deref(),
            Some("2026-01-01T00:00:00.123456Z")
        );
        assert_eq!(normalize("yesterday"), None);
        for boundary in ["9999-12-31T23:59:59Z", "0001-01-01T00:00:00Z"] {
            assert_eq!(normalize(boundary).as_deref(), Some(boundary));
        }
        assert_eq!(format(i64::MAX), "9999-12-31T23:59:59Z");
        assert_eq!(parse("1970-01-01T00:01:00Z"), Some(60));
        assert_eq!(format(*RFC3339_RANGE.start()), "0000-01-01T00:00:00Z");
        assert_eq!(format(*RFC3339_RANGE.end()), "9999-12-31T23:59:59Z");
        assert_eq!(
            parse_instant("1970-01-01T00:00:01.25Z"),
            Some((1, 250_000_000))
        );
        assert_eq!(
            parse_instant("1969-12-31T23:59:59.5Z"),
            Some((-1, 500_000_000))
        );
        assert_eq!(format_micro(1, 250_000_000), "1970-01-01T00:00:01.250000Z");
    }
}
