//! Tests of `local` PVs that an administrator created, in a private mount namespace.

use std::process::Command;

use nix::mount::{MsFlags, mount, umount};
use nix::sys::statvfs::{FsFlags, statvfs};

use super::*;
use crate::host::command;
use crate::volumes::isolation_tests::enter_mount_namespace;

async fn fixture_with_pv(spec: Value, fs_group: u32) -> Fixture {
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "c"}});
    let mut fixture = Fixture::new(json!([volume])).await;
    fixture.bind_pvc("", spec);
    fixture.pod.spec.as_mut().unwrap().security_context =
        serde_json::from_value(json!({"fsGroup": fs_group})).unwrap();
    fixture
}

#[tokio::test]
async fn fs_group_skips_files_that_refuse_the_change() {
    if !enter_mount_namespace() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let snapshots = dir.path().join(".snapshot");
    std::fs::create_dir(&snapshots).unwrap();
    let tmpfs = Some("tmpfs");
    mount(tmpfs, &snapshots, tmpfs, MsFlags::MS_RDONLY, None::<&str>).unwrap();
    let fixture = fixture_with_pv(json!({"local": {"path": dir.path()}}), 7).await;
    let result = fixture.try_prepare().await;
    umount(&snapshots).unwrap();
    assert_eq!(result, Ok(()));
    assert_eq!(dir.path().metadata().unwrap().gid(), 7);
}

#[tokio::test]
async fn directory_is_mounted_with_its_mount_options() {
    if !enter_mount_namespace() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let spec = json!({"local": {"path": dir.path()}, "mountOptions": ["noexec"]});
    let fixture = fixture_with_pv(spec, 7).await;
    fixture.prepare().await;
    let path = PathBuf::from(&fixture.container_mounts().await[0].0);
    std::fs::write(path.join("file"), "").unwrap();
    let flags = statvfs(&path).unwrap().flags();
    fixture.remove().await;
    assert!(flags.contains(FsFlags::ST_NOEXEC) && dir.path().join("file").exists());
}

struct LoopDevice(String);

impl LoopDevice {
    fn attach(file: &std::path::Path) -> Option<Self> {
        let output = Command::new("losetup")
            .args(["--find", "--show"])
            .arg(file)
            .output();
        let output = output.ok().filter(|output| output.status.success())?;
        Some(Self(
            String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        ))
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        drop(Command::new("losetup").args(["-d", &self.0]).status());
    }
}

#[tokio::test]
async fn device_is_formatted_once_and_mounted_again_after_a_reboot() {
    if !enter_mount_namespace() {
        return;
    }
    let disk = tempfile::NamedTempFile::new().unwrap();
    disk.as_file().set_len(8 << 20).unwrap();
    let Some(device) = LoopDevice::attach(disk.path()) else {
        return kontiki_skip::skip("needs a loop device");
    };
    let mut fixture = fixture_with_pv(json!({"local": {"path": device.0}}), 7).await;
    fixture.kubelet_dir = Some(fixture.dir.path().join("kubelet"));
    fixture.prepare().await;
    let path = PathBuf::from(&fixture.container_mounts().await[0].0);
    std::fs::write(path.join("file"), "").unwrap();
    umount(&path).unwrap();
    fixture.prepare().await;
    assert!(path.join("file").exists());
    fixture.remove().await;

    fixture.bind_pvc("", json!({"local": {"path": device.0, "fsType": "xfs"}}));
    fixture.try_prepare().await.unwrap_err();
    fixture.bind_pvc("", json!({"local": {"path": device.0}}));
    fixture.try_prepare().await.unwrap();
    assert_eq!(path.join("file").metadata().unwrap().gid(), 7);
    fixture.remove().await;
}

