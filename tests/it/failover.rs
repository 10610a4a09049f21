//! Tests fenced failover with real containers and a real file system on a shared disk.
//!
//! A StatefulSet's pod appends records to the disk, and acknowledges each outside it. In each round
//! its node, `node-1`, fails until the pod writes on `node-2`, and then returns.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::HashSet;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use kontiki_local::nodes::StandaloneNode;
use kontiki_tests::run::{have, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::{eventually, until_ok};
use serde_json::Value;
use tokio::time::Instant;

use crate::containers::CriCluster;
use crate::drivers::{CSI_MANIFESTS, csi_driver_pod};
use crate::false_alarm::Stopped;

const WRITER_SCRIPT: &str = include_str!("../python/record_writer.py");
const REVOKE_SCRIPT: &str = include_str!("../python/revoke_disk.py");

/// The pod uses the host's Python.
const STATEFUL_SET: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: 0
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}, annotations: {kontiki.dev/failover-seconds: "10"}}
    spec:
      containers:
      - name: c
        image: kontiki.dev/demo:1
        command: [/usr/bin/python3, /log/writer.py]
        env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
        volumeMounts:
        - {name: data, mountPath: /data}
        - {name: log, mountPath: /log, readOnly: true}
        - {name: usr, mountPath: /usr, readOnly: true}
        - {name: lib, mountPath: /lib, readOnly: true}
        - {name: lib64, mountPath: /lib64, readOnly: true}
      volumes:
      - {name: log, hostPath: {path: STORE}}
      - {name: usr, hostPath: {path: /usr}}
      - {name: lib, hostPath: {path: /lib}}
      - {name: lib64, hostPath: {path: LIB64}}
  volumeClaimTemplates:
  - {metadata: {name: data}, spec: {storageClassName: disks, accessModes: [ReadWriteOnce], resources: {requests: {storage: 300Mi}}}}
"#;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    /// The agent stops while its containers keep running, so only the watchdog can kill the pod.
    Freeze,
    /// All packets of the node are dropped.
    Partition,
    /// All processes of the node die, and it writes nothing more.
    PowerCut,
}

const FAULTS: [Fault; 3] = [Fault::Freeze, Fault::Partition, Fault::PowerCut];

fn output_of(program: &str, args: &[&str]) -> String {
    run(Command::new(program).args(args), TIMEOUT).expect_ok()
}

/// Copies the pods' acknowledgments from a FIFO to the file `acks`. A pod that could write to a file
/// of the host would not fail over.
fn collect_acks(dir: &Path) {
    let path = dir.join("acks.fifo");
    nix::unistd::mkfifo(&path, nix::sys::stat::Mode::S_IRWXU).unwrap();
    // As a writer itself, this reader never sees the end of the file.
    let mut fifo = fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut acks = fs::File::create(dir.join("acks")).unwrap();
    std::thread::spawn(move || std::io::copy(&mut fifo, &mut acks).unwrap());
}

struct Fixture {
    cluster: CriCluster,
    store: tempfile::TempDir,
    node: StandaloneNode,
    netns: String,
    fs_type: String,
}

impl Fixture {
    fn start(fs_type: &str) -> Option<Self> {
        if !have("/usr/bin/python3") || !have(&format!("mkfs.{fs_type}")) {
            return None;
        }
        let store = tempfile::tempdir().unwrap();
        let cluster = CriCluster::start(2)?;
        let class = format!("parameters:\n  csi.storage.k8s.io/fstype: {fs_type}");
        let lib64 = if Path::new("/lib64").exists() {
            "/lib64"
        } else {
            "/lib"
        };
        let manifests = [
            CSI_MANIFESTS.replace("parameters:", &class),
            csi_driver_pod("node-1", store.path()),
            csi_driver_pod("node-2", store.path()),
            STATEFUL_SET
                .replace("LIB64", lib64)
                .replace("STORE", &store.path().to_string_lossy()),
        ];
        fs::write(store.path().join("writer.py"), WRITER_SCRIPT).unwrap();
        collect_acks(store.path());
        cluster.apply(&manifests.join("\n---\n"));
        cluster.kubectl("annotate csidriver disks.example.com csi.kontiki.dev/detach-fences=true");
        cluster.wait_for_output("get csinodes -o jsonpath={..nodeID}", "node-1 id-of-node-2");

        let agent = cluster.0.state()["nodes"][0]["pid"].to_string();
        let netns = output_of("ip", &["netns", "identify", &agent]);
        let netns = netns.trim().to_owned();
        let node_dir = cluster.0.file("node-1");
        let data_dir = node_dir.parent().unwrap();
        let node = StandaloneNode::new(data_dir, 1, netns.clone(), Ipv4Addr::UNSPECIFIED.into());
        Some(Self {
            cluster,
            store,
            node: node.unwrap(),
            netns,
            fs_type: fs_type.to_owned(),
        })
    }

