//! The clap definition of the command line. The doc comments in this file are the `--help` text.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use kontiki_bench::command::BenchArgs;
use kontiki_bench::demo::DemoArgs;
use kontiki_chaos::cli::ChaosArgs;
use kontiki_cli::OutputArgs;
use kontiki_cluster::config::agent::AgentArgs;
use kontiki_cluster::config::kube_apiserver::KubeApiserverArgs;
use kontiki_cluster::config::server::ServerArgs;
use kontiki_cluster::host::paths::default_config_path;
use kontiki_install::doctor::command::DoctorArgs;
use kontiki_install::install::args::{AgentInstallArgs, ServerInstallArgs};
use kontiki_install::install::uninstall::UninstallArgs;
use kontiki_local::local_cluster::args::{DownArgs, UpArgs};
use kontiki_local::local_cluster::import::ImageArgs;
use kontiki_tools::apply::ApplyArgs;
use kontiki_tools::console::ConsoleArgs;
use kontiki_tools::history::diff::DiffArgs;
use kontiki_tools::history::get::GetArgs;
use kontiki_tools::history::log::HistoryArgs;
use kontiki_tools::history::undo::UndoArgs;
use kontiki_tools::login::command::LoginArgs;
use kontiki_tools::login::credential::CredentialArgs;
use kontiki_tools::proto_export::ProtoCommand;
use kontiki_tools::why::WhyArgs;

use super::ca::CaCommand;
use super::envtest::args::EnvtestArgs;
use super::help::{CHAOS_GROUPS, Grouped as _, ROOT_GROUPS};
use super::key::KeyCommand;
use super::machine::MachineCommand;
use super::manifest::Manifest;
use super::member::MemberCommand;
use super::run_or_install::RunOrInstall;
use super::snapshot::args::SnapshotArgs;
use super::status::StatusArgs;
use super::store::args::StoreArgs;
use super::store::verify::VerifyArgs;
use super::support_bundle::SupportBundleArgs;
use super::token::TokenCommand;
use super::upgrade::UpgradeCommand;
use super::version::{Version, VersionArgs};

pub(crate) const DEFAULT_LOG_FILTER: &str = "info,openraft=error,\
    openraft::raft::api::management=off,fuser=error,fuser::reply=off,\
    object_store=warn,opentelemetry=warn";

pub(crate) const CONVENTIONS: &str = "Commands that report something take `-o json`. Write a \
    DURATION with its units, as in `90s`, `1h30m` or `7d`.";

/// Kubernetes in one binary, with a highly available control plane and a built-in Raft store
#[derive(Debug, Parser)]
#[command(version = Version::client().to_string(), propagate_version = true)]
#[command(arg_required_else_help = true, grouped = ROOT_GROUPS, after_help = CONVENTIONS)]
pub(crate) struct Cli {
    /// The command to run.
    #[command(subcommand)]
    pub(crate) command: Command,

    /// Export traces to this OTLP/gRPC endpoint, such as http://127.0.0.1:4317
    ///
    /// Servers, stores and agents also read the standard OpenTelemetry variables, such as
    /// OTEL_EXPORTER_OTLP_ENDPOINT, OTEL_EXPORTER_OTLP_CERTIFICATE and OTEL_SERVICE_NAME.
    /// `kontiki up` passes this flag to all its processes. With --runtime cri, its nodes run in
    /// network namespaces and cannot reach a collector on a loopback address.
    #[arg(long, global = true, value_name = "URL", env = "KONTIKI_OTLP_ENDPOINT")]
    pub(crate) otlp_endpoint: Option<String>,

