//! Locks between the processes of this host.

use std::fs::TryLockError;
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::time::{Duration, Instant};

/// Far longer than the few commands for which another cluster holds a file lock.
const FILE_LOCK_TIMEOUT: Duration = Duration::from_secs(120);
const FILE_LOCK_INTERVAL: Duration = Duration::from_millis(20);

/// A lock that is an abstract Unix socket. Like the ports and subnets that it reserves, it belongs
/// to a network namespace. It is released on drop or when the process exits, and leaves no file.
#[derive(Debug)]
pub(crate) struct HostLock {
    _socket: UnixListener,
}

impl HostLock {
    /// Returns `None` if the lock is held, even by this process.
    pub(crate) fn try_acquire(name: &str) -> io::Result<Option<Self>> {
        match UnixListener::bind_addr(&SocketAddr::from_abstract_name(name)?) {
            Ok(socket) => Ok(Some(Self { _socket: socket })),
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Calls `try_lock` until it gets a file lock. The wait has a deadline, because any user who can
/// read a file can lock it.
pub(crate) fn wait_for(try_lock: impl FnMut() -> Result<(), TryLockError>) -> io::Result<()> {
    wait_at_most(FILE_LOCK_TIMEOUT, try_lock)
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
            Err(TryLockError::WouldBlock) => std::thread::sleep(FILE_LOCK_INTERVAL),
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
