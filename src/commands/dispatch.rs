//! Runs the parsed command.
//!
//! The largest commands return boxed futures. The body of an `async fn` is compiled in the crate
//! that awaits it, so this crate would otherwise compile most of them again after every change.

use anyhow::Result;
use kontiki_install::install;
use kontiki_local::launch::test_server::exit_with_launcher;
use kontiki_local::local_cluster::{down, import, up};
use kontiki_proto::env::{SystemEnv, terminated};
use kontiki_server::{agent, server, standalone};
use kontiki_tools::{history, login, why};

use super::cli::{Command, StoreCommand};
use super::run_or_install::RunOrInstall::{Install, Run};
use super::{
    chaos, completion, config, envtest, member, parse, snapshot, status, store, support_bundle,
    version,
};

/// Runs a command and returns its exit code. A non-zero code means that the command ran, but the
/// check that it performs failed.
pub(crate) async fn run(command: Command, otlp_endpoint: Option<&str>) -> Result<u8> {
    version::BUILD.set_current();
    exit_with_launcher()?;
    if matches!(command, Command::Store(_) | Command::KubeApiserver(_)) {
        envtest::suite_lock::exit_with_suite()?;
    }
    if matches!(
        command,
        Command::Server(Install(..)) | Command::Agent(Install(..)) | Command::Bench(_)
    ) {
        version::warn_if_unoptimized();
    }
    match command {
        Command::Up(args) => up::run(&args, otlp_endpoint).await?,
        Command::Down(args) => down::run(&args).await?,
        Command::Status(args) => status::run(&args).await?,
        Command::Doctor(args) => return Ok(u8::from(!Box::pin(super::doctor::run(&args)).await?)),
        Command::Console(args) => kontiki_tools::console::run(&args).await?,
        Command::Server(Run(args)) => server::run(*args).await?,
        Command::Server(Install(args, settings)) => {
            Box::pin(install::server::run(args, settings, parse::server_args)).await?
        }
        Command::Agent(Run(args)) => agent::run(*args).await?,
        Command::Agent(Install(args, settings)) => {
            Box::pin(install::agent::run(args, settings, parse::agent_args)).await?
        }
        Command::Uninstall(args) => {
            Box::pin(kontiki_install::install::uninstall::run(args)).await?
        }
        Command::Login(args) => login::command::run(args).await?,
        Command::Credential(args) => login::credential::run(&args).await?,
        Command::Token(command) => command.run().await?,
        Command::Machine(command) => command.run().await?,
        Command::Ca(command) => command.run().await?,
        Command::Key(command) => command.run().await?,
        Command::Upgrade(command) => command.run(config::check_startup).await?,
        Command::Manifest(manifest) => print!("{}", manifest.text()),
        Command::Apply(args) => Box::pin(kontiki_tools::apply::run(&args)).await?,
        Command::History(args) => Box::pin(history::log::run(&args)).await?,
        Command::Diff(args) => Box::pin(history::diff::run(&args)).await?,
        Command::Get(args) => Box::pin(history::get::run(&args)).await?,
        Command::Undo(args) => Box::pin(history::undo::run(&args)).await?,
        Command::Proto(command) => command.run()?,
        Command::Config(command) => config::run(&command).await?,
        Command::Store(store_args) => match store_args.command {
            Some(StoreCommand::Verify(args)) => return Ok(u8::from(!store::verify::run(&args)?)),
            None => store::run(&store_args.serve).await?,
        },
        Command::Why(args) => why::run(&args).await?,
        Command::Member(args) => member::run(&args).await?,
        Command::Chaos(args) => return Ok(chaos::run(&args).await),
        Command::Envtest(args) => return Box::pin(envtest::run(&args)).await,
        Command::KubeApiserver(args) => standalone::run(*args).await?,
        Command::Bench(args) => kontiki_bench::command::run(args).await?,
        Command::Demo(args) => kontiki_bench::demo::run(&args).await?,
        Command::Watchdog { dir } => {
            kontiki_node::pod::watchdog::run(&dir, &SystemEnv::new(), terminated()).await?
        }
        Command::Standby {
            agent_pid,
            settings,
        } => {
            let env = std::sync::Arc::new(SystemEnv::new());
            Box::pin(kontiki_node::standby::run(agent_pid, &settings, env)).await?
        }
        Command::HoldFault => kontiki_node::faults::holder::run(terminated()).await?,
        Command::Image(args) => import::run(args).await?,
        Command::Snapshot(args) => snapshot::run(*args).await?,
        Command::SupportBundle(args) => {
            Box::pin(support_bundle::run(&args, parse::setting_names())).await?
        }
        Command::Completion { shell } => completion::run(shell),
        Command::Version(args) => version::run(&args).await?,
    }
    Ok(0)
}
