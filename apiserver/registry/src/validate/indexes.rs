//! Lists of a Job's completion indexes, such as `1,3-5`.

use std::ops::RangeInclusive;

/// Parses a list whose indexes must increase and stay below `completions`.
pub fn parse(text: &str, completions: i64) -> Result<Vec<RangeInclusive<i64>>, String> {
    let number =
        |s: &str| s.parse::<i64>().ok().filter(|n| *n >= 0).ok_or_else(|| format!("cannot convert string to integer for index: {s:?}"));
    let mut ranges = Vec::new();
    let mut last = -1;
    for part in text.split(',') {
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        let from = number(from)?;
        let to = number(to)?;
        if from <= last || to < from {
            return Err(format!("non-increasing order, previous: {last}, current: {from}"));
        }
        if to >= completions {
            return Err(format!("too large index: {to:?}"));
        }
        ranges.push(from..=to);
        last = to;
    }
    Ok(ranges)
}
