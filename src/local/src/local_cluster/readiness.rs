//! Waits until a cluster of `kontiki up` is ready, and shows the progress.

use std::io::IsTerminal as _;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use indicatif::{ProgressBar, ProgressStyle};
use kontiki_cluster::client::select::DEFAULT_CONTEXT;
use kontiki_control::cluster_network::Backend;
use kontiki_control::plural::counted;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::resources_server::SERVICE_NAME;
use kontiki_proto::api::{ListRequest, Resource};
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::kubeconfig;
use super::layout::{Layout, State};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of a successful wait.
pub(crate) struct ReadyReport {
    elapsed: Duration,
}

impl ReadyReport {
    /// Prints the cluster's endpoints and the commands to use it.
    pub(crate) fn print(&self, layout: &Layout, state: &State) {
        let elapsed = self.elapsed.as_secs_f64();
        println!(
            "ready in {elapsed:.1} s: {}, {}",
            counted(state.servers.len(), "server"),
            counted(state.nodes.len(), &format!("{} node", state.runtime))
        );
        println!(
            "  Kubernetes  https://{} (load balancer for all servers)",
            state.forward
        );
        for server in &state.servers {
            println!(
                "  {:<11} https://127.0.0.1:{}  etcd https://127.0.0.1:{}  context \
                 {DEFAULT_CONTEXT}-{}",
                server.name, server.api, server.client, server.name
            );
        }
        let context = if kubeconfig::is_current_context(layout) {
            String::new()
        } else {
            format!(" --context {DEFAULT_CONTEXT}")
        };
        println!(
            "  try         kubectl --kubeconfig {}{context} get nodes -o wide",
            layout.kubeconfig().display()
        );
        println!("  etcdctl     . {}/etcdctl.sh", layout.dir.display());
        println!(
            "  stop        kontiki down --data-dir {}",
            layout.dir.display()
        );
    }
}

/// The result of polling all servers once.
#[derive(Default)]
struct Observation {
    serving: usize,
    ready_nodes: usize,
    last_error: String,
}

