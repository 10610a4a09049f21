//! `cargo figures conformance`: runs groups of upstream's end-to-end tests.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::junit::{self, Outcome};
use crate::page;
use crate::process::{Cluster, command, existing_path, version};
use crate::results::{Build, Results, read};

const PAGE: &str = "docs/reference/conformance.md";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The `kontiki` binary to test
    #[arg(long, value_name = "FILE", value_parser = existing_path)]
    binary: PathBuf,
    /// The directory with upstream's `ginkgo` and `e2e.test`
    #[arg(long, value_name = "DIR", value_parser = existing_path)]
    e2e: PathBuf,
    /// Test this cluster instead of starting one. The commit is then that of its server
    #[arg(long, value_name = "FILE", value_parser = existing_path, requires = "description")]
    kubeconfig: Option<PathBuf>,
    /// What the page says about that cluster, such as its runtime and its images
    #[arg(long, value_name = "TEXT", requires = "kubeconfig")]
    description: Option<String>,
    /// The number of nodes
    #[arg(long, default_value_t = 2)]
    nodes: u8,
    /// The number of tests that run in parallel
    #[arg(long, default_value_t = 12)]
    procs: u8,
    /// Also run the tests that match the regular expression FOCUS, but not SKIP, which may be
    /// empty. Can be repeated
    #[arg(long, num_args = 3, value_names = ["NAME", "FOCUS", "SKIP"])]
    group: Vec<String>,
}

impl Args {
    fn up(&self) -> String {
        format!(
            "up --detach --runtime cri --servers 1 --nodes {}",
            self.nodes
        )
    }

    /// Returns the arguments of ginkgo, as a shell would read them.
    fn ginkgo_line(&self, focus: &str, skip: &str, is_serial: bool) -> String {
        let quote = |pattern: &str| format!("'{}'", pattern.replace('\'', r"'\''"));
        let mut line = format!("--timeout=6h --focus={}", quote(focus));
        if !skip.is_empty() {
            line += &format!(" --skip={}", quote(skip));
        }
        if is_serial {
            line += " --label-filter=Serial";
        } else {
            line += &format!(" --label-filter='!Serial' --procs={}", self.procs);
        }
        format!(
            "{line} ./e2e.test -- --provider=skeleton --num-nodes={}",
            self.nodes
        )
    }

    fn run_ginkgo(&self, line: &str, report_dir: &Path) -> Result<Value> {
        if report_dir.exists() {
            fs::remove_dir_all(report_dir)?;
        }
        let cluster;
        let kubeconfig = match &self.kubeconfig {
            Some(path) => path.clone(),
            None => {
                cluster = Cluster::start(&self.binary, &self.up())?;
                cluster.dir.join("kubeconfig")
            }
        };
        let status = command(&self.e2e.join("ginkgo"), "7h")
            .args(shlex::Shlex::new(line))
            .arg("--report-dir")
            .arg(report_dir)
            .env("KUBECONFIG", kubeconfig)
            .current_dir(&self.e2e)
            .status()?;
        let outcome = junit::parse(&read(&report_dir.join("junit_01.xml"))?)?;
        ensure!(
            status.success() || !outcome.failed.is_empty(),
            "ginkgo failed outside the tests: {status}"
        );
        Ok(serde_json::to_value(outcome)?)
    }
}

