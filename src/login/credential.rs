//! `kontiki credential`: the credential plugin of a login.

use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use clap::Args;
use serde_json::json;

use super::forward;
use super::profile::Profile;
use crate::machine::installed::Leaf;
use crate::trust::certificate::{Certificate, date, now, text};

pub(super) const API_VERSION: &str = "client.authentication.k8s.io/v1";

/// `kontiki credential`.
#[derive(Debug, Args)]
pub(crate) struct CredentialArgs {
    /// The folder of the login
    dir: PathBuf,

    /// Be the forwarder, at the socket that is the standard input
    #[arg(long, hide = true)]
    forward: bool,
}

/// Runs the command.
pub(crate) async fn run(args: &CredentialArgs) -> Result<()> {
    let dir = &std::path::absolute(&args.dir)?;
    if args.forward {
        return forward::run(std::io::stdin().as_fd().try_clone_to_owned()?.into(), dir).await;
    }
    let (profile, files) = (Profile::read(dir)?, Leaf::OWN.files(dir));
    // Several clients at once would write the same files.
    let folder = std::fs::File::open(dir)?;
    folder.lock().with_context(|| format!("cannot lock {}", dir.display()))?;
    let holder = profile.holder(dir);
    let refreshed = holder.refresh(&mut holder.directory()?).await;
    let expires = Certificate::read(&files.cert).map_or(0, |have| have.expires);
    match refreshed {
        Err(error) if expires > now() => eprintln!("warning: {error:#}"),
        refreshed => refreshed?,
    }
    wake_forwarder(&profile, dir)?;
    // A client that runs for long asks again before the forwarder would end.
    let until = expires.min(now() + i64::from(forward::IDLE_SECONDS / 2));
    let status =
        json!({"clientCertificateData": text(&files.cert)?, "clientKeyData": text(&files.key)?, "expirationTimestamp": date(until)});
    println!("{}", json!({"apiVersion": API_VERSION, "kind": "ExecCredential", "status": status}));
    Ok(())
}

/// The port is taken here and handed on, so nobody waits for the forwarder to start.
fn wake_forwarder(profile: &Profile, dir: &Path) -> Result<()> {
    if std::net::TcpStream::connect(profile.listen).is_ok() {
        return Ok(());
    }
    let port = TcpListener::bind(profile.listen).with_context(|| format!("the forwarder cannot listen at {}", profile.listen))?;
    let mut forwarder = Command::new(std::env::current_exe()?);
    forwarder.args(["credential", "--forward"]).arg(dir).current_dir("/").process_group(0);
    forwarder.stdin(OwnedFd::from(port)).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop).context("cannot start the forwarder")
}
