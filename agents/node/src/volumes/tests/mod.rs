//! Tests of pod volumes on a real file system, with objects from an in-memory server.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_client::ApiConfig;
use kontiki_client::api::Client;
use kontiki_proto::env::SystemEnv;
use serde_json::{Value, json};

use super::{
    PodCertificates, build_mounts, local, prepare, refresh, release_sub_path_mounts, remove,
};
use crate::api::object_cache::ObjectCache;
use crate::host::mountinfo;
use crate::host::paths::RootDir;
use crate::pod_spec::downward_api::DownwardApiContext;
use crate::testing::FakeServer;

mod certificates;
mod local_pvs;
mod mount_points;

/// The system environment, with clocks that a test can advance.
#[derive(Default)]
struct SkewedEnv {
    system: SystemEnv,
    seconds: AtomicU64,
}

impl Env for SkewedEnv {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.system.spawn(name, task)
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        self.system.sleep(d)
    }

    fn now_mono(&self) -> MonoTime {
        self.system
            .now_mono()
            .plus(Duration::from_secs(self.seconds.load(Ordering::Relaxed)))
    }

    fn now_wall(&self) -> WallMs {
        WallMs(1_000 * i64::try_from(self.seconds.load(Ordering::Relaxed)).unwrap())
    }

    fn random_u64(&self) -> u64 {
        self.system.random_u64()
    }
}

struct Fixture {
    server: FakeServer,
    env: Arc<SkewedEnv>,
    objects: ObjectCache,
    certificates: PodCertificates,
    pod: Pod,
    dir: tempfile::TempDir,
    kubelet_dir: Option<PathBuf>,
}

impl Fixture {
    async fn new(volumes: Value) -> Self {
        let server = FakeServer::new("");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let env = Arc::new(SkewedEnv::default());
        let (ca_pem, cert_pem, key_pem) = Default::default();
        let api = ApiConfig {
            endpoints: vec![url],
            ca_pem,
            cert_pem,
            key_pem,
            transport: None,
        };
        let objects = ObjectCache::new(Client::new(&api, env.clone()).unwrap(), env.clone());
        let mounts: Vec<Value> = (volumes.as_array().unwrap().iter())
            .map(|v| {
                json!({
                    "name": v["name"],
                    "mountPath": format!("/{}", v["name"].as_str().unwrap()),
                })
            })
            .collect();
        let pod = json!({
            "metadata": {"name": "p", "namespace": "d", "uid": "u", "labels": {"a": "b"}},
            "spec": {"volumes": volumes, "containers": [{"name": "c", "volumeMounts": mounts}]},
        });
        Self {
            server,
            env,
            objects,
            certificates: PodCertificates::default(),
            pod: serde_json::from_value(pod).unwrap(),
            dir: tempfile::tempdir().unwrap(),
            kubelet_dir: None,
        }
    }

    fn root_dir(&self) -> RootDir {
        RootDir::new(self.kubelet_dir.as_deref(), self.dir.path())
    }

    fn put_object(&self, key: &str, object: Value) {
        self.server.state().objects.insert(key.to_owned(), object);
    }

    async fn prepare(&self) {
        prepare(
            &self.pod,
            &self.root_dir(),
            &DownwardApiContext::default(),
            &self.objects,
            &self.certificates,
        )
        .await
        .unwrap();
    }

    async fn refresh_after(&self, seconds: u64) {
        self.env.seconds.fetch_add(seconds, Ordering::Relaxed);
        refresh(
            &self.pod,
            &self.root_dir(),
            &DownwardApiContext::default(),
            &self.objects,
            &self.certificates,
        )
        .await
        .unwrap();
    }

    fn volume(&self, name: &str) -> PathBuf {
        self.dir
            .path()
            .join("pods/u/volumes/kubernetes.io~files")
            .join(name)
    }

    fn read(&self, path: &str) -> String {
        std::fs::read_to_string(self.volume(path)).unwrap()
    }

    async fn remove(&self) {
        remove(&self.root_dir(), "u").await.unwrap();
    }
}

fn secret(value: &str) -> Value {
    use base64::Engine as _;
    json!({"data": {"key": base64::engine::general_purpose::STANDARD.encode(value)}})
}

