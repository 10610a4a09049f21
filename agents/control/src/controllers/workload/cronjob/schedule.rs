//! Evaluates cron schedules as robfig/cron v3 does. All times are seconds since the epoch.
//!
//! A start time is an instant at which the local wall clock matches the schedule's fields. An hour
//! that daylight saving time skips has no start times, and an hour that it repeats has each of them
//! twice.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime};
use jiff::tz::TimeZone;
use kontiki_machinery::cron::{self, CronError, Field, Spec};

/// A schedule with no start time within this many years is treated as having none.
const MAX_SEARCH_YEARS: i16 = 5;

/// Returns the first start time of a schedule after `after`, or `None` if it is invalid or has
/// none.
pub fn next_start_in_utc(text: &str, after: i64) -> Option<i64> {
    Schedule::parse(text, TimeZone::UTC).ok()?.next(after)
}

/// A cron schedule in a time zone.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    spec: Spec,
    zone: TimeZone,
}

impl Schedule {
    pub(super) fn parse(text: &str, zone: TimeZone) -> Result<Self, CronError> {
        cron::parse(text).map(|spec| Self { spec, zone })
    }

    /// Returns the first start time after `after`, or `None` if there is none within
    /// [`MAX_SEARCH_YEARS`].
    pub(super) fn next(&self, after: i64) -> Option<i64> {
        let fields = match &self.spec {
            Spec::Every(seconds) => return after.checked_add(*seconds),
            Spec::Fields(fields) => fields,
        };
        let zone = &self.zone;
        let local_time = |time: i64| {
            Timestamp::from_second(time)
                .ok()
                .map(|time| zone.to_datetime(time))
        };
        // A clock that is set back just after midnight repeats that midnight. Only the one that
        // lies ahead lets the search advance.
        let midnight_after = |time: i64, date: Date| {
            let midnight = zone.to_ambiguous_timestamp(date.into());
            let candidates = [midnight.compatible(), midnight.later()].into_iter();
            candidates
                .filter_map(|candidate| candidate.ok().map(Timestamp::as_second))
                .find(|candidate| *candidate > time)
        };
        let [minutes, hours, _, months, _] = fields;
        // A field such as `,` is valid and matches nothing. The search would visit every minute.
        if [minutes, hours].contains(&&Field::default()) {
            return None;
        }
        let mut time = after.checked_add(1)?;
        let last_year = local_time(time)?.year().saturating_add(MAX_SEARCH_YEARS);
        loop {
            let datetime: DateTime = local_time(time)?;
            let minute = i64::from(datetime.minute());
            let second = i64::from(datetime.second());
            if datetime.year() > last_year {
                return None;
            } else if !months.contains(datetime.month()) {
                time = midnight_after(time, datetime.date().last_of_month().tomorrow().ok()?)?;
            } else if !matches_day(fields, datetime.date()) {
                time = midnight_after(time, datetime.date().tomorrow().ok()?)?;
            } else if !hours.contains(datetime.hour()) {
                time += 3600 - minute * 60 - second;
            } else if second != 0 || !minutes.contains(datetime.minute()) {
                time += 60 - second;
            } else {
                return Some(time);
            }
        }
    }

    /// Returns the last start time in `(from, now]`.
    pub(super) fn latest(&self, from: i64, now: i64) -> Option<i64> {
        if let Spec::Every(seconds) = self.spec {
            let periods = now.saturating_sub(from).div_euclid(seconds);
            return (periods > 0).then(|| from + periods * seconds);
        }
        let next_due = |after: i64| self.next(after).filter(|time| *time <= now);
        let mut latest = next_due(from)?;
        // Binary search for the last instant that is followed by a due start time. That instant is
        // one second before the latest start time.
        let mut end = now;
        while end - latest > 1 {
            let middle = latest + (end - latest) / 2;
            match next_due(middle) {
                Some(later) => latest = later,
                None => end = middle,
            }
        }
        Some(next_due(latest).unwrap_or(latest))
    }

    /// Returns whether there are more than `limit` start times in `(from, now]`.
    pub(super) fn has_more_starts_than(&self, limit: usize, from: i64, now: i64) -> bool {
        let starts = std::iter::successors(self.next(from), |time| self.next(*time));
        starts
            .take_while(|time| *time <= now)
            .take(limit + 1)
            .count()
            > limit
    }
}

