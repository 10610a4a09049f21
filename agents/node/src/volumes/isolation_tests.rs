//! Tests of volumes on real mounts, in a private mount namespace that ends with the test's thread.

use std::collections::BTreeMap;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use serde_json::{Value, json};

use super::empty_dir::EmptyDir;
use super::{build_mounts, remove, volume_dir};
use crate::host::paths::RootDir;
use crate::pod_spec::spec;

/// Moves this thread to a new mount namespace, which the threads that it starts afterwards share.
/// Returns false if that is not permitted.
pub(super) fn enter_mount_namespace() -> bool {
    if unshare(CloneFlags::CLONE_NEWNS).is_err() {
        kontiki_skip::skip("a mount namespace needs root");
        return false;
    }
    mount(
        None::<&str>,
        "/",
        None::<&str>,
        MsFlags::MS_PRIVATE | MsFlags::MS_REC,
        None::<&str>,
    )
    .unwrap();
    true
}

fn pod(uid: &str, volume: &Value, sub_path: &str) -> Pod {
    let container = json!({
        "name": "c",
        "volumeMounts": [{ "name": "v", "mountPath": "/v", "subPath": sub_path }],
    });
    serde_json::from_value(
        json!({"metadata": {"uid": uid}, "spec": {"volumes": [volume], "containers": [container]}}),
    )
    .unwrap()
}

/// Returns a pod whose PVC has been set up at `target`.
fn pod_with_claim(root_dir: &RootDir, uid: &str, target: &Path) -> Pod {
    let pod = pod(
        uid,
        &json!({"name": "v", "persistentVolumeClaim": {"claimName": uid}}),
        "",
    );
    let link = volume_dir(root_dir, &pod, &spec(&pod).volumes.as_ref().unwrap()[0]);
    std::fs::create_dir_all(link.parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(target, link).unwrap();
    pod
}

#[tokio::test]
async fn hung_mount_stalls_only_the_pod_that_uses_it() {
    if !enter_mount_namespace() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let root_dir = RootDir::new(None, dir.path());
    let Ok(device) = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/fuse")
    else {
        return kontiki_skip::skip("needs FUSE");
    };
    let [hung, healthy] = ["hung", "healthy"].map(|name| dir.path().join(name));
    std::fs::create_dir(&hung).unwrap();
    std::fs::create_dir(&healthy).unwrap();
    let stalled = pod_with_claim(&root_dir, "stalled", &hung);
    let other = pod_with_claim(&root_dir, "other", &healthy);
    // No FUSE daemon serves this file system, so every call into it blocks until the device is
    // closed.
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0",
        device.as_raw_fd()
    );
    mount(
        Some("hung"),
        &hung,
        Some("fuse"),
        MsFlags::empty(),
        Some(options.as_str()),
    )
    .unwrap();

    let variables = BTreeMap::new();
    let mut waiting = Box::pin(build_mounts(
        &stalled,
        &spec(&stalled).containers[0],
        &root_dir,
        &variables,
    ));
    // The runtime has one worker: a blocking call on it would hang the test.
    for _ in 0..50 {
        assert!(futures::poll!(&mut waiting).is_pending());
        assert_eq!(
            build_mounts(&other, &spec(&other).containers[0], &root_dir, &variables)
                .await
                .unwrap()
                .len(),
            1
        );
    }
    remove(&root_dir, "other").await.unwrap();
    drop(device);
    assert!(waiting.await.is_err());
    nix::mount::umount2(&hung, nix::mount::MntFlags::MNT_DETACH).unwrap();
}

#[tokio::test]
async fn sub_path_of_a_memory_empty_dir_is_sticky() {
    if !enter_mount_namespace() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let root_dir = RootDir::new(None, dir.path());
    let pod = pod(
        "u",
        &json!({"name": "v", "emptyDir": {"medium": "Memory"}}),
        "sub",
    );
    let volume = &spec(&pod).volumes.as_ref().unwrap()[0];
    let empty_dir =
        EmptyDir::of(&pod, volume.empty_dir.as_ref().unwrap(), 1 << 20, Some(123)).unwrap();
    empty_dir
        .set_up(&volume_dir(&root_dir, &pod, volume))
        .unwrap();
    let container_mounts =
        build_mounts(&pod, &spec(&pod).containers[0], &root_dir, &BTreeMap::new())
            .await
            .unwrap();
    let metadata = std::fs::metadata(&container_mounts[0].host_path).unwrap();
    assert_eq!((metadata.mode() & 0o7777, metadata.gid()), (0o3777, 123));
    remove(&root_dir, "u").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn sub_path_in_a_hung_mount_times_out() {
    if !enter_mount_namespace() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let root_dir = RootDir::new(None, dir.path());
    let Ok(device) = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/fuse")
    else {
        return kontiki_skip::skip("needs FUSE");
    };
    let hung = dir.path().join("hung");
    std::fs::create_dir(&hung).unwrap();
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0",
        device.as_raw_fd()
    );
    mount(
        Some("hung"),
        &hung,
        Some("fuse"),
        MsFlags::empty(),
        Some(options.as_str()),
    )
    .unwrap();

    let pod = pod(
        "u",
        &json!({"name": "v", "hostPath": {"path": hung}}),
        "sub",
    );
    let variables = BTreeMap::new();
    let mut waiting = Box::pin(build_mounts(
        &pod,
        &spec(&pod).containers[0],
        &root_dir,
        &variables,
    ));
    assert!(futures::poll!(&mut waiting).is_pending());
    // A paused clock does not advance by itself while a thread is blocked.
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
    let result = tokio::time::timeout(Duration::from_secs(30), waiting).await;
    drop(device);
    nix::mount::umount2(&hung, nix::mount::MntFlags::MNT_DETACH).unwrap();
    let error = result
        .expect("the start must not wait for the mount")
        .unwrap_err();
    assert!(
        format!("{error:#}").contains("does not respond"),
        "{error:#}"
    );
}