#[tokio::test]
async fn refresh_propagates_changes_to_a_running_pod() {
    let fixture = Fixture::new(json!([
        {"name": "s", "secret": {"secretName": "s"}},
        {"name": "c", "configMap": {"name": "c"}},
        {"name": "fixed", "configMap": {"name": "fixed"}},
    ]))
    .await;
    fixture.put_object("secrets/d/s", secret("1"));
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "1"}}));
    fixture.put_object(
        "configmaps/d/fixed",
        json!({"data": {"key": "1"}, "immutable": true}),
    );
    fixture.prepare().await;
    fixture.put_object("secrets/d/s", secret("2"));
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "2"}}));
    fixture.put_object(
        "configmaps/d/fixed",
        json!({"data": {"key": "2"}, "immutable": true}),
    );
    fixture.refresh_after(60).await;
    assert_eq!(
        [
            fixture.read("s/key"),
            fixture.read("c/key"),
            fixture.read("fixed/key")
        ],
        ["2", "2", "1"],
        "immutable objects are not fetched again"
    );
    fixture.remove().await;
    fixture.refresh_after(60).await;
    assert!(
        !fixture.dir.path().join("pods/u").exists(),
        "a refresh does not recreate removed volumes"
    );
    fixture.prepare().await;
    assert_eq!(
        fixture.read("fixed/key"),
        "2",
        "a new pod gets the current contents"
    );
    fixture.remove().await;
}

#[tokio::test]
async fn secret_volumes_are_mounted_as_tmpfs() {
    if !nix::unistd::geteuid().is_root() {
        kontiki_skip::skip("only root can mount a tmpfs");
        return;
    }
    let fixture = Fixture::new(json!([
        { "name": "s", "secret": { "secretName": "s" } },
        { "name": "p", "projected": { "sources": [{ "secret": { "name": "s" } }, {}] } },
        {
            "name": "d",
            "downwardAPI": {
                "items": [{ "path": "labels", "fieldRef": { "fieldPath": "metadata.labels" } }],
            },
        },
        { "name": "c", "configMap": { "name": "c" } },
        { "name": "e", "emptyDir": { "medium": "Memory" } },
    ]))
    .await;
    fixture.put_object("secrets/d/s", secret("1"));
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "1"}}));
    let in_memory = || {
        let mounts = mountinfo::read().unwrap();
        let test_mounts = mounts.iter().filter(|m| {
            m.fs_type == "tmpfs"
                && m.mount_point
                    .starts_with(fixture.dir.path().canonicalize().unwrap())
        });
        let mut names: Vec<String> = test_mounts
            .map(|m| {
                m.mount_point
                    .file_name()
                    .unwrap()
                    .to_string_lossy()
                    .into_owned()
            })
            .collect();
        names.sort();
        names.concat()
    };
    for _ in 0..2 {
        // The second iteration simulates a restarted agent.
        fixture.prepare().await;
        assert_eq!(in_memory(), "deps");
        assert_eq!(
            (fixture.read("p/key"), fixture.read("d/labels")),
            ("1".into(), "a=\"b\"".into())
        );
    }
    assert_eq!(
        std::fs::metadata(fixture.volume("s")).unwrap().mode() & 0o7777,
        0o755
    );
    fixture.remove().await;
    assert_eq!(in_memory(), "");
}

#[tokio::test]
async fn token_is_kept_until_renewal_is_due() {
    let token = json!({"serviceAccountToken": {"path": "token", "expirationSeconds": 1_000}});
    let fixture = Fixture::new(json!([{"name": "t", "projected": {"sources": [token]}}])).await;
    fixture.prepare().await;
    let first = fixture.read("t/token");
    fixture.refresh_after(799).await;
    assert_eq!(fixture.read("t/token"), first);
    fixture.refresh_after(1).await;
    assert_ne!(fixture.read("t/token"), first);
    fixture.remove().await;
}

#[tokio::test]
async fn container_mounts_support_sub_paths() {
    let mut fixture = Fixture::new(
        json!([{"name": "c", "configMap": {"name": "c"}}, {"name": "e", "emptyDir": {}}]),
    )
    .await;
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "1"}}));
    fixture.prepare().await;
    let container = &mut fixture.pod.spec.as_mut().unwrap().containers[0];
    let volume_mounts = container.volume_mounts.as_mut().unwrap();
    (volume_mounts[0].sub_path, volume_mounts[1].sub_path) =
        (Some("key".into()), Some("./data".into()));
    let container = container.clone();
    let cri_mounts = build_mounts(
        &fixture.pod,
        &container,
        &fixture.root_dir(),
        &Default::default(),
    )
    .await
    .unwrap();
    assert_eq!(
        std::fs::read_to_string(&cri_mounts[0].host_path).unwrap(),
        "1"
    );
    assert_eq!(
        cri_mounts
            .iter()
            .map(|m| (m.container_path.as_str(), m.readonly))
            .collect::<Vec<_>>(),
        [("/c", true), ("/e", false)]
    );
    std::fs::write(PathBuf::from(&cri_mounts[1].host_path).join("file"), "2").unwrap();
    release_sub_path_mounts(&fixture.pod, "c", &fixture.root_dir()).await;
    // An unprivileged agent mounts nothing, and passes the directory itself.
    if kontiki_skip::have_root() {
        assert!(!PathBuf::from(&cri_mounts[1].host_path).exists());
    }
    let kept = fixture
        .dir
        .path()
        .join("pods/u/volumes/kubernetes.io~empty-dir/e/data/file");
    assert_eq!(std::fs::read_to_string(kept).unwrap(), "2");
    fixture.remove().await;
}

