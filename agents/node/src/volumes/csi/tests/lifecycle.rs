//! Tests of failing drivers, expansion and registration, with the background tasks running.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_model::attachment::attachment_name;
use kontiki_wait::eventually;
use sha2::{Digest as _, Sha256};
use tonic::Code;

use super::*;
use crate::api::events::NodeEventRecorder;
use crate::config::NodeConfig;
use crate::eviction::headroom::Headroom;
use crate::runtime::PodRuntime;
use crate::volumes::VolumeContext;
use crate::volumes::csi::{Driver, node_info, run_csi_tasks};

mod expansion;
mod failover;
mod limits;
mod paths;
mod registration;

const NODE: &str = "nodes//n1";
const CSI_NODE: &str = "csinodes//n1";
const PV: &str = "persistentvolumes//pv";
const PVC: &str = "persistentvolumeclaims/d/c";

/// Shortens every interval of the background tasks.
struct FastEnv(SystemEnv);

impl Env for FastEnv {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.0.spawn(name, task)
    }

    fn sleep(&self, _: Duration) -> BoxFuture<'static, ()> {
        self.0.sleep(Duration::from_millis(20))
    }

    fn now_mono(&self) -> MonoTime {
        self.0.now_mono()
    }

    fn now_wall(&self) -> WallMs {
        self.0.now_wall()
    }

    fn random_u64(&self) -> u64 {
        self.0.random_u64()
    }
}

struct Fixture {
    dir: tempfile::TempDir,
    root_dir: RootDir,
    server: FakeServer,
    api: ApiConfig,
    client: Client,
    driver: FakeDriver,
}

impl Fixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = FakeServer::new("");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        server.state().objects.extend(objects());
        let api = ApiConfig {
            endpoints: vec![url],
            ..ApiConfig::default()
        };
        let fixture = Self {
            root_dir: RootDir::new(Some(dir.path()), &dir.path().join("data")),
            client: Client::new(&api, Arc::new(SystemEnv::new())).unwrap(),
            driver: FakeDriver::default(),
            api,
            dir,
            server,
        };
        serve(&fixture.dir.path().join("d.sock"), &fixture.driver);
        fixture.register().await;
        fixture
    }

    async fn register(&self) {
        let driver = Driver {
            name: "disks.example.com".into(),
            endpoint: self.dir.path().join("d.sock"),
        };
        node_info::install(&driver, "n1", &self.root_dir, &self.client)
            .await
            .unwrap();
    }

    fn node_config(&self, runtime: Arc<dyn PodRuntime>) -> NodeConfig {
        let env = Arc::new(SystemEnv::new());
        NodeConfig {
            log_dir: self.dir.path().join("logs"),
            ..crate::testing::node_config(self.api.clone(), runtime, env, self.root_dir.data_dir())
        }
    }

    fn get(&self, key: &str) -> Value {
        self.server
            .state()
            .objects
            .get(key)
            .cloned()
            .unwrap_or_default()
    }

    fn edit(&self, key: &str, edit: impl FnOnce(&mut Value)) {
        edit(self.server.state().objects.get_mut(key).unwrap());
    }

    fn fail(&self, failure: Option<(&'static str, Code)>) {
        self.driver.2.lock().failure = failure;
    }

    fn calls(&self, prefix: &str) -> usize {
        let calls = self.driver.0.lock();
        calls.iter().filter(|call| call.starts_with(prefix)).count()
    }

    fn is_in_use(&self) -> bool {
        !self.get(NODE)["status"]["volumesInUse"].is_null()
    }

    async fn prepare(&self, pod: &Pod) -> anyhow::Result<()> {
        let cache = ObjectCache::new(self.client.clone(), Arc::new(SystemEnv::new()));
        let (downward_api, certificates) = Default::default();
        Ok(prepare(pod, &self.root_dir, &downward_api, &cache, &certificates).await?)
    }

    /// Starts the background tasks, as a restarted agent does, and runs them until `is_done`.
    async fn run_until(&self, what: &str, is_done: impl Fn() -> bool) {
        let env: Arc<dyn Env> = Arc::new(FastEnv(SystemEnv::new()));
        let ctx = VolumeContext {
            node_name: "n1",
            root_dir: &self.root_dir,
            client: &self.client,
            env: &env,
            devices: &Default::default(),
            trash_retention: Duration::ZERO,
            space_check: Arc::new(Headroom {
                eviction: Default::default(),
                image_dir: None,
            }),
            is_synced: &tokio::sync::watch::Sender::new(false),
            events: &NodeEventRecorder::start(self.client.clone(), &env, "n1"),
        };

        tokio::select! {
            () = Box::pin(run_csi_tasks(&ctx)) => panic!("the tasks returned"),
            () = eventually(what, async || is_done()) => {}
        }
    }

    /// Does what csi-resizer does after it has expanded the volume from 1 byte to 2.
    fn expand_in_controller(&self, request: &str) {
        self.edit(PV, |pv| pv["spec"]["capacity"] = json!({"storage": "2"}));
        self.edit(PVC, |pvc| {
            pvc["spec"]["resources"] = json!({"requests": {"storage": request}});
            pvc["status"] = json!({
                "capacity": {"storage": "1"},
                "allocatedResources": {"storage": "2"},
                "allocatedResourceStatuses": {"storage": "NodeResizePending"},
                "conditions": [
                    {"type": "ModifyingVolume", "status": "True"},
                    {"type": "FileSystemResizePending", "status": "True"},
                ],
            });
        });
    }
}

