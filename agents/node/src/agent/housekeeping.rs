//! Periodic node maintenance: log rotation, registry settings and clean-up after deleted pods.
//!
//! A pod's files are normally removed when it terminates. If it is deleted while no agent runs, or
//! the agent is killed during the removal, its directory is orphaned and may still contain Secrets.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_client::api::{Client, Scope};
use kontiki_model::{Kind, meta};

use crate::context::NodeContext;
use crate::eviction::headroom::Headroom;
use crate::host::blocking;
use crate::host::paths::{RootDir, pod_dir};
use crate::pod_spec::is_static_pod_uid;
use crate::runtime::{PodRuntime, label};
use crate::server::PodRegistry;
use crate::{devices, logs, volumes};

/// Interval between clean-ups of orphaned pod directories. The first one runs at startup.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3_600);
/// Delay after a failed clean-up. The servers or the runtime may not be up yet.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(30);
const CACHE_EVICTION_INTERVAL: Duration = Duration::from_secs(60);
const REGISTRY_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs the periodic tasks for logs, volumes, devices and orphaned pods forever.
pub(super) async fn run(ctx: Arc<NodeContext>) {
    let cleanup = async {
        loop {
            let result = clean_up_orphaned_pods(
                ctx.runtime.as_ref(),
                ctx.objects.client(),
                &ctx.node.node_name,
                &ctx.root_dir,
                &ctx.log_dir,
            )
            .await;
            if let Err(error) = &result {
                tracing::info!(
                    error = %format_args!("{error:#}"),
                    "cannot clean up orphaned pod directories; will retry"
                );
            }
            ctx.env
                .sleep(if result.is_ok() {
                    CLEANUP_INTERVAL
                } else {
                    CLEANUP_RETRY_DELAY
                })
                .await;
        }
    };
    let devices = devices::run_device_manager(
        &ctx.devices,
        &ctx.root_dir,
        &ctx.node.node_name,
        ctx.objects.client(),
        &ctx.env,
    );
    let log_context = logs::LogContext {
        runtime: ctx.runtime.as_ref(),
        env: ctx.env.as_ref(),
        log_dir: &ctx.log_dir,
        data_dir: &ctx.data_dir,
        rotation: ctx.policy.log_rotation,
    };
    let volume_context = volumes::VolumeContext {
        node_name: &ctx.node.node_name,
        root_dir: &ctx.root_dir,
        client: ctx.objects.client(),
        env: &ctx.env,
        devices: &ctx.devices,
        trash_retention: ctx.policy.volume_trash_retention,
        space_check: Arc::new(Headroom {
            eviction: ctx.policy.eviction.clone(),
            // The eviction manager empties the trash for the images.
            image_dir: None,
        }),
        is_synced: &ctx.volumes_synced,
        events: &ctx.events,
    };
    tokio::join!(
        logs::run_log_manager(log_context),
        Box::pin(volumes::run_background_tasks(&volume_context)),
        Box::pin(devices),
        cleanup,
        configure_registries(&ctx),
    );
}

/// Removes the cached objects that only deleted pods needed, forever.
pub(super) async fn evict_cached_objects(ctx: Arc<NodeContext>, registry: Arc<PodRegistry>) {
    loop {
        ctx.env.sleep(CACHE_EVICTION_INTERVAL).await;
        let pods = registry.list();
        let namespaces = pods.iter().map(|pod| meta::namespace(&pod.metadata));
        ctx.objects.evict_unused(&namespaces.collect());
    }
}

/// Applies the registry settings to the runtime. Retries until that succeeds.
async fn configure_registries(ctx: &NodeContext) {
    let mut last_error = String::new();
    loop {
        // The node's readiness reports a runtime that does not respond.
        if let Ok(dir) = ctx.runtime.registry_config_dir().await {
            let registries = ctx.policy.registries.clone();
            let result = blocking::run(move || {
                registries.check_hosts_dir(dir.as_deref())?;
                dir.map_or(Ok(()), |dir| registries.write_hosts(&dir))
            });
            let Err(error) = result.await else { return };
            let error = format!("cannot configure the registries: {error:#}");
            if error != last_error {
                tracing::warn!("{error}");
                ctx.events
                    .warn_node(&ctx.node.node_name, "InvalidRegistryConfig", &error);
                last_error = error;
            }
        }
        ctx.env.sleep(REGISTRY_RETRY_DELAY).await;
    }
}

