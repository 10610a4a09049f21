//! The `kontiki` binary. This file only parses the arguments, sets up the process and dispatches to
//! a command.

mod commands;

use std::io::Write as _;
use std::process::ExitCode;

use commands::cli::{Cli, Command, DEFAULT_LOG_FILTER};
use commands::run_or_install::RunOrInstall::Run;
use commands::store::args::{etcd_version, normalize_args};
use kontiki_server::telemetry;
use kontiki_server::telemetry::Collector;
use nix::sys::stat::{Mode, umask};

/// Unlike glibc's allocator and mimalloc, jemalloc returns the memory of deleted objects to the
/// kernel, also while the process is idle. RocksDB uses it too. `.cargo/config.toml` tunes it.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// The exit code that shells report for a process killed by SIGPIPE.
const BROKEN_PIPE_EXIT_CODE: i32 = 141;

/// Exits without a panic message when the output cannot be written, and without any message when
/// its reader closes the pipe early, as `head` does.
fn exit_on_output_errors() {
    let previous_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        let message = info.payload_as_str().unwrap_or_default();
        if message.starts_with("failed printing to std") && message.contains("Broken pipe") {
            std::process::exit(BROKEN_PIPE_EXIT_CODE);
        }
        if let Some(cause) = message.strip_prefix("failed printing to stdout: ") {
            // If standard error fails too, only the exit code can tell.
            let _ = writeln!(std::io::stderr(), "error: cannot write the output: {cause}");
            std::process::exit(1);
        }
        previous_hook(info);
    }));
}

fn main() -> ExitCode {
    exit_on_output_errors();
    telemetry::handle_invariant_violations();
    let argv: Vec<std::ffi::OsString> = std::env::args_os().collect();
    if let Some(version) = etcd_version(&argv) {
        println!("{version}");
        return ExitCode::SUCCESS;
    }
    let cli = match commands::parse::from_args(normalize_args(argv)) {
        Ok(cli) => cli,
        Err(e) => {
            eprintln!("error: {e:#}");
            return ExitCode::FAILURE;
        }
    };
    #[cfg(feature = "mutants")]
    if let Err(e) = kontiki_chaos::mutants::enable_from_env() {
        eprintln!("error: {e}");
        return ExitCode::FAILURE;
    }
    #[cfg(not(feature = "mutants"))]
    if std::env::var_os("KONTIKI_MUTANT").is_some_and(|id| !id.is_empty()) {
        eprintln!(
            "warning: KONTIKI_MUTANT has no effect without a build with `--features mutants`"
        );
    }
    restrict_umask(&cli.command);
    raise_open_file_limit(&cli.command);
    if matches!(
        cli.command,
        Command::Server(_)
            | Command::Agent(_)
            | Command::Standby { .. }
            | Command::KubeApiserver(_)
            | Command::Store(_)
    ) {
        kontiki_server::memory::disable_huge_pages();
    }
    if is_daemon(&cli.command)
        && let Err(e) = telemetry::write_in_background()
    {
        eprintln!("error: cannot start the thread that writes the log: {e}");
        return ExitCode::FAILURE;
    }
    let is_daemon = is_daemon(&cli.command);
    let code = run(cli);
    telemetry::flush();
    if is_daemon && code == ExitCode::FAILURE {
        // The store can still be open. A normal exit would destroy RocksDB's global mutexes, and a
        // thread that then uses one aborts the process.
        signal_hook::low_level::exit(1);
    }
    code
}

fn run(cli: Cli) -> ExitCode {
    let runtime = match kontiki_server::memory::runtime_builder().build() {
        Ok(runtime) => runtime,
        Err(e) => {
            telemetry::print_line(&format!("error: cannot start the async runtime: {e}"));
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(async {
        let (service, instance) = trace_identity(&cli.command)?;
        let collector = Collector::find(
            cli.otlp_endpoint.as_deref(),
            is_daemon(&cli.command),
            &telemetry::env_var,
        );
        let _telemetry =
            telemetry::init(&log_filter(&cli)?, collector.as_ref(), service, &instance)?;
        commands::dispatch::run(cli.command, cli.otlp_endpoint.as_deref()).await
    });
    // A blocking read from the terminal must not keep the process alive after the command has
    // finished.
    runtime.shutdown_timeout(std::time::Duration::from_secs(2));
    match outcome {
        Ok(code) => ExitCode::from(code),
        Err(e) => {
            let message = kontiki_base::format_error_chain(&*e);
            telemetry::print_line(&format!("error: {message}"));
            ExitCode::FAILURE
        }
    }
}

/// Returns the service name and instance ID that this process uses in traces.
fn trace_identity(command: &Command) -> anyhow::Result<(&'static str, String)> {
    Ok(match command {
        Command::Server(Run(args)) => ("kontiki-server", args.member.name.clone()),
        Command::Store(args) => (
            "kontiki-store",
            args.serve.flag_values()?.get("name").to_owned(),
        ),
        Command::Agent(Run(args)) => ("kontiki-agent", args.name.clone()),
        _ => ("kontiki", "cli".into()),
    })
}

/// Returns the log filter: `--log` if it is set, otherwise the command's default, which for
/// `kontiki store` follows etcd's `--log-level`.
fn log_filter(cli: &Cli) -> anyhow::Result<String> {
    match &cli.command {
        // Simulated members run in this process and would log every injected fault. The report has
        // the results that matter.
        Command::Chaos(_) if cli.log == DEFAULT_LOG_FILTER => {
            Ok("error,fuser::reply=off,openraft=off,kontiki_store=off,\
                kontiki_apiserver=off,kontiki_agents=off,kontiki_client=off,kontiki_node=off"
                .into())
        }
        Command::Store(args) if cli.log == DEFAULT_LOG_FILTER => Ok(cli.log.replacen(
            "info",
            kontiki_store::flags::apply::log_level(&args.serve.flag_values()?)?,
            1,
        )),
        Command::KubeApiserver(args) if cli.log == DEFAULT_LOG_FILTER && args.is_verbose() => {
            Ok(format!("{DEFAULT_LOG_FILTER},kontiki_apiserver=debug"))
        }
        _ => Ok(cli.log.clone()),
    }
}

/// Returns whether the command is a long-running service: a server, an agent, its standby or a store.
fn is_daemon(command: &Command) -> bool {
    match command {
        Command::Server(Run(_)) | Command::Agent(Run(_)) | Command::KubeApiserver(_) => true,
        Command::Standby { .. } => true,
        Command::Store(store_args) => store_args.command.is_none(),
        _ => false,
    }
}

/// Makes new files private to this user. A store's files and its snapshots contain all secrets of
/// the cluster.
fn restrict_umask(command: &Command) {
    if matches!(
        command,
        Command::Server(Run(_)) | Command::Store(_) | Command::Snapshot(_)
    ) {
        umask(Mode::S_IRWXG | Mode::S_IRWXO);
    }
}

/// Raises the soft limit on open files for services, which need a file descriptor for each client.
///
/// `up` and `chaos` keep the limit that they were given, and pass it on to the processes that they
/// start. The tools that an agent runs (`nft`, `iptables`) inherit the raised limit, but open only
/// a few files.
fn raise_open_file_limit(command: &Command) {
    if is_daemon(command)
        && let Err(error) = kontiki_proto::files::raise_limit()
    {
        eprintln!("warning: cannot raise the limit on open files: {error}");
    }
}
