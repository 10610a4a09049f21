//! What the installations of a server and of an agent have in common.

use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use serde_yaml_ng::Value;

use super::unit::{self, systemctl};
use crate::cli::Command;
use crate::config::args::{InstallArgs, MANAGED};
use crate::config::file::{ConfigFile, PATH, Settings, usual_prefix};
use crate::config::parse;
use crate::machine::address::{hostname, server_url};
use crate::trust::token::Token;

const LOOK: Duration = Duration::from_millis(200);
/// Of so many looks in vain, one is told of.
const SAY_EVERY: u32 = 25;

/// An installation under way.
pub(super) struct Setup {
    section: &'static str,
    pub(super) args: InstallArgs,
    pub(super) prefix: PathBuf,
    pub(super) file: ConfigFile,
    pub(super) settings: Settings,
    /// The machine was installed before.
    pub(super) again: bool,
    /// The URL of `--join`.
    pub(super) join: Option<String>,
    pub(super) token: Option<Token>,
}

impl Setup {
    /// Takes the settings of the file, if there is one, and those `given` over them. Writes nothing.
    pub(super) fn begin(section: &'static str, args: InstallArgs, given: Settings) -> Result<Self> {
        if let Some(name) = MANAGED.iter().find(|name| given.contains_key(**name)) {
            bail!("--{name} is not for `install`, which sees to certificates and members itself");
        }
        let join = args.join.as_deref().map(server_url).transpose()?;
        let token = args.token.as_deref().map(str::parse).transpose()?;
        let prefix = std::path::absolute(args.prefix.clone().unwrap_or_else(usual_prefix))?;
        let file = ConfigFile::read_or_new(&prefix.join(PATH))?;
        let mut settings = file.section(section).cloned().unwrap_or_default();
        let again = settings.insert("installed".into(), true.into()) == Some(true.into());
        for fixed in ["name", "data-dir"] {
            if again && given.get(fixed).is_some_and(|new| settings.get(fixed) != Some(new)) {
                let path = file.path.display();
                bail!(
                    "an installed {section} keeps its {fixed}: run `kontiki machine remove`, and delete its data and its section of {path}"
                );
            }
        }
        settings.extend(given);
        if !args.no_service {
            systemctl(&["daemon-reload"]).context("a service needs systemd and root; --no-service does without")?;
        }
        let mut setup = Self { section, args, prefix, file, settings, again, join, token };
        setup.default("name", hostname()?);
        setup.default("data-dir", setup.path(&format!("var/lib/kontiki/{section}")));
        Ok(setup)
    }

    /// A path below the prefix.
    pub(super) fn path(&self, below: &str) -> String {
        self.prefix.join(below).display().to_string()
    }

    pub(super) fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.settings.insert(name.into(), value.into());
    }

    /// Sets what nobody has set.
    pub(super) fn default(&mut self, name: &str, value: impl Into<Value>) {
        self.settings.entry(name.into()).or_insert(value.into());
    }

    /// What the service would be started with.
    pub(super) fn command(&self) -> Result<Command> {
        parse::settings(self.section, &self.settings, &self.file.path)
    }

    /// Refuses a port that the service would not get, before the cluster hears of it.
    pub(super) fn check_port(flag: &str, at: SocketAddr) -> Result<()> {
        TcpListener::bind(at).map(drop).with_context(|| format!("cannot listen at {at}; stop what is there, or choose another --{flag}"))
    }

    pub(super) fn save(&self) -> Result<()> {
        self.file.write(self.section, &self.settings)?;
        eprintln!("the settings are in {}", self.file.path.display());
        Ok(())
    }

    /// Starts the service, and waits until `ready` has no more to complain of. Without a service: prints the unit.
    pub(super) async fn start(&self, mut ready: impl AsyncFnMut() -> Result<()>) -> Result<()> {
        let (section, config) = (self.section, &self.file.path);
        let text = unit::text(section, &std::env::current_exe().context("cannot find this program")?, config);
        if self.args.no_service {
            print!("{text}");
            eprintln!("nothing was started: install this unit, or run `kontiki {section} --config {}`", config.display());
            return Ok(());
        }
        let (name, units) = (format!("kontiki-{section}.service"), self.path("etc/systemd/system"));
        let path = format!("{units}/{name}");
        std::fs::create_dir_all(&units).with_context(|| format!("cannot create {units}"))?;
        crate::pki::write(path.as_ref(), &text)?;
        eprintln!("starting {name}");
        // It is told by its path where systemd does not look by itself.
        systemctl(&["enable", if self.prefix.parent().is_none() { &name } else { &path }])?;
        systemctl(&["daemon-reload"])?;
        systemctl(&["restart", &name])?;
        let mut last = anyhow!("no answer");
        let waiting = async {
            for looks in 1_u32.. {
                let Err(why) = ready().await else { return };
                if looks.is_multiple_of(SAY_EVERY) {
                    eprintln!("waiting: {why:#}");
                }
                last = why;
                tokio::time::sleep(LOOK).await;
            }
        };
        let seconds = self.args.wait;
        if tokio::time::timeout(Duration::from_secs(seconds.into()), waiting).await.is_err() {
            bail!("the {section} is not ready after {seconds} s, and goes on trying; `journalctl -u {name}` says more: {last:#}");
        }
        eprintln!("the {section} is ready");
        Ok(())
    }
}
