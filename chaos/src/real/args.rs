//! Command-line flags of `kontiki chaos real`, `kontiki chaos bench` and `kontiki chaos matrix`.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, ValueEnum as _};
use kontiki_experiment::fault::{FaultKind, Mode};

use crate::plan::{HumanDuration, Runtime, builtin};

/// Start a cluster of real processes and inject faults into it
#[derive(Clone, Debug, Args)]
pub struct RealArgs {
    /// Built-in plan (see `kontiki chaos list`) or plan file to run [default: leader-kill]
    #[arg(long, value_name = "NAME|FILE")]
    pub plan: Option<String>,

    /// How long to inject faults, such as 60s or 10m [default: from the plan; 60s with --target]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub duration: Option<HumanDuration>,

    /// Interval between repeating faults [default: from the plan; 15s with --target]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub every: Option<HumanDuration>,

    /// Number of store clients [default: from the plan; 8 with --target]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=512))]
    pub clients: Option<u16>,

    /// Seed for the plan's random choices [default: from the plan]
    #[arg(long)]
    pub seed: Option<u64>,

    /// What runs the nodes' pods [default: from the plan]
    #[arg(long, value_enum, conflicts_with = "target")]
    pub runtime: Option<Runtime>,

    /// Write the history, measurements and reports to this directory
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,

    /// Keep the cluster's data directory, including its logs, after the run
    #[arg(long, conflicts_with = "target")]
    pub keep: bool,

    /// The kontiki binary that servers and nodes run [default: the binary of the harness]
    #[arg(long, value_name = "FILE", conflicts_with = "target")]
    pub program: Option<PathBuf>,

    /// An earlier kontiki binary that servers and nodes run on every second start, so that each
    /// restart is a rollback or an upgrade
    #[arg(long, value_name = "FILE", conflicts_with = "target")]
    pub earlier: Option<PathBuf>,

    /// Start servers and nodes with flags instead of `install`. This is automatic for binaries
    /// that have no `install` command
    #[arg(long, conflicts_with = "target")]
    pub by_flags: bool,

    /// Run against the existing cluster in this kubeconfig instead of starting one. Faults are
    /// chosen with --allow, not with a plan
    #[arg(long, value_name = "KUBECONFIG")]
    pub target: Option<PathBuf>,

    /// With --target: the faults that may be injected. Each fault is reverted automatically.
    /// Only the harness's own pods are deleted or evicted, and only agents on this machine are paused
    #[arg(long, value_parser = external_fault(), value_delimiter = ',', requires = "target")]
    #[arg(conflicts_with_all = ["runtime", "keep", "program", "earlier", "by_flags", "command"])]
    pub allow: Vec<FaultKind>,

    /// Command to run during the faults, with KUBECONFIG and ETCDCTL_ENDPOINTS set. Faults continue
    /// until it exits, for at most --duration (default 1h). If the command fails, its exit code is
    /// returned; otherwise the verdict's is
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "target")]
    pub command: Vec<String>,
}

impl RealArgs {
    /// Returns the name or file of the plan for a cluster that the harness starts.
    pub fn plan_name(&self) -> &str {
        self.plan.as_deref().unwrap_or("leader-kill")
    }

    /// Returns the value of `--allow`, unless it is empty.
    pub(super) fn allowed_faults(&self) -> Option<String> {
        let names: Vec<_> = self.allow.iter().map(|kind| kind.name()).collect();
        (!names.is_empty()).then(|| names.join(","))
    }

    /// Returns the shell command that reproduces the run with this seed. It omits `--out` and
    /// `--keep`, which do not affect the run.
    ///
    /// # Errors
    /// Fails if a path cannot be made absolute or an argument cannot be quoted.
    pub fn replay_command(&self, seed: u64) -> anyhow::Result<String> {
        let path = |path: &Path| std::path::absolute(path).map(|path| path.display().to_string());
        let plan = |plan: &String| {
            if builtin::description(plan).is_some() {
                Ok(plan.clone())
            } else {
                path(plan.as_ref())
            }
        };
        let options = [
            ("--plan", self.plan.as_ref().map(plan).transpose()?),
            ("--target", self.target.as_deref().map(path).transpose()?),
            ("--allow", self.allowed_faults()),
            ("--seed", Some(seed.to_string())),
            (
                "--duration",
                self.duration.map(|duration| duration.to_string()),
            ),
            ("--every", self.every.map(|duration| duration.to_string())),
            ("--clients", self.clients.map(|clients| clients.to_string())),
            (
                "--runtime",
                self.runtime
                    .and_then(|runtime| Some(runtime.to_possible_value()?.get_name().to_owned())),
            ),
            ("--program", self.program.as_deref().map(path).transpose()?),
            ("--earlier", self.earlier.as_deref().map(path).transpose()?),
        ];
        let mut argv = vec!["kontiki", "chaos", "real"];
        for (flag, value) in &options {
            argv.extend(value.iter().flat_map(|value| [*flag, value.as_str()]));
        }
        argv.extend(self.by_flags.then_some("--by-flags"));
        argv.extend((!self.command.is_empty()).then_some("--"));
        argv.extend(self.command.iter().map(String::as_str));
        shlex::try_join(argv).context("cannot quote the command line")
    }
}

