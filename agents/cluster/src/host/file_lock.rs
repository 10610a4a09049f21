//! Waits for a file lock.

use std::fs::TryLockError;
use std::io;
use std::time::Duration;

use tokio::time::Instant;

/// Far longer than the few commands or requests for which another process holds a lock.
const TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `try_lock` until it gets a file lock. The wait has a deadline, because any user who can
/// read a file can lock it.
///
/// # Errors
/// Fails at the deadline, or if the file cannot be locked at all.
pub fn wait_for(try_lock: impl FnMut() -> Result<(), TryLockError>) -> io::Result<()> {
    wait_at_most(TIMEOUT, try_lock)
}

fn wait_at_most(
    timeout: Duration,
    mut try_lock: impl FnMut() -> Result<(), TryLockError>,
) -> io::Result<()> {
    let start = Instant::now();
    loop {
        match try_lock() {
            Ok(()) => return Ok(()),
            Err(TryLockError::Error(error)) => return Err(error),
            Err(TryLockError::WouldBlock) if start.elapsed() >= timeout => {
                let message = format!(
                    "still locked by another process after {} s; find that process with \
                     `lslocks`, stop it, and try again",
                    timeout.as_secs()
                );
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            Err(TryLockError::WouldBlock) => std::thread::sleep(RETRY_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_a_file_lock_ends_at_the_deadline_or_on_release() {
        let holder = tempfile::NamedTempFile::new().unwrap();
        let waiter = holder.reopen().unwrap();
        holder.as_file().lock().unwrap();
        let error = wait_at_most(Duration::ZERO, || waiter.try_lock()).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);

        let release = |_: &TryLockError| holder.as_file().unlock().unwrap();
        wait_for(|| waiter.try_lock().inspect_err(release)).unwrap();
        assert!(holder.as_file().try_lock().is_err());
    }
}