pub(crate) fn run(args: &Args, root: &Path) -> Result<()> {
    let path = root.join(PAGE);
    ensure!(path.exists(), "run this in the root of the repository");
    let build = Build::read(&args.binary, args.kubeconfig.as_deref())?;
    let suite = version(&args.e2e.join("e2e.test"))?;
    let started = format!("`kontiki {}`", args.up());
    let cluster = args.description.as_ref().unwrap_or(&started);
    let others = format!("- Suite: `e2e.test` of Kubernetes {suite}\n- Cluster: {cluster}\n");
    let results = Results::open(root, &build, &others)?;

    let mut commands = String::new();
    let mut table =
        String::from("| Tests | Passed | Skipped themselves | Failed |\n|---|--:|--:|--:|\n");
    let mut failures = String::new();
    let conformance = ["Conformance", r"\[Conformance\]", ""].map(String::from);
    for [group, focus, skip] in [conformance].iter().chain(args.group.as_chunks().0) {
        let mut total = Outcome::default();
        for phase in ["parallel", "serial"] {
            let line = args.ginkgo_line(focus, skip, phase == "serial");
            let name = format!("{group}-{phase}").replace(['/', ' '], "-");
            let run = || args.run_ginkgo(&line, &results.dir.join(&name));
            let outcome: Outcome = serde_json::from_value(results.load_or_run(&name, &line, run)?)?;
            total.passed += outcome.passed;
            total.skipped += outcome.skipped;
            total.failed.extend(outcome.failed);
            commands += &format!("$ ./ginkgo {line}\n");
        }
        let counts = [total.passed, total.skipped, total.failed.len()];
        ensure!(counts != [0; 3], "no test matches the group {group}");
        table += &format!(
            "| {group} | {} |\n",
            counts.map(|n| n.to_string()).join(" | ")
        );
        failures.extend(total.failed.iter().map(|test| format!("{test}\n")));
    }
    let mut text = format!(
        "{}\n```console\n{commands}```\n\n{table}",
        results.conditions
    );
    if !failures.is_empty() {
        text += &format!("\nThese tests failed:\n\n```text\n{failures}```\n");
    }
    fs::write(
        &path,
        page::fill(&read(&path)?, [("results", text)].into())?,
    )
    .context(PAGE)?;
    ensure!(
        failures.is_empty(),
        "{PAGE} now lists these failed tests:\n{failures}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::fake;

    const REPORT: &str = r#"<?xml version="1.0" encoding="UTF-8"?>
        <testsuites tests="5"><testsuite name="Kubernetes e2e suite" skipped="2">
          <properties><property name="SpecialSuiteFailureReason" value=""></property></properties>
          <testcase name="[SynchronizedBeforeSuite]" status="passed"></testcase>
          <testcase name="[It] a" classname="Kubernetes e2e suite" status="passed"></testcase>
          <testcase name="[It] b" status="skipped"><skipped message="skipped"></skipped></testcase>
          <testcase name="[It] c" status="skipped"><skipped message="skipped - no GPU"/></testcase>
          <testcase name="[It] a pod&#39;s log" status="failed">
            <failure message="" type="failed">x</failure><system-err>&gt; Enter&#xA;</system-err>
          </testcase>
        </testsuite></testsuites>"#;
    const KONTIKI: &str = r#"for dir; do :; done; echo $1 >>$0.log
        if [ $1 = down ]; then rmdir "$dir"; fi
        echo '{"client": {"commit": "aa", "profile": "dev"},
               "server": {"commit": "bb", "profile": "dev"}}'"#;
    const GINKGO: &str = r#"for dir; do :; done; [ "$2" = '--focus=\[Conformance\]' ] &&
        mkdir "$dir" && cp report "$dir/junit_01.xml"; exit 1"#;

    #[test]
    fn failed_tests_are_listed_and_unfinished_runs_are_not_published() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let page = include_str!("../../../docs/reference/conformance.md");
        fs::create_dir_all(root.join("docs/reference")).unwrap();
        fs::write(root.join(PAGE), page).unwrap();
        fake(root, "e2e.test", "echo v1.36.0");
        fake(root, "ginkgo", GINKGO);
        let publish = |report: &str, kubeconfig| {
            fs::write(root.join("report"), report).unwrap();
            let args = Args {
                binary: fake(root, "kontiki", KONTIKI),
                e2e: root.into(),
                kubeconfig,
                description: None,
                nodes: 2,
                procs: 2,
                group: Vec::new(),
            };
            run(&args, root).unwrap_err();
            read(&root.join(PAGE)).unwrap()
        };
        for (from, to) in [
            (r#"value="""#, r#"value="Suite Timeout Elapsed""#),
            (r#"Suite]" status="passed"#, r#"Suite]" status="failed"#),
            ("failed", "interrupted"),
            ("failed", "passed"),
            ("</testsuite></testsuites>", ""),
        ] {
            assert_eq!(publish(&REPORT.replace(from, to), None), page, "{to}");
        }
        let calls = read(&root.join("kontiki.log")).unwrap();
        assert_eq!(calls, "version\nup\ndown\n".repeat(5));

        let page = publish(REPORT, None);
        for text in ["`aa`", "| Conformance | 2 | 2 | 2 |", "\na pod's log\n"] {
            assert!(page.contains(text), "{page}");
        }
        assert!(publish(REPORT, Some("kubeconfig".into())).contains("`bb`"));
    }
}
