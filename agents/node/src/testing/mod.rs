//! Fixtures for the tests of this crate.
//!
//! - `fake_server`: serves the node session, the node feed and the resource API from memory
//! - `clock`: an environment whose clocks the test advances

pub(crate) mod clock;
mod fake_server;

use std::path::Path;
use std::sync::Arc;

pub(crate) use fake_server::FakeServer;
use kontiki_base::env::Env;
use kontiki_client::ApiConfig;

use crate::config::NodeConfig;
use crate::runtime::PodRuntime;

/// Returns the configuration of the node `n1`, which keeps its files in `dir`.
pub(crate) fn node_config(
    api: ApiConfig,
    runtime: Arc<dyn PodRuntime>,
    env: Arc<dyn Env>,
    dir: &Path,
) -> NodeConfig {
    NodeConfig {
        name: "n1".into(),
        api,
        runtime,
        listen: None,
        node_ip: [127, 0, 0, 1].into(),
        data_dir: dir.to_owned(),
        log_dir: dir.join("pods"),
        cgroup_parent: "/kubepods".into(),
        network: Default::default(),
        cluster_dns: None,
        labels: Default::default(),
        capacity: None,
        policy: Default::default(),
        env,
    }
}
