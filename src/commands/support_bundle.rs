//! `kontiki support-bundle`: its flags and its output.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use kontiki_cli::OutputArgs;
use kontiki_cluster::host::paths::default_config_path;
use kontiki_machinery::duration_flags::parse_interval;
use kontiki_tools::support_bundle::{self, Host};

use super::cluster::ClusterArgs;
use super::version::Version;

/// Arguments of `kontiki support-bundle`.
#[derive(Debug, Args)]
pub(crate) struct SupportBundleArgs {
    /// Archive to create. It must not exist [default: kontiki-support-TIME.tar.gz]
    file: Option<PathBuf>,

    /// Configuration file of this machine
    #[arg(long, value_name = "FILE", default_value = default_config_path().into_os_string())]
    config: PathBuf,

    /// Time after which the archive is written with what has been collected
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_interval)]
    timeout: Duration,

    #[command(flatten)]
    cluster: ClusterArgs,

    #[command(flatten)]
    output: OutputArgs,
}

/// Runs the command. It succeeds if it has written an archive, however incomplete.
pub(crate) async fn run(args: &SupportBundleArgs, known_settings: Vec<String>) -> Result<()> {
    let host = Host {
        version: Version::client().to_string(),
        config: args.config.clone(),
        known_settings,
        log_dir: args.cluster.data_dir().join("log"),
    };
    let kube = args.cluster.select().map(|(kube, _)| kube);
    let contents = support_bundle::create(args.file.clone(), kube, &host, args.timeout).await?;
    args.output.print(&contents, || {
        format!(
            "{}wrote {} files to {}\nIt has names, addresses and log messages: read it before you \
             publish it.",
            contents.format_errors(),
            contents.files.len(),
            contents.path.display()
        )
    })
}