#[tokio::test]
async fn pvc_that_was_raised_again_is_expanded_to_its_allocated_size() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    f.expand_in_controller("3");
    let expected = json!({
        "capacity": {"storage": "2"},
        "allocatedResources": {"storage": "2"},
        "conditions": [{"type": "ModifyingVolume", "status": "True"}],
    });
    f.run_until("expanded", || f.get(PVC)["status"] == expected)
        .await;
    assert_eq!(f.calls("expand to 2"), 1);
}

#[tokio::test]
async fn failed_expansion_is_reported_to_the_resizer() {
    for (code, request, expected) in [
        (Code::OutOfRange, "2", "NodeResizeInfeasible"),
        (Code::Internal, "2", "NodeResizeInProgress"),
        (Code::Internal, "3", "NodeResizeInfeasible"),
    ] {
        let f = Fixture::new().await;
        f.prepare(&pod("p")).await.unwrap();
        f.fail(Some(("expand", code)));
        f.expand_in_controller(request);
        f.run_until(expected, || {
            let status = &f.get(PVC)["status"];
            status["allocatedResourceStatuses"]["storage"] == expected
                && status["conditions"][2]["type"] == "NodeResizeError"
        })
        .await;
    }
}

#[tokio::test]
async fn volume_is_expanded_before_its_pod_starts() {
    let f = Fixture::new().await;
    f.expand_in_controller("3");
    // Older resizers do not track the expansion in the PVC.
    f.edit(PVC, |pvc| {
        pvc["status"] = json!({"capacity": {"storage": "1"}})
    });
    f.prepare(&pod("p")).await.unwrap();
    assert_eq!(f.calls("expand to 2"), 1);
    assert_eq!(f.get(PVC)["status"], json!({"capacity": {"storage": "2"}}));
}

#[tokio::test]
async fn shared_volume_is_expanded_on_every_node() {
    let f = Fixture::new().await;
    f.edit(PVC, |pvc| {
        pvc["spec"]["accessModes"] = json!(["ReadWriteMany"]);
        pvc["status"] = json!({"capacity": {"storage": "1"}});
    });
    f.prepare(&pod("p")).await.unwrap();
    f.expand_in_controller("2");
    f.edit(PVC, |pvc| {
        pvc["status"] = json!({"capacity": {"storage": "2"}})
    });
    f.run_until("expanded", || f.calls("expand to 2") == 1)
        .await;
}