    /// Log filter: a level, or comma-separated `target=level` pairs as in RUST_LOG
    #[arg(
        long,
        global = true,
        value_name = "FILTER",
        default_value = DEFAULT_LOG_FILTER,
        env = "KONTIKI_LOG"
    )]
    pub(crate) log: String,
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a highly available development cluster on this machine
    ///
    /// Servers and node agents run as child processes and are restarted if they exit. Ctrl-C stops
    /// the cluster. Its data directory is kept, and the next `kontiki up` resumes from it.
    Up(UpArgs),
    /// Stop a cluster started by `kontiki up`, and remove its processes, mounts, namespaces and
    /// network interfaces
    Down(DownArgs),
    /// Show the cluster's members, nodes and problems
    ///
    /// Uses the cluster of `kontiki up` if one is running and KUBECONFIG is not set, otherwise the
    /// kubeconfig's. Needs only one running server. Exits with 1 if there is a problem.
    Status(StatusArgs),
    /// Check this machine's kernel, runtime, network, firewall, clock and backup target
    ///
    /// Prints the remedy for each problem, and exits with 1 if there is one. `install` runs the
    /// same checks.
    Doctor(DoctorArgs),
    /// Serve the web console on a local port, using the kubeconfig's credentials
    Console(ConsoleArgs),
    /// Run or install a server: store, API server, controllers and scheduler
    Server(RunOrInstall<ServerArgs, ServerInstallArgs>),
    /// Run or install a node agent, which runs pods and reports their status
    Agent(RunOrInstall<AgentArgs, AgentInstallArgs>),
    /// Stop this machine's server, agent and pods, and remove them with their files and their
    /// network configuration
    Uninstall(UninstallArgs),
    /// Log in to an installed cluster, and write a kubeconfig that fails over between its servers
    Login(LoginArgs),
    /// Exec credential plugin for the kubeconfig that `kontiki login` writes
    #[command(hide = true)]
    Credential(CredentialArgs),
    /// Create and revoke join tokens for servers, nodes and logins
    #[command(subcommand)]
    Token(TokenCommand),
    /// List and remove the machines of an installed cluster
    #[command(subcommand)]
    Machine(MachineCommand),
    /// Rotate the certificate authorities (CAs) of an installed cluster
    #[command(subcommand)]
    Ca(CaCommand),
    /// Manage the cluster key, which encrypts the secrets in the store, and its recovery key
    #[command(subcommand)]
    Key(KeyCommand),
    /// Upgrade a cluster one machine at a time
    #[command(subcommand)]
    Upgrade(UpgradeCommand),
    /// Print optional manifests for `kubectl apply -f -`
    #[command(subcommand)]
    Manifest(Manifest),
    /// Apply manifests in one transaction: entirely or not at all
    Apply(ApplyArgs),
    /// List who changed or deleted an object, when, and how
    History(HistoryArgs),
    /// Show how the objects of a namespace or the cluster have changed since a time
    Diff(DiffArgs),
    /// Show the objects that existed at an earlier time
    Get(GetArgs),
    /// Revert a change, or restore a deleted object with all that it took along
    ///
    /// Shows its plan and asks before it writes. A namespace is restored with its contents, a CRD
    /// with its objects, an owner with its dependents, and a PVC with its `local` volume.
    Undo(UndoArgs),
    /// Export the .proto files of the gRPC API
    #[command(subcommand)]
    Proto(ProtoCommand),
    /// Validate and explain a configuration file
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Run only the store, as a replacement for etcd that takes etcd's flags, or verify a data
    /// directory
    Store(Box<StoreCommandArgs>),
    /// List, add, promote, update and remove the store's Raft members
    Member(MemberCommand),
    /// Explain a forbidden request, a leader election, a scaling decision or a pending pod
    Why(WhyArgs),
    /// Inject faults into a cluster and check that its guarantees hold
    #[command(grouped = CHAOS_GROUPS)]
    Chaos(ChaosArgs),
    /// Run an operator's test suite on Kontiki, optionally with controllers and API faults
    ///
    /// `kontiki envtest -- make test` runs an envtest suite with this binary as its etcd and
    /// kube-apiserver, and exits with the suite's exit code. With faults, a suite that no fault has
    /// hit does not pass.
    ///
    /// With only DIR, it creates the links and prints the directory's absolute path:
    /// `KUBEBUILDER_ASSETS=$(kontiki envtest bin/kontiki) go test ./...`
    Envtest(EnvtestArgs),
    /// Run only the API server, in place of kube-apiserver in a test suite
    #[command(hide = true)]
    KubeApiserver(Box<KubeApiserverArgs>),
    /// Benchmark the scheduler, a Kubernetes cluster or an etcd v3 store
    Bench(BenchArgs),
    /// Run a demonstration on a temporary cluster
    Demo(DemoArgs),
    /// Kill pods whose failover lease has expired. Agents start this command themselves
    #[command(hide = true)]
    Watchdog {
        /// Directory that holds the lease files
        dir: PathBuf,
    },
    /// Serve DNS and keep load balancer addresses while the agent cannot. Agents start this command
    /// themselves
    #[command(hide = true)]
    Standby {
        /// Process ID of the agent
        agent_pid: u32,
        /// The agent's DNS settings, as JSON
        settings: String,
    },
    /// Hold one fault of a chaos experiment. Agents start this command themselves
    #[command(hide = true)]
    HoldFault,
    /// Import images into the nodes of `kontiki up`, without a registry
    Image(ImageArgs),
    /// Save, inspect, restore and import snapshots of the store
    Snapshot(Box<SnapshotArgs>),
    /// Collect diagnostics into an archive for a bug report
    ///
    /// The archive has each server's version, status, members, elections, health checks and
    /// metrics; the nodes, events and summaries of the pods; and this machine's configuration,
    /// `doctor` findings and recent logs. What cannot be collected in time is listed in errors.txt.
    ///
    /// Secrets, ConfigMaps, key files, container logs, annotations, and the commands and
    /// environment variables of pods are left out. Anything in logs and events that looks like a
    /// credential is replaced. Names, addresses and other messages remain, so read the archive
    /// before you publish it.
    SupportBundle(SupportBundleArgs),
    /// Print the completion script for a shell
    ///
    /// For bash, add `source <(kontiki completion bash)` to ~/.bashrc.
    Completion {
        /// Shell that will run the script
        shell: clap_complete::Shell,
    },
    /// Show the version, commit and build profile of this binary and of the server
    Version(VersionArgs),
}

