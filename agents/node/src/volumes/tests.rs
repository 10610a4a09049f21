//! Volumes of a pod on a real disk, with objects from a server in memory.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, Mono, Task, WallMs};
use kontiki_client::ApiConfig;
use kontiki_client::api::Client;
use kontiki_proto::env::SystemEnv;
use serde_json::{Value, json};

use super::{local, mounted, mounts, prepare, refresh, remove};
use crate::env::Situation;
use crate::mountinfo;
use crate::objects::Objects;
use crate::testing::FakeServer;

/// The system's, with clocks that can be put forward.
#[derive(Default)]
struct Late {
    system: SystemEnv,
    seconds: AtomicU64,
}

impl Env for Late {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.system.spawn(name, task)
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        self.system.sleep(d)
    }

    fn now_mono(&self) -> Mono {
        self.system.now_mono().plus(Duration::from_secs(self.seconds.load(Ordering::Relaxed)))
    }

    fn now_wall(&self) -> WallMs {
        WallMs(1_000 * i64::try_from(self.seconds.load(Ordering::Relaxed)).unwrap())
    }

    fn random_u64(&self) -> u64 {
        self.system.random_u64()
    }
}

struct Rig {
    server: FakeServer,
    env: Arc<Late>,
    objects: Objects,
    pod: Pod,
    dir: tempfile::TempDir,
}

impl Rig {
    async fn new(volumes: Value) -> Self {
        let server = FakeServer::new("");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let env = Arc::new(Late::default());
        let (ca_pem, cert_pem, key_pem) = Default::default();
        let api = ApiConfig { endpoints: vec![url], ca_pem, cert_pem, key_pem, transport: None };
        let objects = Objects::new(Client::new(&api, env.clone()).unwrap(), env.clone());
        let mounts: Vec<Value> = (volumes.as_array().unwrap().iter())
            .map(|v| json!({"name": v["name"], "mountPath": format!("/{}", v["name"].as_str().unwrap())}))
            .collect();
        let pod = json!({
            "metadata": {"name": "p", "namespace": "d", "uid": "u", "labels": {"a": "b"}},
            "spec": {"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]},
        });
        Self { server, env, objects, pod: serde_json::from_value(pod).unwrap(), dir: tempfile::tempdir().unwrap() }
    }

    fn object(&self, key: &str, object: Value) {
        self.server.state().objects.insert(key.to_owned(), object);
    }

    async fn prepare(&self) {
        prepare(&self.pod, self.dir.path(), &Situation::default(), &self.objects).await.unwrap();
    }

    async fn refresh_after(&self, seconds: u64) {
        self.env.seconds.fetch_add(seconds, Ordering::Relaxed);
        refresh(&self.pod, self.dir.path(), &Situation::default(), &self.objects).await.unwrap();
    }

    fn volume(&self, name: &str) -> PathBuf {
        self.dir.path().join("pods/u/volumes/kubernetes.io~files").join(name)
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.volume(path)).unwrap()
    }

    async fn remove(&self) {
        remove(self.dir.path(), "u").await.unwrap();
    }
}

fn secret(value: &str) -> Value {
    use base64::Engine as _;
    json!({"data": {"key": base64::engine::general_purpose::STANDARD.encode(value)}})
}

#[tokio::test]
async fn changes_reach_a_pod_that_runs() {
    let rig = Rig::new(json!([
        {"name": "s", "secret": {"secretName": "s"}},
        {"name": "c", "configMap": {"name": "c"}},
        {"name": "fixed", "configMap": {"name": "fixed"}},
    ]))
    .await;
    rig.object("secrets/d/s", secret("1"));
    rig.object("configmaps/d/c", json!({"data": {"key": "1"}}));
    rig.object("configmaps/d/fixed", json!({"data": {"key": "1"}, "immutable": true}));
    rig.prepare().await;
    rig.object("secrets/d/s", secret("2"));
    rig.object("configmaps/d/c", json!({"data": {"key": "2"}}));
    rig.object("configmaps/d/fixed", json!({"data": {"key": "2"}, "immutable": true}));
    rig.refresh_after(60).await;
    assert_eq!([rig.read("s/key"), rig.read("c/key"), rig.read("fixed/key")], ["2", "2", "1"], "what cannot change is not asked for again");
    rig.remove().await;
    rig.refresh_after(60).await;
    assert!(!rig.dir.path().join("pods/u").exists(), "what is gone does not come back");
    rig.prepare().await;
    assert_eq!(rig.read("fixed/key"), "2", "a new pod gets what is there now");
    rig.remove().await;
}

