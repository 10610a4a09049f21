//! An emulated host with its own network namespace, clock and log. It runs one supervised process
//! as well as one-off operator commands.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_local::host::tool;
use kontiki_local::launch::child::log_tail;
use kontiki_local::launch::supervisor::{Process, ProcessSpec};
use tokio::process::Command;

use crate::HarnessConfig;
use crate::real::dependencies::Dependencies;
use crate::real::net::Net;
use crate::real::system::native;
use crate::real::system::native::ClockPage;
use crate::real::system::run_scope::{RUN_ID_ENV_VAR, RunScope};

/// A key that `install` is given needs no confirmation, which backups would wait for.
const RECOVERY_KEY: &str =
    "kontiki-recovery-111111111111111111111111111111111111111111111111111111111111111102d4";
/// The usual delay before a process that exited unexpectedly is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(300);

/// The `RestartSec` of the units that `install` writes.
pub(super) const SYSTEMD_RESTART_DELAY: Duration = Duration::from_secs(2);

/// The settings shared by all hosts of a run.
pub(crate) struct HostFactory<'a> {
    scope: &'a RunScope,
    net: Option<&'a Net>,
    binary: String,
    earlier_binary: Option<String>,
    clock_shim: Option<PathBuf>,
}

/// The host of one server or node.
pub(crate) struct Host {
    /// For example `server-1` or `node-1`.
    pub(crate) name: String,
    /// The host's clock offsets, or `None` if its clock cannot be shifted.
    pub(crate) clock: Option<ClockPage>,
    /// The log file of the host's process.
    pub(crate) log: PathBuf,
    /// The installation prefix, which contains the host's `etc` directory.
    pub(crate) root: PathBuf,
    /// The command prefix that enters the host's network namespace.
    command_prefix: Vec<String>,
    /// The binary, after any commands that wrap it.
    command: Vec<String>,
    alternate_binary: Option<(String, String)>,
    env_vars: Vec<(String, String)>,
    /// The variables of the host's process that one-off commands do not get.
    pub(crate) service_env_vars: Vec<(String, String)>,
    pub(super) restart_delay: Duration,
}

fn absolute_path(path: &Path) -> Result<String> {
    Ok(std::path::absolute(path)?
        .to_str()
        .with_context(|| format!("{} is not UTF-8", path.display()))?
        .to_owned())
}

impl<'a> HostFactory<'a> {
    /// Creates a factory whose hosts run the current binary, unless another build is under test.
    pub(crate) fn new(
        scope: &'a RunScope,
        net: Option<&'a Net>,
        config: &HarnessConfig,
    ) -> Result<Self> {
        let binary = config
            .binary
            .clone()
            .map_or_else(std::env::current_exe, Ok)
            .context("cannot find the path of the current binary")?;
        Ok(Self {
            scope,
            net,
            binary: absolute_path(&binary)?,
            earlier_binary: config
                .earlier_binary
                .as_deref()
                .map(absolute_path)
                .transpose()?,
            clock_shim: None,
        })
    }

    fn binaries(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.binary).chain(&self.earlier_binary)
    }

    /// Returns whether every binary under test has the `install` command.
    pub(crate) fn can_install(&self) -> bool {
        self.binaries()
            .all(|binary| tool::run(&[binary, "server", "install", "--help"]).is_ok())
    }

    /// Gives each host created from now on its own wall clock, by preloading the clock shim.
    ///
    /// # Errors
    /// Fails if the shim cannot be compiled or a binary is statically linked.
    pub(crate) fn enable_clock_shim(&mut self) -> Result<()> {
        let shim = native::build_clock_shim(&self.scope.dir)?;
        for binary in self.binaries() {
            // With this variable, the dynamic loader lists the libraries instead of running the
            // binary. A static binary just runs.
            let libraries = tool::run(&["env", "LD_TRACE_LOADED_OBJECTS=1", binary, "--version"])?;
            ensure!(
                libraries.contains("libc.so"),
                "{binary} is statically linked and cannot load the clock shim; use a binary from \
                 `cargo build`"
            );
        }
        self.clock_shim = Some(shim);
        Ok(())
    }

    /// Creates the host `name` in the network namespace with the short name `netns`.
    pub(crate) fn create_host(&self, name: String, netns: &str) -> Result<Host> {
        let dir = &self.scope.dir;
        let clock = self
            .clock_shim
            .as_ref()
            .map(|_| ClockPage::create(dir.join(format!("clock-{name}"))))
            .transpose()?;
        Ok(Host {
            log: dir.join("log").join(format!("{name}.log")),
            root: dir.join("root").join(&name),
            command_prefix: self
                .net
                .iter()
                .flat_map(|net| net.nsenter_args(netns))
                .collect(),
            command: vec![self.binary.clone()],
            alternate_binary: self
                .earlier_binary
                .clone()
                .map(|earlier| (self.binary.clone(), earlier)),
            env_vars: clock
                .iter()
                .zip(&self.clock_shim)
                .flat_map(|(page, shim)| page.env_vars(shim))
                .chain([(RUN_ID_ENV_VAR.into(), self.scope.id.clone())])
                .collect(),
            service_env_vars: Vec::new(),
            restart_delay: RESTART_DELAY,
            clock,
            name,
        })
    }
}

