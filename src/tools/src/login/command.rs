//! `kontiki login`: obtains a certificate for a locally generated key and adds the cluster to a
//! kubeconfig.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use kontiki_client::kubeconfig::{read, set_context, upsert_entry};
use kontiki_cluster::host::address::{host_port, hostname, server_url};
use kontiki_cluster::host::files::write_private;
use kontiki_cluster::host::paths::home_dir;
use kontiki_cluster::pki::certificate::random_bytes;
use kontiki_cluster::pki::leaf::LeafCert;
use kontiki_cluster::pki::token::JoinToken;
use serde_json::{Value, json};

use super::credential::API_VERSION;
use super::profile::Profile;

/// Port range for the local proxy. It lies below both the ephemeral ports and the NodePort range.
const PROXY_PORTS: std::ops::Range<u16> = 20_000..30_000;

/// Arguments of `kontiki login`.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Any server of the cluster: HOST or HOST:PORT
    server: String,

    /// Admin or user token, as printed by the first server's `install` or by `kontiki token create`
    #[arg(
        long,
        value_name = "TOKEN",
        env = "KONTIKI_TOKEN",
        hide_env_values = true
    )]
    token: String,

    /// Your user name in the cluster [default: the name in a user token, otherwise USER@HOST]
    #[arg(long)]
    name: Option<String>,

    /// Kubeconfig file to update [default: the first file in KUBECONFIG, otherwise ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

fn find_free_port() -> Result<SocketAddr> {
    let skip = usize::from(u16::from_be_bytes(random_bytes()?)) % PROXY_PORTS.len();
    let mut candidates = PROXY_PORTS
        .cycle()
        .skip(skip)
        .take(PROXY_PORTS.len())
        .map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    candidates
        .find(|addr| TcpListener::bind(addr).is_ok())
        .context("cannot find a free local port for the proxy")
}

pub async fn run(args: LoginArgs) -> Result<()> {
    let server = server_url(&args.server)?;
    let token = args.token.parse::<JoinToken>()?;
    let first_from_env = || {
        std::env::split_paths(&std::env::var_os("KUBECONFIG")?)
            .find(|path| !path.as_os_str().is_empty())
    };
    let path = args
        .kubeconfig
        .or_else(first_from_env)
        .map(kontiki_proto::settings_file::expand_home)
        .unwrap_or_else(|| home_dir().join(".kube/config"));
    // Resolve symlinks, so that the target is replaced and the link is kept.
    let path = path
        .canonicalize()
        .or_else(|_| std::path::absolute(&path))?;
    let mut config = read(&path)?;
    let mut context = format!("kontiki.{}", hex::encode(&token.pin.0[..3]));
    let grant = token.grant();
    // Each user has a key and a context of their own, next to those of an administrator.
    if let Some(grant) = &grant {
        grant.validate()?;
        context = format!("{context}.{}", grant.user);
    }
    let dir = std::path::absolute(home_dir().join(".kube").join(&context))?;
    let (name, listen) = match Profile::read(&dir) {
        Ok(previous) => (previous.name, previous.listen),
        Err(_) => (
            format!(
                "{}@{}",
                std::env::var("USER").unwrap_or_else(|_| "admin".into()),
                hostname()?
            ),
            find_free_port()?,
        ),
    };
    let profile = Profile {
        is_user: grant.is_some(),
        name: args.name.or(grant.map(|grant| grant.user)).unwrap_or(name),
        server,
        listen,
    };
    let manager = profile.cert_manager(&dir);
    manager.enroll(Some(&token)).await?;
    profile.write(&dir)?;
    let (_, cluster) = manager.client()?.describe().await?;
    let floating = Some(cluster.floating_address).filter(|address| !address.is_empty());
    add_contexts(&mut config, &context, &profile, &dir, floating)?;
    std::fs::create_dir_all(path.with_file_name(""))
        .with_context(|| format!("cannot create the parent directory of {}", path.display()))?;
    write_private(&path, &format!("{config:#}\n"))?;
    println!(
        "logged in as {}; {context} is now the current context in {}",
        profile.name,
        path.display()
    );
    Ok(())
}

/// Adds one context that points to the local proxy, one for each server, and one for the `floating`
/// address.
fn add_contexts(
    config: &mut Value,
    context: &str,
    profile: &Profile,
    dir: &Path,
    floating: Option<String>,
) -> Result<()> {
    let binary =
        std::env::current_exe().context("cannot determine the path of the kontiki binary")?;
    let (binary, profile_dir) = binary.to_str().zip(dir.to_str()).context(
        "the paths of the kontiki binary and of your home directory must be valid UTF-8",
    )?;
    let exec = json!({
        "apiVersion": API_VERSION,
        "command": binary,
        "args": ["credential", profile_dir],
        "interactiveMode": "Never",
    });
    upsert_entry(
        config,
        "users",
        json!({"name": context, "user": {"exec": exec}}),
    );
    // Refer to the CA bundle by path, because the plugin updates the file when the CAs are rotated.
    let ca = LeafCert::API.ca_file(dir);
    let per_server = profile
        .cert_manager(dir)
        .servers()
        .into_iter()
        .map(|url| (format!("{context}-{}", host_port(&url)), url));
    for (name, url) in [(context.to_owned(), format!("https://{}", profile.listen))]
        .into_iter()
        .chain(per_server)
        .chain(floating.map(|api| (format!("{context}-floating"), format!("https://{api}"))))
    {
        let cluster = json!({"server": url, "certificate-authority": ca});
        set_context(config, &name, &cluster, context);
    }
    config["current-context"] = context.into();
    Ok(())
}
