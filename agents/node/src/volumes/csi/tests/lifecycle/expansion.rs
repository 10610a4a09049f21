//! Tests of expansions that must wait.

use super::*;
use crate::host::checkpoint;
use crate::volumes::csi::expand;

const VOLUME_DIR: &str = "pods/p/volumes/kubernetes.io~csi/pv";

async fn expand_from_record(f: &Fixture) {
    let dir = f.root_dir.join(VOLUME_DIR);
    let record = checkpoint::read(&dir.join("vol_data.json"));
    let record = record.unwrap().unwrap();
    let cache = ObjectCache::new(f.client.clone(), Arc::new(SystemEnv::new()));
    let expansion = expand::expand_before_start(&dir, &record, &f.root_dir, &cache);
    Box::pin(expansion).await;
}

#[tokio::test]
async fn mounted_volume_grows_once_its_driver_supports_expansion() {
    let f = Fixture::new().await;
    f.driver.2.lock().lacks_expansion = true;
    f.expand_in_controller("2");
    let pending = f.get(PVC);
    f.prepare(&pod("p")).await.unwrap();
    assert_eq!((f.calls("expand"), f.get(PVC)), (0, pending));
    f.driver.2.lock().lacks_expansion = false;
    f.run_until("expanded", || f.calls("expand to 2") == 1)
        .await;
}

#[tokio::test]
async fn expansion_waits_until_the_volume_is_mounted_again_after_a_reboot() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let file = f.root_dir.join(VOLUME_DIR).join("vol_data.json");
    let mut record: Value = checkpoint::read(&file).unwrap().unwrap();
    let recorded = std::mem::replace(&mut record["boot_id"], json!("earlier"));
    checkpoint::write(&file, &record).unwrap();
    f.expand_in_controller("2");
    expand_from_record(&f).await;
    assert_eq!(f.calls("expand"), 0);
    assert!(recorded.is_string());
    f.prepare(&pod("p")).await.unwrap();
    assert_eq!(f.calls("expand"), 1);
}

#[tokio::test]
async fn volume_that_0_3_0_has_mounted_is_expanded() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    let file = f.root_dir.join(VOLUME_DIR).join("vol_data.json");
    let mut record: serde_json::Map<_, _> = checkpoint::read(&file).unwrap().unwrap();
    let old_keys = [
        "driver", "volume", "staging", "inline", "waiting", "grows", "again",
    ];
    record.retain(|key, _| old_keys.contains(&key.as_str()));
    checkpoint::write(&file, &record).unwrap();
    let corrupt = "pods/q/volumes/kubernetes.io~csi/pv/vol_data.json";
    checkpoint::write(&f.root_dir.join(corrupt), &"corrupt").unwrap();
    crate::volumes::add_missing_boot_ids(&f.root_dir).unwrap();
    f.expand_in_controller("2");
    expand_from_record(&f).await;
    assert_eq!(f.calls("expand"), 1);
}

#[tokio::test]
async fn expansion_waits_until_a_refused_agent_has_mounted_the_volume_again() {
    let f = Fixture::new().await;
    f.prepare(&pod("p")).await.unwrap();
    crate::volumes::unmount_csi_volumes(&f.root_dir)
        .await
        .unwrap();
    f.expand_in_controller("2");
    expand_from_record(&f).await;
    assert_eq!(f.calls("expand"), 0);
    f.prepare(&pod("p")).await.unwrap();
    assert_eq!(f.calls("expand"), 1);
}
