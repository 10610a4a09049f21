//! A simulated machine for installation tests: a directory, a loopback address, and a fake systemd
//! that runs the unit's `ExecStart` command.

use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kontiki_local::launch::child::{Child, log_tail};
use kontiki_local::launch::cluster::ServerAddresses;
use kontiki_wait::blocking::until_ok;
use nix::sys::signal::Signal;

use crate::cluster::kontiki_binary;
use crate::run::{COMMAND_TIMEOUT, Output, run};
use crate::turn::take_turn;

/// Like systemd's, this `restart` returns only after the old process has exited. Otherwise that
/// process could answer the readiness check.
const FAKE_SYSTEMCTL: &str = r#"#!/bin/sh
[ "$2" = restart ] || [ "$2" = stop ] || exit 0
: > "$HOME/$2"
while [ -e "$HOME/$2" ]; do /bin/sleep 0.02; done
"#;

/// The recovery key that all commands find in their environment, unless [`Machine::env`] has another.
const RECOVERY_KEY: &str =
    "kontiki-recovery-111111111111111111111111111111111111111111111111111111111111111102d4";

/// A machine that runs at most one service.
#[derive(Debug)]
pub struct Machine {
    name: String,
    /// The machine's loopback address.
    pub ip: String,
    /// Only the ports count. An agent listens on the API's.
    ports: ServerAddresses,
    /// Additional environment variables of all commands, and of the service.
    pub env: Vec<(&'static str, &'static str)>,
    /// The network namespace of all commands. `None` for that of the test.
    netns: Option<PathBuf>,
    dir: tempfile::TempDir,
    service: Option<Child>,
}

