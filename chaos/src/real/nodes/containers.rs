//! Records the starts and exits of a node's containers, with the times that containerd has for them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_node::runtime::{PodRuntime as _, label};
use kontiki_proto::cri::{Container, ContainerState, ContainerStatus};

use super::NodeRecorder;
use crate::history::{Nanos, NodeActivity};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A container whose start has been recorded.
struct Started {
    /// The record of its exit, or `None` if that has been recorded too.
    exit: Option<NodeActivity>,
    /// The latest time at which it is known to have run.
    ran_at: Nanos,
}

struct Containers {
    runtime: CriRuntime,
    recorder: NodeRecorder,
    started: BTreeMap<String, Started>,
}

pub(super) async fn observe(socket: PathBuf, recorder: NodeRecorder) -> Result<()> {
    let run = recorder.run.clone();
    let mut containers = Containers {
        runtime: CriRuntime::new(socket),
        recorder,
        started: BTreeMap::new(),
    };
    loop {
        containers.poll().await;
        run.env.sleep(POLL_INTERVAL).await;
    }
}

impl Containers {
    /// A request fails while a fault stops containerd. The next poll makes up for it.
    async fn poll(&mut self) {
        let asked_at = self.recorder.run.now();
        let Ok(listed) = self.runtime.list_containers(None).await else {
            return;
        };
        for container in &listed {
            self.update(container, asked_at).await;
        }
        let is_removed = |id: &String, _: &mut Started| listed.iter().all(|c| c.id != *id);
        for (_, removed) in self.started.extract_if(.., is_removed) {
            // The exit time is unknown. The earliest possible one keeps a pod from seeming to
            // outlive its object.
            if let Some(exit) = removed.exit {
                self.recorder.record(removed.ran_at, exit);
            }
        }
    }

    async fn update(&mut self, container: &Container, asked_at: Nanos) {
        match (self.started.get_mut(&container.id), container.state()) {
            (Some(known), ContainerState::ContainerRunning) => known.ran_at = asked_at,
            (Some(Started { exit: None, .. }), _) => {}
            _ => {
                if let Ok(status) = self.runtime.container_status(&container.id).await {
                    self.record_status(&status);
                }
            }
        }
    }

    fn record_status(&mut self, status: &ContainerStatus) {
        if status.started_at == 0 {
            return;
        }
        let recorder = &self.recorder;
        let run_time = |wall: i64| u64::try_from(wall - recorder.wall_origin()).unwrap_or(0);
        let value = |key: &str| status.labels.get(key).cloned().unwrap_or_default();
        let known = self.started.entry(status.id.clone()).or_insert_with(|| {
            let start = NodeActivity::Start {
                uid: value(label::POD_UID),
                pod: format!("{}/{}", value(label::POD_NAMESPACE), value(label::POD_NAME)),
                container: value(label::CONTAINER_NAME),
            };
            let ran_at = run_time(status.started_at);
            recorder.record(ran_at, start);
            let exit = Some(NodeActivity::Exit {
                uid: value(label::POD_UID),
                container: value(label::CONTAINER_NAME),
            });
            Started { exit, ran_at }
        });
        if let Some(exit) = known.exit.take_if(|_| status.finished_at > 0) {
            let at = run_time(status.finished_at).max(run_time(status.started_at));
            recorder.record(at, exit);
        }
    }
}
