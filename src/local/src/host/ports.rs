//! Picks loopback ports for processes whose addresses must be known before they start.
//!
//! The ports are below the ephemeral range, because any outgoing connection can take an ephemeral
//! port before the process binds it, or while the process restarts.

use std::collections::VecDeque;
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::ops::Range;

use parking_lot::Mutex;

use super::lock::HostLock;

/// Lies between the default ports of the second and the third server of `kontiki up`.
const PORTS: Range<u16> = 12_400..22_300;

/// Each reservation holds a file descriptor, so only the newest ones are kept.
const MAX_RESERVATIONS: usize = 128;

/// These locks keep other callers from picking a port on which nothing listens yet.
static RESERVATIONS: Mutex<VecDeque<HostLock>> = Mutex::new(VecDeque::new());

/// Returns a loopback address that is not in use.
///
/// # Errors
/// Fails if all ports are in use, or if no socket can be created.
pub fn free_address() -> io::Result<SocketAddr> {
    let [low, high, ..] = RandomState::new().hash_one(()).to_le_bytes();
    let first = usize::from(u16::from_le_bytes([low, high]));
    reserve_any(PORTS.cycle().skip(first).take(PORTS.len()))
}

fn reserve_any(ports: impl Iterator<Item = u16>) -> io::Result<SocketAddr> {
    for port in ports {
        match reserve(port) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            outcome => return outcome,
        }
    }
    Err(io::Error::other(format!(
        "all ports in {PORTS:?} are in use"
    )))
}

fn reserve(port: u16) -> io::Result<SocketAddr> {
    let reservation =
        HostLock::try_acquire(&format!("kontiki-port-{port}"))?.ok_or(io::ErrorKind::AddrInUse)?;
    let address = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?.local_addr()?;
    let mut reservations = RESERVATIONS.lock();
    reservations.push_front(reservation);
    reservations.truncate(MAX_RESERVATIONS);
    Ok(address)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_picked_once_and_not_while_it_is_bound() {
        let picked = free_address().unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let ports = [picked.port(), listener.local_addr().unwrap().port()];
        reserve_any(ports.into_iter()).unwrap_err();
    }
}
