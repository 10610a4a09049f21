//! Tests of volumes that stay mounted while the cluster takes them from the node.

use nix::mount::{MsFlags, mount};

use super::*;
use crate::agent::refused::keep_pods_stopped;
use crate::runtime::cri::CriRuntime;
use crate::volumes::tmpfs::is_mounted;

impl Fixture {
    fn set_attachment_uid(&self, uid: &str) {
        let name = attachment_name("vol-1", "disks.example.com", "n1");
        self.edit(&format!("volumeattachments//{name}"), |attachment| {
            attachment["metadata"]["uid"] = json!(uid);
        });
    }
}

#[tokio::test]
async fn volume_that_was_detached_is_unstaged_before_a_new_pod_gets_it() {
    let f = Fixture::new().await;
    f.set_attachment_uid("first");
    f.prepare(&pod("old")).await.unwrap();
    f.set_attachment_uid("second");
    let error = f.prepare(&pod("new")).await.unwrap_err().to_string();
    assert!(error.contains("waiting for that unmount"), "{error}");

    remove(&f.root_dir, "old").await.unwrap();
    f.driver.take_calls();
    f.prepare(&pod("new")).await.unwrap();
    let calls = f.driver.take_calls();
    let verbs = Vec::from_iter(calls.iter().filter_map(|call| call.split(' ').next()));
    assert_eq!(verbs, ["unstage", "stage", "publish"]);
    f.prepare(&pod("another")).await.unwrap();
    assert_eq!(f.calls("unstage"), 0);
}

#[tokio::test]
async fn new_attachment_does_not_block_a_volume_whose_pod_goes_on() {
    let f = Fixture::new().await;
    f.set_attachment_uid("first");
    f.prepare(&pod("old")).await.unwrap();
    let old = ("pods", json!(pod("old")), false);
    f.server.state().log.push(old);
    f.set_attachment_uid("second");
    f.prepare(&pod("new")).await.unwrap();
    assert_eq!(f.calls("unstage"), 0);
}

#[tokio::test]
async fn removed_agent_unmounts_its_volumes() {
    if !crate::volumes::isolation_tests::enter_mount_namespace() {
        return;
    }
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let request = f.driver.1.lock().take().unwrap();
    let mounts = [
        request.staging_target_path.into(),
        request.target_path.into(),
        f.root_dir.join("pods/p/volume-subpaths/c/0"),
    ];
    let empty_dir = f.root_dir.join("pods/p/volumes/kubernetes.io~empty-dir/e");
    for dir in mounts.iter().chain([&empty_dir]) {
        std::fs::create_dir_all(dir).unwrap();
        let tmpfs = Some("tmpfs");
        mount(tmpfs, dir, tmpfs, MsFlags::empty(), None::<&str>).unwrap();
    }

    let mut config = f.node_config(Arc::new(CriRuntime::new(f.dir.path().join("no-runtime"))));
    config.policy.root_dir = Some(f.dir.path().to_owned());
    let is_unmounted = async || mounts.iter().all(|dir| !is_mounted(dir).unwrap());
    tokio::select! {
        never = keep_pods_stopped(&config) => match never {},
        () = eventually("the CSI volume is unmounted", is_unmounted) => {}
    }
    assert!(is_mounted(&empty_dir).unwrap());
    nix::mount::umount(&empty_dir).unwrap();
    // The pod gets the volume back if the node is accepted again.
    f.prepare(&pod("p")).await.unwrap();
    assert_eq!([f.calls("stage"), f.calls("publish")], [2, 2]);
}

#[tokio::test]
async fn volume_without_a_recorded_attachment_is_unstaged_only_if_it_surely_has_no_user() {
    let f = Fixture::new().await;
    f.prepare(&pod("old")).await.unwrap();
    let target = PathBuf::from(f.driver.1.lock().take().unwrap().target_path);
    let record = target.with_file_name(crate::volumes::csi::paths::RECORD_FILE);
    let contents = std::fs::read(&record).unwrap();
    std::fs::write(&record, "damaged").unwrap();
    f.set_attachment_uid("first");
    f.prepare(&pod("new")).await.unwrap_err();
    assert_eq!(f.calls("unstage"), 0);

    std::fs::write(&record, contents).unwrap();
    remove(&f.root_dir, "old").await.unwrap();
    f.prepare(&pod("new")).await.unwrap();
    assert_eq!(f.calls("unstage"), 1);
}
