//! The arguments of `kontiki chaos operator`.

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use super::fault::{FaultKey, SearchFault};
use crate::plan::HumanDuration;
use crate::real::args::parse_duration;

pub(super) const DEFAULT_SETTLE: HumanDuration = HumanDuration::secs(5);
/// Longer than the 60 s after which kopf retries a failed handler.
pub(super) const DEFAULT_TIMEOUT: HumanDuration = HumanDuration::secs(70);
/// Leaves time for a command that first compiles the operator, such as `go run`.
const DEFAULT_START_TIMEOUT: Duration = Duration::from_secs(300);
const DEFAULT_HOT_LOOP: u16 = 15;

#[derive(Debug, Args)]
pub struct OperatorArgs {
    /// The scenario: what to set up, and the steps that give the operator work
    #[arg(long, value_name = "FILE", default_value = "scenario.yaml")]
    pub(super) scenario: PathBuf,

    /// Instead of reading a scenario, create, change, delete and recreate these manifests
    #[arg(long, value_name = "PATH", conflicts_with = "scenario")]
    pub(super) samples: Option<PathBuf>,

    /// With --samples: manifests to apply before the operator starts, such as CRDs. Can be repeated
    #[arg(
        long,
        value_name = "PATH",
        requires = "samples",
        conflicts_with = "scenario"
    )]
    pub(super) setup: Vec<PathBuf>,

    /// With --samples: the manifests that install the operator. The command runs in place of their
    /// container, with its arguments, volumes, RBAC rules and webhooks. Can be repeated
    #[arg(
        long,
        value_name = "PATH",
        requires = "samples",
        conflicts_with = "scenario"
    )]
    pub(super) operator: Vec<PathBuf>,

    /// The faults to try (see `kontiki chaos explain`) [default: all except error-429, error-503
    /// and api-delay]
    #[arg(
        long,
        value_name = "LIST",
        value_delimiter = ',',
        conflicts_with = "fault"
    )]
    pub(super) faults: Vec<SearchFault>,

    /// Run once with this fault instead of searching, as in client-kill@1:create:pods:2. Can be
    /// repeated
    #[arg(long, value_name = "KEY")]
    pub(super) fault: Vec<FaultKey>,

    /// Of a step's calls with the same verb and resource, only this many get faults [default: all]
    #[arg(long, value_name = "CALLS", conflicts_with = "fault")]
    pub(super) depth: Option<NonZeroU32>,

    /// Continue after the first finding
    #[arg(long, conflicts_with = "fault")]
    pub(super) all: bool,

    /// A step is complete when no object has changed for this long
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(default_value_t = DEFAULT_SETTLE)]
    pub(super) settle: HumanDuration,

    /// How long the operator may take for a step, including its retries after a fault
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    #[arg(default_value_t = DEFAULT_TIMEOUT)]
    pub(super) timeout: HumanDuration,

    /// How long the operator may take to start or restart, until it calls the API or becomes the
    /// leader [default: 5m, or --timeout if that is longer]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    start_timeout: Option<HumanDuration>,

    /// An operator that keeps making this many calls within 2 s is in a hot loop. 0 turns the check
    /// off
    #[arg(long, value_name = "CALLS", default_value_t = DEFAULT_HOT_LOOP)]
    pub(super) hot_loop: u16,

    /// How many runs proceed at once, each with its own cluster [default: twice the number of
    /// processors, at most 16; with real containers, 2]
    #[arg(long, value_name = "COUNT")]
    pub(super) jobs: Option<NonZeroUsize>,

    /// Write report.html, report.json and junit.xml to this directory
    #[arg(long, value_name = "DIR")]
    pub(super) out: Option<PathBuf>,

    /// The command that starts the operator, with KUBECONFIG set. Omit it if the scenario has the
    /// operator's image
    #[arg(last = true, value_name = "COMMAND")]
    pub(super) command: Vec<String>,
}

impl OperatorArgs {
    pub(super) fn start_timeout(&self) -> Duration {
        let default = DEFAULT_START_TIMEOUT.max(self.timeout.0);
        self.start_timeout.map_or(default, |timeout| timeout.0)
    }

    /// Returns the shell command that runs the scenario with these faults.
    pub(super) fn reproduce(&self, faults: &[FaultKey]) -> String {
        let mut words: Vec<String> = ["kontiki", "chaos", "operator"].map(Into::into).into();
        let mut add = |flag: &str, value: String| words.extend([flag.to_owned(), value]);
        for (flag, paths) in [("--setup", &self.setup), ("--operator", &self.operator)] {
            for path in paths {
                add(flag, path.display().to_string());
            }
        }
        match &self.samples {
            Some(samples) => add("--samples", samples.display().to_string()),
            None => add("--scenario", self.scenario.display().to_string()),
        }
        if self.settle != DEFAULT_SETTLE {
            add("--settle", self.settle.to_string());
        }
        if self.timeout != DEFAULT_TIMEOUT {
            add("--timeout", self.timeout.to_string());
        }
        if let Some(timeout) = self.start_timeout {
            add("--start-timeout", timeout.to_string());
        }
        if self.hot_loop != DEFAULT_HOT_LOOP {
            add("--hot-loop", self.hot_loop.to_string());
        }
        if self.jobs == Some(NonZeroUsize::MIN) {
            add("--jobs", "1".to_owned());
        }
        for fault in faults {
            add("--fault", fault.to_string());
        }
        if !self.command.is_empty() {
            words.push("--".to_owned());
            words.extend(self.command.iter().cloned());
        }
        // Only a NUL byte cannot be quoted, and no argument of a process contains one.
        shlex::try_join(words.iter().map(String::as_str)).unwrap_or_default()
    }
}
