//! Steps shared by `kontiki server install` and `kontiki agent install`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use yaml_serde::Value;

use super::args::{InstallArgs, MANAGED_FLAGS};
use super::systemd::{self, systemctl};
use kontiki_cluster::config::file::{ConfigFile, Settings};
use kontiki_cluster::host::address::{hostname, server_url};
use kontiki_cluster::host::files::{read_text, write_public};
use kontiki_cluster::host::paths::{CONFIG_PATH, default_prefix};
use kontiki_cluster::pki::token::JoinToken;
use kontiki_cluster::upgrade::release::keys::{KEYS_FILE, ReleaseKeys};

const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A progress message is printed once per this many failed readiness checks.
const POLLS_PER_MESSAGE: u32 = 25;

/// Parses settings into a service's flags, as if they had been read from the given file. The binary
/// supplies this function, because settings can include its global flags.
pub(crate) type SettingsParser<A> = fn(&Settings, &Path) -> Result<Box<A>>;

/// State of one run of `install`, for a service whose flags are `A`.
pub(super) struct Installer<A> {
    section: &'static str,
    parser: SettingsParser<A>,
    pub(super) args: InstallArgs,
    pub(super) prefix: PathBuf,
    pub(super) file: ConfigFile,
    pub(super) settings: Settings,
    /// Whether this section of the configuration file was already marked as installed.
    pub(super) is_reinstall: bool,
    /// The URL of `--join`.
    pub(super) join: Option<String>,
    pub(super) token: Option<JoinToken>,
    /// The contents of the files of `--release-key`.
    release_keys: String,
}

fn read_release_keys(files: &[PathBuf]) -> Result<String> {
    let read = |file: &PathBuf| {
        let pem = read_text(file)?;
        ReleaseKeys::parse(&pem)
            .with_context(|| format!("cannot use {} as --release-key", file.display()))?;
        Ok(format!("{}\n", pem.trim()))
    };
    files.iter().map(read).collect()
}

impl<A> Installer<A> {
    /// Loads the settings from the configuration file, if it exists, and applies `overrides`.
    /// Writes no files.
    pub(super) fn new(
        section: &'static str,
        args: InstallArgs,
        overrides: Settings,
        parser: SettingsParser<A>,
    ) -> Result<Self> {
        if let Some(name) = MANAGED_FLAGS
            .iter()
            .find(|name| overrides.contains_key(**name))
        {
            bail!(
                "--{name} cannot be used with `install`, which manages certificates and \
                 membership itself"
            );
        }
        let join = args.join.as_deref().map(server_url).transpose()?;
        let token = args.token.as_deref().map(str::parse).transpose()?;
        let release_keys = read_release_keys(&args.release_key)?;
        let prefix = std::path::absolute(args.prefix.clone().unwrap_or_else(default_prefix))?;
        let file = ConfigFile::read_or_new(&prefix.join(CONFIG_PATH))?;
        let mut settings = file.section(section).cloned().unwrap_or_default();
        let is_reinstall = settings.insert("installed".into(), true.into()) == Some(true.into());
        for key in ["name", "data-dir"] {
            if is_reinstall
                && overrides
                    .get(key)
                    .is_some_and(|new| settings.get(key) != Some(new))
            {
                let path = file.path.display();
                bail!(
                    "cannot change the {key} of an installed {section}. To start over, run \
                     `kontiki machine remove`, then delete its data directory and its section of \
                     {path}"
                );
            }
        }
        settings.extend(overrides);
        if !args.no_service {
            systemctl(&["daemon-reload"]).context(
                "installing a service requires systemd and \
                root; use --no-service to only print the unit",
            )?;
        }
        let mut installer = Self {
            section,
            parser,
            args,
            prefix,
            file,
            settings,
            is_reinstall,
            join,
            token,
            release_keys,
        };
        installer.set_default("name", hostname()?);
        installer.set_default(
            "data-dir",
            installer.under_prefix(&format!("var/lib/kontiki/{section}")),
        );
        Ok(installer)
    }

    /// Resolves a path against the installation prefix.
    pub(super) fn under_prefix(&self, relative: &str) -> String {
        self.prefix.join(relative).display().to_string()
    }

    pub(super) fn set(&mut self, name: &str, value: impl Into<Value>) {
        self.settings.insert(name.into(), value.into());
    }

    /// Sets a value unless the setting already has one.
    pub(super) fn set_default(&mut self, name: &str, value: impl Into<Value>) {
        self.settings.entry(name.into()).or_insert(value.into());
    }

    /// Parses the settings into the flags with which the service would run.
    pub(super) fn service_args(&self) -> Result<Box<A>> {
        (self.parser)(&self.settings, &self.file.path)
    }

    pub(super) fn save(&self) -> Result<()> {
        self.file.write(self.section, &self.settings)?;
        eprintln!("saved the settings in {}", self.file.path.display());
        if !self.release_keys.is_empty() {
            let path = self.file.path.with_file_name(KEYS_FILE);
            write_public(&path, &self.release_keys)?;
            eprintln!("saved the release keys in {}", path.display());
        }
        Ok(())
    }

    /// Installs and restarts the service, then waits until `check_ready` succeeds. With
    /// `--no-service`, only prints the unit.
    pub(super) async fn start_service(
        &self,
        mut check_ready: impl AsyncFnMut() -> Result<()>,
    ) -> Result<()> {
        let section = self.section;
        let config = &self.file.path;
        let text = systemd::render_unit(
            section,
            &std::env::current_exe().context("cannot determine the path of the kontiki binary")?,
            config,
        );
        if self.args.no_service {
            print!("{text}");
            eprintln!(
                "the service was not started: install this unit, or run `kontiki {section} \
                 --config {}`",
                config.display()
            );
            return Ok(());
        }
        let name = format!("kontiki-{section}.service");
        let unit_dir = self.under_prefix("etc/systemd/system");
        let path = format!("{unit_dir}/{name}");
        std::fs::create_dir_all(&unit_dir).with_context(|| format!("cannot create {unit_dir}"))?;
        write_public(path.as_ref(), &text)?;
        eprintln!("starting {name}");
        kontiki_cluster::host::systemctl::enable(&self.prefix, path.as_ref())?;
        systemctl(&["restart", &name])?;
        let mut last_error = anyhow!("no response");
        let wait_until_ready = async {
            for polls in 1_u32.. {
                let Err(error) = check_ready().await else {
                    return;
                };
                if polls.is_multiple_of(POLLS_PER_MESSAGE) {
                    eprintln!("waiting: {error:#}");
                }
                last_error = error;
                tokio::time::sleep(READY_POLL_INTERVAL).await;
            }
        };
        let seconds = self.args.wait;
        if tokio::time::timeout(Duration::from_secs(seconds.into()), wait_until_ready)
            .await
            .is_err()
        {
            bail!(
                "the {section} is not ready after {seconds} s: {last_error:#}. The service keeps \
                 trying; see `journalctl -u {name}`"
            );
        }
        eprintln!("the {section} is ready");
        Ok(())
    }
}
