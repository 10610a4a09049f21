//! The machines of one page. Each is a root shell in its own namespaces: see `machine/start`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result};

/// Only a command that hangs takes this long.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
const START_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/machine/start");

/// A shell that reads commands from a socket. Its processes end when the socket is closed.
struct Shell {
    process: Child,
    socket: BufReader<UnixStream>,
}

impl Shell {
    fn spawn(mut command: Command) -> Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_read_timeout(Some(COMMAND_TIMEOUT))?;
        command.stdin(OwnedFd::from(theirs.try_clone()?));
        command.stdout(OwnedFd::from(theirs));
        Ok(Self {
            process: command.spawn().with_context(|| format!("{command:?}"))?,
            socket: BufReader::new(ours),
        })
    }

    /// Runs a command that writes nothing to its standard output, and returns whether it succeeded.
    fn run(&mut self, command: &str) -> Result<bool> {
        writeln!(self.socket.get_mut(), "{command}; echo $?")?;
        let mut status = String::new();
        let answer = self.socket.read_line(&mut status);
        answer.context("the command has not finished")?;
        let status: u8 = status.trim().parse().context("the shell has exited")?;
        Ok(status == 0)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let closed = self.socket.get_ref().shutdown(Shutdown::Both);
        if let Err(error) = closed.and_then(|()| self.process.wait()) {
            eprintln!("cannot stop a machine: {error}");
        }
    }
}

pub struct Outcome {
    pub succeeded: bool,
    /// Standard output and standard error.
    pub output: String,
}

/// Machines on a network that has no route out. A machine starts with its first command.
pub struct Machines {
    shells: BTreeMap<String, Shell>,
    /// Holds the network namespace of the bridge.
    switch: Shell,
    /// Every machine sees this directory as `/run/manual`.
    dir: tempfile::TempDir,
    binary: PathBuf,
    commands_run: usize,
}

impl Machines {
    pub fn new(binary: &Path) -> Result<Self> {
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-e"]);
        let mut switch = Shell::spawn(command)?;
        let bridge = switch.run("ip link add br0 up type bridge");
        bridge.context("cannot create a network; this needs root")?;
        Ok(Self {
            shells: BTreeMap::new(),
            switch,
            dir: tempfile::Builder::new()
                .prefix("kontiki-manual")
                .tempdir()?,
            binary: fs::canonicalize(binary).with_context(|| binary.display().to_string())?,
            commands_run: 0,
        })
    }

    fn shell(&mut self, name: &str) -> Result<&mut Shell> {
        if !self.shells.contains_key(name) {
            let mut command = Command::new(START_SCRIPT);
            let address = format!("192.168.1.{}", 10 + self.shells.len());
            command.args([name, &address, &self.switch.process.id().to_string()]);
            command.arg(self.dir.path()).arg(&self.binary);
            self.shells.insert(name.to_owned(), Shell::spawn(command)?);
        }
        Ok(self.shells.get_mut(name).expect("the machine has started"))
    }

    /// Runs a command in the shell of a machine, which keeps its variables and working directory.
    pub fn run(&mut self, machine: &str, command: &str) -> Result<Outcome> {
        // A background process goes on writing to the file of the command that started it.
        self.commands_run += 1;
        let log = format!("{}.log", self.commands_run);
        fs::write(self.dir.path().join("command"), command)?;
        let line = format!(". /run/manual/command </dev/null &>/run/manual/{log}");
        let succeeded = self.shell(machine)?.run(&line);
        let output = fs::read(self.dir.path().join(log)).context("the machine has not started")?;
        let output = String::from_utf8_lossy(&output).into_owned();
        let succeeded = succeeded.with_context(|| format!("after this output:\n{output}"))?;
        Ok(Outcome { succeeded, output })
    }

    /// Sets the contents of the file `$OUTPUT`.
    pub(crate) fn set_last_output(&self, output: &str) -> Result<()> {
        Ok(fs::write(self.dir.path().join("output"), output)?)
    }
}
