//! Runs the user's commands against the cluster: the one after `--`, such as a test suite, and
//! those of probes.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt as _;
use std::task::Poll;

use anyhow::{Context as _, Result};
use kontiki_local::local_cluster::load_balancer;
use serde_json::json;
use tokio::process::Command;
use tokio::task::JoinSet;

use super::cluster::credentials::Listener;
use super::cluster::{LocalCluster, free_address};
use super::progress;
use super::system::run_scope::RUN_ID_ENV_VAR;
use crate::load::dial::TlsCredentials;

/// What a command needs to reach the cluster.
///
/// Commands are spawned from a client thread, so they inherit the clients' network namespace. Any
/// process that they leave behind is killed at the end of the run.
pub(crate) struct UserEnv {
    variables: Vec<(&'static str, OsString)>,
    _load_balancer: JoinSet<()>,
}

impl UserEnv {
    pub(crate) async fn start(cluster: &LocalCluster) -> Result<Self> {
        // A kubeconfig names a single server and any server may fail, so commands connect through a
        // load balancer.
        let address = free_address()?;
        let servers = cluster
            .api_servers()
            .iter()
            .map(|server| server.api)
            .collect();
        let mut serving = Box::pin(load_balancer::run(address, servers));
        // It listens once it has been polled.
        if let Poll::Ready(result) = futures::poll!(&mut serving) {
            result?;
        }
        let mut load_balancer = JoinSet::new();
        load_balancer.spawn(async move {
            if let Err(error) = serving.await {
                progress::print_line(&format!("the API's load balancer has stopped: {error:#}"));
            }
        });
        let kubeconfig = cluster.scope.dir.join("kubeconfig");
        let text = render_kubeconfig(
            cluster.floating_api().unwrap_or(address),
            &cluster.credentials.for_listener(Listener::API),
        );
        std::fs::write(&kubeconfig, text)
            .with_context(|| format!("cannot write {}", kubeconfig.display()))?;
        let mut variables = etcdctl_env(cluster);
        variables.push(("KUBECONFIG", kubeconfig.into()));
        variables.push((RUN_ID_ENV_VAR, cluster.scope.id.clone().into()));
        Ok(Self {
            variables,
            _load_balancer: load_balancer,
        })
    }

    /// Returns a command that is killed when its future is dropped.
    pub(crate) fn command(&self, program: &str, arguments: &[String]) -> Command {
        let mut command = Command::new(program);
        command
            .args(arguments)
            .envs(self.variables.clone())
            .kill_on_drop(true);
        command
    }

    /// Runs a command to completion, and returns its exit code as a shell would report it.
    pub(crate) async fn run(&self, program: &str, arguments: &[String]) -> Result<u8> {
        let status = self.command(program, arguments).status().await;
        let status = status.with_context(|| format!("cannot run {program}"))?;
        Ok(status
            .code()
            .or(status.signal().map(|signal| 128 + signal))
            .and_then(|code| u8::try_from(code).ok())
            .unwrap_or(1))
    }
}

/// Returns the environment variables that etcdctl needs to connect to the store.
fn etcdctl_env(cluster: &LocalCluster) -> Vec<(&'static str, OsString)> {
    let servers = cluster.servers.iter();
    let urls = Vec::from_iter(servers.map(|server| format!("https://{}", server.client)));
    let TlsCredentials { ca, cert, key, .. } = cluster.store_credentials();
    vec![
        ("ETCDCTL_ENDPOINTS", urls.join(",").into()),
        ("ETCDCTL_CACERT", ca.into()),
        ("ETCDCTL_CERT", cert.into()),
        ("ETCDCTL_KEY", key.into()),
    ]
}

fn render_kubeconfig(load_balancer: SocketAddr, admin: &TlsCredentials) -> String {
    let [ca, cert, key] =
        [&admin.ca, &admin.cert, &admin.key].map(|file| file.display().to_string());
    let cluster =
        json!({"server": format!("https://{load_balancer}"), "certificate-authority": ca});
    let user = json!({"client-certificate": cert, "client-key": key});
    kontiki_client::kubeconfig::render("chaos", &cluster, &user, "default")
}
