//! Saves a snapshot from the data directory of a stopped member.

use std::path::Path;

use super::export::SnapshotSource;
use super::location::file::PartialFile;
use super::{SnapshotError, io_error};
use crate::raft::{Member, read_stopped_member};

/// Writes a snapshot of the stopped member in `dir` to the file `destination`, and returns the
/// members that it knew. The snapshot has every write in the member's WAL, committed or not.
///
/// # Errors
/// Fails if the directory is damaged or the file cannot be written. No partial file remains.
pub async fn save(dir: &Path, destination: &Path) -> Result<Vec<Member>, SnapshotError> {
    let (view, members) = read_stopped_member(dir)
        .await
        .map_err(io_error("read the store in", dir))?;
    let source = SnapshotSource {
        view,
        members,
        label: None,
    };
    let mut file = PartialFile::create(destination)?;
    source.write(source.layout()?, |chunk| {
        file.write(&chunk).map_err(std::io::Error::other)
    })?;
    file.commit()?;
    Ok(source.members)
}
