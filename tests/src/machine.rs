//! A simulated machine for installation tests: a directory, a loopback address, and a fake systemd
//! that runs the unit's `ExecStart` command.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use crate::cluster::kontiki_binary;
use crate::ports::free_ports;
use crate::run::{Output, run};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);
/// Like systemd's, this `restart` returns only after the old process has exited. Otherwise that
/// process could answer the readiness check.
const FAKE_SYSTEMCTL: &str = r#"#!/bin/sh
[ "$2" = restart ] || [ "$2" = stop ] || exit 0
: > "$HOME/$2"
while [ -e "$HOME/$2" ]; do /bin/sleep 0.02; done
"#;

/// A machine that runs at most one service.
#[derive(Debug)]
pub struct Machine {
    name: String,
    /// The machine's loopback address.
    pub ip: String,
    /// The API port, the store's client port and the store's peer port.
    ports: Vec<u16>,
    /// Additional environment variables of all commands, and of the service.
    pub env: Vec<(&'static str, &'static str)>,
    dir: tempfile::TempDir,
    service: Option<Child>,
}

impl Machine {
    /// Creates a machine with nothing installed except the `kontiki` binary.
    pub fn new(name: &str, ip: &str) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory should be creatable");
        let systemctl = dir.path().join("systemctl");
        fs::write(&systemctl, FAKE_SYSTEMCTL).expect("the fake systemctl should be writable");
        fs::set_permissions(&systemctl, fs::Permissions::from_mode(0o755))
            .expect("the fake systemctl should be made executable");
        Self {
            name: name.into(),
            ip: ip.into(),
            ports: free_ports(3),
            env: Vec::new(),
            dir,
            service: None,
        }
    }

    /// Gives this machine the address and ports of one that is down.
    pub fn take_address_of(&mut self, other: &Self) {
        self.ip.clone_from(&other.ip);
        self.ports.clone_from(&other.ports);
    }

    /// Resolves `path` against the machine's root directory.
    pub fn file(&self, path: &str) -> String {
        self.dir.path().join(path).display().to_string()
    }

    /// Returns the `host:port` of the API, if the machine is a server.
    pub fn api_addr(&self) -> String {
        format!("{}:{}", self.ip, self.ports[0])
    }

    /// Returns the `host:port` of the store's client listener.
    pub fn store_addr(&self) -> String {
        format!("{}:{}", self.ip, self.ports[1])
    }

    fn command(&self, line: &str) -> Command {
        let mut args = line.split_whitespace().map(|arg| arg.trim_matches('"'));
        let binary = args.next().expect("the command line should not be empty");
        let mut command = Command::new(if binary == "kontiki" {
            kontiki_binary()
        } else {
            PathBuf::from(binary)
        });
        command
            .args(args)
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
        let api = self.api_addr();
        let store = self.store_addr();
        let peer = self.ports[2];
        let address_flags = if line.contains("kontiki server") {
            format!(
                "--advertise-address {ip} --listen-api {api} --listen-client {store} \
                 --listen-peer {ip}:{peer}"
            )
        } else {
            format!("--node-ip {ip} --listen {api}")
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
        let log = || {
            File::options()
                .create(true)
                .append(true)
                .open(self.file("log"))
                .expect("the log should be writable")
        };
        self.service = Some(
            self.command(line)
                .stdout(log())
                .stderr(log())
                .spawn()
                .expect("the unit's command starts"),
        );
    }

    /// Returns whether the service's process is running.
    pub fn is_running(&mut self) -> bool {
        let service = self.service.as_mut();
        service.is_some_and(|service| matches!(service.try_wait(), Ok(None)))
    }

    /// Sends SIGTERM to the service without waiting for it to exit.
    pub fn terminate(&self) {
        let pid = self
            .service
            .as_ref()
            .expect("the service should be running")
            .id();
        run(
            Command::new("sh").args(["-c", &format!("kill {pid}")]),
            COMMAND_TIMEOUT,
        )
        .expect_ok();
    }

    /// Kills the service with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut service) = self.service.take() {
            // The process may have exited already.
            let _ = service.kill();
            let _ = service.wait();
        }
    }

    /// Reruns a command until its stdout or stderr contains `expected`.
    #[track_caller]
    #[allow(
        clippy::disallowed_methods,
        reason = "a timeout for an external process needs the real clock"
    )]
    pub fn wait_for_output(&self, line: &str, expected: &str) {
        let started_at = std::time::Instant::now();
        loop {
            let output = self.run(line);
            if output.stdout.contains(expected) || output.stderr.contains(expected) {
                return;
            }
            assert!(
                started_at.elapsed() < COMMAND_TIMEOUT / 2,
                "`{line}` never printed {expected:?}: {output:?}"
            );
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let log = fs::read_to_string(self.file("log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "--- {}\n{}",
                self.name,
                lines[lines.len().saturating_sub(20)..].join("\n")
            );
        }
    }
}