#[tokio::test]
async fn failing_unstage_keeps_the_volume_in_use_but_not_the_pod() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    f.fail(Some(("unstage", Code::Internal)));
    remove(&f.root_dir, "p").await.unwrap();
    f.run_until("retried", || f.calls("unstage") > 2).await;
    assert!(f.is_in_use());
    f.fail(None);
    f.run_until("released", || !f.is_in_use()).await;
}

#[tokio::test]
async fn only_calls_that_may_have_had_an_effect_are_undone() {
    for (failure, expected) in [
        (("stage", Code::InvalidArgument), [0, 0]),
        (("stage", Code::DeadlineExceeded), [0, 1]),
        (("publish", Code::InvalidArgument), [0, 1]),
        (("publish", Code::Aborted), [1, 1]),
    ] {
        let f = Fixture::new().await;
        f.fail(Some(failure));
        f.prepare(&pod("p")).await.unwrap_err();
        remove(&f.root_dir, "p").await.unwrap();
        f.run_until("released", || !f.is_in_use()).await;
        assert_eq!(
            [f.calls("unpublish"), f.calls("unstage")],
            expected,
            "{failure:?}"
        );
    }
}

#[tokio::test]
async fn volume_of_an_earlier_version_is_unstaged() {
    let f = Fixture::new().await;
    let dir = f.root_dir.join("pods/p/volumes/kubernetes.io~csi/pv");
    std::fs::create_dir_all(dir.join("mount")).unwrap();
    let staging = f.root_dir.join("old/globalmount");
    let record = json!({"driver": "disks.example.com", "volume": "vol-1", "staging": staging});
    std::fs::write(dir.join("vol_data.json"), record.to_string()).unwrap();
    remove(&f.root_dir, "p").await.unwrap();
    f.run_until("unstaged", || f.calls("unstage") == 1).await;
}

#[tokio::test]
async fn driver_registers_again_with_another_node_id() {
    let f = Fixture::new().await;
    f.driver.2.lock().info = Some(wire::NodeGetInfoResponse {
        node_id: "new".into(),
        max_volumes_per_node: i64::MAX,
        accessible_topology: None,
    });
    f.register().await;
    let entry = &f.get(CSI_NODE)["spec"]["drivers"][0];
    assert_eq!(entry["nodeID"], "new");
    assert_eq!(entry["allocatable"]["count"], i32::MAX);
    assert_eq!(
        f.get(NODE)["metadata"]["annotations"]["csi.volume.kubernetes.io/nodeid"],
        r#"{"disks.example.com":"new"}"#
    );
}

#[tokio::test]
async fn recreated_node_gets_its_drivers_and_volumes_back() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    f.edit(NODE, |node| {
        *node = json!({"metadata": {"name": "n1", "uid": "new"}})
    });
    let is_owned = || f.get(CSI_NODE)["metadata"]["ownerReferences"][0]["uid"] == "new";
    f.run_until("repaired", || f.is_in_use() && is_owned())
        .await;
    assert_eq!(f.get(NODE)["metadata"]["labels"]["example.com/rack"], "r1");
    f.server.state().objects.remove(CSI_NODE);
    f.run_until("created again", is_owned).await;
}

#[tokio::test]
async fn attachment_is_found_under_upstreams_name() {
    let f = Fixture::new().await;
    let (old_key, attachment) = objects().pop().unwrap();
    let digest = Sha256::digest("vol-1disks.example.comn1");
    f.server.update_state(|state| {
        state.objects.remove(&old_key);
        state
            .objects
            .insert(format!("volumeattachments//csi-{digest:x}"), attachment);
    });
    f.prepare(&pod("p")).await.unwrap();
}

#[tokio::test]
async fn volume_is_not_mounted_while_its_detach_is_requested() {
    let f = Fixture::new().await;
    let (key, _) = objects().pop().unwrap();
    f.edit(&key, |attachment| {
        attachment["metadata"]["annotations"] =
            json!({"csi.kontiki.dev/detach-requested-at": "2026-01-01T00:00:00Z"});
    });
    f.prepare(&pod("p")).await.unwrap_err();
    assert_eq!(f.calls("stage"), 0);
}