/// Removes the files of pods that exist neither in the API nor in the runtime. The directories are
/// listed first, so that a pod that is created concurrently is not taken for an orphan.
pub(super) async fn clean_up_orphaned_pods(
    runtime: &dyn PodRuntime,
    client: &Client,
    node: &str,
    root_dir: &RootDir,
    log_dir: &Path,
) -> anyhow::Result<()> {
    let on_disk = blocking::with_path(&root_dir.join("pods"), dir_entry_names).await?;
    if on_disk.is_empty() {
        return Ok(());
    }
    let scope = Scope {
        field_selector: format!("spec.nodeName={node}"),
        ..Scope::default()
    };
    let mut known = BTreeSet::new();
    for pod in client.list(Kind::Pod, &scope).await?.1 {
        known.extend(pod.parse::<Pod>()?.metadata.uid);
    }
    for sandbox in runtime.list_sandboxes(None).await? {
        known.extend(sandbox.labels.get(label::POD_UID).cloned());
    }
    for container in runtime.list_containers(None).await? {
        known.extend(container.labels.get(label::POD_UID).cloned());
    }
    let mut result = Ok(());
    // The API does not know static pods by these UIDs.
    for uid in on_disk
        .difference(&known)
        .filter(|uid| !is_static_pod_uid(uid))
    {
        tracing::info!(%uid, "removing the files of an orphaned pod");
        let pod_uid = uid.clone();
        blocking::with_path(log_dir, move |log_dir| remove_pod_logs(log_dir, &pod_uid)).await?;
        volumes::image::unmount(runtime, root_dir, uid).await?;
        if let Err(error) = Box::pin(devices::dra::unprepare(root_dir, uid)).await {
            // The pod's directory records what the next attempt must unprepare.
            result = Err(error);
            devices::release(&pod_dir(root_dir, uid)).await?;
            volumes::release(root_dir, uid).await?;
            continue;
        }
        volumes::remove(root_dir, uid).await?;
    }
    result
}

/// Returns the names in a directory. A missing directory counts as empty.
fn dir_entry_names(dir: &Path) -> io::Result<BTreeSet<String>> {
    match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        entries => entries?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect(),
    }
}

/// Removes a pod's log directories, whose names end with its UID.
fn remove_pod_logs(log_dir: &Path, uid: &str) -> io::Result<()> {
    for name in dir_entry_names(log_dir)?
        .iter()
        .filter(|name| name.ends_with(&format!("_{uid}")))
    {
        std::fs::remove_dir_all(log_dir.join(name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use kontiki_base::env::Env;
    use kontiki_client::ApiConfig;
    use kontiki_proto::env::SystemEnv;

    use super::*;
    use crate::runtime::hollow::{HollowOptions, HollowRuntime};
    use crate::runtime::wire;
    use crate::testing::FakeServer;

    #[tokio::test]
    async fn orphaned_pod_directories_are_removed() {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let (url, _) = FakeServer::new("")
            .serve("127.0.0.1:0".parse().unwrap())
            .await;
        let (ca_pem, cert_pem, key_pem) = Default::default();
        let client = Client::new(
            &ApiConfig {
                endpoints: vec![url],
                ca_pem,
                cert_pem,
                key_pem,
                transport: None,
            },
            Arc::clone(&env),
        )
        .unwrap();
        let runtime = HollowRuntime::new(env, HollowOptions::default());
        runtime.set_pod_cidr("10.4.0.0/24").await.unwrap();
        let metadata = wire::PodSandboxMetadata {
            name: "p".into(),
            uid: "runs".into(),
            namespace: "d".into(),
            attempt: 0,
        };
        let labels = HashMap::from([(label::POD_UID.to_owned(), "runs".to_owned())]);
        let config = wire::PodSandboxConfig {
            metadata: Some(metadata),
            labels,
            ..Default::default()
        };
        runtime.run_sandbox(config, String::new()).await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let log_dir = dir.path().join("logs");
        let clean_up = async || {
            clean_up_orphaned_pods(
                &runtime,
                &client,
                "n1",
                &RootDir::new(None, &data_dir),
                &log_dir,
            )
            .await
            .unwrap()
        };
        clean_up().await;
        for uid in ["runs", "gone"] {
            std::fs::create_dir_all(data_dir.join("pods").join(uid).join("volumes")).unwrap();
            std::fs::create_dir_all(log_dir.join(format!("d_p_{uid}/c"))).unwrap();
        }
        clean_up().await;
        let names = |dir: &Path| {
            dir_entry_names(dir)
                .unwrap()
                .into_iter()
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (names(&data_dir.join("pods")), names(&log_dir)),
            (vec!["runs".to_owned()], vec!["d_p_runs".to_owned()])
        );
    }
}
