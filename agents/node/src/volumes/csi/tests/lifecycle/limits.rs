//! Tests of drivers whose volume limit changes.

use kontiki_wait::until;

use super::*;
use crate::NodeAgent;
use crate::runtime::hollow::{HollowOptions, HollowRuntime};

impl Fixture {
    fn lower_limit(&self, period: Option<u32>) {
        self.edit("csidrivers//disks.example.com", |driver| {
            driver["spec"]["nodeAllocatableUpdatePeriodSeconds"] = json!(period);
        });
        self.driver.2.lock().info = Some(wire::NodeGetInfoResponse {
            node_id: "node-7".into(),
            max_volumes_per_node: 1,
            accessible_topology: None,
        });
    }

    fn limit(&self) -> Value {
        self.get(CSI_NODE)["spec"]["drivers"][0]["allocatable"]["count"].take()
    }

    fn fail_attachment(&self, code: Code) {
        let error = json!({"message": "no slot", "errorCode": code as i32});
        self.edit(&objects().pop().unwrap().0, |attachment| {
            attachment["status"] = json!({"attached": false, "attachError": error});
        });
    }
}

fn pod_started_in(year: u32) -> Pod {
    let status = json!({"startTime": format!("{year}-01-01T00:00:00Z")});
    Pod {
        status: serde_json::from_value(status).unwrap(),
        ..pod("p")
    }
}

#[tokio::test]
async fn volume_limit_is_refreshed_periodically() {
    let f = Fixture::new().await;
    f.lower_limit(Some(10));
    f.run_until("refreshed", || f.limit() == 1).await;
}

#[tokio::test]
async fn volume_limit_is_refreshed_when_a_node_stays_exhausted() {
    let f = Fixture::new().await;
    for (period, code, year, limit) in [
        (None, Code::ResourceExhausted, 2000, 3),
        (Some(10), Code::NotFound, 2000, 3),
        (Some(10), Code::ResourceExhausted, 2999, 3),
        (Some(10), Code::ResourceExhausted, 2000, 1),
    ] {
        f.lower_limit(period);
        f.fail_attachment(code);
        f.prepare(&pod_started_in(year)).await.unwrap_err();
        assert_eq!(f.limit(), limit, "{period:?} {code:?} {year}");
    }
}

#[tokio::test]
async fn pod_fails_when_its_node_stays_exhausted() {
    let f = Fixture::new().await;
    f.lower_limit(Some(10));
    f.fail_attachment(Code::ResourceExhausted);
    f.server
        .state()
        .pods
        .insert("p".into(), json!(pod_started_in(2000)));
    let env = Arc::new(SystemEnv::new());
    let runtime = Arc::new(HollowRuntime::new(env, HollowOptions::default()));
    runtime.require_volumes();
    let config = f.node_config(runtime);
    let status = || f.server.state().pods["p"]["status"].clone();
    let failed = until("the pod fails", || status()["phase"] == "Failed");
    Box::pin(NodeAgent::run(config, failed)).await.unwrap();
    assert_eq!(status()["reason"], "VolumeAttachmentLimitExceeded");
}