#[tokio::test]
async fn read_write_once_pod_volume_is_mounted_for_one_pod_at_a_time() {
    let f = Fixture::new().await;
    f.edit(PV, |pv| {
        pv["metadata"]["uid"] = json!("vu");
        pv["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
    });
    f.prepare(&pod("p")).await.unwrap();
    let error = f.prepare(&pod("q")).await.unwrap_err().to_string();
    assert!(error.contains("already in use by another pod"), "{error}");
    assert_eq!(f.calls("publish"), 1);
    // The driver mounts nothing, so this is the set-up after a reboot.
    f.prepare(&pod("p")).await.unwrap();
    crate::volumes::release(&f.root_dir, "p").await.unwrap();
    f.prepare(&pod("q")).await.unwrap();
}

#[tokio::test]
async fn read_write_once_pod_counts_the_mounts_of_an_earlier_version() {
    for is_local in [false, true] {
        let f = Fixture::new().await;
        let set_source = |name: &str| {
            let path = f.dir.path().join(name);
            std::fs::create_dir_all(&path).unwrap();
            f.edit(PV, |pv| {
                pv["metadata"]["uid"] = json!(name);
                if is_local {
                    pv["spec"]["csi"] = Value::Null;
                    pv["spec"]["local"] = json!({ "path": path });
                } else {
                    pv["spec"]["csi"]["volumeHandle"] = json!(name);
                }
            });
            let (_, attachment) = objects().pop().unwrap();
            let name = attachment_name(name, "disks.example.com", "n1");
            let key = format!("volumeattachments//{name}");
            f.server.state().objects.insert(key, attachment);
        };
        // With another access mode, no marker is written, as in earlier versions.
        for name in ["other", "p"] {
            set_source(name);
            f.prepare(&pod(name)).await.unwrap();
        }
        f.edit(PV, |pv| {
            pv["spec"]["accessModes"] = json!(["ReadWriteOncePod"]);
        });
        let error = f.prepare(&pod("q")).await.unwrap_err().to_string();
        assert!(error.contains("already in use by another pod"), "{error}");
        crate::volumes::release(&f.root_dir, "p").await.unwrap();
        f.prepare(&pod("q")).await.unwrap();
        for name in ["other", "q"] {
            crate::volumes::release(&f.root_dir, name).await.unwrap();
        }
    }
}

#[tokio::test]
async fn fs_group_applies_if_any_access_mode_is_read_write_once() {
    let f = Fixture::new().await;
    f.driver.2.lock().lacks_mount_group = true;
    f.edit(PV, |pv| {
        pv["spec"]["accessModes"] = json!(["ReadWriteOnce", "ReadOnlyMany"]);
        pv["spec"]["csi"]["fsType"] = json!("ext4");
    });
    let mut pod = pod("p");
    let security = json!({"fsGroup": nix::unistd::getgid().as_raw()});
    pod.spec.as_mut().unwrap().security_context = serde_json::from_value(security).unwrap();
    f.prepare(&pod).await.unwrap();
    let target = f.root_dir.join("pods/p/volumes/kubernetes.io~csi/pv/mount");
    assert_eq!(target.metadata().unwrap().mode() & 0o2070, 0o2070);
}

#[tokio::test]
async fn online_expansion_is_recorded_in_an_event() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    f.expand_in_controller("2");
    let events = || f.server.state().events.concat();
    f.run_until("recorded", || {
        events().contains("FileSystemResizeSuccessful")
    })
    .await;
}

#[tokio::test]
async fn withdrawn_driver_leaves_only_its_labels_and_is_not_refreshed() {
    let f = Fixture::new().await;
    let name = "disks.example.com";
    node_info::uninstall(name, "n1", &f.root_dir, &f.client)
        .await
        .unwrap();
    node_info::update_limit(name, "n1", &f.root_dir, &f.client)
        .await
        .unwrap();
    assert_eq!(f.get(CSI_NODE)["spec"]["drivers"], json!([]));
    let metadata = &f.get(NODE)["metadata"];
    assert!(metadata["annotations"]["csi.volume.kubernetes.io/nodeid"].is_null());
    assert_eq!(metadata["labels"]["example.com/rack"], "r1");
}