impl Fixture {
    /// Creates the PVC `c` and its bound PV `pvc-1`, which `provisioner` provisioned.
    fn bind_pvc(&mut self, provisioner: &str, source: Value) {
        self.pod.spec.as_mut().unwrap().node_name = Some("n1".into());
        self.put_object(
            "nodes//n1",
            json!({"metadata": {"name": "n1", "labels": {"host": "n1"}}}),
        );
        let metadata = json!({
            "name": "c",
            "namespace": "d",
            "uid": "cu",
            "annotations": { "pv.kubernetes.io/bind-completed": "yes" },
        });
        self.put_object(
            "persistentvolumeclaims/d/c",
            json!({"metadata": metadata, "spec": {"volumeName": "pvc-1"}}),
        );
        let metadata = json!({
            "name": "pvc-1",
            "uid": "vu",
            "finalizers": ["a"],
            "annotations": { "pv.kubernetes.io/provisioned-by": provisioner },
        });
        let mut spec = json!({
            "claimRef": { "namespace": "d", "name": "c", "uid": "cu" },
            "persistentVolumeReclaimPolicy": "Delete",
        });
        spec.as_object_mut()
            .unwrap()
            .extend(source.as_object().unwrap().clone());
        self.put_object(
            "persistentvolumes//pvc-1",
            json!({"metadata": metadata, "spec": spec}),
        );
    }

    fn stored_pv(&self) -> k8s_openapi::api::core::v1::PersistentVolume {
        serde_json::from_value(self.server.state().objects["persistentvolumes//pvc-1"].clone())
            .unwrap()
    }

    async fn try_prepare(&self) -> Result<(), String> {
        // Advance the clock so that cached objects expire.
        self.env.seconds.fetch_add(60, Ordering::Relaxed);
        prepare(
            &self.pod,
            &self.root_dir(),
            &DownwardApiContext::default(),
            &self.objects,
            &self.certificates,
        )
        .await
        .map_err(|e| e.to_string())
    }

    async fn container_mounts(&self) -> Vec<(String, bool)> {
        let container = self.pod.spec.as_ref().unwrap().containers[0].clone();
        let cri_mounts = build_mounts(&self.pod, &container, &self.root_dir(), &Default::default())
            .await
            .unwrap();
        cri_mounts
            .into_iter()
            .map(|m| (m.host_path, m.readonly))
            .collect()
    }
}

#[tokio::test]
async fn local_provisioner_volume_is_created_in_the_data_dir_and_reclaimed() {
    let mut fixture =
        Fixture::new(json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}])).await;
    // The path in the PV is ignored.
    fixture.bind_pvc("kontiki.dev/local", json!({"local": {"path": "/etc"}}));
    fixture.try_prepare().await.unwrap();
    let dir = fixture.dir.path().join("volumes/pvc-1");
    assert_eq!(
        fixture.container_mounts().await,
        [(dir.to_string_lossy().into_owned(), false)]
    );
    assert_eq!(std::fs::metadata(&dir).unwrap().mode() & 0o7777, 0o777);
    assert_eq!(
        fixture.stored_pv().metadata.finalizers.unwrap(),
        ["a", "kontiki.dev/local-data"]
    );
    std::fs::write(dir.join("file"), "1").unwrap();
    let reclaim = async || {
        local::reclaim_pv(
            &fixture.stored_pv(),
            &fixture.root_dir(),
            fixture.objects.client(),
            None,
        )
        .await
        .unwrap()
    };
    assert!(
        !reclaim().await && dir.exists(),
        "the pod still uses the volume"
    );
    fixture.remove().await;
    assert!(
        dir.join("file").exists(),
        "removing a pod keeps the data of its PVCs"
    );
    fixture.try_prepare().await.unwrap();
    assert!(dir.join("file").exists());
    fixture.remove().await;
    assert!(reclaim().await && !dir.exists());
    assert_eq!(fixture.stored_pv().metadata.finalizers.unwrap(), ["a"]);
}

