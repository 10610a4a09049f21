//! `kontiki demo scale`: load rises, pods and nodes follow, the leader dies, load falls, and all shrinks again.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use kontiki_control::quantity;
use kontiki_proto::etcd::etcdserverpb::StatusRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::picture;
use super::traffic::{self, Traffic};
use crate::kube::{Kube, KubeArgs, Method};
use crate::up::layout::Layout;
use crate::up::ready::is_ready;

/// Requests a second.
const CALM: u32 = 5;
const RUSH: u32 = 100;
const PORT: u16 = 30_080;
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
/// The cluster. Its nodes go sooner than usual, as do the pods below: nobody watches for a quarter of an hour.
const UP: &str =
    "up --detach --runtime=cri --servers=3 --nodes=2 --max-nodes=4 --scale-down-unneeded-time=5s --scale-down-delay-after-add=5s";
/// How often the cluster is looked at, and how long one step of the story may take.
const LOOK: Duration = Duration::from_millis(100);
const PATIENCE: Duration = Duration::from_secs(180);

#[derive(Debug, Args)]
pub(super) struct ScaleArgs {
    /// Where the picture of load, pods, nodes and latency is written
    #[arg(short, long, value_name = "FILE", default_value = "scale.svg")]
    output: PathBuf,
}

/// Runs the command.
pub(super) async fn run(args: &ScaleArgs) -> Result<()> {
    crate::testbed::preflight().map_err(|missing| anyhow!("the demo needs real containers: {missing}"))?;
    let unwritable = || format!("cannot write {}", args.output.display());
    let beside = std::path::absolute(&args.output).with_context(unwritable)?.with_file_name("");
    let readable = std::os::unix::fs::PermissionsExt::from_mode(0o644);
    let mut file = tempfile::Builder::new().permissions(readable).tempfile_in(beside).with_context(unwritable)?;
    let dir = tempfile::Builder::new().prefix("kontiki-demo-").tempdir().context("cannot make a temporary folder")?;
    let layout = Layout::open(dir.path())?;
    let played = tokio::select! {
        played = Box::pin(play(&layout)) => played,
        () = kontiki_proto::env::terminated() => Err(anyhow!("interrupted")),
    };
    println!("ending the cluster");
    let ended = kontiki("down", &layout).await;
    let story = played?;
    file.write_all(story.picture().as_bytes()).with_context(unwritable)?;
    file.persist(&args.output).with_context(unwritable)?;
    println!("{}; the picture is {}", story.summary(), args.output.display());
    if let Some((second, why)) = story.traffic.tally().failures.first() {
        bail!("requests have failed, the first in second {second}: {why}");
    }
    ended
}

async fn kontiki(words: &str, layout: &Layout) -> Result<()> {
    let mut command = tokio::process::Command::new(std::env::current_exe().context("cannot find this program")?);
    let output = command.args(words.split(' ')).arg("--data-dir").arg(&layout.dir).kill_on_drop(true).output().await?;
    if output.status.success() { Ok(()) } else { bail!("kontiki {words}: {}", String::from_utf8_lossy(&output.stderr).trim()) }
}

async fn play(layout: &Layout) -> Result<Story> {
    println!("starting 3 servers and 2 nodes; to look on: kubectl --kubeconfig {} get hpa,pods,nodes", layout.kubeconfig().display());
    kontiki(&format!("{UP} --while-process={}", std::process::id()), layout).await?;
    let kube = KubeArgs { kubeconfig: Some(layout.kubeconfig()), ..KubeArgs::default() }.connect()?;
    println!("starting the service");
    let door = deploy(&kube).await?;
    let mut story = Story { kube, began: Instant::now(), traffic: Arc::default(), moments: Vec::new(), marks: Vec::new() };
    story.traffic.rate.store(CALM, Ordering::Relaxed);
    tokio::select! {
        () = story.traffic.clone().run(door, story.began) => {}
        told = story.tell(layout) => told?,
    }
    Ok(story)
}