/// Completes when every server passes `/readyz` and answers a linearizable read, and every node is
/// Ready.
pub(crate) async fn wait(layout: &Layout, state: &State, limit: Duration) -> Result<ReadyReport> {
    let started = Instant::now();
    let progress = progress_spinner();
    let mut last_line = String::new();
    loop {
        let observed = observe(layout, state).await?;
        let line = format!(
            "servers ready {}/{}, nodes ready {}/{}",
            observed.serving,
            state.servers.len(),
            observed.ready_nodes,
            state.nodes.len()
        );
        progress.set_message(line.clone());
        if progress.is_hidden() && line != last_line {
            eprintln!("{line}");
            last_line = line;
        }
        if observed.serving == state.servers.len() && observed.ready_nodes >= state.nodes.len() {
            progress.finish_and_clear();
            return Ok(ReadyReport {
                elapsed: started.elapsed(),
            });
        }
        if started.elapsed() > limit {
            progress.finish_and_clear();
            bail!(
                "the cluster is not ready after {} s: {}/{} servers ready, {}/{} nodes ready. {} \
                 Logs: {}",
                limit.as_secs(),
                observed.serving,
                state.servers.len(),
                observed.ready_nodes,
                state.nodes.len(),
                observed.last_error,
                layout.dir.join("log").display()
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn progress_spinner() -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new_spinner();
    bar.set_style(
        ProgressStyle::with_template("{spinner} {elapsed} {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_spinner()),
    );
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

async fn observe(layout: &Layout, state: &State) -> Result<Observation> {
    // Without a backend, nodes become Ready only after the user has installed a CNI plugin.
    let awaits_plugin = layout.network()?.backend == Backend::None;
    let mut observed = Observation::default();
    for server in &state.servers {
        let poll = async { nodes_of_ready_server(admin_channel(layout, server.api).await?).await };
        match timeout(REQUEST_TIMEOUT, poll).await {
            Ok(Ok(nodes)) => {
                let ready = nodes
                    .iter()
                    .filter(|node| awaits_plugin || is_ready(node))
                    .count();
                observed.serving += 1;
                observed.ready_nodes = observed.ready_nodes.max(ready);
            }
            Ok(Err(e)) => observed.last_error = format!("{}: {e:#}.", server.name),
            Err(_) => observed.last_error = format!("{}: no response.", server.name),
        }
    }
    Ok(observed)
}

/// Connects to a server's API port as the administrator.
pub(crate) async fn admin_channel(layout: &Layout, port: u16) -> Result<Channel> {
    let read = |name: &str| {
        std::fs::read(layout.pki_dir().join(name))
            .with_context(|| format!("cannot read pki/{name}"))
    };
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")?))
        .identity(Identity::from_pem(read("admin.crt")?, read("admin.key")?));
    let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{port}"))?
        .connect_timeout(REQUEST_TIMEOUT)
        .timeout(REQUEST_TIMEOUT);
    Ok(endpoint.tls_config(tls)?.connect().await?)
}

/// Checks that a server passes `/readyz`. A successful read does not show that, because a server
/// answers reads before the default namespaces and RBAC roles exist.
///
/// # Errors
/// Fails if the server is unreachable or not ready.
pub async fn check_server(channel: Channel) -> Result<()> {
    let request = HealthCheckRequest {
        service: SERVICE_NAME.into(),
    };
    let health = HealthClient::new(channel).check(request).await?;
    if health.into_inner().status() != ServingStatus::Serving {
        bail!("a readiness check fails (`kubectl get --raw '/readyz?verbose'` shows which)");
    }
    Ok(())
}

async fn nodes_of_ready_server(channel: Channel) -> Result<Vec<serde_json::Value>> {
    check_server(channel.clone()).await?;
    list_nodes(channel).await
}

/// Lists all Node objects with a linearizable read through one server.
pub(crate) async fn list_nodes(channel: Channel) -> Result<Vec<serde_json::Value>> {
    let mut client = ResourcesClient::new(channel);
    let resource = Resource {
        group: String::new(),
        version: "v1".into(),
        resource: "nodes".into(),
    };
    let mut stream = client
        .list(ListRequest {
            resource: Some(resource),
            ..ListRequest::default()
        })
        .await?
        .into_inner();
    let mut nodes = Vec::new();
    while let Some(message) = stream.message().await? {
        for item in message.items {
            nodes.push(
                serde_json::from_slice(&item.raw).context("cannot parse a Node object as JSON")?,
            );
        }
    }
    Ok(nodes)
}

/// Returns whether a node's Ready condition is True.
pub fn is_ready(node: &serde_json::Value) -> bool {
    let conditions = node["status"]["conditions"].as_array();
    conditions.is_some_and(|conditions_list| {
        conditions_list
            .iter()
            .any(|c| c["type"] == "Ready" && c["status"] == "True")
    })
}

#[cfg(test)]
mod tests {
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;

    #[tokio::test]
    async fn server_is_not_queried_until_its_health_check_passes() {
        let (reporter, health) = tonic_health::server::health_reporter();
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let url = format!("http://{}", incoming.local_addr().unwrap());
        tokio::spawn(
            Server::builder()
                .add_service(health)
                .serve_with_incoming(incoming),
        );
        let channel = Endpoint::from_shared(url).unwrap().connect_lazy();

        reporter
            .set_service_status(SERVICE_NAME, tonic_health::ServingStatus::NotServing)
            .await;
        let error = nodes_of_ready_server(channel.clone()).await.unwrap_err();
        assert!(error.to_string().contains("/readyz"), "{error:#}");

        // The mock has no Resources service, so this error comes from the list of nodes.
        reporter
            .set_service_status(SERVICE_NAME, tonic_health::ServingStatus::Serving)
            .await;
        let error = nodes_of_ready_server(channel).await.unwrap_err();
        let status = error.downcast::<tonic::Status>().unwrap();
        assert_eq!(status.code(), tonic::Code::Unimplemented);
    }
}
