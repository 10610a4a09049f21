//! `kontiki bench services`: measures the time from writing an endpoint until connections through
//! every node reach it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use indicatif::ProgressIterator as _;
use kontiki_cli::OutputArgs;
use kontiki_client::kube::{KubeClient, Method};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::host::address;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use super::target::create_namespace;
use crate::stats::Histogram;

const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The first address in the range that is reserved for benchmarks (RFC 2544). No traffic is sent
/// there.
const FIRST_FAKE_ENDPOINT: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

/// Arguments of `kontiki bench services`.
#[derive(Debug, clap::Args)]
#[command(
    mut_arg("namespace", |arg| arg.help("Namespace to create for the benchmark and delete \
        afterwards [default: a generated name]"))
)]
pub(crate) struct ServicesArgs {
    #[command(flatten)]
    kube: KubeArgs,

    /// Number of Services, with 10 endpoints each
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1_000,
        value_parser = clap::value_parser!(u32).range(..=10_000)
    )]
    services: u32,

    /// Number of endpoint changes to measure
    #[arg(
        long,
        value_name = "N",
        default_value_t = 200,
        value_parser = clap::value_parser!(u32).range(1..)
    )]
    changes: u32,

    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) async fn run(args: &ServicesArgs) -> Result<()> {
    let kube = args.kube.connect()?;
    let list = kube.get("/api/v1/nodes").await?;
    let addresses = list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|node| node["status"]["addresses"].as_array())
        .flatten();
    let nodes: Vec<IpAddr> = addresses
        .filter(|entry| entry["type"] == "InternalIP")
        .filter_map(|entry| entry["address"].as_str()?.parse().ok())
        .collect();
    ensure!(
        nodes.first().is_some_and(|node| !node.is_loopback()),
        "this benchmark requires real nodes: simulated nodes have no nftables rules"
    );
    let local_ip = address::source_ip_for((nodes[0], 1).into())
        .context("this machine has no route to the nodes")?;
    let listeners = [
        TcpListener::bind((local_ip, 0)).await?,
        TcpListener::bind((local_ip, 0)).await?,
    ];
    let backends = [listeners[0].local_addr()?, listeners[1].local_addr()?];
    let namespace = create_namespace(&kube, args.kube.namespace.as_deref()).await?;
    let outcome = tokio::select! {
        outcome = measure(args, &kube, &namespace, &nodes, backends) => outcome,
        (result, ..) = futures::future::select_all(
            listeners.map(|listener| Box::pin(serve_port_number(listener))),
        ) => result,
    };
    outcome.and(
        kube.send(
            Method::DELETE,
            &format!("/api/v1/namespaces/{namespace}"),
            &Value::Null,
        )
        .await
        .map(drop),
    )
}

async fn measure(
    args: &ServicesArgs,
    kube: &KubeClient,
    namespace: &str,
    nodes: &[IpAddr],
    backends: [SocketAddr; 2],
) -> Result<()> {
    let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices");
    let create = async |name: String, service_type: &str, addresses: Vec<IpAddr>| {
        let endpoints: Vec<Value> = addresses
            .iter()
            .map(|address| json!({"addresses": [address]}))
            .collect();
        let metadata = json!({"name": name, "labels": {"kubernetes.io/service-name": name}});
        let slice = json!({
            "metadata": metadata,
            "addressType": "IPv4",
            "ports": [{ "port": backends[0].port() }],
            "endpoints": endpoints,
        });
        kube.send(Method::POST, &slices, &slice).await?;
        let service =
            json!({"metadata": metadata, "spec": {"type": service_type, "ports": [{"port": 80}]}});
        kube.send(
            Method::POST,
            &format!("/api/v1/namespaces/{namespace}/services"),
            &service,
        )
        .await
    };
    let start = Instant::now();
    let fake_endpoints = |number: u32| {
        (0..10)
            .map(|offset| {
                Ipv4Addr::from(FIRST_FAKE_ENDPOINT.to_bits() + number * 10 + offset).into()
            })
            .collect()
    };
    let creations = stream::iter((0..args.services).progress())
        .map(|number| create(format!("s{number}"), "ClusterIP", fake_endpoints(number)));
    creations
        .buffer_unordered(8)
        .try_for_each(async |_| Ok(()))
        .await?;
    // Nodes receive changes in order, so a node that routes the last Service has all the others.
    let probe = create("probe".into(), "NodePort", vec![backends[0].ip()]).await?;
    let node_port = serde_json::from_value(probe["spec"]["ports"][0]["nodePort"].clone())?;
    let write_time = start.elapsed();
    wait_until_routed(nodes, node_port, backends[0]).await?;
    let route_time = start.elapsed();
    args.output.progress(format!(
        "{} Services: written after {write_time:.1?}, on all {} nodes after {route_time:.1?}",
        args.services,
        nodes.len(),
    ));
    let mut latency = Histogram::default();
    for (_, backend) in (0..args.changes)
        .progress()
        .zip(backends.into_iter().cycle().skip(1))
    {
        sleep(Duration::from_millis(50)).await;
        let start = Instant::now();
        kube.send(
            Method::PATCH,
            &format!("{slices}/probe"),
            &json!({"ports": [{"port": backend.port()}]}),
        )
        .await?;
        wait_until_routed(nodes, node_port, backend).await?;
        latency.record(u64::try_from(start.elapsed().as_nanos()).unwrap_or(u64::MAX));
    }
    let [p50, p99] = [0.5, 0.99].map(|fraction| Duration::from_nanos(latency.quantile(fraction)));
    args.output.progress(format!(
        "endpoint change propagated to all nodes, {} times: p50 {p50:.0?}, p99 {p99:.0?}",
        args.changes
    ));
    args.output.finish(&json!({
        "services": args.services,
        "nodes": nodes.len(),
        "written_seconds": write_time.as_secs_f64(),
        "routed_seconds": route_time.as_secs_f64(),
        "changes": args.changes,
        "p50_ms": p50.as_secs_f64() * 1e3,
        "p99_ms": p99.as_secs_f64() * 1e3,
    }))
}

/// Replies to each connection with the listener's port number, which identifies the backend.
async fn serve_port_number(listener: TcpListener) -> Result<()> {
    loop {
        // A client that has disconnected will retry, so a write error is ignored.
        let _ = listener
            .accept()
            .await?
            .0
            .write_u16(listener.local_addr()?.port())
            .await;
    }
}

/// Waits until `node_port` on every node routes to `backend`.
async fn wait_until_routed(nodes: &[IpAddr], node_port: u16, backend: SocketAddr) -> Result<()> {
    let wait_for_node = async |node: &IpAddr| {
        let fetch_port = async || {
            TcpStream::connect((*node, node_port))
                .await?
                .read_u16()
                .await
        };
        while !matches!(
            timeout(CONNECT_TIMEOUT, fetch_port()).await,
            Ok(Ok(port)) if port == backend.port()
        ) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let result = timeout(
        PROPAGATION_TIMEOUT,
        join_all(nodes.iter().map(wait_for_node)),
    )
    .await;
    result.map(drop).with_context(|| {
        format!(
            "node port {node_port} does not route to {backend} \
        on every node: check that the nodes can reach this machine"
        )
    })
}
