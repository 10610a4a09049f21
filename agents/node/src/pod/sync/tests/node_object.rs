//! Tests of the labels and the capacity with which a node registers.

use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};

use super::*;
use crate::runtime::cri::CriRuntime;
use crate::session::node_status::MachineInfo;

#[tokio::test]
async fn node_has_the_beta_labels_for_os_and_architecture() {
    let fixture = Fixture::new().await;
    let has_registered = |s: &FakeServer| !s.state().hellos.is_empty();
    fixture
        .wait_until("the node registers", has_registered)
        .await;
    let node: Value = serde_json::from_slice(&fixture.server.state().hellos[0].node_json).unwrap();
    let labels = &node["metadata"]["labels"];
    for key in ["kubernetes.io/os", "kubernetes.io/arch"] {
        assert_eq!(labels[format!("beta.{key}")], labels[key]);
    }
}

#[tokio::test]
async fn cpu_affinity_of_the_agent_does_not_shrink_the_node() {
    let fixture = Fixture::new().await;
    let mut config = fixture.config();
    config.runtime = Arc::new(CriRuntime::new(fixture.dir.path().join("cri.sock")));
    let unrestricted = MachineInfo::detect(&config).cpu_milli;
    let restricted = std::thread::spawn(move || {
        let mut cpus = CpuSet::new();
        cpus.set(sched_getcpu().unwrap()).unwrap();
        sched_setaffinity(nix::unistd::Pid::from_raw(0), &cpus).unwrap();
        MachineInfo::detect(&config).cpu_milli
    });
    assert_eq!(restricted.join().unwrap(), unrestricted);
}