/// Returns whether the date matches the day fields. If both day of month and day of week are
/// restricted, matching either is enough.
fn matches_day([_, _, days, _, weekdays]: &[Field; 5], date: Date) -> bool {
    let day = days.contains(date.day());
    let weekday = weekdays.contains(date.weekday().to_sunday_zero_offset());
    if days.is_wildcard() || weekdays.is_wildcard() {
        day && weekday
    } else {
        day || weekday
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::controllers::workload::cronjob::load_time_zone;

    fn parse_time(text: &str) -> i64 {
        text.parse::<Timestamp>().unwrap().as_second()
    }

    fn format_time(time: Option<i64>) -> String {
        time.map_or("never".into(), |time| {
            Timestamp::from_second(time).unwrap().to_string()
        })
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "a table of test cases")]
    fn next_returns_first_matching_time() {
        let cases = [
            // schedule, zone, after, next
            (
                "* * * * *",
                "UTC",
                "2012-07-09T14:45:00Z",
                "2012-07-09T14:46:00Z",
            ),
            (
                "*/15 * * * *",
                "UTC",
                "2012-07-09T23:46:00Z",
                "2012-07-10T00:00:00Z",
            ),
            (
                "20-35/15 * * * *",
                "UTC",
                "2012-07-09T14:45:00Z",
                "2012-07-09T15:20:00Z",
            ),
            (
                "5/20 * * * *",
                "UTC",
                "2012-07-09T14:25:00Z",
                "2012-07-09T14:45:00Z",
            ),
            (
                "0 9-17/4,23 * * *",
                "UTC",
                "2012-07-09T17:00:00Z",
                "2012-07-09T23:00:00Z",
            ),
            (
                "0 0 9 Apr-oct ?",
                "UTC",
                "2012-07-09T00:00:00Z",
                "2012-08-09T00:00:00Z",
            ),
            (
                "0 0 * Feb mon",
                "UTC",
                "2012-07-09T23:35:00Z",
                "2013-02-04T00:00:00Z",
            ),
            (
                "0 0 29 2 *",
                "UTC",
                "2012-07-09T23:35:00Z",
                "2016-02-29T00:00:00Z",
            ),
            ("0 0 31 2 *", "UTC", "2012-07-09T23:35:00Z", "never"),
            // Either day field may match, unless one is a wildcard. A step above 1 makes a wildcard
            // a restriction.
            (
                "0 0 13 * fri",
                "UTC",
                "2012-07-09T00:00:00Z",
                "2012-07-13T00:00:00Z",
            ),
            (
                "0 0 13 * fri",
                "UTC",
                "2012-07-13T00:00:00Z",
                "2012-07-20T00:00:00Z",
            ),
            (
                "0 0 * * sun",
                "UTC",
                "2012-07-09T00:00:00Z",
                "2012-07-15T00:00:00Z",
            ),
            (
                "0 0 */10 * sun",
                "UTC",
                "2012-07-09T00:00:00Z",
                "2012-07-11T00:00:00Z",
            ),
            (
                "0 0 */1 * sun",
                "UTC",
                "2012-07-09T00:00:00Z",
                "2012-07-15T00:00:00Z",
            ),
            (
                "@hourly",
                "UTC",
                "2012-07-09T14:00:00Z",
                "2012-07-09T15:00:00Z",
            ),
            (
                "@weekly",
                "UTC",
                "2012-07-09T14:00:00Z",
                "2012-07-15T00:00:00Z",
            ),
            (
                "@yearly",
                "UTC",
                "2012-07-09T14:00:00Z",
                "2013-01-01T00:00:00Z",
            ),
            (
                "@every 1h30m",
                "UTC",
                "2012-07-09T14:10:05Z",
                "2012-07-09T15:40:05Z",
            ),
            (
                "@every 1.5s",
                "UTC",
                "2012-07-09T14:10:05Z",
                "2012-07-09T14:10:06Z",
            ),
            (
                "@every 1ms",
                "UTC",
                "2012-07-09T14:10:05Z",
                "2012-07-09T14:10:06Z",
            ),
            (
                "30 4 * * *",
                "Asia/Kolkata",
                "2012-07-09T00:00:00Z",
                "2012-07-09T23:00:00Z",
            ),
            // Daylight saving time starts in New York: 02:30 does not exist, and 03:00 follows
            // 01:59.
            (
                "30 2 11 mar ?",
                "America/New_York",
                "2012-03-11T05:00:00Z",
                "2013-03-11T06:30:00Z",
            ),
            (
                "0 * * * *",
                "America/New_York",
                "2012-03-11T06:00:00Z",
                "2012-03-11T07:00:00Z",
            ),
            (
                "0 3 * * *",
                "America/New_York",
                "2012-03-10T08:00:00Z",
                "2012-03-11T07:00:00Z",
            ),
            // Daylight saving time ends: 01:30 occurs twice.
            (
                "30 1 * * *",
                "America/New_York",
                "2012-11-04T04:00:00Z",
                "2012-11-04T05:30:00Z",
            ),
            (
                "30 1 * * *",
                "America/New_York",
                "2012-11-04T05:30:00Z",
                "2012-11-04T06:30:00Z",
            ),
            (
                "30 1 * * *",
                "America/New_York",
                "2012-11-04T06:30:00Z",
                "2012-11-05T06:30:00Z",
            ),
            // The clock is set back from 00:01 on Sunday to 23:01 on Saturday.
            (
                "30 0 * * 0",
                "America/St_Johns",
                "2010-11-05T00:00:00Z",
                "2010-11-07T04:00:00Z",
            ),
            (
                "30 0 * 11 *",
                "America/St_Johns",
                "2009-10-30T00:00:00Z",
                "2009-11-01T04:00:00Z",
            ),
            (", * * * *", "UTC", "2012-07-09T23:35:00Z", "never"),
            // A day without a midnight.
            (
                "0 0 * * *",
                "America/Sao_Paulo",
                "2018-11-03T12:00:00Z",
                "2018-11-05T02:00:00Z",
            ),
            (
                "0 9 4 11 *",
                "America/Sao_Paulo",
                "2018-11-03T12:00:00Z",
                "2018-11-04T11:00:00Z",
            ),
        ];
        for (schedule, zone_name, after, next) in cases {
            let found = Schedule::parse(schedule, load_time_zone(zone_name).unwrap())
                .unwrap()
                .next(parse_time(after));
            assert_eq!(
                format_time(found),
                next,
                "{schedule} in {zone_name} after {after}"
            );
        }
    }

    #[test]
    fn latest_returns_most_recent_missed_time() {
        let cases = [
            (
                "*/10 * * * *",
                "2024-03-01T10:00:00Z",
                "2024-03-01T10:35:00Z",
                "2024-03-01T10:30:00Z",
            ),
            (
                "*/10 * * * *",
                "2024-03-01T10:00:00Z",
                "2024-03-01T10:10:00Z",
                "2024-03-01T10:10:00Z",
            ),
            (
                "*/10 * * * *",
                "2024-03-01T10:00:00Z",
                "2024-03-01T10:09:59Z",
                "never",
            ),
            (
                "* * * * *",
                "2020-03-01T10:00:00Z",
                "2024-03-01T10:09:59Z",
                "2024-03-01T10:09:00Z",
            ),
            // Irregular schedules: the interval between the first two start times does not predict
            // the others.
            (
                "30 6-16/4 * * 1-5",
                "2024-03-01T10:00:00Z",
                "2024-03-03T23:00:00Z",
                "2024-03-01T14:30:00Z",
            ),
            (
                "* 9 1 1 *",
                "2023-06-01T00:00:00Z",
                "2024-12-31T00:00:00Z",
                "2024-01-01T09:59:00Z",
            ),
            (
                "@every 7m",
                "2024-03-01T10:00:00Z",
                "2024-03-01T10:35:00Z",
                "2024-03-01T10:35:00Z",
            ),
            (
                "@every 7m",
                "2024-03-01T10:00:00Z",
                "2024-03-01T10:06:59Z",
                "never",
            ),
        ];
        for (schedule, from, now, latest) in cases {
            let found = Schedule::parse(schedule, TimeZone::UTC)
                .unwrap()
                .latest(parse_time(from), parse_time(now));
            assert_eq!(
                format_time(found),
                latest,
                "{schedule} from {from} to {now}"
            );
        }
        let minutely = Schedule::parse("* * * * *", TimeZone::UTC).unwrap();
        assert_eq!(
            (
                minutely.has_more_starts_than(100, 0, 6000),
                minutely.has_more_starts_than(100, 0, 6060)
            ),
            (false, true)
        );
    }
}
