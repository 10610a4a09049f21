//! A machine of a run: its network, its clock and its log, for the process that it keeps and for commands that are typed on it.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use kontiki_base::env::Env;
use tokio::process::Command;

use super::native::{self, ClockPage};
use super::net::Net;
use super::procs::{Proc, Spec};
use super::scene::{Scene, VARIABLE};
use crate::Tools;

/// What all machines of a run have in common.
pub(crate) struct Hosts<'a> {
    scene: &'a Scene,
    net: Option<&'a Net>,
    program: String,
    earlier: Option<String>,
    shim: Option<PathBuf>,
}

/// One of them.
pub(crate) struct Host {
    /// `server-1`, `node-1`…
    pub(crate) name: String,
    /// Its clock, if it can be shifted.
    pub(crate) clock: Option<ClockPage>,
    /// Where its process writes.
    pub(crate) log: PathBuf,
    /// Where its `etc` is.
    pub(crate) root: PathBuf,
    run: String,
    /// The words that start the program there.
    command: Vec<String>,
    in_turns: Option<(String, String)>,
    variables: Vec<(String, String)>,
}

/// `--NAME=VALUE`.
pub(crate) fn flag(name: &str, value: impl std::fmt::Display) -> String {
    format!("--{name}={value}")
}

fn text(path: &Path) -> Result<String> {
    Ok(std::path::absolute(path)?.to_str().with_context(|| format!("{} is not UTF-8", path.display()))?.to_owned())
}

impl<'a> Hosts<'a> {
    /// They run this very program, unless another build of it is under test.
    pub(crate) fn new(scene: &'a Scene, net: Option<&'a Net>, tools: &Tools) -> Result<Self> {
        let program = tools.program.clone().map_or_else(std::env::current_exe, Ok).context("cannot find this program")?;
        Ok(Self { scene, net, program: text(&program)?, earlier: tools.earlier.as_deref().map(text).transpose()?, shim: None })
    }

    fn programs(&self) -> impl Iterator<Item = &String> {
        std::iter::once(&self.program).chain(&self.earlier)
    }

    /// Whether every build knows `install`.
    pub(crate) fn can_install(&self) -> bool {
        self.programs().all(|program| super::tool::run(&[program, "server", "install", "--help"]).is_ok())
    }

    /// Gives machines clocks of their own from now on.
    ///
    /// # Errors
    /// Why they cannot have any.
    pub(crate) fn shift_clocks(&mut self) -> Result<()> {
        let shim = native::clock_shim(&self.scene.dir)?;
        for program in self.programs() {
            // The loader answers this in the program's place; one that has no loader runs.
            let loaded = super::tool::run(&["env", "LD_TRACE_LOADED_OBJECTS=1", program, "--version"])?;
            ensure!(loaded.contains("libc.so"), "{program} is linked statically and loads no shim: use a build of `cargo build`");
        }
        self.shim = Some(shim);
        Ok(())
    }

    /// The machine of this name; `short` is that of its namespace.
    pub(crate) fn host(&self, name: String, short: &str) -> Result<Host> {
        let dir = &self.scene.dir;
        let clock = self.shim.as_ref().map(|_| ClockPage::make(dir.join(format!("clock-{name}")))).transpose()?;
        Ok(Host {
            log: dir.join("log").join(format!("{name}.log")),
            root: dir.join("root").join(&name),
            run: self.scene.id.clone(),
            command: self.net.iter().flat_map(|net| net.enter(short)).chain([self.program.clone()]).collect(),
            in_turns: self.earlier.clone().map(|earlier| (self.program.clone(), earlier)),
            variables: clock.iter().zip(&self.shim).flat_map(|(page, shim)| page.variables(shim)).collect(),
            clock,
            name,
        })
    }
}

impl Host {
    /// Keeps the program running with these arguments, as an init system does.
    pub(crate) fn start(&self, arguments: Vec<String>, env: Arc<dyn Env>) -> Proc {
        let spec = Spec {
            name: self.name.clone(),
            command: [self.command.clone(), arguments].concat(),
            in_turns: self.in_turns.clone(),
            variables: self.variables.clone(),
            log: self.log.clone(),
        };
        Proc::start(spec, &self.run, env)
    }

    /// Runs the program with these arguments to its end; what it printed.
    ///
    /// # Errors
    /// It failed, with its words.
    pub(crate) async fn run(&self, arguments: &[String]) -> Result<String> {
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).args(arguments).envs(self.variables.iter().cloned()).env(VARIABLE, &self.run);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.context("cannot start the program")?;
        // The rest may be a token.
        let what = arguments[..2].join(" ");
        ensure!(output.status.success(), "{}$ kontiki {what}: {}", self.name, String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The last lines of its log.
    pub(crate) fn tail(&self) -> String {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(15)..].join("\n")
    }
}
