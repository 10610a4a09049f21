//! K36, one writer: a pod and its replacement on another node never write to a volume at the same
//! time, unless Kubernetes would have replaced the pod too.
//!
//! A pod writes while its containers run. If they stop during a fault of their node, the node may
//! still flush their writes until the fault ends, unless the volume's driver fences it.
//!
//! The check is stricter than Kubernetes in one case: deleting a Node does not release a pod that
//! has a failover lease.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::node_lifecycle::{NODES_PREFIX, has_failover_lease};
use super::object_history::ObjectHistory;
use super::{
    ContainerRun, PODS_PREFIX, array_at, container_runs, controller_of, disruption_reason, int_at,
    is_deleting, is_terminal, namespaced_name, object_changes, str_at, uid,
};
use crate::history::{History, Nanos};

const NAME: &str = "K36";

/// A pod that can write to a PVC.
struct Writer {
    pod: Arc<Value>,
    created: i64,
    /// The revision from which Kubernetes would run a replacement.
    released: i64,
}

/// Runs the check `K36`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let objects = ObjectHistory::new(history, "/registry/");
    let writers = writers(history);
    let runs = container_runs(history).into_iter();
    let runs = Vec::from_iter(runs.filter_map(|run| Some((writers.get(run.uid)?, run))));
    for (old, old_run) in &runs {
        if node_faults(history, old_run.node).any(|span| overlaps(old_run, span)) {
            tally.count("writers on faulty nodes");
        }
        let replacements = runs.iter().filter(|(new, run)| {
            run.node != old_run.node
                && (old.created + 1..old.released).contains(&new.created)
                && replaces(history, &new.pod, &old.pod)
        });
        for (new, new_run) in replacements {
            let is_common = |pvc: &&str| writable_pvcs(&new.pod).any(|other| other == *pvc);
            for pvc in writable_pvcs(&old.pod).filter(is_common) {
                let key = format!("{}/{pvc}", str_at(&old.pod, "/metadata/namespace"));
                let Some(may_flush) = may_flush(&objects, &key, new.created) else {
                    continue;
                };
                tally.count("volumes that moved");
                let until = last_write(history, old_run, may_flush);
                if overlaps(new_run, (old_run.from, until)) {
                    let detail = format!(
                        "PVC {key} has two writers: pod {} could write on {} until {}, and its \
                         replacement {} ran on {} from {}",
                        old_run.pod,
                        old_run.node,
                        format_time(until.min(history.end_time())),
                        new_run.pod,
                        new_run.node,
                        format_time(new_run.from)
                    );
                    let violation = Violation::new(NAME, detail);
                    tally.fail(violation.revision(new.created).at(new_run.from));
                }
            }
        }
    }
    tally.finish(NAME, &["writers on faulty nodes"])
}

fn overlaps(run: &ContainerRun<'_>, (from, until): (Nanos, Nanos)) -> bool {
    run.from < until && from < run.until
}

fn node_faults<'a>(history: &'a History, node: &'a str) -> impl Iterator<Item = (Nanos, Nanos)> {
    let faults = history.faults.iter();
    faults
        .filter(move |fault| fault.took_effect() && fault.nodes.iter().any(|name| name == node))
        .map(|fault| (fault.at, history.heal_time(fault)))
}

fn last_write(history: &History, run: &ContainerRun<'_>, may_flush: bool) -> Nanos {
    node_faults(history, run.node)
        .filter(|(from, _)| may_flush && !run.node_failed && *from <= run.until)
        .map(|(_, until)| until)
        .fold(run.until, Nanos::max)
}

fn writable_pvcs(pod: &Value) -> impl Iterator<Item = &str> {
    let volumes = array_at(pod, "/spec/volumes").iter();
    volumes
        .map(|volume| &volume["persistentVolumeClaim"])
        .filter(|source| source["readOnly"] != true)
        .filter_map(|source| source["claimName"].as_str())
}

/// Returns the pods with a writable PVC, by UID.
fn writers(history: &History) -> BTreeMap<String, Writer> {
    let nodes = ObjectHistory::new(history, NODES_PREFIX);
    let mut writers = BTreeMap::new();
    for change in object_changes(history, PODS_PREFIX) {
        let pod = change.after.as_ref().or(change.before.as_ref());
        let Some(pod) = pod.filter(|pod| writable_pvcs(pod).next().is_some()) else {
            continue;
        };
        let writer = writers.entry(uid(pod).to_owned()).or_insert(Writer {
            pod: Arc::clone(pod),
            created: change.revision,
            released: i64::MAX,
        });
        let is_released = if !has_failover_lease(pod) {
            change.after.is_none() || is_deleting(pod) || is_terminal(pod)
        } else if matches!(disruption_reason(pod), "FailedOver" | "DeletionByPodGC") {
            let is_own = |node: &&Value| node["metadata"]["name"] == pod["spec"]["nodeName"];
            let node = nodes.at(change.revision).filter(is_own);
            node.flat_map(|node| array_at(node, "/spec/taints"))
                .any(|taint| taint["key"] == "node.kubernetes.io/out-of-service")
        } else {
            // Its node has stopped it, or a person has forced its deletion.
            is_terminal(pod) || int_at(pod, "/metadata/deletionGracePeriodSeconds") == Some(0)
        };
        if is_released {
            writer.released = writer.released.min(change.revision);
        }
    }
    writers
}

