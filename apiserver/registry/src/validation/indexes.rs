//! Parser for lists of Job completion indexes, such as `1,3-5`.

use std::ops::RangeInclusive;

/// Why a list of indexes is invalid. The messages are upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IndexesError {
    #[error("cannot convert string to integer for index: {0:?}")]
    NotAnIndex(String),
    #[error("non-increasing order, previous: {previous}, current: {current}")]
    NotIncreasing { previous: i64, current: i64 },
    #[error("too large index: {0}")]
    TooLarge(i64),
}

/// Parses a list whose indexes must increase and stay below `completions`.
pub fn parse(text: &str, completions: i64) -> Result<Vec<RangeInclusive<i64>>, IndexesError> {
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let parse_index = |s: &str| {
        s.parse::<i64>()
            .ok()
            .filter(|n| *n >= 0)
            .ok_or_else(|| IndexesError::NotAnIndex(s.into()))
    };
    let mut ranges = Vec::new();
    let mut previous = -1;
    for part in text.split(',') {
        let (from, to) = part.split_once('-').unwrap_or((part, part));
        let from = parse_index(from)?;
        let to = parse_index(to)?;
        if from <= previous || to < from {
            return Err(IndexesError::NotIncreasing {
                previous,
                current: from,
            });
        }
        if to >= completions {
            return Err(IndexesError::TooLarge(to));
        }
        ranges.push(from..=to);
        previous = to;
    }
    Ok(ranges)
}