    fn read(&self, file: impl AsRef<Path>) -> String {
        fs::read_to_string(self.store.path().join(file)).unwrap_or_default()
    }

    /// Returns the ID of the only volume.
    fn volume(&self) -> String {
        let journal = self.read("journal");
        journal.split(' ').next().unwrap().to_owned()
    }

    fn volume_file(&self, name: &str) -> PathBuf {
        self.store.path().join(self.volume()).join(name)
    }

    fn stop_process(&self, pid: impl Fn(&Value) -> &Value) -> Stopped {
        Stopped::new(pid(&self.cluster.0.state()).to_string())
    }

    fn wait_for_records(&self, node: &str, count: usize) {
        let count_now = || self.read("acks").matches(node).count();
        let before = count_now();
        eventually(&format!("the pod writes on {node}"), || {
            count_now() >= before + count
        });
    }

    /// Waits until the kernel has dropped the file system and the cache of a node.
    fn wait_for_unmount(&self, node: &str) {
        let link = format!("{}/id-of-{node}.image", self.volume());
        let staged = self.volume_file(&format!("staged-id-of-{node}"));
        eventually(&format!("{node} unstages the volume"), || {
            self.read(&staged).is_empty() && !output_of("losetup", &["--list"]).contains(&link)
        });
    }

    fn wait_for_detach(&self) {
        eventually("the volume is detached", || {
            self.read(self.volume_file("attached")).is_empty()
        });
    }

    fn stop_writer(&self) {
        self.cluster.kubectl("scale statefulset db --replicas=0");
        self.wait_for_unmount("node-2");
        self.wait_for_detach();
    }

    fn start_writer_on_first_node(&self) {
        self.cluster.kubectl("cordon node-2");
        self.cluster.kubectl("scale statefulset db --replicas=1");
        self.wait_for_records("node-1", 10);
        self.cluster.kubectl("uncordon node-2");
    }

    /// Makes `node-1` fail, and returns the function that brings it back.
    fn inject(&self, fault: Fault) -> Box<dyn FnOnce() + '_> {
        match fault {
            Fault::Freeze => {
                let agent = self.stop_process(|state| &state["nodes"][0]["pid"]);
                Box::new(|| drop(agent))
            }
            Fault::Partition => {
                let bridge = self.netns.replace("-n1", "-fab");
                let set_port = move |setting: &[&str]| {
                    let args = [&["-n", &bridge, "link", "set", "vn1"], setting].concat();
                    output_of("ip", &args);
                };
                set_port(&["nomaster"]);
                Box::new(move || set_port(&["master", "br0"]))
            }
            Fault::PowerCut => {
                // `kontiki up` must not restart containerd or the agent on half a node.
                let pause_supervisor = || self.stop_process(|state| &state["supervisor"]);
                let _supervisor = pause_supervisor();
                // The device fails first, because the kernel unmounts cleanly after the last process.
                self.node.set_frozen(true).unwrap();
                eventually("the node is frozen", || self.node.is_frozen().unwrap());
                let link = format!("{}/id-of-node-1.image", self.volume());
                output_of("/usr/bin/python3", &["-c", REVOKE_SCRIPT, &link]);
                self.node.power_off().unwrap();
                Box::new(move || {
                    let _supervisor = pause_supervisor();
                    self.node.power_on().unwrap();
                })
            }
        }
    }

    /// Returns the time from the fault to the first record that the new pod acknowledges.
    fn run_round(&self, round: usize, fault: Fault, while_failed: impl FnOnce()) -> Duration {
        let dead = self.store.path().join("dead-id-of-node-1");
        fs::write(&dead, "").unwrap();
        let failed_at = Instant::now();
        let recover = self.inject(fault);
        while_failed();
        self.wait_for_records("node-2", 1);
        let outage = failed_at.elapsed();
        self.wait_for_records("node-2", 10);

        // Stale writes do most harm after the new node's last write, which could repair them.
        let stops_first = round.is_multiple_of(2);
        if stops_first {
            self.stop_writer();
        }
        recover();
        self.wait_for_unmount("node-1");
        fs::remove_file(dead).unwrap();
        if !stops_first {
            self.stop_writer();
        }
        self.check_disk();
        self.start_writer_on_first_node();
        outage
    }

    fn check_disk(&self) {
        let journal = self.read("journal");
        assert!(!journal.contains("WRONG"), "{journal}");
        let acks = self.read("acks");
        assert_eq!(acks.lines().find(|line| line.contains("failed")), None);
        let mut writers = Vec::from_iter(acks.lines().filter_map(|line| line.split(' ').next()));
        writers.dedup();
        let distinct: HashSet<_> = writers.iter().collect();
        assert_eq!(distinct.len(), writers.len(), "overlap: {writers:?}");

        let image = self.volume_file("image");
        let [fsck, flag] = match self.fs_type.as_str() {
            "xfs" => ["xfs_repair", "-n"],
            _ => ["e2fsck", "-fn"],
        };
        let report = run(Command::new(fsck).arg(flag).arg(&image), TIMEOUT);
        let script = r#"mount -o ro,loop "$0" "$1" && cat "$1/records""#;
        let mut read = Command::new("unshare");
        read.args(["--mount", "sh", "-c", script]);
        let records = run(read.arg(image).arg(self.volume_file("data")), TIMEOUT);
        let stored: HashSet<_> = records.stdout.lines().collect();
        let lost = acks.lines().filter(|line| !stored.contains(line)).count();
        assert!(
            lost == 0 && report.success,
            "the disk is damaged: {lost} acknowledged records are lost. {}{report:?}",
            records.stderr
        );
    }
}

