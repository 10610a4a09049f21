//! Samples of the store's revision, which tell how old and how large each part of the MVCC history
//! is.
//!
//! Time is counted only while the member runs, so no wall clock decides what is compacted. The
//! samples are saved in the data directory, so that the count continues after a restart.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;

use kontiki_base::ids::Revision;

/// The first line of the file. Each further line is one sample, and the last is the current one.
const HEADER: &str = "kontiki-history-samples 1";

/// With this many samples, neighbors in an hour of history differ in age by a few percent.
const MAX_SAMPLES: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sample {
    /// How long the member had run in total.
    pub(super) uptime: Duration,
    pub(super) revision: Revision,
    /// How many bytes of changes it had applied in total.
    pub(super) written: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HistorySamples {
    /// Oldest first, and never empty. The first is at or before the compact revision.
    samples: VecDeque<Sample>,
    now: Sample,
}

impl HistorySamples {
    /// Starts with a history of unknown age and size. It counts as new, and as empty.
    pub(super) fn new(revision: Revision) -> Self {
        let now = Sample {
            uptime: Duration::ZERO,
            revision,
            written: 0,
        };
        Self {
            samples: [Sample::default(), now].into(),
            now,
        }
    }

    /// Records that time has passed and bytes were written, and drops the samples of compacted
    /// history.
    pub(super) fn advance(
        &mut self,
        elapsed: Duration,
        bytes: u64,
        revision: Revision,
        compact: Revision,
    ) {
        self.now = Sample {
            uptime: self.now.uptime + elapsed,
            revision,
            written: self.now.written.saturating_add(bytes),
        };
        // After a restart, the state can be older than the saved samples.
        self.samples.retain(|sample| sample.revision <= revision);
        if self.samples.back().map(|last| last.revision) != Some(revision) {
            self.samples.push_back(self.now);
        }
        while self.samples.get(1).is_some_and(|s| s.revision <= compact) {
            self.samples.pop_front();
        }
        if self.samples.len() > MAX_SAMPLES {
            self.drop_least_useful();
        }
    }

    /// Drops the sample that leaves the smallest gap in proportion to its age.
    fn drop_least_useful(&mut self) {
        let relative_gap = |n: &usize| {
            let gap = self.samples[n + 1].uptime - self.samples[n - 1].uptime;
            let age = self.now.uptime - self.samples[*n].uptime;
            gap.as_micros() * 1_000 / age.as_micros().max(1)
        };
        if let Some(n) = (1..self.samples.len() - 1).min_by_key(relative_gap) {
            self.samples.remove(n);
        }
    }

    /// Returns whether there is history left to compact.
    pub(super) fn has_history(&self) -> bool {
        self.samples.len() > 1
    }

    /// Returns the latest revision that is known to be at least this old.
    pub(super) fn older_than(&self, age: Duration) -> Option<Revision> {
        let mut newest_first = self.samples.iter().rev();
        let sample = newest_first.find(|sample| self.now.uptime - sample.uptime >= age)?;
        Some(sample.revision)
    }

    /// If the history exceeds `max_bytes`, returns the revision after which half of that is left.
    pub(super) fn over_budget(&self, max_bytes: u64) -> Option<Revision> {
        let bytes_after = |sample: &Sample| self.now.written - sample.written;
        if bytes_after(self.samples.front()?) <= max_bytes {
            return None;
        }
        let mut oldest_first = self.samples.iter();
        let sample = oldest_first.find(|sample| bytes_after(sample) <= max_bytes / 2)?;
        Some(sample.revision)
    }

    /// Writes the samples to a file, without an fsync: losing them only keeps history for longer.
    pub(super) fn save(&self, path: &Path) -> io::Result<()> {
        let line = |sample: &Sample| {
            let millis = sample.uptime.as_millis();
            format!("{millis} {} {}\n", sample.revision.get(), sample.written)
        };
        let lines: String = self.samples.iter().chain([&self.now]).map(line).collect();
        let temp_path = path.with_extension("unfinished");
        std::fs::write(&temp_path, format!("{HEADER}\n{lines}"))?;
        std::fs::rename(temp_path, path)
    }

    pub(super) fn load(path: &Path) -> io::Result<Self> {
        let text = std::fs::read_to_string(path)?;
        Self::parse(&text).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(text: &str) -> Option<Self> {
        let parse_line = |line: &str| {
            let mut fields = line.split(' ');
            Some(Sample {
                uptime: Duration::from_millis(fields.next()?.parse().ok()?),
                revision: Revision::new(fields.next()?.parse().ok()?),
                written: fields.next()?.parse().ok()?,
            })
        };
        let lines = text.strip_prefix(HEADER)?.lines().skip(1);
        let mut samples: VecDeque<_> = lines.map(parse_line).collect::<Option<_>>()?;
        let is_ordered = samples
            .iter()
            .is_sorted_by(|a, b| a.uptime <= b.uptime && a.written <= b.written);
        let now = samples.pop_back()?;
        (is_ordered && !samples.is_empty()).then_some(Self { samples, now })
    }
}