#[tokio::test]
async fn failing_unpublish_does_not_skip_the_other_volumes_of_its_pod() {
    let f = Fixture::new().await;
    for name in ["a", "b"] {
        let dir = f
            .root_dir
            .join("pods/p/volumes/kubernetes.io~csi")
            .join(name);
        std::fs::create_dir_all(dir.join("mount")).unwrap();
        let record = json!({"driver": "disks.example.com", "volume": name});
        std::fs::write(dir.join("vol_data.json"), record.to_string()).unwrap();
    }
    f.fail(Some(("unpublish", Code::Internal)));
    remove(&f.root_dir, "p").await.unwrap_err();
    assert_eq!(f.calls("unpublish"), 2);
}

#[tokio::test]
async fn volume_is_not_staged_again_while_a_pod_has_it_mounted() {
    use nix::mount::{MsFlags, mount, umount};
    if !crate::volumes::isolation_tests::enter_mount_namespace() {
        return;
    }
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let target = f.root_dir.join("pods/p/volumes/kubernetes.io~csi/pv/mount");
    let tmpfs = Some("tmpfs");
    mount(tmpfs, &target, tmpfs, MsFlags::empty(), None::<&str>).unwrap();
    f.prepare(&pod("q")).await.unwrap();
    umount(&target).unwrap();
    assert_eq!([f.calls("stage"), f.calls("publish")], [1, 2]);
    f.prepare(&pod("after-reboot")).await.unwrap();
    assert_eq!(f.calls("stage"), 2);
}

#[tokio::test]
async fn hung_volume_does_not_delay_the_expansion_of_others() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    f.expand_in_controller("2");
    let [mut pvc, mut pv] = [PVC, PV].map(|key| f.get(key));
    pvc["spec"]["volumeName"] = json!("hung");
    pv["spec"]["csi"]["volumeHandle"] = json!("hung");
    f.server.state().objects.extend([
        ("persistentvolumeclaims/d/hung".into(), pvc),
        ("persistentvolumes//hung".into(), pv),
    ]);
    let file = "pods/q/volumes/kubernetes.io~csi/hung/vol_data.json";
    let boot_id = crate::volumes::csi::in_use::current_boot_id().await;
    let record = json!({"volume": "hung", "grows": ["d", "hung"], "boot_id": boot_id});
    crate::host::checkpoint::write(&f.root_dir.join(file), &record).unwrap();
    let _hung_call = crate::volumes::csi::in_use::lock_volume("hung").await;
    // The first expansion may come before the check of the hung volume.
    f.run_until("expanded twice", || {
        if f.get(PVC)["status"]["capacity"]["storage"] == "2" {
            f.expand_in_controller("2");
        }
        f.calls("expand") >= 2
    })
    .await;
}

#[tokio::test]
async fn volume_is_staged_again_after_its_fuse_daemon_has_crashed() {
    use std::os::fd::AsRawFd as _;

    use nix::mount::{MsFlags, mount, umount};
    if !crate::volumes::isolation_tests::enter_mount_namespace() {
        return;
    }
    let Ok(daemon) = std::fs::File::options()
        .read(true)
        .write(true)
        .open("/dev/fuse")
    else {
        return kontiki_skip::skip("needs FUSE");
    };
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let target = f.root_dir.join("pods/p/volumes/kubernetes.io~csi/pv/mount");
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0",
        daemon.as_raw_fd()
    );
    let fuse = Some("fuse");
    mount(fuse, &target, fuse, MsFlags::empty(), Some(&*options)).unwrap();
    drop(daemon);
    f.prepare(&pod("q")).await.unwrap();
    umount(&target).unwrap();
    assert_eq!(f.calls("stage"), 2);
}
