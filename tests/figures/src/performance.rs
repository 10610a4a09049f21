//! `cargo figures performance`: runs the measurements of `performance.yaml`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

use crate::process::{command, existing_path, output, version};
use crate::results::{Build, Results, read};
use crate::table::{Table, select};
use crate::{page, startup};

const PAGE: &str = "docs/reference/performance.md";
const MEASUREMENTS: &str = "tests/figures/performance.yaml";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The optimized `kontiki` binary to measure
    #[arg(long, value_name = "FILE", value_parser = existing_path)]
    binary: PathBuf,
    /// The etcd to compare with
    #[arg(long, value_name = "FILE", value_parser = existing_path)]
    etcd: PathBuf,
    /// The kube-apiserver to compare with, next to its kube-controller-manager and kube-scheduler
    #[arg(long, value_name = "FILE", value_parser = existing_path)]
    kube_apiserver: PathBuf,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Measurement {
    /// Names the region of the page, and the file of the raw result.
    name: String,
    /// The arguments of `kontiki`.
    command: String,
    /// Raises the timeout.
    long: bool,
    /// The path of failure counts that the exit code does not reflect.
    must_be_zero: Option<String>,
    tables: Vec<Table>,
}

impl Measurement {
    fn run(&self, args: &Args, dir: &Path) -> Result<Value> {
        if self.command.starts_with("up ") {
            return startup::measure(&args.binary, &self.command);
        }
        let words = self.command.split(' ').map(|word| match word {
            "$ETCD" => args.etcd.as_path(),
            "$KUBE_APISERVER" => args.kube_apiserver.as_path(),
            _ => Path::new(word),
        });
        let mut command = command(&args.binary, if self.long { "4h" } else { "15m" });
        let result = serde_json::from_str(&output(command.args(words).current_dir(dir))?)?;
        if let Some(path) = &self.must_be_zero {
            let counts = select(&result, path)?;
            ensure!(
                counts.iter().all(|count| *count == 0.0),
                "{path} must be 0, but is {counts:?}"
            );
        }
        Ok(result)
    }

    fn chart(&self) -> Option<&str> {
        self.command.split_once("--chart ")?.1.split(' ').next()
    }

    /// Measures unless an earlier run has the result, and returns the text of the region.
    fn region(&self, args: &Args, results: &Results) -> Result<String> {
        let Self { name, command, .. } = self;
        let result = results.load_or_run(name, command, || self.run(args, &results.dir))?;
        let mut text = format!("```console\n$ kontiki {command}\n```\n");
        for table in &self.tables {
            text += &format!("\n{}", table.render(&result)?);
        }
        if let Some(file) = self.chart() {
            text +=
                &format!("\n![Pods, CPU usage, memory and traffic over time](../images/{file})\n");
        }
        Ok(text)
    }
}

pub(crate) fn run(args: &Args, root: &Path) -> Result<()> {
    let measurements: Vec<Measurement> =
        yaml_serde::from_str(&read(&root.join(MEASUREMENTS))?).context(MEASUREMENTS)?;
    let build = Build::read(&args.binary, None)?;
    ensure!(
        matches!(build.profile.as_str(), "dist" | "release"),
        "a {} build is not optimized: measure the binary of `make dist`",
        build.profile
    );
    let etcd = version(&args.etcd)?;
    let kubernetes = version(&args.kube_apiserver)?;
    let rivals = format!("- Compared with: etcd {etcd} and Kubernetes {kubernetes}\n");
    let results = Results::open(root, &build, &rivals)?;

    let mut regions = BTreeMap::from([("conditions", results.conditions.clone())]);
    let mut failures = String::new();
    for measurement in &measurements {
        match measurement.region(args, &results) {
            Ok(text) => regions.extend([(measurement.name.as_str(), text)]),
            Err(error) => failures += &format!("\n{}: {error:#}", measurement.name),
        }
    }
    ensure!(
        failures.is_empty(),
        "{PAGE} is unchanged; run the command again to repeat what failed:{failures}"
    );
    let page = page::fill(&read(&root.join(PAGE))?, regions)?;
    for file in measurements.iter().filter_map(Measurement::chart) {
        fs::write(
            root.join("docs/images").join(file),
            read(&results.dir.join(file))?,
        )?;
    }
    fs::write(root.join(PAGE), page).context(PAGE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::fake;

    #[test]
    fn page_has_a_region_for_each_measurement() {
        let all: Vec<Measurement> =
            yaml_serde::from_str(include_str!("../performance.yaml")).unwrap();
        let names = all.iter().map(|one| &*one.name).chain(["conditions"]);
        let regions = names.map(|name| (name, String::new())).collect();
        page::fill(
            include_str!("../../../docs/reference/performance.md"),
            regions,
        )
        .unwrap();
    }

    #[test]
    fn page_shows_only_successful_runs_of_one_build() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let page =
            "<!-- figures: conditions --><!-- /figures --><!-- figures: a --><!-- /figures -->";
        let yaml = "[{name: a, command: bench, long: true, must_be_zero: refused,
            tables: [{columns: [A, B, C, Ratio], rows: {Puts: puts.*}}]}]";
        for (path, text) in [(root.join(PAGE), page), (root.join(MEASUREMENTS), yaml)] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let publish = |commit: &str, profile: &str, bench: &str| {
            let version = serde_json::json!({"client": {"commit": commit, "profile": profile}});
            let script = format!("[ $1 = version ] && exec echo '{version}'; {bench}");
            let args = Args {
                binary: fake(root, "kontiki", &script),
                etcd: fake(root, "etcd", "echo etcd Version: 3.6.0"),
                kube_apiserver: fake(root, "apiserver", "echo Kubernetes v1.34.3"),
            };
            run(&args, root).and_then(|()| read(&root.join(PAGE)))
        };
        let bench = r#"echo '{"puts": [6, 4], "refused": 0}'"#;
        assert!(publish("aa", "quick", bench).is_err());
        assert!(publish("unknown", "dist", bench).is_err());
        assert!(publish("aa", "dist", &format!("{bench}; false")).is_err());
        assert!(publish("aa", "dist", &bench.replace('0', "1")).is_err());
        assert_eq!(read(&root.join(PAGE)).unwrap(), page);

        let first = publish("aa", "dist", bench).unwrap();
        assert!(first.contains("| Puts | 6 | 4 | 1.5 |"));
        assert!(first.contains("etcd 3.6.0 and Kubernetes 1.34.3"));
        for (commit, profile) in [("bb", "dist"), ("aa", "release")] {
            assert!(publish(commit, profile, "false").is_err());
        }
        assert_eq!(publish("aa", "dist", "false").unwrap(), first);
    }
}
