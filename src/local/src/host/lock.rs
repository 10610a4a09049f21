//! Named locks between the processes of this host.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};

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
