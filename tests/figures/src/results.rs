//! The raw results of one commit, in `target/figures/COMMIT`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use procfs::{CpuInfo, Current as _, Meminfo};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::process::{SHORT_TIMEOUT, command, output};

#[derive(Deserialize)]
pub(crate) struct Build {
    pub(crate) commit: String,
    pub(crate) profile: String,
}

impl Build {
    /// Returns the build of the kubeconfig's server if there is one, and else that of the binary.
    pub(crate) fn read(binary: &Path, kubeconfig: Option<&Path>) -> Result<Self> {
        let mut version = command(binary, SHORT_TIMEOUT);
        version.args(["version", "-o", "json"]);
        let (side, version) = match kubeconfig {
            Some(path) => ("server", version.arg("--kubeconfig").arg(path)),
            None => ("client", version.arg("--client")),
        };
        let versions: Value = serde_json::from_str(&output(version)?)?;
        let build = Self::deserialize(&versions[side]);
        let build = build.with_context(|| format!("the {side} reports no build of Kontiki"))?;
        let is_hash = build.commit.chars().all(|c| c.is_ascii_hexdigit());
        ensure!(is_hash, "the commit is unknown: build in a Git checkout");
        Ok(build)
    }
}

pub(crate) struct Results {
    pub(crate) dir: PathBuf,
    /// The build, the machine and the other software, as a Markdown list.
    pub(crate) conditions: String,
}

impl Results {
    /// `others` continues the list of conditions.
    pub(crate) fn open(
        root: &Path,
        Build { commit, profile }: &Build,
        others: &str,
    ) -> Result<Self> {
        let dir = root.join("target/figures").join(commit);
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let cores = std::thread::available_parallelism()?;
        let cpus = CpuInfo::current()?;
        // Linux names no model on arm64.
        let model = cpus.model_name(0).unwrap_or(std::env::consts::ARCH);
        let memory = Meminfo::current()?.mem_total as f64 / 1e9;
        let conditions = format!(
            "- Kontiki: commit `{commit:.8}`, `{profile}` build\n\
             - Machine: {cores} cores ({model}), {memory:.0} GB of memory\n{others}"
        );
        Ok(Self { dir, conditions })
    }

    /// Returns the result of an earlier run, if it had the same command and the same conditions.
    fn load(&self, name: &str, command: &str) -> Result<Option<Value>> {
        let path = self.dir.join(format!("{name}.json"));
        if !path.exists() {
            return Ok(None);
        }
        let mut record: Value = serde_json::from_str(&read(&path)?)
            .with_context(|| format!("{} is damaged: delete it", path.display()))?;
        let matches = record["command"] == command && record["conditions"] == self.conditions;
        Ok(matches.then(|| record["result"].take()))
    }

    pub(crate) fn load_or_run(
        &self,
        name: &str,
        command: &str,
        run: impl FnOnce() -> Result<Value>,
    ) -> Result<Value> {
        if let Some(result) = self.load(name, command)? {
            return Ok(result);
        }
        eprintln!("== {name}: {command}");
        let result = run()?;
        let record = json!({"command": command, "conditions": self.conditions, "result": result});
        fs::write(self.dir.join(format!("{name}.json")), format!("{record:#}"))?;
        Ok(result)
    }
}

pub(crate) fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}