#[tokio::test]
async fn secrets_are_on_no_disk() {
    if !nix::unistd::geteuid().is_root() {
        kontiki_skip::skip("only root can mount memory");
        return;
    }
    let rig = Rig::new(json!([
        {"name": "s", "secret": {"secretName": "s"}},
        {"name": "p", "projected": {"sources": [{"secret": {"name": "s"}}, {}]}},
        {"name": "d", "downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}},
        {"name": "c", "configMap": {"name": "c"}},
        {"name": "e", "emptyDir": {"medium": "Memory"}},
    ]))
    .await;
    rig.object("secrets/d/s", secret("1"));
    rig.object("configmaps/d/c", json!({"data": {"key": "1"}}));
    let in_memory = || {
        let mounts = mountinfo::read().unwrap();
        let ours = mounts.iter().filter(|m| m.kind == "tmpfs" && m.point.starts_with(rig.dir.path().canonicalize().unwrap()));
        let mut names: Vec<String> = ours.map(|m| m.point.file_name().unwrap().to_string_lossy().into_owned()).collect();
        names.sort();
        names.concat()
    };
    for _ in 0..2 {
        // The second time as an agent that was started again.
        rig.prepare().await;
        assert_eq!(in_memory(), "deps");
        assert_eq!((rig.read("p/key"), rig.read("d/labels")), ("1".into(), "a=\"b\"".into()));
    }
    assert_eq!(std::fs::metadata(rig.volume("s")).unwrap().mode() & 0o7777, 0o755);
    rig.remove().await;
    assert_eq!(in_memory(), "");
}

#[tokio::test]
async fn a_token_stays_until_it_is_due() {
    let token = json!({"serviceAccountToken": {"path": "token", "expirationSeconds": 1_000}});
    let rig = Rig::new(json!([{"name": "t", "projected": {"sources": [token]}}])).await;
    rig.prepare().await;
    let first = rig.read("t/token");
    rig.refresh_after(799).await;
    assert_eq!(rig.read("t/token"), first);
    rig.refresh_after(1).await;
    assert_ne!(rig.read("t/token"), first);
    rig.remove().await;
}

#[tokio::test]
async fn a_container_sees_volumes_and_parts_of_them() {
    let mut rig = Rig::new(json!([{"name": "c", "configMap": {"name": "c"}}, {"name": "e", "emptyDir": {}}])).await;
    rig.object("configmaps/d/c", json!({"data": {"key": "1"}}));
    rig.prepare().await;
    let container = &mut rig.pod.spec.as_mut().unwrap().containers[0];
    let all = container.volume_mounts.as_mut().unwrap();
    (all[0].sub_path, all[1].sub_path) = (Some("key".into()), Some("./data".into()));
    let container = container.clone();
    let made = mounts(&rig.pod, &container, rig.dir.path(), &Default::default()).await.unwrap();
    assert_eq!(std::fs::read_to_string(&made[0].host_path).unwrap(), "1");
    assert_eq!(made.iter().map(|m| (m.container_path.as_str(), m.readonly)).collect::<Vec<_>>(), [("/c", true), ("/e", false)]);
    std::fs::write(PathBuf::from(&made[1].host_path).join("file"), "2").unwrap();
    mounted(&rig.pod, "c", rig.dir.path()).await;
    assert!(!PathBuf::from(&made[1].host_path).exists());
    let kept = rig.dir.path().join("pods/u/volumes/kubernetes.io~empty-dir/e/data/file");
    assert_eq!(std::fs::read_to_string(kept).unwrap(), "2");
    rig.remove().await;
}

impl Rig {
    /// A claim `c` and its volume `pvc-1`, which is made by `by`.
    fn bound(&mut self, by: &str, source: Value) {
        self.pod.spec.as_mut().unwrap().node_name = Some("n1".into());
        self.object("nodes//n1", json!({"metadata": {"name": "n1", "labels": {"host": "n1"}}}));
        let about = json!({"name": "c", "namespace": "d", "uid": "cu", "annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        self.object("persistentvolumeclaims/d/c", json!({"metadata": about, "spec": {"volumeName": "pvc-1"}}));
        let about = json!({"name": "pvc-1", "uid": "vu", "finalizers": ["a"], "annotations": {"pv.kubernetes.io/provisioned-by": by}});
        let mut spec = json!({"claimRef": {"namespace": "d", "name": "c", "uid": "cu"}, "persistentVolumeReclaimPolicy": "Delete"});
        spec.as_object_mut().unwrap().extend(source.as_object().unwrap().clone());
        self.object("persistentvolumes//pvc-1", json!({"metadata": about, "spec": spec}));
    }

    fn behind(&self) -> k8s_openapi::api::core::v1::PersistentVolume {
        serde_json::from_value(self.server.state().objects["persistentvolumes//pvc-1"].clone()).unwrap()
    }

    async fn try_prepare(&self) -> Result<(), String> {
        // What was asked for before is old by now.
        self.env.seconds.fetch_add(60, Ordering::Relaxed);
        prepare(&self.pod, self.dir.path(), &Situation::default(), &self.objects).await.map_err(|e| e.to_string())
    }

    async fn seen(&self) -> Vec<(String, bool)> {
        let container = self.pod.spec.as_ref().unwrap().containers[0].clone();
        let made = mounts(&self.pod, &container, self.dir.path(), &Default::default()).await.unwrap();
        made.into_iter().map(|m| (m.host_path, m.readonly)).collect()
    }
}

#[tokio::test]
async fn a_volume_of_the_local_driver_is_a_directory_of_the_agent() {
    let mut rig = Rig::new(json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}])).await;
    // Whatever path somebody has written there.
    rig.bound("kontiki.dev/local", json!({"local": {"path": "/etc"}}));
    rig.try_prepare().await.unwrap();
    let dir = rig.dir.path().join("volumes/pvc-1");
    assert_eq!(rig.seen().await, [(dir.to_string_lossy().into_owned(), false)]);
    assert_eq!(std::fs::metadata(&dir).unwrap().mode() & 0o7777, 0o777);
    assert_eq!(rig.behind().metadata.finalizers.unwrap(), ["a", "kontiki.dev/local-data"]);
    std::fs::write(dir.join("file"), "1").unwrap();
    let clear = async || local::clear(&rig.behind(), rig.dir.path(), rig.objects.client()).await.unwrap();
    assert!(!clear().await && dir.exists(), "the pod has it still");
    rig.remove().await;
    assert!(dir.join("file").exists(), "a pod does not take its claims' data with it");
    rig.try_prepare().await.unwrap();
    assert!(dir.join("file").exists());
    rig.remove().await;
    assert!(clear().await && !dir.exists());
    assert_eq!(rig.behind().metadata.finalizers.unwrap(), ["a"]);
}

