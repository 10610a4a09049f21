//! Collects this machine's configuration, host checks and logs.

use std::collections::BTreeMap;
use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, anyhow, ensure};
use futures::future::join_all;
use kontiki_cluster::config::file::{ConfigFile, SECTIONS, Settings};
use kontiki_cluster::host::paths::{CONFIG_PATH, default_config_path};
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio::process::Command;
use tokio::time::Instant;

use super::part::{Part, before};
use super::redact::{REDACTED, skip_partial_record};

const LOG_TAIL_BYTES: u64 = 1 << 20;
const JOURNAL_LINES: usize = 5_000;
const MAX_LOG_FILES: usize = 64;
const SYSTEM_FILES: [&str; 4] = [
    "/proc/version",
    "/proc/loadavg",
    "/proc/meminfo",
    "/etc/os-release",
];

/// The sources on this machine.
pub struct Host {
    /// The version of this binary.
    pub version: String,
    pub config: PathBuf,
    /// The names of all settings that the configuration file can have.
    pub known_settings: Vec<String>,
    /// The log directory of `kontiki up`, which need not exist.
    pub log_dir: PathBuf,
}

impl Host {
    pub(super) async fn collect(&self, deadline: Instant) -> Vec<Part> {
        let system = Part::collect("host/system.txt", deadline, async |part: &mut Part| {
            part.append(format!("kontiki {}\n", self.version))?;
            for path in SYSTEM_FILES {
                part.append(format!("\n{path}:\n"))?;
                part.append(tokio::fs::read(path).await.context(path)?)?;
            }
            Ok(())
        });
        let (system, mut parts, logs) = tokio::join!(
            system,
            self.collect_installation(deadline),
            collect_log_files(&self.log_dir, deadline),
        );
        parts.push(system);
        parts.extend(logs);
        parts
    }

    async fn collect_installation(&self, deadline: Instant) -> Vec<Part> {
        // A process can be killed at the deadline, which the blocking checks themselves cannot.
        let doctor = Part::collect("host/doctor.json", deadline, async |part: &mut Part| {
            let mut doctor = Command::new(std::env::current_exe()?);
            doctor
                .args(["doctor", "-o", "json", "--config"])
                .arg(&self.config);
            part.append(output_of(doctor).await?)
        });
        if self.config == default_config_path() && !self.config.exists() {
            let mut parts = vec![doctor.await];
            parts.extend(installation_of_root(&Path::new("/").join(CONFIG_PATH)));
            return parts;
        }
        let file = match before(deadline, read_config(self.config.clone())).await {
            Ok(file) => file,
            Err(error) => {
                let mut parts =
                    join_all(SECTIONS.map(|name| collect_journal(name, deadline))).await;
                parts.push(Part::missing("host/config.json", error));
                parts.push(Part::missing(
                    "host/doctor.json",
                    anyhow!("it needs the configuration"),
                ));
                return parts;
            }
        };
        let sections = SECTIONS
            .into_iter()
            .filter_map(|name| Some((name, file.section(name)?)));
        let journals = sections
            .clone()
            .map(|(name, _)| collect_journal(name, deadline));
        let config = Part::collect("host/config.json", deadline, async |part: &mut Part| {
            let public = sections.map(|(name, settings)| (name, self.hide_secrets(settings)));
            part.append(serde_json::to_vec(&BTreeMap::from_iter(public))?)
        });
        let (doctor, config, mut parts) = tokio::join!(doctor, config, join_all(journals));
        parts.extend([doctor, config]);
        parts
    }

    /// Settings name the files that hold keys, but an unknown setting can hold anything.
    fn hide_secrets(&self, settings: &Settings) -> Settings {
        let mut settings = settings.clone();
        for (name, value) in &mut settings {
            let name = name.as_str().unwrap_or_default();
            if name.ends_with("token") || !self.known_settings.iter().any(|known| known == name) {
                *value = REDACTED.into();
            }
        }
        settings
    }
}

/// Returns a missing part if root has installed Kontiki, which the bundle of another user lacks.
fn installation_of_root(config: &Path) -> Option<Part> {
    // Other users may not even be allowed to look into the directory.
    let exists = config.try_exists().unwrap_or(true);
    let error = anyhow!("run the command as root to include the installed services and their logs");
    exists.then(|| Part::missing("host/config.json", error))
}

async fn read_config(path: PathBuf) -> Result<ConfigFile> {
    // The parser's error can quote the file.
    let hint = format!(
        "the file is unreadable; see `kontiki config check {}`",
        path.display()
    );
    let file = tokio::task::spawn_blocking(move || ConfigFile::read(&path)).await?;
    file.ok().context(hint)
}

/// Fails if the command prints nothing. Its exit code does not tell: `doctor` fails if it finds a
/// problem, and `journalctl` succeeds if it may not read the journal.
async fn output_of(mut command: Command) -> Result<String> {
    let program = command.as_std().get_program().display().to_string();
    let output = command
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await;
    let output = output.with_context(|| format!("cannot run {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.stdout.is_empty(),
        "{program} printed nothing ({}) {stderr}",
        output.status
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

async fn collect_journal(section: &str, deadline: Instant) -> Part {
    let unit = format!("kontiki-{section}");
    let mut journalctl = Command::new("journalctl");
    journalctl.args([
        "--unit",
        &unit,
        &format!("--lines={JOURNAL_LINES}"),
        "--output=cat",
    ]);
    let fill = async |part: &mut Part| {
        let text = output_of(journalctl).await?;
        let is_cut = text.lines().count() >= JOURNAL_LINES;
        append_log(part, &text, is_cut)
    };
    Part::collect(format!("logs/{unit}.log"), deadline, fill).await
}

async fn collect_log_files(dir: &Path, deadline: Instant) -> Vec<Part> {
    let names = match before(deadline, list_log_files(dir)).await {
        Ok(names) => names,
        Err(error) => {
            return vec![Part::missing(
                "logs",
                error.context(dir.display().to_string()),
            )];
        }
    };
    // In this order, servers come before nodes.
    let tails = names.iter().rev().take(MAX_LOG_FILES).map(|name| {
        Part::collect(
            format!("logs/{name}"),
            deadline,
            async move |part: &mut Part| read_tail(&dir.join(name), part).await,
        )
    });
    let mut parts = join_all(tails).await;
    if names.len() > MAX_LOG_FILES {
        parts.push(Part::missing(
            "logs",
            anyhow!("there are more than {MAX_LOG_FILES} files"),
        ));
    }
    parts
}

/// Returns the sorted names of the logs. Symbolic links are skipped.
async fn list_log_files(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    if !tokio::fs::try_exists(dir).await? {
        return Ok(names);
    }
    let mut entries = tokio::fs::read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.ends_with(".log") && entry.file_type().await?.is_file() {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

async fn read_tail(path: &Path, part: &mut Part) -> Result<()> {
    let mut file = tokio::fs::File::open(path).await?;
    let start = file.metadata().await?.len().saturating_sub(LOG_TAIL_BYTES);
    file.seek(SeekFrom::Start(start)).await?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).await?;
    append_log(part, &String::from_utf8_lossy(&bytes), start > 0)
}

fn append_log(part: &mut Part, text: &str, is_cut: bool) -> Result<()> {
    part.append(if is_cut {
        skip_partial_record(text)
    } else {
        text
    })
}
