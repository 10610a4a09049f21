//! Tests of when the pod executor allocates devices.

use std::sync::Arc;

use kontiki_client::Client;
use serde_json::json;

use super::Fixture;
use crate::agent::start::prepare_host;
use crate::host::checkpoint;
use crate::pod::executor::PodWork;
use crate::pod::lifecycle::step::Step;

#[tokio::test]
async fn sandbox_waits_for_the_devices_of_its_containers() {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    let config = fixture.config();
    let client = Client::new(&config.api, config.env.clone()).unwrap();
    let (_, ctx) = prepare_host(&config, &client, &Arc::default())
        .await
        .unwrap();
    checkpoint::write(&ctx.data_dir.join("device-resources.json"), &["a.io/vf"]).unwrap();
    ctx.devices.restore_from_checkpoint(&ctx.data_dir).unwrap();
    let pod = json!({
        "metadata": {"name": "p", "namespace": "d", "uid": "p"},
        "spec": {"containers": [{"name": "c", "resources": {"limits": {"a.io/vf": "1"}}}]},
    });
    let work = PodWork {
        pull_interest: Default::default(),
        pod: Arc::new(serde_json::from_value(pod).unwrap()),
        observed: Arc::default(),
        userns_base: None,
        bypassed_scheduler: false,
    };
    let step = Step::CreateSandbox {
        attempt: 0,
        dead_sandboxes: Vec::new(),
    };
    let error = Box::pin(ctx.execute_step(&work, step)).await.unwrap_err();
    assert!(
        error.message.contains("cannot allocate 1 of a.io/vf"),
        "{error:?}"
    );
    assert!(ctx.runtime.list_sandboxes(None).await.unwrap().is_empty());
}

#[tokio::test]
async fn container_status_lists_its_devices() {
    let fixture = Fixture::new().await;
    fixture.runtime.require_volumes();
    let saved = json!([
        {"container": "c", "resource": "a.io/vf", "ids": ["b"], "sandbox": "", "needs": []},
    ]);
    checkpoint::write(&fixture.dir.path().join("pods/p/devices.json"), &saved).unwrap();
    let container = json!({"name": "c", "image": "x:1", "resources": {"limits": {"a.io/vf": "1"}}});
    fixture.add_pod("p", json!({"containers": [container]}), json!({}));
    let health = json!({"resourceID": "b", "health": "Unknown"});
    fixture
        .wait_until("the device is listed", |server| {
            server.state().pods["p"]["status"]["containerStatuses"][0]["allocatedResourcesStatus"]
                == json!([{"name": "a.io/vf", "resources": [health]}])
        })
        .await;
}
