//! The open file limit (`RLIMIT_NOFILE`): raising it, and dividing it between connections and
//! storage.
//!
//! Connections, WAL segments and the storage engine's table files all use file descriptors. If
//! client connections used them all, the store could no longer write, and a restarted process would
//! fail in the same way because the same clients reconnect. Connections and tables
//! therefore each have a share of the limit, and a quarter remains for all other uses.

use std::io;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Shares of the open file limit, in eighths. The API has the largest, because every node connects
/// to it.
const API_SHARE: u64 = 3;
const STORE_SHARE: u64 = 2;
const TABLE_SHARE: u64 = 1;

/// With an open file limit of at least this value, the number of open table files is not
/// restricted.
const UNLIMITED_TABLES_THRESHOLD: u64 = 65_536;

/// Raises this process's soft open file limit to the hard limit.
///
/// The soft limit is low by default for programs that still use `select`, and services are expected
/// to raise it. Child processes inherit the limit, so only server processes call this. Processes
/// that start third-party programs keep their original limit.
///
/// # Errors
/// Returns the error from `getrlimit` or `setrlimit`.
pub fn raise_limit() -> io::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft < hard {
        Ok(setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?)
    } else {
        Ok(())
    }
}

/// Returns the soft limit on open files for this process.
fn open_file_limit() -> u64 {
    // If the limit cannot be read, assume that there is none.
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(soft, _)| soft)
}

/// Returns how many connections the API server may hold: `max`, or fewer if the open file limit is
/// low.
pub fn api_connections(max: usize) -> usize {
    connection_limit(open_file_limit(), API_SHARE, max)
}

/// Like [`api_connections`], for all client listeners of the store together.
pub fn connections(max: usize) -> usize {
    connection_limit(open_file_limit(), STORE_SHARE, max)
}

fn connection_limit(limit: u64, eighths: u64, max: usize) -> usize {
    usize::try_from(limit / 8 * eighths).map_or(max, |share| share.clamp(1, max))
}

/// Returns how many table files the storage engine may keep open, or `None` for no limit.
pub fn tables() -> Option<i32> {
    table_limit(open_file_limit())
}

fn table_limit(limit: u64) -> Option<i32> {
    i32::try_from(limit / 8 * TABLE_SHARE)
        .ok()
        .filter(|_| limit < UNLIMITED_TABLES_THRESHOLD)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_and_tables_get_their_shares_of_the_limit() {
        for (limit, expected) in [
            (256, 64),
            (1_024, 256),
            (65_536, 16_384),
            (524_288, 16_384),
            (u64::MAX, 16_384),
            (0, 1),
        ] {
            assert_eq!(
                connection_limit(limit, STORE_SHARE, 16_384),
                expected,
                "{limit}"
            );
        }
        assert_eq!(connection_limit(20_000, API_SHARE, 16_384), 7_500);
        assert_eq!(
            (
                table_limit(1_024),
                table_limit(524_288),
                table_limit(u64::MAX)
            ),
            (Some(128), None, None)
        );
    }
}
