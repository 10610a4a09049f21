//! The range of node ports, and the choice of a free one (upstream's `portallocator`).

use std::fmt;
use std::str::FromStr;

/// The ports that Services may use as node ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodePortRange {
    first: u16,
    last: u16,
}

impl Default for NodePortRange {
    fn default() -> Self {
        Self {
            first: 30_000,
            last: 32_767,
        }
    }
}

impl fmt::Display for NodePortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

impl FromStr for NodePortRange {
    type Err = &'static str;

    /// Parses `FIRST-LAST`, `FIRST+OFFSET` or a single port, as kube-apiserver does.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = |text: &str| text.trim().parse::<u16>().ok();
        let bounds = match (text.split_once('-'), text.split_once('+')) {
            (Some((first, last)), _) => number(first).zip(number(last)),
            (_, Some((first, offset))) => {
                number(first).and_then(|first| Some((first, first.checked_add(number(offset)?)?)))
            }
            _ => number(text).map(|port| (port, port)),
        };
        bounds
            .map(|(first, last)| Self {
                first: first.max(1),
                last,
            })
            .filter(|range| range.first <= range.last)
            .ok_or("expected FIRST-LAST with ports from 1 to 65535, such as 30000-32767")
    }
}

impl NodePortRange {
    pub(super) fn contains(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }

    /// Returns a free port. The first ports of the range are kept for explicit requests until all
    /// others are in use.
    pub(super) fn find_free(self, is_used: impl Fn(u16) -> bool, seed: u64) -> Option<u16> {
        let size = self.last - self.first + 1;
        let kept = if size <= 16 {
            0
        } else {
            (size / 32).clamp(16, 128)
        };
        let pick = |from: u16, count: u16| {
            let count = u64::from(count);
            (0..count)
                .map(|i| from + ((seed % count + i) % count) as u16)
                .find(|port| !is_used(*port))
        };
        pick(self.first + kept, size - kept).or_else(|| pick(self.first, kept))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_port_is_returned_once_and_the_first_ones_last() {
        for (text, size, kept) in [
            ("30000-32767", 2_768, 86),
            ("65500+35", 36, 16),
            ("80", 1, 0),
        ] {
            let range: NodePortRange = text.parse().unwrap();
            let mut used = BTreeSet::new();
            while let Some(port) = range.find_free(|port| used.contains(&port), u64::MAX) {
                assert_eq!(
                    port < range.first + kept,
                    used.len() >= size - usize::from(kept)
                );
                assert!(range.contains(port) && used.insert(port));
            }
            assert_eq!(used.len(), size);
        }
    }

    #[test]
    fn invalid_ranges_are_refused() {
        for text in ["", "0", "2-1", "1-65536", "65535+1", "a-b", "1-2-3"] {
            assert!(text.parse::<NodePortRange>().is_err(), "{text}");
        }
    }
}