#[tokio::test]
async fn missing_local_data_fails_instead_of_creating_an_empty_volume() {
    let mut fixture =
        Fixture::new(json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}])).await;
    fixture.bind_pvc(
        "kontiki.dev/local",
        json!({"local": {"path": "/data/pvc-1"}}),
    );
    fixture.try_prepare().await.unwrap();
    fixture.remove().await;
    std::fs::remove_dir(fixture.dir.path().join("volumes/pvc-1")).unwrap();
    let error = fixture.try_prepare().await.unwrap_err();
    assert!(
        error.contains("the volume's data is missing") && error.contains("delete the PVC"),
        "{error}"
    );
}

#[tokio::test]
async fn static_pvs_are_checked_and_used_in_place() {
    let mut fixture = Fixture::new(
        json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": true}}]),
    )
    .await;
    let static_dir = fixture.dir.path().join("by hand");
    let path = static_dir.to_string_lossy().into_owned();
    let other_node_affinity = json!({
        "required": {
            "nodeSelectorTerms": [{
                "matchExpressions": [{ "key": "host", "operator": "In", "values": ["n2"] }],
            }],
        },
    });
    let table = [
        (json!({"local": {"path": path}}), Err("does not exist")),
        (
            json!({"nfs": {"server": "s", "path": "/"}}),
            Err("not supported by this node agent"),
        ),
        (
            json!({"hostPath": {"path": path}, "nodeAffinity": other_node_affinity}),
            Err("does not match this node"),
        ),
        (
            json!({"hostPath": {"path": path, "type": "DirectoryOrCreate"}}),
            Ok(()),
        ),
        (json!({"local": {"path": path}}), Ok(())),
    ];
    for (source, expected) in table {
        fixture.bind_pvc("", source.clone());
        match (fixture.try_prepare().await, expected) {
            (Ok(()), Ok(())) => {
                assert_eq!(fixture.container_mounts().await, [(path.clone(), true)])
            }
            (Err(error), Err(fragment)) => assert!(error.contains(fragment), "{error}"),
            (result, _) => panic!("{source}: {result:?}"),
        }
        fixture.remove().await;
    }
    assert!(static_dir.exists());
}

#[tokio::test]
async fn failing_volume_does_not_freeze_the_others() {
    let fixture = Fixture::new(json!([
        {"name": "a", "configMap": {"name": "deleted"}},
        {"name": "b", "secret": {"secretName": "deleted"}},
        {"name": "c", "configMap": {"name": "c"}},
    ]))
    .await;
    fixture.put_object("configmaps/d/deleted", json!({"data": {"key": "1"}}));
    fixture.put_object("secrets/d/deleted", secret("1"));
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "1"}}));
    fixture.prepare().await;
    fixture
        .server
        .state()
        .objects
        .retain(|key, _| !key.ends_with("deleted"));
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "2"}}));
    fixture.env.seconds.fetch_add(60, Ordering::Relaxed);
    let error = refresh(
        &fixture.pod,
        &fixture.root_dir(),
        &DownwardApiContext::default(),
        &fixture.objects,
        &fixture.certificates,
    )
    .await
    .unwrap_err()
    .to_string();
    let refreshed = [fixture.read("a/key"), fixture.read("c/key")];
    // A restarted agent prepares the volumes of a running pod again.
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "3"}}));
    let prepared = (fixture.try_prepare().await.is_err(), fixture.read("c/key"));
    fixture.remove().await;
    assert!(
        error.contains("volume \"a\"") && error.contains("volume \"b\""),
        "{error}"
    );
    assert_eq!(refreshed, ["1", "2"]);
    assert_eq!(prepared, (true, "3".to_owned()));
}

