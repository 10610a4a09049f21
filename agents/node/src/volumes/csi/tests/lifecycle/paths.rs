//! Tests of the paths and files of CSI volumes.

use super::*;
use crate::host::checkpoint;
use crate::volumes::csi::{in_use, staging};

const DEVICES: &str = "plugins/kubernetes.io/csi/volumeDevices";

fn block_pod(uid: &str) -> Pod {
    let mut pod = pod(uid);
    let container = json!({"name": "c", "volumeDevices": [{"name": "v", "devicePath": "/v"}]});
    pod.spec.as_mut().unwrap().containers = vec![serde_json::from_value(container).unwrap()];
    pod
}

/// Returns the staging path and the target path that the driver gets.
async fn publish_block(f: &Fixture, uid: &str) -> [PathBuf; 2] {
    f.edit(PV, |pv| pv["spec"]["volumeMode"] = json!("Block"));
    f.prepare(&block_pod(uid)).await.unwrap();
    let request = f.driver.1.lock().take().unwrap();
    [request.staging_target_path, request.target_path].map(PathBuf::from)
}

#[tokio::test]
async fn block_volume_uses_the_kubelets_paths() {
    let f = Fixture::new().await;
    let dir = f.root_dir.join(DEVICES);
    let expected = [dir.join("staging/pv"), dir.join("publish/pv/p")];
    // The driver mounts nothing, so the second round is that after a reboot.
    for _ in 0..2 {
        assert_eq!(publish_block(&f, "p").await, expected);
    }
    let link = f.root_dir.join("pods/p/volumeDevices/kubernetes.io~csi/pv");
    assert_eq!(link.read_link().unwrap(), expected[1]);
    let usage = crate::volumes::csi::volume_stats(&expected[1], &f.root_dir).await;
    assert_eq!(usage, Some(vec![USAGE]));
    crate::volumes::release(&f.root_dir, "p").await.unwrap();
    assert!(!link.is_symlink() && !dir.join("publish/pv").exists());
    remove_and_unstage(&f.root_dir, "p").await;
    assert_eq!([f.calls("unpublish"), f.calls("unstage")], [1, 1]);
    assert!(!expected[0].exists());
}

#[tokio::test]
async fn block_volume_of_an_earlier_version_keeps_its_paths_until_it_is_unstaged() {
    let f = Fixture::new().await;
    let dir = f.root_dir.join("pods/old/volumes/kubernetes.io~csi/pv");
    let staging = f.root_dir.join("old/globalmount");
    let record = json!({"driver": "disks.example.com", "volume": "vol-1", "staging": staging});
    checkpoint::write(&dir.join("vol_data.json"), &record).unwrap();
    assert_eq!(publish_block(&f, "new").await[0], staging);
    assert_eq!(publish_block(&f, "old").await, [staging, dir.join("mount")]);
    let link = f
        .root_dir
        .join("pods/old/volumeDevices/kubernetes.io~csi/pv");
    assert!(link.exists() && link.read_link().unwrap().is_relative());
    for uid in ["old", "new"] {
        remove_and_unstage(&f.root_dir, uid).await;
    }
    assert_eq!(f.calls("unstage"), 1);
    assert!(publish_block(&f, "next").await[0].ends_with("staging/pv"));
}

#[tokio::test]
async fn volume_with_the_wrong_mode_is_not_published() {
    let f = Fixture::new().await;
    for (mode, pod, list) in [
        ("Block", pod("p"), "volumeMounts"),
        ("Filesystem", block_pod("p"), "volumeDevices"),
    ] {
        f.edit(PV, |pv| pv["spec"]["volumeMode"] = json!(mode));
        let error = f.prepare(&pod).await.unwrap_err().to_string();
        let expected = format!("has volumeMode {mode}, but is specified in {list}");
        assert!(error.contains(&expected), "{error}");
    }
    assert_eq!(f.calls("stage"), 0);
}

#[tokio::test]
async fn record_has_the_kubelets_keys() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let file = f
        .root_dir
        .join("pods/p/volumes/kubernetes.io~csi/pv/vol_data.json");
    let record: Value = checkpoint::read(&file).unwrap().unwrap();
    assert_eq!(record["driverName"], "disks.example.com");
    assert_eq!([&record["volumeHandle"], &record["volume"]], ["vol-1"; 2]);
}

#[tokio::test]
async fn corrupt_record_blocks_no_other_pod_and_its_volume_stays_staged() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let file = f
        .root_dir
        .join("pods/p/volumes/kubernetes.io~csi/pv/vol_data.json");
    std::fs::write(file, "{").unwrap();
    f.prepare(&pod("q")).await.unwrap();
    remove(&f.root_dir, "q").await.unwrap();
    let staged = in_use::staged_volumes(&f.root_dir).await.unwrap();
    staging::unstage_if_unused(staged[0].as_ref().unwrap(), &f.root_dir)
        .await
        .unwrap_err();
}

#[tokio::test]
async fn error_for_a_corrupt_record_names_a_remedy_that_works() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let file = f
        .root_dir
        .join("pods/p/volumes/kubernetes.io~csi/pv/vol_data.json");
    std::fs::write(&file, "{").unwrap();
    let error = remove(&f.root_dir, "p").await.unwrap_err().to_string();
    assert!(
        error.contains(&format!("remove {}", file.display())),
        "{error}"
    );
    std::fs::remove_file(file).unwrap();
    remove(&f.root_dir, "p").await.unwrap();
    f.run_until("released", || !f.is_in_use()).await;
}

#[tokio::test]
async fn corrupt_staging_record_is_rewritten_from_that_of_a_pod() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let files = checkpoint::list(&f.root_dir.data_dir().join("drivers/staged")).unwrap();
    std::fs::write(&files[0], "{").unwrap();
    remove(&f.root_dir, "p").await.unwrap();
    checkpoint::read::<Value>(&files[0]).unwrap();
    f.run_until("released", || !f.is_in_use()).await;
    assert_eq!(f.calls("unstage"), 1);
}

#[tokio::test]
async fn corrupt_staging_record_blocks_only_detaching_and_is_reported() {
    let f = Fixture::new().await;
    let file = f.root_dir.data_dir().join("drivers/staged/other.json");
    checkpoint::write(&file, &"corrupt").unwrap();
    f.prepare(&pod("p")).await.unwrap();
    remove(&f.root_dir, "p").await.unwrap();
    f.run_until("unstaged and reported", || {
        let events = f.server.state().events.concat();
        f.calls("unstage") == 1 && events.contains("FailedUnmountDevice")
    })
    .await;
    assert!(f.is_in_use());
    std::fs::remove_file(file).unwrap();
    f.run_until("released", || !f.is_in_use()).await;
}