impl Machine {
    /// Creates a machine with nothing installed except the `kontiki` binary.
    pub fn new(name: &str, ip: &str) -> Self {
        take_turn();
        let dir = tempfile::tempdir().expect("a temporary directory should be creatable");
        let systemctl = dir.path().join("systemctl");
        fs::write(&systemctl, FAKE_SYSTEMCTL).expect("the fake systemctl should be writable");
        fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755))
            .expect("the fake systemctl should be made executable");
        Self {
            name: name.into(),
            ip: ip.into(),
            ports: ServerAddresses::free().expect("there should be free ports"),
            env: Vec::new(),
            netns: None,
            dir,
            service: None,
        }
    }

    /// Like [`Self::new`], for a machine that has `ip` in the network namespace at `netns`. It listens
    /// as a real one does: on the well-known ports of all its addresses.
    pub fn in_netns(name: &str, ip: IpAddr, netns: PathBuf) -> Self {
        let mut machine = Self::new(name, &ip.to_string());
        machine.ports = ServerAddresses::well_known(ip);
        machine.netns = Some(netns);
        machine
    }

    /// Gives this machine the address and ports of one that is down.
    pub fn take_address_of(&mut self, other: &Self) {
        self.ip.clone_from(&other.ip);
        self.ports = other.ports;
    }

    /// Resolves `path` against the machine's root directory.
    pub fn file(&self, path: &str) -> String {
        self.dir.path().join(path).display().to_string()
    }

    /// Returns the `host:port` of the API, if the machine is a server.
    pub fn api_addr(&self) -> String {
        self.addresses().api.to_string()
    }

    /// Returns the `host:port` of the store's client listener.
    pub fn store_addr(&self) -> String {
        self.addresses().client.to_string()
    }

    fn addresses(&self) -> ServerAddresses {
        let ip: IpAddr = self.ip.parse().expect("the IP address should be valid");
        ServerAddresses {
            client: (ip, self.ports.client.port()).into(),
            peer: (ip, self.ports.peer.port()).into(),
            api: (ip, self.ports.api.port()).into(),
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut args = line.split_whitespace().map(|arg| arg.trim_matches('"'));
        let binary = args.next().expect("the command line should not be empty");
        let path = if binary == "kontiki" {
            kontiki_binary()
        } else {
            PathBuf::from(binary)
        };
        let mut command = Command::new(&path);
        if let Some(netns) = &self.netns {
            command = Command::new("/usr/bin/nsenter");
            command.arg(format!("--net={}", netns.display())).arg(path);
        }
        command
            .args(args)
            .env("KONTIKI_RECOVERY_KEY", RECOVERY_KEY)
            .envs(self.env.iter().copied())
            .env("HOME", self.dir.path())
            .current_dir(self.dir.path());
        command.env(
            "KUBECONFIG",
            format!(
                "{}:{}",
                self.file(".kube/config"),
                self.file("etc/kontiki/kubeconfig")
            ),
        );
        if binary == "kontiki" {
            // Keep the real systemctl off the `PATH`.
            command.env("PATH", self.dir.path());
        }
        command
    }

    /// Runs a command line. It is split on whitespace, so arguments cannot contain spaces.
    pub fn run(&self, line: &str) -> Output {
        run(&mut self.command(line), COMMAND_TIMEOUT)
    }

    /// Runs `kontiki … install` with the extra flags that machines on a shared kernel need, and
    /// starts the service when the installer requests a restart.
    pub fn install(&mut self, line: &str) -> Output {
        let name = &self.name;
        let ip = &self.ip;
        let address_flags = if line.contains("kontiki server") && self.netns.is_some() {
            format!("--advertise-address {ip}")
        } else if line.contains("kontiki server") {
            let listen = self.addresses().flags().join(" ");
            format!("--advertise-address {ip} {listen}")
        } else {
            format!("--node-ip {ip} --listen {}", self.addresses().api)
        };
        let mut command = self.command(&format!("{line} --prefix . --name {name} {address_flags}"));
        let installer = std::thread::spawn(move || run(&mut command, COMMAND_TIMEOUT));
        loop {
            let finished = installer.is_finished();
            if Path::new(&self.file("restart")).exists() {
                self.start();
                fs::remove_file(self.file("restart")).expect("the restart request can be removed");
            }
            if Path::new(&self.file("stop")).exists() {
                self.kill();
                fs::remove_file(self.file("stop")).expect("the stop request can be removed");
            }
            if finished {
                return installer
                    .join()
                    .expect("the installer thread should not panic");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Starts the `ExecStart` command of the installed unit, killing the service first if it is
    /// running.
    pub fn start(&mut self) {
        self.kill();
        let unit = fs::read_dir(self.file("etc/systemd/system"))
            .into_iter()
            .flatten()
            .flatten()
            .next()
            .expect("a unit should be installed");
        let unit = fs::read_to_string(unit.path()).expect("the unit should be readable");
        let line = unit
            .lines()
            .find_map(|line| line.strip_prefix("ExecStart="))
            .expect("the unit should have an ExecStart line");
        let service = Child::spawn(&mut self.command(line), self.file("log").into());
        self.service = Some(service.expect("the unit's command should start"));
    }

    /// Returns whether the service's process is running.
    pub fn is_running(&mut self) -> bool {
        let service = self.service.as_mut();
        service.is_some_and(|service| matches!(service.exit_status(), Ok(None)))
    }

    /// Sends SIGTERM to the service without waiting for it to exit.
    pub fn terminate(&mut self) {
        self.signal(Signal::SIGTERM);
    }

    pub fn signal(&mut self, signal: Signal) {
        let service = self.service.as_mut().expect("the service should run");
        service.signal(signal).expect("a child can be signalled");
    }

    /// Kills the service with SIGKILL.
    pub fn kill(&mut self) {
        self.service = None;
    }

    /// Reruns a command until its stdout or stderr contains `expected`.
    #[track_caller]
    pub fn wait_for_output(&self, line: &str, expected: &str) {
        until_ok(&format!("`{line}` prints {expected:?}"), || {
            let output = self.run(line);
            let is_found = output.stdout.contains(expected) || output.stderr.contains(expected);
            is_found.then_some(()).ok_or(output)
        });
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = log_tail(self.file("log").as_ref());
            eprintln!("--- {}\n{log}", self.name);
        }
    }
}
