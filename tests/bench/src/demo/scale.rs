//! `kontiki demo scale`: raises the load until pods and nodes scale up, kills the leader, then
//! lowers the load until both scale down.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use kontiki_client::kube::{KubeClient, Method};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_control::quantity;
use kontiki_local::local_cluster::layout::Layout;
use kontiki_local::local_cluster::readiness::is_ready;
use kontiki_proto::client::{ClientTls, endpoint};
use kontiki_proto::etcd::etcdserverpb::StatusRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::traffic::{self, LoadGenerator};
use crate::chart;

/// Requests per second.
const BASE_RATE: u32 = 5;
const PEAK_RATE: u32 = 100;
const NODE_PORT: u16 = 30_080;
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// Starts the cluster. Scale-down is faster than by default, as is the HPA's below, so that the
/// demo does not take 15 minutes.
const UP_COMMAND: &str = "up --detach --runtime=cri --servers=3 --nodes=2 --max-nodes=4 \
    --scale-down-unneeded-time=5s --scale-down-delay-after-add=5s";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const STEP_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, Args)]
pub(super) struct ScaleArgs {
    /// File to write the SVG chart of load, pods, nodes and latency to
    #[arg(short, long, value_name = "FILE", default_value = "scale.svg")]
    output: PathBuf,
}

pub(super) async fn run(args: &ScaleArgs) -> Result<()> {
    kontiki_local::nodes::preflight()
        .map_err(|missing| anyhow!("the demo requires real containers: {missing}"))?;
    let write_error = || format!("cannot write {}", args.output.display());
    let output_dir = std::path::absolute(&args.output)
        .with_context(write_error)?
        .with_file_name("");
    let readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
    let mut file = tempfile::Builder::new()
        .permissions(readable)
        .tempfile_in(output_dir)
        .with_context(write_error)?;
    let dir = tempfile::Builder::new()
        .prefix("kontiki-demo-")
        .tempdir()
        .context("cannot create a temporary directory")?;
    let layout = Layout::open(dir.path())?;
    let outcome = tokio::select! {
        outcome = Box::pin(run_demo(&layout)) => outcome,
        () = kontiki_proto::env::terminated() => Err(anyhow!("interrupted")),
    };
    println!("stopping the cluster");
    let stopped = run_kontiki("down", &layout).await;
    let demo = outcome?;
    file.write_all(demo.render_chart().as_bytes())
        .with_context(write_error)?;
    file.persist(&args.output).with_context(write_error)?;
    println!(
        "{}; wrote the chart to {}",
        demo.summary(),
        args.output.display()
    );
    if let Some((second, reason)) = demo.traffic.stats().failures.first() {
        bail!("some requests failed, the first at {second} s: {reason}");
    }
    stopped
}

async fn run_kontiki(args: &str, layout: &Layout) -> Result<()> {
    let mut command = tokio::process::Command::new(
        std::env::current_exe().context("cannot determine the path of the kontiki binary")?,
    );
    let output = command
        .args(args.split(' '))
        .arg("--data-dir")
        .arg(&layout.dir)
        .kill_on_drop(true)
        .output()
        .await?;
    if output.status.success() {
        Ok(())
    } else {
        bail!(
            "kontiki {args}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        )
    }
}

async fn run_demo(layout: &Layout) -> Result<ScaleDemo> {
    println!(
        "starting 3 servers and 2 nodes; to watch, run: kubectl --kubeconfig {} get hpa,pods,nodes",
        layout.kubeconfig().display()
    );
    run_kontiki(
        &format!("{UP_COMMAND} --while-process={}", std::process::id()),
        layout,
    )
    .await?;
    let kube = KubeArgs {
        kubeconfig: Some(layout.kubeconfig()),
        ..KubeArgs::default()
    }
    .connect()?;
    println!("starting the service");
    let service_addr = deploy(&kube).await?;
    let mut demo = ScaleDemo {
        kube,
        started: Instant::now(),
        traffic: Arc::default(),
        samples: Vec::new(),
        marks: Vec::new(),
    };
    demo.traffic.rate.store(BASE_RATE, Ordering::Relaxed);
    tokio::select! {
        () = demo.traffic.clone().run(service_addr, demo.started) => {}
        result = demo.run_steps(layout) => result?,
    }
    Ok(demo)
}

/// Creates the Deployment and its NodePort Service, waits until it responds, and returns its
/// address.
async fn deploy(kube: &KubeClient) -> Result<SocketAddr> {
    let node = kube.get("/api/v1/nodes/node-1").await?["status"].take();
    let memory = node["allocatable"]["memory"]
        .as_str()
        .and_then(quantity::parse_units)
        .context("the node reports no allocatable memory")?;
    let container = json!({
        "name": "web", "image": kontiki_local::image::DEMO_IMAGES[0],
        // Exactly three pods fit on a node, whatever the machine's memory.
        "resources": {
            "requests": {"cpu": "100m", "memory": (memory * 3 / 10).to_string()},
            "limits": {"cpu": "300m"},
        },
        "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
        "lifecycle": {"preStop": {"sleep": {"seconds": 2}}},
    });
    let labels = json!({"app": "web"});
    let metadata = json!({"name": "web"});
    let template = json!({
        "metadata": { "labels": labels },
        "spec": { "terminationGracePeriodSeconds": 5, "containers": [container] },
    });
    let service = json!({
        "type": "NodePort",
        "selector": labels,
        "ports": [{ "port": 80, "targetPort": 8080, "nodePort": NODE_PORT }],
    });
    for (path, spec) in [
        (
            DEPLOYMENTS,
            json!({"selector": {"matchLabels": labels}, "template": template}),
        ),
        ("/api/v1/namespaces/default/services", service),
    ] {
        kube.send(
            Method::POST,
            path,
            &json!({"metadata": metadata, "spec": spec}),
        )
        .await?;
    }
    let service_addr = SocketAddr::new(
        node["addresses"][0]["address"]
            .as_str()
            .unwrap_or_default()
            .parse()
            .context("cannot parse the node's address")?,
        NODE_PORT,
    );
    let wait_for_service = async {
        while traffic::send_request(service_addr).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(STEP_TIMEOUT, wait_for_service)
        .await
        .with_context(|| format!("the service does not respond at {service_addr}"))?;
    // Make this pod the last one to be deleted, because its node is never removed. If the only pod
    // were evicted, requests would fail in the meantime.
    let pods = "/api/v1/namespaces/default/pods";
    let first = kube.get(pods).await?["items"][0]["metadata"]["name"].take();
    let deletion_cost =
        json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "1"}}});
    kube.send(
        Method::PATCH,
        &format!("{pods}/{}", first.as_str().unwrap_or_default()),
        &deletion_cost,
    )
    .await?;
    Ok(service_addr)
}

