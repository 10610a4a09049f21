//! `kontiki version`, and the text of `--version`.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use kontiki_base::build_info::BuildInfo;
use kontiki_cli::OutputArgs;
use serde::Serialize;
use serde_json::{Value, json};

use super::cluster::ClusterArgs;

/// The build of this binary, as `build.rs` determined it.
pub(crate) const BUILD: BuildInfo = BuildInfo {
    commit: env!("BUILD_COMMIT"),
    profile: env!("BUILD_PROFILE"),
};

const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments of `kontiki version`.
#[derive(Debug, Args)]
pub(crate) struct VersionArgs {
    /// Show only the version of this binary
    #[arg(long, conflicts_with_all = ["kubeconfig", "context", "data_dir"])]
    client: bool,

    #[command(flatten)]
    cluster: ClusterArgs,

    #[command(flatten)]
    output: OutputArgs,
}

/// The version of a binary. A server that is not Kontiki reports no profile.
#[derive(Debug, Serialize)]
pub(crate) struct Version<'a> {
    version: &'a str,
    commit: Option<&'a str>,
    profile: Option<&'a str>,
}

impl<'a> Version<'a> {
    pub(crate) const fn client() -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION"),
            commit: Some(BUILD.commit),
            profile: Some(BUILD.profile),
        }
    }

    /// Reads the body of `/version`.
    fn server(info: &'a Value) -> Self {
        let field = |name: &str| info[name].as_str().filter(|text| !text.is_empty());
        Self {
            version: field("gitVersion").unwrap_or("unknown"),
            commit: field("gitCommit"),
            profile: field("compiler")
                .and_then(|text| text.strip_prefix("rustc (")?.strip_suffix(')')),
        }
    }
}

impl fmt::Display for Version<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.version)?;
        match self.commit.zip(self.profile) {
            Some((commit, profile)) => write!(f, " (commit {commit}, {profile} build)"),
            None => Ok(()),
        }
    }
}

/// Runs the command. Unless a flag names a cluster, it also succeeds without a server, as on a
/// machine that has no cluster yet.
pub(crate) async fn run(args: &VersionArgs) -> Result<()> {
    let mut info = None;
    let mut outcome = Ok(());
    if !args.client {
        match fetch_server_version(&args.cluster).await {
            Ok(fetched) => info = Some(fetched),
            Err(error) if args.cluster.is_explicit() => {
                outcome = Err(error.context("cannot get the server's version"));
            }
            Err(error) => eprintln!("note: the server's version is unknown: {error:#}"),
        }
    }
    let client = Version::client();
    let server = info.as_ref().map(Version::server);
    let report = json!({ "client": client, "server": server });
    args.output.print(&report, || match server {
        Some(server) => format!("Client: {client}\nServer: {server}"),
        None => format!("Client: {client}"),
    })?;
    outcome
}

async fn fetch_server_version(cluster: &ClusterArgs) -> Result<Value> {
    cluster.warn_if_data_dir_is_ignored();
    let (kube, _) = cluster.select()?;
    let client = kube.connect()?;
    // A credential plugin may wait for a login, and has its own timeout.
    client.load_credentials().await?;
    let fetched = tokio::time::timeout(SERVER_TIMEOUT, client.get("/version"))
        .await
        .ok();
    fetched.with_context(|| format!("no response within {SERVER_TIMEOUT:?}"))?
}

pub(crate) fn warn_if_unoptimized() {
    if env!("BUILD_OPT_LEVEL") == "0" {
        eprintln!(
            "warning: this {} build is not optimized, and much slower than a release; use a \
             released binary, or that of `cargo build --release`",
            BUILD.profile
        );
    }
}