#[test]
fn stateful_pod_is_fenced_before_replacement_and_keeps_its_data() {
    if let Some(fixture) = Fixture::start("ext4") {
        fixture.start_writer_on_first_node();
        fixture.run_round(0, Fault::Freeze, || {
            until_ok("`kontiki why pending` explains the wait", || {
                let cluster = &fixture.cluster.0;
                let why = cluster.kontiki_as_admin(&["why", "pending", "db-0"]);
                let is_explained = why.stdout.contains("The node stops the pod 10 s after");
                is_explained.then_some(()).ok_or(why)
            });
        });
    }
}

/// The new pod arrives before the agent has unstaged the mount whose device has failed.
#[test]
#[ignore = "waits for a failover, and a unit test of the agent covers the same"]
fn pod_that_fits_only_on_its_fenced_node_gets_a_new_mount() {
    let Some(fixture) = Fixture::start("ext4") else {
        return;
    };
    for file in ["dead-id-of-node-1", "busy"] {
        fs::write(fixture.store.path().join(file), "").unwrap();
    }
    fixture.start_writer_on_first_node();
    fixture.cluster.kubectl("cordon node-2");
    let recover = fixture.inject(Fault::Partition);
    fixture.wait_for_detach();
    recover();
    eventually("the volume is attached again", || {
        !fixture.read(fixture.volume_file("attached")).is_empty()
    });
    fs::remove_file(fixture.store.path().join("busy")).unwrap();
    fixture.wait_for_records("node-1", 10);
    fixture.stop_writer();
    fixture.wait_for_unmount("node-1");
    fixture.check_disk();
}

#[test]
#[ignore = "tests the checks of the other tests"]
fn driver_that_only_claims_to_fence_damages_the_disk() {
    if let Some(fixture) = Fixture::start("ext4") {
        fs::write(fixture.store.path().join("no-fencing"), "").unwrap();
        fixture.start_writer_on_first_node();
        let round = std::panic::AssertUnwindSafe(|| fixture.run_round(0, Fault::Freeze, || ()));
        let panic = std::panic::catch_unwind(round).unwrap_err();
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.starts_with("the disk is damaged"), "{message}");
    }
}

/// Runs one cluster for each file system in `FAILOVER_CLUSTERS` at once, for `FAILOVER_ROUNDS` rounds
/// each.
#[test]
#[ignore = "takes a quarter of an hour"]
fn shared_disks_survive_many_node_failures() {
    kontiki_tests::take_turn();
    let rounds = std::env::var("FAILOVER_ROUNDS").map_or(20, |rounds| rounds.parse().unwrap());
    let fs_types = std::env::var("FAILOVER_CLUSTERS");
    let fs_types = fs_types
        .as_deref()
        .unwrap_or("ext4,ext4,ext4,ext4,ext4,xfs");
    let run_cluster = move |index: usize, fs_type| {
        let fixture = Fixture::start(fs_type)?;
        fixture.start_writer_on_first_node();
        let outages = (0..rounds).map(|round| {
            let fault = FAULTS[(index + round) % FAULTS.len()];
            let outage = fixture.run_round(round, fault, || ());
            println!("cluster {index}, {fs_type}, round {round}: {fault:?}, {outage:.1?}");
            (fault, outage)
        });
        let outages = Vec::from_iter(outages);
        let records = fixture.read("acks").lines().count();
        println!("cluster {index}: {records} records");
        Some(outages)
    };
    let outages: Vec<_> = std::thread::scope(|scope| {
        let spawn = |(index, fs_type)| scope.spawn(move || run_cluster(index, fs_type));
        let threads = Vec::from_iter(fs_types.split(',').enumerate().map(spawn));
        let results = threads.into_iter().filter_map(|t| t.join().unwrap());
        results.flatten().collect()
    });
    for fault in FAULTS {
        let of_fault = outages.iter().filter(|(other, _)| *other == fault);
        let mut times = Vec::from_iter(of_fault.map(|(_, outage)| outage));
        times.sort();
        if let Some(max) = times.last() {
            let count = times.len();
            let median = times[count / 2];
            println!("{fault:?}: {count} rounds, median {median:.1?}, maximum {max:.1?}");
        }
    }
}
