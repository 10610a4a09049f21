//! Tests of nested mounts, of missing paths, and of volumes that no container mounts.

use super::*;

impl Fixture {
    fn set_mounts(&mut self, mounts: Value) {
        self.pod.spec.as_mut().unwrap().containers[0].volume_mounts =
            serde_json::from_value(mounts).unwrap();
    }
}

#[tokio::test]
async fn nested_mount_points_are_created_and_survive_a_refresh() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut fixture = Fixture::new(json!([
        {"name": "c", "configMap": {"name": "c"}},
        {"name": "e", "emptyDir": {}},
        {"name": "f", "hostPath": {"path": file.path()}},
    ]))
    .await;
    let mounts = [
        ("e", "/etc/app/tls/inner"),
        ("c", "/etc/app/"),
        ("e", "etc/app/tls"),
        ("e", "/etc/app/a/../b/c"),
        ("e", "/etc/app/covered"),
        ("e", "/etc/app/../outside"),
        ("e", "/etc/app2"),
        ("f", "/etc/app/file"),
        ("f", "/etc/app/key"),
    ];
    fixture.set_mounts(json!(
        mounts.map(|(name, path)| json!({"name": name, "mountPath": path}))
    ));
    let config = |value: &str| json!({"data": {"key": value, "covered": value}});
    fixture.put_object("configmaps/d/c", config("1"));
    fixture.prepare().await;
    fixture.container_mounts().await;
    fixture.put_object("configmaps/d/c", config("2"));
    fixture.refresh_after(60).await;
    for dir in ["c/tls", "c/b/c", "c/covered"] {
        assert!(fixture.volume(dir).is_dir(), "{dir}");
    }
    for absent in ["c/tls/inner", "c/a", "c/2", "outside"] {
        assert!(!fixture.volume(absent).exists(), "{absent}");
    }
    assert_eq!([fixture.read("c/key"), fixture.read("c/file")], ["2", ""]);
}

#[tokio::test]
async fn sub_path_of_a_missing_key_is_an_empty_directory() {
    let volume = json!({"name": "c", "configMap": {"name": "c", "optional": true}});
    let mut fixture = Fixture::new(json!([volume])).await;
    fixture.set_mounts(json!([{"name": "c", "mountPath": "/c", "subPath": "key"}]));
    fixture.prepare().await;
    let is_dir = PathBuf::from(&fixture.container_mounts().await[0].0).is_dir();
    fixture.remove().await;
    assert!(is_dir);
}

#[tokio::test]
async fn volume_is_set_up_only_when_a_container_mounts_it() {
    let mut fixture = Fixture::new(json!([{"name": "c", "configMap": {"name": "c"}}])).await;
    let debugger = fixture.pod.spec.as_ref().unwrap().containers[0].clone();
    fixture.set_mounts(json!([]));
    fixture.prepare().await;
    fixture.refresh_after(60).await;
    assert!(!fixture.volume("c").exists());
    fixture.put_object("configmaps/d/c", json!({"data": {"key": "1"}}));
    crate::volumes::prepare_for_ephemeral_container(
        &fixture.pod,
        &debugger,
        &fixture.root_dir(),
        &DownwardApiContext::default(),
        &fixture.objects,
        &fixture.certificates,
    )
    .await
    .unwrap();
    assert_eq!(fixture.read("c/key"), "1");
}

#[tokio::test]
async fn host_path_without_a_type_is_left_to_the_runtime() {
    let host = tempfile::tempdir().unwrap();
    let path = host.path().join("later");
    let mut fixture = Fixture::new(json!([{"name": "h", "hostPath": {"path": path}}])).await;
    fixture.prepare().await;
    fixture.container_mounts().await;
    assert!(!path.exists());
    fixture.set_mounts(json!([{"name": "h", "mountPath": "/h", "subPath": "sub"}]));
    fixture.container_mounts().await;
    fixture.remove().await;
    assert!(path.join("sub").is_dir());
}
