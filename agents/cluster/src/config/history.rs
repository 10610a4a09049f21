//! The flags of `kontiki server` that set how much object history is kept.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use kontiki_apiserver::HistorySettings;
use kontiki_control::quantity;
use kontiki_machinery::duration_flags::{parse_duration, parse_interval};

use super::machine::require_unit;

const HEADING: &str = "Object history";
const MIN_BYTES: u64 = 1 << 20;
/// Every snapshot contains the history, so the default stays small even on a large disk.
const MAX_DEFAULT_BYTES: u64 = 256 << 20;
const DEFAULT_DISK_PERCENT: u64 = 1;

#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// How long changes are kept for `kontiki history` and `kontiki undo`. 0 turns the history off
    /// and deletes it. Give all servers the same value
    #[arg(long, value_name = "DURATION", default_value = "1d", help_heading = HEADING)]
    #[arg(value_parser = parse_retention)]
    history_retention: Duration,

    /// Size of the compressed history at which the oldest changes are dropped, status updates first
    /// [default: 256Mi, or 1% of the disk if that is less]
    #[arg(long, value_name = "SIZE", help_heading = HEADING, value_parser = parse_size)]
    history_max_size: Option<u64>,
}

/// Parses an interval such as `12h` or `7d`, or zero.
pub(super) fn parse_retention(text: &str) -> Result<Duration> {
    match parse_duration(text)? {
        Duration::ZERO => Ok(Duration::ZERO),
        _ => Ok(parse_interval(require_unit(text)?)?),
    }
}

fn parse_size(text: &str) -> Result<u64> {
    quantity::parse_units(text.trim().trim_end_matches('B'))
        .and_then(|bytes| u64::try_from(bytes).ok())
        .filter(|bytes| *bytes >= MIN_BYTES)
        .context("expected a size of at least 1Mi, such as 512Mi or 2Gi")
}

impl HistoryArgs {
    pub(crate) const fn retention(&self) -> Duration {
        self.history_retention
    }

    /// Returns `None` if the history is turned off.
    pub fn settings(&self, data_dir: &Path) -> Result<Option<HistorySettings>> {
        if self.history_retention.is_zero() {
            return Ok(None);
        }
        let disk = nix::sys::statvfs::statvfs(data_dir)
            .with_context(|| format!("cannot read the size of {}", data_dir.display()))?;
        let share = disk.blocks() * disk.fragment_size() / 100 * DEFAULT_DISK_PERCENT;
        let default = share.clamp(MIN_BYTES, MAX_DEFAULT_BYTES);
        Ok(Some(HistorySettings {
            max_age: self.history_retention,
            max_bytes: self.history_max_size.unwrap_or(default),
        }))
    }
}