/// Arguments of `kontiki store`, which runs a member unless a subcommand is given.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct StoreCommandArgs {
    /// The subcommand to run instead of a member.
    #[command(subcommand)]
    pub(crate) command: Option<StoreCommand>,

    #[command(flatten)]
    pub(crate) serve: StoreArgs,
}

/// Subcommands of `kontiki store`.
#[derive(Debug, Subcommand)]
pub(crate) enum StoreCommand {
    /// Check the data directory of a stopped member for corruption
    ///
    /// Verifies the checksum of every record in the write-ahead log (WAL) and of every block in the
    /// database. Then checks the database for consistency (each key against its history, leases
    /// against their keys) and against the WAL. Nothing is modified.
    ///
    /// A batch at the end of the WAL that a crash left incomplete is not an error. Any earlier
    /// damage is reported with its file, its offset and the steps to recover. Exits with 1 if there
    /// is a problem.
    Verify(VerifyArgs),
}

/// Subcommands of `kontiki config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a configuration file and explain each of its settings
    Check {
        /// Configuration file to check
        #[arg(default_value = default_config_path().into_os_string())]
        file: PathBuf,
        /// Also show the settings that the file leaves at their defaults
        #[arg(long)]
        all: bool,
        /// Also load the files that the server's settings name and try its backup location, as
        /// `install` does. This creates the audit log if it is missing
        #[arg(long)]
        files: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn cli_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn flags_that_would_be_ignored_are_rejected() {
        for (command, flag) in [
            ("server install --recover", "--dry-run"),
            ("server install --recover", "--at=10m"),
            ("server install --join=c1", "--dry-run"),
            ("server install --restore=backup.db", "--replace"),
            ("bench kube --kubeconfig=file", "--memory=512"),
            ("bench kube --keep", "--memory=512"),
            ("bench cluster --kubeconfig=file", "--servers=3"),
        ] {
            let parse = |line: String| Cli::try_parse_from(line.split(' ')).map(drop);
            parse(format!("kontiki {command}")).unwrap();
            let parsed = parse(format!("kontiki {command} {flag}"));
            let conflict = clap::error::ErrorKind::ArgumentConflict;
            assert_eq!(
                parsed.map_err(|e| e.kind()),
                Err(conflict),
                "{command} {flag}"
            );
        }
    }

    #[test]
    fn store_accepts_flags_or_verify_but_not_both() {
        let store =
            |args: &[&str]| match Cli::try_parse_from([&["kontiki", "store"], args].concat())
                .map(|cli| cli.command)
            {
                Ok(Command::Store(store)) => Ok((
                    store.command.is_some(),
                    store
                        .serve
                        .flag_values()
                        .map_err(|e| e.to_string())?
                        .get("name")
                        .to_owned(),
                )),
                other => Err(format!("{other:?}")),
            };
        assert_eq!(
            store(&["--name", "a", "--data-dir", "d"]),
            Ok((false, "a".into()))
        );
        assert!(store(&["verify", "d"]).is_ok_and(|(verified, _)| verified));
        for bad in [&["verify"][..], &["--name", "a", "verify", "d"]] {
            assert!(store(bad).is_err(), "{bad:?}");
        }
    }
}
