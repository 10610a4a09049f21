//! The binary, the units and the files of a machine that `install` has set up.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{AccessFlags, access};

use super::release::keys::{KEYS_FILE, ReleaseKeys};
use crate::host::files::read_text;
use crate::host::paths::CONFIG_PATH;
use crate::host::systemctl::quote_arg;

/// The directory for the state of an upgrade, relative to the prefix.
pub(crate) const STATE_DIR: &str = "var/lib/kontiki/upgrade";
const PACKAGE_QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Commands that succeed if a package owns the file in their next argument.
const PACKAGE_QUERIES: [(&str, &str); 2] = [("dpkg-query", "--search"), ("rpm", "-qf")];

/// A binary, and the prefix of the services that run it.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Installation {
    pub prefix: PathBuf,
    pub binary: PathBuf,
}

pub(super) fn is_same_file(a: &Path, b: &Path) -> bool {
    let identity = |path: &Path| path.metadata().map(|file| (file.dev(), file.ino())).ok();
    identity(a).is_some_and(|a| identity(b) == Some(a))
}

impl Installation {
    /// Finds the installation from this process's arguments. Fails unless the unit of `section`
    /// has them.
    pub(crate) fn of_this_service(section: &str) -> Result<Self> {
        let args: Vec<PathBuf> = std::env::args_os().map(PathBuf::from).collect();
        let find = || {
            let mut from_flag = args.iter().skip_while(|arg| *arg != Path::new("--config"));
            let config = from_flag
                .nth(1)
                .filter(|path| path.ends_with(CONFIG_PATH))?;
            let depth = Path::new(CONFIG_PATH).components().count();
            Some(Self {
                prefix: config.ancestors().nth(depth)?.to_owned(),
                binary: args.first()?.clone(),
            })
        };
        find().filter(|found| found.runs(section)).with_context(|| {
            format!(
                "it was not started by the systemd unit that `kontiki {section} install` writes"
            )
        })
    }

    pub(super) fn unit_file(&self, name: &str) -> PathBuf {
        self.prefix.join("etc/systemd/system").join(name)
    }

    /// Returns whether the unit of `section` runs this binary.
    pub(crate) fn runs(&self, section: &str) -> bool {
        let command = format!("\nExecStart={} {section} ", quote_arg(&self.binary));
        read_text(&self.unit_file(&format!("kontiki-{section}.service")))
            .is_ok_and(|unit| unit.contains(&command))
    }

    pub(crate) fn state_dir(&self) -> PathBuf {
        self.prefix.join(STATE_DIR)
    }

    /// Returns a hidden file in the binary's directory, from which a rename is atomic.
    pub(super) fn beside_binary(&self, suffix: &str) -> PathBuf {
        let name = self.binary.file_name().unwrap_or_default().display();
        self.binary.with_file_name(format!(".{name}.{suffix}"))
    }

    /// The new binary, until it is switched to.
    pub(super) fn staged(&self) -> PathBuf {
        self.beside_binary("new")
    }

    /// A hard link to the old binary, until the upgrade of this machine is over.
    pub(super) fn previous(&self) -> PathBuf {
        self.beside_binary("previous")
    }

    /// Returns the trusted keys in PEM. `section` is only for the error.
    pub(crate) fn release_keys(&self, section: &str) -> Result<String> {
        let path = self.prefix.join(CONFIG_PATH).with_file_name(KEYS_FILE);
        ensure!(
            path.exists(),
            "it trusts no release key: run `kontiki {section} install --release-key FILE` there"
        );
        let pem = read_text(&path)?;
        ReleaseKeys::parse(&pem).with_context(|| format!("cannot use {}", path.display()))?;
        Ok(pem)
    }

    /// Fails unless the binary is the running one, which a rollback needs, and can be replaced.
    pub(crate) fn check_replaceable(&self, section: &str) -> Result<()> {
        let binary = self.binary.display();
        ensure!(
            is_same_file(&self.binary, Path::new("/proc/self/exe")),
            "{binary} has changed since the {section} started: run `kontiki {section} install` there"
        );
        access(&self.binary.with_file_name(""), AccessFlags::W_OK)
            .with_context(|| format!("it cannot write to the directory of {binary}"))
    }

    /// Fails if a package owns the binary. The package manager would undo an upgrade unnoticed.
    pub(crate) async fn check_not_packaged(&self) -> Result<()> {
        for (program, flag) in PACKAGE_QUERIES {
            let mut query = tokio::process::Command::new(program);
            query.arg(flag).arg(&self.binary).kill_on_drop(true);
            query.stdout(Stdio::null()).stderr(Stdio::null());
            let status = tokio::time::timeout(PACKAGE_QUERY_TIMEOUT, query.status()).await;
            let is_owned = match status.with_context(|| format!("{program} does not respond"))? {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => false,
                status => status
                    .with_context(|| format!("cannot run {program}"))?
                    .success(),
            };
            ensure!(
                !is_owned,
                "{} belongs to a package: upgrade it with the package manager",
                self.binary.display()
            );
        }
        Ok(())
    }
}