/// The replica and node counts at one point in time.
#[derive(Clone, Copy)]
struct Sample {
    elapsed_secs: f64,
    desired: u64,
    ready: u64,
    nodes: u64,
}

struct ScaleDemo {
    kube: KubeClient,
    started: Instant,
    traffic: Arc<LoadGenerator>,
    samples: Vec<Sample>,
    marks: Vec<(f64, &'static str)>,
}

impl ScaleDemo {
    async fn run_steps(&mut self, layout: &Layout) -> Result<()> {
        self.wait_until("the base load to be measured", |sample| {
            sample.elapsed_secs > 12.0
        })
        .await?;
        self.create_hpa().await?;
        self.wait_until("the autoscaler", |sample| sample.elapsed_secs > 15.0)
            .await?;
        self.traffic.rate.store(PEAK_RATE, Ordering::Relaxed);
        let step = self.mark("load rises");
        let decided = self
            .wait_until("more replicas", |sample| sample.desired > 1)
            .await?
            - step;
        let ready = self
            .wait_until("a second pod", |sample| sample.ready > 1)
            .await?
            - step;
        println!(
            "{:9}the HPA scaled up {decided:.1} s after the load rose, and the first new pod was \
             ready after {ready:.1} s",
            ""
        );
        self.wait_until("full nodes", |sample| sample.desired > 6)
            .await?;
        kill_leader(layout).await?;
        self.mark("leader killed");
        let peak = self
            .wait_until("10 pods on 4 nodes", |sample| {
                sample.ready == 10 && sample.nodes == 4
            })
            .await?;
        self.wait_until("the peak load to end", |sample| {
            sample.elapsed_secs > peak + 15.0
        })
        .await?;
        self.traffic.rate.store(BASE_RATE, Ordering::Relaxed);
        self.mark("load falls");
        let end = self
            .wait_until("1 pod on 2 nodes", |sample| {
                sample.ready == 1 && sample.nodes == 2
            })
            .await?;
        self.wait_until("the last responses", |sample| {
            sample.elapsed_secs > end + 5.0
        })
        .await
        .map(|_| ())
    }

    /// Creates the HPA. The CPU cost of a request depends on the machine, so the target is 1.5
    /// times the measured usage under the base load.
    async fn create_hpa(&self) -> Result<()> {
        let pods = self
            .kube
            .get("/apis/metrics.k8s.io/v1beta1/namespaces/default/pods")
            .await?;
        let used = pods["items"][0]["containers"][0]["usage"]["cpu"]
            .as_str()
            .and_then(quantity::parse_milli)
            .context("the pod has no metrics")?;
        let target = format!("{}m", used * 3 / 2);
        println!(
            "{:9}{BASE_RATE} requests per second use {used}m of CPU; the HPA's target is {target} \
             per pod",
            ""
        );
        let spec = json!({
            "scaleTargetRef": { "apiVersion": "apps/v1", "kind": "Deployment", "name": "web" },
            "maxReplicas": 10,
            "metrics": [{
                "type": "Resource",
                "resource": {
                    "name": "cpu",
                    "target": { "type": "AverageValue", "averageValue": target },
                },
            }],
            "behavior": { "scaleDown": { "stabilizationWindowSeconds": 10 } },
        });
        let path = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
        self.kube
            .send(
                Method::POST,
                path,
                &json!({"metadata": {"name": "web"}, "spec": spec}),
            )
            .await
            .map(|_| ())
    }

