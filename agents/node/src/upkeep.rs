//! What is done for the node now and then, beside its pods: logs are kept small, and what pods have left behind is removed.
//!
//! A pod takes its files with it. But it may be deleted while no agent runs, or the agent may be killed in the middle of it: then nobody would
//! ever ask for its directory again, and secrets may lie in there.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_client::api::{Client, Scope};
use kontiki_control::Kind;

use super::runtime::{PodRuntime, label};
use super::statics::manifest::is_static;
use super::work::Workshop;
use super::{blocking, devices, logs, volumes};

/// Leftovers are looked for when the agent starts, and then this often.
const SWEEP_EVERY: Duration = Duration::from_secs(3_600);
/// The servers or the runtime may not answer yet.
const SWEEP_RETRY: Duration = Duration::from_secs(30);

/// Looks after the node, for ever.
pub(super) async fn run(shop: Arc<Workshop>) {
    let sweeping = async {
        loop {
            let swept = sweep(shop.runtime.as_ref(), shop.objects.client(), &shop.node.node_name, [&shop.data_dir, &shop.log_dir]).await;
            if let Err(error) = &swept {
                tracing::info!(%error, "what pods have left behind cannot be removed now");
            }
            shop.env.sleep(if swept.is_ok() { SWEEP_EVERY } else { SWEEP_RETRY }).await;
        }
    };
    let devices = devices::look_after(&shop.devices, &shop.data_dir, &shop.node.node_name, shop.objects.client(), &shop.env);
    tokio::join!(logs::look_after(Arc::clone(&shop)), Box::pin(volumes::look_after(&shop)), Box::pin(devices), sweeping);
}

/// Removes the files of pods that neither the API nor the runtime has. The order matters: a pod that comes while this runs has no directory in
/// the first list.
async fn sweep(runtime: &dyn PodRuntime, client: &Client, node: &str, [data, logs]: [&Path; 2]) -> Result<(), String> {
    let found = blocking::with_path(&data.join("pods"), uids).await.map_err(|e| e.to_string())?;
    if found.is_empty() {
        return Ok(());
    }
    let scope = Scope { field_selector: format!("spec.nodeName={node}"), ..Scope::default() };
    let mut known = BTreeSet::new();
    for pod in client.list(Kind::Pod, &scope).await.map_err(|e| e.to_string())?.1 {
        known.extend(pod.parse::<Pod>().map_err(|e| e.to_string())?.metadata.uid);
    }
    for sandbox in runtime.list_sandboxes(None).await.map_err(|e| e.to_string())? {
        known.extend(sandbox.labels.get(label::POD_UID).cloned());
    }
    for container in runtime.list_containers(None).await.map_err(|e| e.to_string())? {
        known.extend(container.labels.get(label::POD_UID).cloned());
    }
    // The API does not know static pods by their uids.
    for uid in found.difference(&known).filter(|uid| !is_static(uid)) {
        tracing::info!(%uid, "a pod that is gone has left files, which are removed");
        let owner = uid.clone();
        blocking::with_path(logs, move |logs| remove_logs(logs, &owner)).await.map_err(|e| e.to_string())?;
        volumes::image::unmount(runtime, data, uid).await.map_err(|e| e.to_string())?;
        volumes::remove(data, uid).await.map_err(|e| e.to_string())?;
    }
    Ok(())
}

/// The names in a directory; none if it is not there.
fn uids(dir: &Path) -> io::Result<BTreeSet<String>> {
    match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        entries => entries?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect(),
    }
}

/// The uid ends the name of a pod's directory of logs.
fn remove_logs(logs: &Path, uid: &str) -> io::Result<()> {
    for name in uids(logs)?.iter().filter(|name| name.ends_with(&format!("_{uid}"))) {
        std::fs::remove_dir_all(logs.join(name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use kontiki_base::env::Env;
    use kontiki_proto::env::SystemEnv;

    use super::*;
    use crate::runtime::hollow::{HollowOptions, HollowRuntime};
    use crate::runtime::wire;
    use crate::testing::FakeServer;
    use kontiki_client::ApiConfig;

    #[tokio::test]
    async fn what_nobody_knows_any_more_is_removed() {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let (url, _) = FakeServer::new("").serve("127.0.0.1:0".parse().unwrap()).await;
        let (ca_pem, cert_pem, key_pem) = Default::default();
        let client =
            Client::new(&ApiConfig { endpoints: vec![url], ca_pem, cert_pem, key_pem, transport: None }, Arc::clone(&env)).unwrap();
        let runtime = HollowRuntime::new(env, HollowOptions::default());
        runtime.set_pod_cidr("10.4.0.0/24").await.unwrap();
        let metadata = wire::PodSandboxMetadata { name: "p".into(), uid: "runs".into(), namespace: "d".into(), attempt: 0 };
        let labels = HashMap::from([(label::POD_UID.to_owned(), "runs".to_owned())]);
        let config = wire::PodSandboxConfig { metadata: Some(metadata), labels, ..Default::default() };
        runtime.run_sandbox(config, String::new()).await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let (data, logs) = (dir.path().join("data"), dir.path().join("logs"));
        let sweep = async || sweep(&runtime, &client, "n1", [&data, &logs]).await.unwrap();
        sweep().await;
        for uid in ["runs", "gone"] {
            std::fs::create_dir_all(data.join("pods").join(uid).join("volumes")).unwrap();
            std::fs::create_dir_all(logs.join(format!("d_p_{uid}/c"))).unwrap();
        }
        sweep().await;
        let names = |dir: &Path| uids(dir).unwrap().into_iter().collect::<Vec<_>>();
        assert_eq!((names(&data.join("pods")), names(&logs)), (vec!["runs".to_owned()], vec!["d_p_runs".to_owned()]));
    }
}