#[tokio::test]
async fn selinux_relabels_only_volumes_that_belong_to_the_pod() {
    let outside = tempfile::tempdir().unwrap();
    let path = outside.path().to_str().unwrap();
    let claim = |read_only: bool| {
        json!({
            "name": "v",
            "persistentVolumeClaim": { "claimName": "c", "readOnly": read_only },
        })
    };
    let table = [
        (json!({"name": "v", "emptyDir": {}}), "", json!({}), true),
        (
            json!({"name": "v", "image": {"reference": "x:1"}}),
            "",
            json!({}),
            false,
        ),
        (
            json!({"name": "v", "hostPath": {"path": path}}),
            "",
            json!({}),
            false,
        ),
        (claim(false), "", json!({"local": {"path": path}}), true),
        (claim(false), "", json!({"hostPath": {"path": path}}), false),
        (
            claim(true),
            "kontiki.dev/local",
            json!({"local": {"path": path}}),
            false,
        ),
    ];
    for (volume, provisioner, source, relabel) in table {
        let mut fixture = Fixture::new(json!([volume])).await;
        fixture.bind_pvc(provisioner, source.clone());
        fixture.prepare().await;
        let container = &fixture.pod.spec.as_ref().unwrap().containers[0];
        let cri_mounts = build_mounts(
            &fixture.pod,
            container,
            &fixture.root_dir(),
            &Default::default(),
        )
        .await
        .unwrap();
        assert_eq!(cri_mounts[0].selinux_relabel, relabel, "{volume} {source}");
        let is_expandable = provisioner.is_empty() && source.get("local").is_some();
        assert_eq!(
            super::resize::local_volume_pvcs(&fixture.root_dir())
                .await
                .len(),
            usize::from(is_expandable),
            "{volume} {source}"
        );
    }
}

#[tokio::test]
async fn file_key_ref_reads_only_regular_files_inside_the_volume() {
    let fixture = Fixture::new(json!([{"name": "e", "emptyDir": {}}])).await;
    fixture.prepare().await;
    let volume = fixture
        .dir
        .path()
        .join("pods/u/volumes/kubernetes.io~empty-dir/e");
    std::fs::write(volume.join("vars"), "K='value'\n").unwrap();
    std::fs::write(volume.join("large"), "\n".repeat(2 << 20)).unwrap();
    std::fs::write(fixture.dir.path().join("outside"), "K='outside'\n").unwrap();
    std::os::unix::fs::symlink(fixture.dir.path().join("outside"), volume.join("link")).unwrap();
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
        let container = serde_json::from_value(
            json!({"name": "c", "env": [{"name": "V", "valueFrom": {"fileKeyRef": selector}}]}),
        )
        .unwrap();
        match (
            crate::pod::container_config::env::build_env_vars(
                &fixture.pod,
                &container,
                &DownwardApiContext::default(),
                &fixture.objects,
                &fixture.root_dir(),
            )
            .await,
            expected,
        ) {
            (Ok(variables), Ok(value)) => assert_eq!(
                variables.first().map(|(_, value)| value.as_str()),
                value,
                "{path} {key}"
            ),
            (Err(error), Err(fragment)) => assert!(error.0.contains(fragment), "{path}: {error}"),
            (result, _) => panic!("{path} {key}: {result:?}"),
        }
    }
}

#[tokio::test]
async fn root_dir_has_the_layout_of_the_kubelet() {
    if !nix::unistd::geteuid().is_root() {
        kontiki_skip::skip("only root can mount");
        return;
    }
    let mut fixture = Fixture::new(json!([
        {"name": "v", "persistentVolumeClaim": {"claimName": "c"}},
        {"name": "s", "secret": {"secretName": "s"}},
        {"name": "c", "configMap": {"name": "c"}},
        {"name": "p", "projected": {"sources": [{"configMap": {"name": "c"}}]}},
    ]))
    .await;
    fixture.kubelet_dir = Some(fixture.dir.path().join("kubelet"));
    fixture.put_object("secrets/d/s", secret("1"));
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "1"}}));
    fixture.bind_pvc("kontiki.dev/local", json!({"local": {"path": "/ignored"}}));
    fixture.prepare().await;
    let data = fixture.dir.path().join("volumes/pvc-1/key");
    std::fs::write(&data, "1").unwrap();
    let volumes = fixture.dir.path().join("kubelet/pods/u/volumes");
    // A reboot removes the bind mount.
    nix::mount::umount(&volumes.join("kubernetes.io~local-volume/pvc-1")).unwrap();
    fixture.prepare().await;
    let contents = [
        "local-volume/pvc-1",
        "secret/s",
        "configmap/c",
        "projected/p",
    ]
    .map(|dir| std::fs::read_to_string(volumes.join(format!("kubernetes.io~{dir}/key"))).ok());
    let root_dir = fixture.root_dir();
    let reclaim = async || {
        local::reclaim_pv(
            &fixture.stored_pv(),
            &root_dir,
            fixture.objects.client(),
            None,
        )
        .await
        .unwrap()
    };
    let is_reclaimed_while_in_use = reclaim().await;
    super::release(&root_dir, "u").await.unwrap();
    assert_eq!(contents.each_ref().map(Option::as_deref), [Some("1"); 4]);
    assert!(!is_reclaimed_while_in_use);
    assert!(data.exists() && !volumes.exists());
    assert!(reclaim().await && !data.exists());
}