#[tokio::test]
async fn data_that_is_gone_is_not_taken_for_an_empty_volume() {
    let mut rig = Rig::new(json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}])).await;
    rig.bound("kontiki.dev/local", json!({"local": {"path": "/data/pvc-1"}}));
    rig.try_prepare().await.unwrap();
    rig.remove().await;
    std::fs::remove_dir(rig.dir.path().join("volumes/pvc-1")).unwrap();
    let why = rig.try_prepare().await.unwrap_err();
    assert!(why.contains("the data of the volume is gone") && why.contains("delete the claim"), "{why}");
}

#[tokio::test]
async fn volumes_made_by_hand_are_used_as_they_are() {
    let mut rig = Rig::new(json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}}])).await;
    let place = rig.dir.path().join("by hand");
    let path = place.to_string_lossy().into_owned();
    let elsewhere =
        json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [{"key": "host", "operator": "In", "values": ["n2"]}]}]}});
    let table = [
        (json!({"local": {"path": path}}), Err("does not exist")),
        (json!({"nfs": {"server": "s", "path": "/"}}), Err("not supported by this node agent")),
        (json!({"hostPath": {"path": path}, "nodeAffinity": elsewhere}), Err("is on another node")),
        (json!({"hostPath": {"path": path, "type": "DirectoryOrCreate"}}), Ok(())),
        (json!({"local": {"path": path}}), Ok(())),
    ];
    for (source, want) in table {
        rig.bound("", source.clone());
        match (rig.try_prepare().await, want) {
            (Ok(()), Ok(())) => assert_eq!(rig.seen().await, [(path.clone(), true)]),
            (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
            (got, _) => panic!("{source}: {got:?}"),
        }
        rig.remove().await;
    }
    assert!(place.exists());
}

