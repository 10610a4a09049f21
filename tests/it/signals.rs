//! Signals that reach a server while it starts.

use std::net::TcpListener;
use std::process::Command;

use kontiki_local::launch::child::Child;
use kontiki_local::launch::cluster::{ServerAddresses, StaticCluster, server_flags, server_name};
use kontiki_tests::cluster::kontiki_binary;
use kontiki_wait::blocking::eventually;
use nix::sys::signal::Signal;
use procfs::process::Process;

fn has_handler(pid: u32, signal: Signal) -> bool {
    let status = Process::new(pid.cast_signed()).and_then(|process| process.status());
    status.is_ok_and(|status| status.sigcgt & (1 << (signal as i32 - 1)) != 0)
}

#[test]
fn server_that_waits_for_its_peers_stops_on_sigterm() {
    let dir = tempfile::tempdir().unwrap();
    let [own, other] = [(); 2].map(|()| ServerAddresses::free().unwrap());
    let _silent_peer = TcpListener::bind(other.peer).unwrap();
    let cluster = StaticCluster::open(&dir.path().join("pki"), vec![own, other]).unwrap();
    let name = server_name(0);
    let mut command = Command::new(kontiki_binary());
    command
        .args(cluster.server_command(0, &name).unwrap())
        .args(server_flags(&name, &dir.path().join("data"), own));
    let mut server = Child::spawn(&mut command, dir.path().join("log")).unwrap();

    eventually("the server handles SIGTERM", || {
        has_handler(server.pid(), Signal::SIGTERM)
    });
    server.signal(Signal::SIGTERM).unwrap();
    eventually("the server exits", || {
        server.exit_status().unwrap().is_some()
    });
    let status = server.exit_status().unwrap().unwrap();
    assert!(status.success(), "{}", server.log_tail());
}