/// Returns whether the pods' owner wants only one of them. Other pods share a volume on purpose.
fn replaces(history: &History, new: &Value, old: &Value) -> bool {
    let owner = controller_of(new).filter(|owner| Some(*owner) == controller_of(old));
    match owner {
        Some(("StatefulSet", _)) => namespaced_name(new) == namespaced_name(old),
        Some(("ReplicaSet", owner)) => {
            let versions = history.objects().iter().flatten();
            versions
                .filter(|set| uid(set) == owner)
                .all(|set| int_at(set, "/spec/replicas").unwrap_or(1) <= 1)
        }
        _ => false,
    }
}

/// Returns whether a node can still write to a PVC's volume after the volume has moved, or `None` if
/// no two nodes have access to it.
fn may_flush(objects: &ObjectHistory<'_>, pvc: &str, revision: i64) -> Option<bool> {
    let is_bound = |pv: &&Value| {
        let claim = |field| pv["spec"]["claimRef"][field].as_str();
        claim("namespace").zip(claim("name")) == pvc.split_once('/')
    };
    let pv = objects.at(revision).find(is_bound)?;
    if pv["spec"]["local"].is_object() || pv["spec"]["hostPath"].is_object() {
        return None;
    }
    let fences = |driver: &Value| {
        driver["metadata"]["name"] == pv["spec"]["csi"]["driver"]
            && driver["metadata"]["annotations"]["csi.kontiki.dev/detach-fences"] == "true"
            && driver["spec"]["attachRequired"] != false
    };
    let mut modes = array_at(pv, "/spec/accessModes").iter();
    let is_shared = modes.any(|mode| mode == "ReadWriteMany");
    Some(is_shared || !objects.at(revision).any(fences))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{
        disrupted, exit, node_cut, object, passed, pod, put, start, with_controller,
    };
    use super::*;
    use crate::history::Change;

    /// The pod `a` runs on a node that is cut off, and stops at `stops_at`. After `changes`, the pod
    /// `b` starts on another node at time 5.
    fn verdict(changes: Vec<Change>, stops_at: Nanos) -> Option<bool> {
        let pv = json!({ "claimRef": { "namespace": "d", "name": "v" }, "csi": { "driver": "x" } });
        let first = vec![
            put(1, "persistentvolumes", &object("v", pv)),
            put(2, "pods", &writer("a")),
        ];
        let mut node_records = vec![start(1, "n", "a"), start(5, "m", "b")];
        node_records.push(exit(stops_at, "n", "a"));
        passed(check(&History {
            changes: [first, changes, vec![put(9, "pods", &writer("b"))]].concat(),
            node_records,
            faults: vec![node_cut(0, "n")],
            ended_at: Some(100),
            ..History::default()
        }))
    }

    fn writer(name: &str) -> Value {
        let mut pod = with_controller(pod(name, "n"), "ReplicaSet");
        pod["spec"]["volumes"] = json!([{ "persistentVolumeClaim": { "claimName": "v" } }]);
        pod
    }

    fn leased(reason: &str) -> Change {
        let mut pod = disrupted(writer("a"), reason);
        pod["status"]["phase"] = json!("Failed");
        let lease = json!({ "type": "kontiki.dev/FailoverLease" });
        pod["status"]["conditions"] = json!([pod["status"]["conditions"][0], lease]);
        put(4, "pods", &pod)
    }

    #[test]
    fn second_writer_is_allowed_only_where_kubernetes_would_start_it() {
        assert_eq!(verdict(vec![], 9), Some(false));
        let evicted = disrupted(writer("a"), "DeletionByTaintManager");
        assert_eq!(verdict(vec![put(4, "pods", &evicted)], 9), Some(true));
        let two_replicas = put(3, "replicasets", &object("s", json!({ "replicas": 2 })));
        assert_eq!(verdict(vec![two_replicas], 9), Some(true));
    }

    #[test]
    fn leased_pod_moves_only_after_it_has_stopped_and_its_node_is_fenced() {
        let mut driver = object("x", json!({}));
        driver["metadata"]["annotations"] = json!({ "csi.kontiki.dev/detach-fences": "true" });
        let fenced = |reason| vec![put(3, "csidrivers", &driver), leased(reason)];
        assert_eq!(verdict(fenced("FailedOver"), 4), Some(true));
        assert_eq!(verdict(fenced("DeletionByPodGC"), 9), Some(false));
        assert_eq!(verdict(vec![leased("FailedOver")], 4), Some(false));

        let taints = json!({ "taints": [{ "key": "node.kubernetes.io/out-of-service" }] });
        let node = json!({ "metadata": { "name": "n" }, "spec": taints });
        let declared_off = vec![put(3, "minions", &node), leased("DeletionByPodGC")];
        assert_eq!(verdict(declared_off, 9), Some(true));
    }
}