/// Starts the service, and says where it answers.
async fn deploy(kube: &Kube) -> Result<SocketAddr> {
    let node = kube.get("/api/v1/nodes/node-1").await?["status"].take();
    let memory = node["allocatable"]["memory"].as_str().and_then(quantity::units).context("the node tells no memory")?;
    let container = json!({
        "name": "web", "image": crate::image::DEMO_IMAGES[0],
        // Three fit a node, whatever the machine has.
        "resources": {"requests": {"cpu": "100m", "memory": (memory * 3 / 10).to_string()}, "limits": {"cpu": "300m"}},
        "readinessProbe": {"httpGet": {"path": "/readyz", "port": 8080}, "periodSeconds": 1},
        "lifecycle": {"preStop": {"sleep": {"seconds": 2}}},
    });
    let (labels, metadata) = (json!({"app": "web"}), json!({"name": "web"}));
    let template = json!({"metadata": {"labels": labels}, "spec": {"terminationGracePeriodSeconds": 5, "containers": [container]}});
    let service = json!({"type": "NodePort", "selector": labels, "ports": [{"port": 80, "targetPort": 8080, "nodePort": PORT}]});
    for (path, spec) in [
        (DEPLOYMENTS, json!({"selector": {"matchLabels": labels}, "template": template})),
        ("/api/v1/namespaces/default/services", service),
    ] {
        kube.send(Method::POST, path, &json!({"metadata": metadata, "spec": spec})).await?;
    }
    let door = SocketAddr::new(node["addresses"][0]["address"].as_str().unwrap_or_default().parse().context("the node's address")?, PORT);
    let answers = async {
        while traffic::ask(door).await.is_err() {
            sleep(LOOK).await;
        }
    };
    timeout(PATIENCE, answers).await.with_context(|| format!("the service does not answer at {door}"))?;
    // The pod that stays to the end is this one, on a node that stays: were the only pod evicted, nobody would answer meanwhile.
    let pods = "/api/v1/namespaces/default/pods";
    let first = kube.get(pods).await?["items"][0]["metadata"]["name"].take();
    let dear = json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "1"}}});
    kube.send(Method::PATCH, &format!("{pods}/{}", first.as_str().unwrap_or_default()), &dear).await?;
    Ok(door)
}

/// The cluster at one time.
#[derive(Clone, Copy)]
struct Moment {
    at: f64,
    wanted: u64,
    ready: u64,
    nodes: u64,
}

struct Story {
    kube: Kube,
    began: Instant,
    traffic: Arc<Traffic>,
    moments: Vec<Moment>,
    marks: Vec<(f64, &'static str)>,
}

impl Story {
    async fn tell(&mut self, layout: &Layout) -> Result<()> {
        self.until("the calm load to be measured", |now| now.at > 12.0).await?;
        self.autoscale().await?;
        self.until("the autoscaler", |now| now.at > 15.0).await?;
        self.traffic.rate.store(RUSH, Ordering::Relaxed);
        let step = self.mark("load rises");
        let decided = self.until("more replicas", |now| now.wanted > 1).await? - step;
        let ready = self.until("a second pod", |now| now.ready > 1).await? - step;
        println!("{:9}the first new pod was decided {decided:.1} s after the step, and ready after {ready:.1} s", "");
        self.until("full nodes", |now| now.wanted > 6).await?;
        kill_leader(layout).await?;
        self.mark("leader killed");
        let peak = self.until("10 pods on 4 nodes", |now| now.ready == 10 && now.nodes == 4).await?;
        self.until("the rush to end", |now| now.at > peak + 15.0).await?;
        self.traffic.rate.store(CALM, Ordering::Relaxed);
        self.mark("load falls");
        let end = self.until("1 pod on 2 nodes", |now| now.ready == 1 && now.nodes == 2).await?;
        self.until("the last answers", |now| now.at > end + 5.0).await.map(|_| ())
    }

    /// What a request costs depends on the machine: a pod is to carry half as much again as the calm load.
    async fn autoscale(&self) -> Result<()> {
        let pods = self.kube.get("/apis/metrics.k8s.io/v1beta1/namespaces/default/pods").await?;
        let used =
            pods["items"][0]["containers"][0]["usage"]["cpu"].as_str().and_then(quantity::milli).context("the pod has no metrics")?;
        let target = format!("{}m", used * 3 / 2);
        println!("{:9}{CALM} requests a second take {used}m of CPU; the autoscaler's target is {target} for each pod", "");
        let spec = json!({
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}, "maxReplicas": 10,
            "metrics": [{"type": "Resource", "resource": {"name": "cpu", "target": {"type": "AverageValue", "averageValue": target}}}],
            "behavior": {"scaleDown": {"stabilizationWindowSeconds": 10}},
        });
        let path = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers";
        self.kube.send(Method::POST, path, &json!({"metadata": {"name": "web"}, "spec": spec})).await.map(|_| ())
    }

