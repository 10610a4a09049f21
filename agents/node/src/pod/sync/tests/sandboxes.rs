//! Tests of the step that creates a sandbox.

use super::*;
use crate::cgroups::CgroupDriver;
use crate::pod::executor::PodWork;
use crate::pod::lifecycle::step::Step;
use crate::runtime::cri::CriRuntime;

#[tokio::test]
async fn resolv_conf_is_read_again_for_each_sandbox() {
    let fixture = Fixture::new().await;
    let path = fixture.dir.path().join("resolv.conf");
    std::fs::write(&path, "search old").unwrap();
    let mut config = fixture.config();
    // A simulated node does not reload the file.
    config.runtime = Arc::new(CriRuntime::new(fixture.dir.path().join("missing.sock")));
    config.policy.cgroup_driver = Some(CgroupDriver::Cgroupfs);
    config.network.resolv_conf = Some(path.clone());
    let ctx = node_context(&config).await;
    std::fs::write(&path, "search new").unwrap();
    let work = PodWork {
        pod: Arc::default(),
        observed: Arc::default(),
        userns_base: None,
        bypassed_scheduler: false,
        pull_interest: std::sync::Weak::new(),
    };
    let step = Step::CreateSandbox {
        attempt: 0,
        dead_sandboxes: Vec::new(),
    };
    Box::pin(ctx.execute_step(&work, step)).await.unwrap_err();
    assert_eq!(ctx.node.resolv_conf.latest().config.searches, ["new"]);
}