    fn mark(&mut self, description: &'static str) -> f64 {
        let elapsed = self.started.elapsed().as_secs_f64();
        println!(
            "{elapsed:5.1} s  {description}: {} requests per second",
            self.traffic.rate.load(Ordering::Relaxed)
        );
        self.marks.push((elapsed, description));
        elapsed
    }

    /// Records samples until `is_done` accepts one, and returns that sample's time.
    async fn wait_until(
        &mut self,
        description: &str,
        is_done: impl Fn(Sample) -> bool,
    ) -> Result<f64> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline {
            // Sampling can fail while the leader is being killed.
            if let Ok(sample) = self.sample().await {
                if self.samples.last().is_none_or(|last| {
                    (last.desired, last.ready, last.nodes)
                        != (sample.desired, sample.ready, sample.nodes)
                }) {
                    println!(
                        "{:5.1} s  {} of {} pods ready on {} nodes",
                        sample.elapsed_secs, sample.ready, sample.desired, sample.nodes
                    );
                }
                self.samples.push(sample);
                if is_done(sample) {
                    return Ok(sample.elapsed_secs);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("timed out after {STEP_TIMEOUT:?} waiting for {description}")
    }

    async fn sample(&self) -> Result<Sample> {
        let web = self.kube.get(&format!("{DEPLOYMENTS}/web")).await?;
        let nodes = self.kube.get("/api/v1/nodes").await?;
        let nodes = nodes["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|node| is_ready(node))
            .count() as u64;
        let [desired, ready] = ["/spec/replicas", "/status/readyReplicas"]
            .map(|pointer| web.pointer(pointer).and_then(Value::as_u64).unwrap_or(0));
        Ok(Sample {
            elapsed_secs: self.started.elapsed().as_secs_f64(),
            desired,
            ready,
            nodes,
        })
    }

    fn summary(&self) -> String {
        let tally = self.traffic.stats();
        let total: usize = tally.latencies_ms.iter().map(Vec::len).sum();
        format!(
            "{total} requests, {} failed, served by {} pods",
            tally.failures.len(),
            tally.pods.len()
        )
    }

    fn render_chart(&self) -> String {
        let mut seconds = self.traffic.stats().latencies_ms.clone();
        // The last second is incomplete.
        seconds.pop();
        seconds
            .iter_mut()
            .for_each(|times| times.sort_by(f64::total_cmp));
        let per_second = |value_of: &dyn Fn(&[f64]) -> f64| {
            seconds
                .iter()
                .enumerate()
                .map(|(second, times)| (second as f64, value_of(times)))
                .collect()
        };
        let percentile = |p: usize| {
            per_second(&|times| times.get(times.len() * p / 100).copied().unwrap_or(0.0))
        };
        let sampled = |value_of: fn(&Sample) -> u64| {
            self.samples
                .iter()
                .map(|sample| (sample.elapsed_secs, value_of(sample) as f64))
                .collect()
        };
        let panels = [
            vec![(
                "requests per second",
                per_second(&|times| times.len() as f64),
            )],
            vec![
                ("pods ready", sampled(|m| m.ready)),
                ("pods desired", sampled(|m| m.desired)),
            ],
            vec![("nodes ready", sampled(|m| m.nodes))],
            vec![
                ("median latency, ms", percentile(50)),
                ("99th percentile", percentile(99)),
            ],
        ];
        chart::draw(
            &self.summary(),
            &panels,
            &self.marks,
            self.samples.last().map_or(0.0, |last| last.elapsed_secs),
        )
    }
}

async fn kill_leader(layout: &Layout) -> Result<()> {
    let tls = layout.admin_tls()?;
    let deadline = Instant::now() + STEP_TIMEOUT;
    while Instant::now() < deadline {
        for server in layout
            .load()?
            .iter()
            .flat_map(|state| &state.servers)
            .filter(|server| server.pid > 0)
        {
            if is_leader(server.client, &tls).await.unwrap_or(false) {
                return kill(Pid::from_raw(server.pid), Signal::SIGKILL)
                    .context("cannot kill the leader");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    bail!("cannot find the leader")
}

async fn is_leader(port: u16, tls: &ClientTls) -> Result<bool> {
    let store = endpoint(&format!("https://127.0.0.1:{port}"), Some(tls))?;
    let status = MaintenanceClient::new(store.connect().await?)
        .status(StatusRequest {})
        .await?
        .into_inner();
    Ok(status
        .header
        .is_some_and(|header| header.member_id == status.leader))
}