#[tokio::test]
async fn failing_volume_does_not_freeze_the_others() {
    let rig = Rig::new(json!([
        {"name": "a", "configMap": {"name": "deleted"}},
        {"name": "b", "secret": {"secretName": "deleted"}},
        {"name": "c", "configMap": {"name": "c"}},
    ]))
    .await;
    rig.object("configmaps/d/deleted", json!({"data": {"key": "1"}}));
    rig.object("secrets/d/deleted", secret("1"));
    rig.object("configmaps/d/c", json!({"data": {"key": "1"}}));
    rig.prepare().await;
    rig.server.state().objects.retain(|key, _| !key.ends_with("deleted"));
    rig.object("configmaps/d/c", json!({"data": {"key": "2"}}));
    rig.env.seconds.fetch_add(60, Ordering::Relaxed);
    let why = refresh(&rig.pod, rig.dir.path(), &Situation::default(), &rig.objects).await.unwrap_err().to_string();
    let refreshed = [rig.read("a/key"), rig.read("c/key")];
    // A restarted agent prepares the volumes of a running pod again.
    rig.object("configmaps/d/c", json!({"data": {"key": "3"}}));
    let prepared = (rig.try_prepare().await.is_err(), rig.read("c/key"));
    rig.remove().await;
    assert!(why.contains("volume \"a\"") && why.contains("volume \"b\""), "{why}");
    assert_eq!(refreshed, ["1", "2"]);
    assert_eq!(prepared, (true, "3".to_owned()));
}

#[tokio::test]
async fn selinux_relabels_only_volumes_that_belong_to_the_pod() {
    let outside = tempfile::tempdir().unwrap();
    let path = outside.path().to_str().unwrap();
    let claim = |read_only: bool| json!({"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": read_only}});
    let table = [
        (json!({"name": "v", "emptyDir": {}}), "", json!({}), true),
        (json!({"name": "v", "image": {"reference": "x:1"}}), "", json!({}), false),
        (json!({"name": "v", "hostPath": {"path": path}}), "", json!({}), false),
        (claim(false), "", json!({"local": {"path": path}}), true),
        (claim(false), "", json!({"hostPath": {"path": path}}), false),
        (claim(true), "kontiki.dev/local", json!({"local": {"path": path}}), false),
    ];
    for (volume, provisioner, source, relabel) in table {
        let mut rig = Rig::new(json!([volume])).await;
        rig.bound(provisioner, source.clone());
        rig.prepare().await;
        let container = &rig.pod.spec.as_ref().unwrap().containers[0];
        let made = mounts(&rig.pod, container, rig.dir.path(), &Default::default()).await.unwrap();
        assert_eq!(made[0].selinux_relabel, relabel, "{volume} {source}");
        let is_expandable = provisioner.is_empty() && source.get("local").is_some();
        assert_eq!(super::resize::claims(rig.dir.path()).await.len(), usize::from(is_expandable), "{volume} {source}");
    }
}

#[tokio::test]
async fn file_key_ref_reads_only_regular_files_inside_the_volume() {
    let rig = Rig::new(json!([{"name": "e", "emptyDir": {}}])).await;
    rig.prepare().await;
    let volume = rig.dir.path().join("pods/u/volumes/kubernetes.io~empty-dir/e");
    std::fs::write(volume.join("vars"), "K='value'\n").unwrap();
    std::fs::write(volume.join("large"), "\n".repeat(2 << 20)).unwrap();
    std::fs::write(rig.dir.path().join("outside"), "K='outside'\n").unwrap();
    std::os::unix::fs::symlink(rig.dir.path().join("outside"), volume.join("link")).unwrap();
    nix::unistd::mkfifo(&volume.join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let table = [
        ("vars", "K", false, Ok(Some("value"))),
        ("vars", "OTHER", true, Ok(None)),
        ("missing", "K", true, Ok(None)),
        ("vars", "OTHER", false, Err("not found")),
        ("missing", "K", false, Err("cannot read")),
        ("link", "K", true, Err("leads out of the volume")),
        ("fifo", "K", true, Err("not a regular file")),
        ("large", "K", true, Err("larger than")),
    ];
    for (path, key, optional, expected) in table {
        let selector = json!({"volumeName": "e", "path": path, "key": key, "optional": optional});
        let container =
            serde_json::from_value(json!({"name": "c", "env": [{"name": "V", "valueFrom": {"fileKeyRef": selector}}]})).unwrap();
        match (crate::env::variables(&rig.pod, &container, &Situation::default(), &rig.objects, rig.dir.path()).await, expected) {
            (Ok(all), Ok(value)) => assert_eq!(all.first().map(|(_, value)| value.as_str()), value, "{path} {key}"),
            (Err(why), Err(part)) => assert!(why.0.contains(part), "{path}: {why}"),
            (found, _) => panic!("{path} {key}: {found:?}"),
        }
    }
}
