//! `kontiki credential`: the exec credential plugin that `kontiki login` puts in a kubeconfig.

use std::net::TcpListener;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use clap::Args;
use kontiki_cluster::host::file_lock;
use kontiki_cluster::host::files::read_text;
use kontiki_cluster::pki::certificate::{Certificate, format_time, unix_now};
use kontiki_cluster::pki::leaf::LeafCert;
use serde_json::json;

use super::profile::Profile;
use super::proxy;

pub(super) const API_VERSION: &str = "client.authentication.k8s.io/v1";

/// Arguments of `kontiki credential`.
#[derive(Debug, Args)]
pub struct CredentialArgs {
    /// Directory that holds the login's key, certificate and profile
    dir: PathBuf,

    /// Run the local proxy on the listening socket that is passed as standard input
    #[arg(long, hide = true)]
    forward: bool,
}

/// Renews the certificate if needed, starts the local proxy and prints an `ExecCredential`.
pub async fn run(args: &CredentialArgs) -> Result<()> {
    let dir = &std::path::absolute(&args.dir)?;
    if args.forward {
        return proxy::run(std::io::stdin().as_fd().try_clone_to_owned()?.into(), dir).await;
    }
    let profile = Profile::read(dir)?;
    let files = LeafCert::API.files(dir);
    // Concurrent clients would write the same files.
    let lock_file = std::fs::File::open(dir)?;
    file_lock::wait_for(|| lock_file.try_lock())
        .with_context(|| format!("cannot lock {}", dir.display()))?;
    let cert_manager = profile.cert_manager(dir);
    let refreshed = cert_manager.refresh(&mut cert_manager.client()?).await;
    let expires = Certificate::read(&files.cert).map_or(0, |cert| cert.expires);
    match refreshed {
        Err(error) if expires > unix_now() => eprintln!("warning: {error:#}"),
        refreshed => refreshed?,
    }
    ensure_proxy_running(&profile, dir)?;
    // Expire the credential early, so that a long-running client calls the plugin again before the
    // proxy's idle timeout.
    let valid_until = expires.min(unix_now() + i64::from(proxy::IDLE_TIMEOUT_SECS / 2));
    let status = json!({
        "clientCertificateData": read_text(&files.cert)?,
        "clientKeyData": read_text(&files.key)?,
        "expirationTimestamp": format_time(valid_until),
    });
    println!(
        "{}",
        json!({"apiVersion": API_VERSION, "kind": "ExecCredential", "status": status})
    );
    Ok(())
}

/// Starts the local proxy unless it is running. The port is bound here and passed to the child, so
/// clients can connect before the proxy has finished starting.
fn ensure_proxy_running(profile: &Profile, dir: &Path) -> Result<()> {
    if std::net::TcpStream::connect(profile.listen).is_ok() {
        return Ok(());
    }
    let listener = TcpListener::bind(profile.listen)
        .with_context(|| format!("the local proxy cannot listen on {}", profile.listen))?;
    let mut proxy = Command::new(std::env::current_exe()?);
    proxy
        .args(["credential", "--forward"])
        .arg(dir)
        .current_dir("/")
        .process_group(0);
    proxy
        .stdin(OwnedFd::from(listener))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map(drop)
        .context("cannot start the local proxy")
}