/// Parses a fault that may be injected into an existing cluster.
fn external_fault() -> impl TypedValueParser<Value = FaultKind> {
    PossibleValuesParser::new(FaultKind::of_mode(Mode::External).map(FaultKind::name))
        .try_map(|name| FaultKind::from_name(&name).ok_or("unknown fault"))
}

/// Inject one fault repeatedly and print a table of its impact
#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// Fault or built-in plan to measure (see `kontiki chaos list`)
    #[arg(long, value_name = "NAME", default_value = "crash")]
    pub fault: String,

    /// Number of times to inject the fault
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub n: u32,

    /// Number of store clients
    #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..=512))]
    pub clients: u16,

    /// Seed for the plan's random choices
    #[arg(long, default_value_t = 1)]
    pub seed: u64,

    /// The kontiki binary that servers and nodes run [default: the binary of the harness]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,

    /// Write the table, including every sample, to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// Break each server role and each outside dependency in turn
#[derive(Clone, Debug, Args)]
pub struct MatrixArgs {
    /// Run only the cells whose names match one of these regular expressions, such as ^leader/ or
    /// webhook
    #[arg(value_name = "CELLS")]
    pub cells: Vec<regex::Regex>,

    /// Print the names of the cells, and run nothing
    #[arg(long)]
    pub list: bool,

    /// Directory for the results, and for the history and report of each cluster
    #[arg(long, value_name = "DIR", default_value = "chaos-matrix")]
    pub out: PathBuf,

    /// Skip the cells that have passed according to the results in --out
    #[arg(long)]
    pub resume: bool,

    /// Maximum number of cells that run on one cluster, one after another
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u8).range(1..=50))]
    pub per_cluster: u8,

    /// Keep the data directories of the clusters, including their logs
    #[arg(long)]
    pub keep: bool,

    /// The kontiki binary that servers and nodes run [default: the binary of the harness]
    #[arg(long, value_name = "FILE")]
    pub program: Option<PathBuf>,
}

/// Parses a positive duration in whole milliseconds, which is the resolution of plans.
pub(crate) fn parse_duration(text: &str) -> anyhow::Result<HumanDuration> {
    let duration = kontiki_machinery::duration_flags::parse_duration(text)?;
    anyhow::ensure!(!duration.is_zero(), "the duration must be greater than 0");
    let rounded = HumanDuration::millis(duration.as_millis().try_into()?);
    anyhow::ensure!(
        rounded.0 == duration,
        "the duration must be a whole number of milliseconds"
    );
    Ok(rounded)
}

#[cfg(test)]
pub(super) mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        args: RealArgs,
    }

    /// Parses the arguments that follow `kontiki chaos`.
    pub(in super::super) fn parse(line: &str) -> RealArgs {
        TestCli::try_parse_from(shlex::split(line).unwrap())
            .unwrap()
            .args
    }

    #[test]
    fn replay_command_parses_to_the_same_run() {
        for line in [
            "real --plan '/plans/my plan.yaml' --seed 9 --duration 90s --every 1500ms --clients 3 \
             --runtime cri --program /a --earlier /b --by-flags -- sh -c 'echo \"$HOME\"; exit 1'",
            "real --target /kubeconfig --allow node-drain,pod-delete --seed 9",
        ] {
            let args = parse(line);
            let replay = args.replay_command(9).unwrap();
            let reparsed = parse(replay.strip_prefix("kontiki chaos ").unwrap());
            assert_eq!(format!("{reparsed:?}"), format!("{args:?}"), "{replay}");
        }
        assert_eq!(
            parse("real --plan pause --out dir")
                .replay_command(4)
                .unwrap(),
            "kontiki chaos real --plan pause --seed 4"
        );
    }

    #[test]
    fn duration_flag_accepts_units_or_bare_seconds() {
        assert_eq!(parse_duration("60").unwrap(), HumanDuration::secs(60));
        assert_eq!(parse_duration("10m").unwrap(), HumanDuration::secs(600));
        assert!(
            parse_duration("0").is_err()
                && parse_duration("x").is_err()
                && parse_duration("").is_err()
        );
    }
}