impl Host {
    /// Replaces the command prefix that enters the host's network namespace.
    pub(crate) fn set_command_prefix(&mut self, prefix: Vec<String>) {
        self.command_prefix = prefix;
    }

    /// Gives the host of a server the variables and the resolver of the run's dependencies. `disk`
    /// is the directory that holds the server's data.
    pub(super) fn use_dependencies(&mut self, dependencies: &Dependencies, disk: &Path) {
        self.service_env_vars = dependencies.server_env();
        self.command
            .splice(..0, dependencies.resolver_command(disk));
    }

    /// Returns a host with this one's settings and clock, which `command_prefix` enters.
    pub(crate) fn copy(&self, command_prefix: Vec<String>, scope: &RunScope) -> Self {
        let name = format!("copy-of-{}", self.name);
        Self {
            clock: None,
            log: scope.dir.join("log").join(format!("{name}.log")),
            root: self.root.clone(),
            command_prefix,
            command: self.command.clone(),
            alternate_binary: self.alternate_binary.clone(),
            env_vars: self.env_vars.clone(),
            service_env_vars: self.service_env_vars.clone(),
            // A copy of a server exits after every start.
            restart_delay: SYSTEMD_RESTART_DELAY,
            name,
        }
    }

    fn command_line(&self, arguments: &[String]) -> Vec<String> {
        [&self.command_prefix[..], &self.command, arguments].concat()
    }

    /// Starts the binary with these arguments and restarts it when it exits, like an init system.
    pub(crate) fn start(&self, arguments: Vec<String>) -> Process {
        Process::start(ProcessSpec {
            name: self.name.clone(),
            command: self.command_line(&arguments),
            alternate_binary: self.alternate_binary.clone(),
            env_vars: [&self.env_vars[..], &self.service_env_vars].concat(),
            log: self.log.clone(),
            restart_delay: Some(self.restart_delay),
        })
    }

    /// Runs the binary with these arguments to completion and returns its standard output.
    ///
    /// # Errors
    /// Fails if the command fails. The error includes its standard error.
    pub(crate) async fn run(&self, arguments: &[String]) -> Result<String> {
        self.run_line(self.command_line(arguments), arguments).await
    }

    /// Like [`Self::run`], with the earlier binary if there is one.
    pub(crate) async fn run_earliest(&self, arguments: &[String]) -> Result<String> {
        let mut line = self.command_line(arguments);
        if let Some((binary, earlier)) = &self.alternate_binary {
            let words = line.iter_mut().filter(|word| *word == binary);
            words.for_each(|word| word.clone_from(earlier));
        }
        self.run_line(line, arguments).await
    }

    async fn run_line(&self, line: Vec<String>, arguments: &[String]) -> Result<String> {
        let mut command = Command::new(&line[0]);
        command.env("KONTIKI_RECOVERY_KEY", RECOVERY_KEY);
        command.args(&line[1..]).envs(self.env_vars.iter().cloned());
        let output = command
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .output()
            .await
            .context("cannot start the kontiki binary")?;
        // Show only the subcommand, because the remaining arguments may contain a token.
        let subcommand = arguments[..2].join(" ");
        ensure!(
            output.status.success(),
            "{}$ kontiki {subcommand}: {}",
            self.name,
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Returns the last lines of the host's log.
    pub(crate) fn log_tail(&self) -> String {
        log_tail(&self.log)
    }
}