    fn mark(&mut self, what: &'static str) -> f64 {
        let at = self.began.elapsed().as_secs_f64();
        println!("{at:5.1} s  {what}: {} requests a second", self.traffic.rate.load(Ordering::Relaxed));
        self.marks.push((at, what));
        at
    }

    /// Takes down what happens until `done` holds, and says when that was.
    async fn until(&mut self, what: &str, done: impl Fn(Moment) -> bool) -> Result<f64> {
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            // A look may fall into the death of the leader.
            if let Ok(now) = self.look().await {
                if self.moments.last().is_none_or(|last| (last.wanted, last.ready, last.nodes) != (now.wanted, now.ready, now.nodes)) {
                    println!("{:5.1} s  {} of {} pods ready on {} nodes", now.at, now.ready, now.wanted, now.nodes);
                }
                self.moments.push(now);
                if done(now) {
                    return Ok(now.at);
                }
            }
            sleep(LOOK).await;
        }
        bail!("waited {PATIENCE:?} for {what}")
    }

    async fn look(&self) -> Result<Moment> {
        let (web, nodes) = (self.kube.get(&format!("{DEPLOYMENTS}/web")).await?, self.kube.get("/api/v1/nodes").await?);
        let nodes = nodes["items"].as_array().into_iter().flatten().filter(|node| is_ready(node)).count() as u64;
        let [wanted, ready] = ["/spec/replicas", "/status/readyReplicas"].map(|at| web.pointer(at).and_then(Value::as_u64).unwrap_or(0));
        Ok(Moment { at: self.began.elapsed().as_secs_f64(), wanted, ready, nodes })
    }

    fn summary(&self) -> String {
        let tally = self.traffic.tally();
        let all: usize = tally.seconds.iter().map(Vec::len).sum();
        format!("{all} requests, {} failed, answered by {} pods", tally.failures.len(), tally.pods.len())
    }

    fn picture(&self) -> String {
        let mut seconds = self.traffic.tally().seconds.clone();
        // The last one is not whole.
        seconds.pop();
        seconds.iter_mut().for_each(|times| times.sort_by(f64::total_cmp));
        let each = |of: &dyn Fn(&[f64]) -> f64| seconds.iter().enumerate().map(|(at, times)| (at as f64, of(times))).collect();
        let percentile = |p: usize| each(&|times| times.get(times.len() * p / 100).copied().unwrap_or(0.0));
        let seen = |of: fn(&Moment) -> u64| self.moments.iter().map(|moment| (moment.at, of(moment) as f64)).collect();
        let panels = [
            vec![("requests a second", each(&|times| times.len() as f64))],
            vec![("pods ready", seen(|m| m.ready)), ("pods wanted", seen(|m| m.wanted))],
            vec![("nodes ready", seen(|m| m.nodes))],
            vec![("median latency, ms", percentile(50)), ("99th percentile", percentile(99))],
        ];
        picture::draw(&self.summary(), &panels, &self.marks, self.moments.last().map_or(0.0, |last| last.at))
    }
}

async fn kill_leader(layout: &Layout) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        for server in layout.load()?.iter().flat_map(|state| &state.servers).filter(|server| server.pid > 0) {
            if leads(server.client).await.unwrap_or(false) {
                return kill(Pid::from_raw(server.pid), Signal::SIGKILL).context("cannot kill the leader");
            }
        }
        sleep(LOOK).await;
    }
    bail!("no server leads")
}

async fn leads(port: u16) -> Result<bool> {
    let says = MaintenanceClient::connect(format!("http://127.0.0.1:{port}")).await?.status(StatusRequest {}).await?.into_inner();
    Ok(says.header.is_some_and(|header| header.member_id == says.leader))
}