#[tokio::test]
async fn second_pod_does_not_take_the_group_from_a_running_one() {
    if !enter_mount_namespace() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let spec = json!({"local": {"path": dir.path()}});
    let mut fixture = fixture_with_pv(spec.clone(), 7).await;
    fixture.prepare().await;
    fixture.pod = fixture_with_pv(spec, 8).await.pod;
    fixture.pod.metadata.uid = Some("second".into());
    fixture.prepare().await;
    assert_eq!(dir.path().metadata().unwrap().gid(), 7);
    fixture.remove().await;
    remove(&fixture.root_dir(), "second").await.unwrap();
    fixture.prepare().await;
    assert_eq!(dir.path().metadata().unwrap().gid(), 8);
}

#[tokio::test]
async fn deleted_pvc_is_mounted_only_while_it_is_protected() {
    for (finalizer, is_mounted) in [("kubernetes.io/pvc-protection", true), ("a/b", false)] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = fixture_with_pv(json!({"local": {"path": dir.path()}}), 7).await;
        fixture.server.update_state(|state| {
            let pvc = state.objects.get_mut("persistentvolumeclaims/d/c").unwrap();
            pvc["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            pvc["metadata"]["finalizers"] = json!([finalizer]);
        });
        assert_eq!(fixture.try_prepare().await.is_ok(), is_mounted);
    }
}

#[tokio::test]
async fn device_is_checked_before_it_is_mounted() {
    if !enter_mount_namespace() {
        return;
    }
    for (damage, is_repairable) in [("sif <2> links_count 9", true), ("clri <2>", false)] {
        let disk = tempfile::NamedTempFile::new().unwrap();
        disk.as_file().set_len(8 << 20).unwrap();
        let Some(device) = LoopDevice::attach(disk.path()) else {
            return kontiki_skip::skip("needs a loop device");
        };
        command::run("mkfs.ext4", &["-F", &device.0], "")
            .await
            .unwrap();
        let script = format!("{damage}\nssv state 2\n");
        command::run("debugfs", &["-w", "-f", "-", &device.0], &script)
            .await
            .unwrap();
        let fixture = fixture_with_pv(json!({"local": {"path": device.0}}), 7).await;
        let result = fixture.try_prepare().await;
        if is_repairable {
            let path = PathBuf::from(&fixture.container_mounts().await[0].0);
            let links = path.metadata().unwrap().nlink();
            fixture.remove().await;
            assert_eq!(links, 3);
        } else {
            assert!(result.unwrap_err().contains("fsck cannot repair"));
        }
    }
}

#[tokio::test]
async fn gid_annotation_adds_one_supplemental_group() {
    for (gid, expected) in [("42", Some(vec![42])), ("staff", None), ("", None)] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = fixture_with_pv(json!({"hostPath": {"path": dir.path()}}), 7).await;
        fixture.server.update_state(|state| {
            let pv = state.objects.get_mut("persistentvolumes//pvc-1").unwrap();
            pv["metadata"]["annotations"]["pv.beta.kubernetes.io/gid"] = json!(gid);
        });
        fixture.prepare().await;
        let mut config = kontiki_proto::cri::ContainerConfig::default();
        for _ in 0..2 {
            crate::volumes::add_pv_groups(&fixture.pod, &fixture.root_dir(), &mut config)
                .await
                .unwrap();
        }
        let security = config.linux.and_then(|linux| linux.security_context);
        assert_eq!(security.map(|s| s.supplemental_groups), expected);
    }
}

#[tokio::test]
async fn mount_options_can_come_from_the_beta_annotation() {
    if !enter_mount_namespace() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let fixture = fixture_with_pv(json!({"local": {"path": dir.path()}}), 7).await;
    fixture.server.update_state(|state| {
        let pv = state.objects.get_mut("persistentvolumes//pvc-1").unwrap();
        pv["metadata"]["annotations"]["volume.beta.kubernetes.io/mount-options"] =
            json!("nodev,noexec");
    });
    fixture.prepare().await;
    let flags = statvfs(&*fixture.container_mounts().await[0].0)
        .unwrap()
        .flags();
    fixture.remove().await;
    assert!(flags.contains(FsFlags::ST_NOEXEC | FsFlags::ST_NODEV));
}
