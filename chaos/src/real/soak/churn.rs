//! The steady load of a soak run, in addition to its rollouts.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_proto::etcd::etcdserverpb::request_op::Request as Operation;
use kontiki_proto::etcd::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use serde_json::{Value, json};

use crate::load::kv::{RunContext, member_channel};
use crate::load::rest::{ClusterClient, Request};
use crate::load::rollouts::create_namespace;
use crate::real::progress;

const NAMESPACE_LIFETIME: Duration = Duration::from_secs(20);

/// Longer than any fault of the matrix.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

const PADDING_BYTES: usize = 256 << 10;
const PADDING_INTERVAL: Duration = Duration::from_millis(250);

/// Keeps creating a namespace with a Job, and deleting it. No name is used twice, so that anything
/// that is remembered by name piles up.
pub(super) async fn cycle_namespaces(run: Arc<RunContext>, api: ClusterClient) -> Result<()> {
    for number in 0_u64.. {
        let namespace = format!("chaos-churn-{number}");
        let created = create_job(&api, &namespace).await;
        run.env.sleep(NAMESPACE_LIFETIME).await;
        let delete = Request::delete(format!("/api/v1/namespaces/{namespace}"));
        if let Err(error) = created.and(api.retry(&delete, RETRY_TIMEOUT).await) {
            progress::print_line(&format!("the churn in {namespace} failed: {error:#}"));
        }
    }
    Ok(())
}

async fn create_job(api: &ClusterClient, namespace: &str) -> Result<()> {
    create_namespace(api, namespace).await?;
    let data = json!({"key": "dmFsdWU="});
    let with_data = json!({"metadata": {"name": namespace}, "data": data});
    for (group, resource, object) in [
        ("api", "configmaps", &with_data),
        ("api", "secrets", &with_data),
        ("apis/batch", "jobs", &job(namespace)),
    ] {
        let collection = format!("/{group}/v1/namespaces/{namespace}/{resource}");
        let create = Request::create(collection, object);
        api.retry(&create, RETRY_TIMEOUT).await?;
    }
    Ok(())
}

/// Returns a Job that mounts the ConfigMap and the Secret of the same name.
fn job(name: &str) -> Value {
    let pod = json!({
        "restartPolicy": "Never",
        "terminationGracePeriodSeconds": 1,
        "containers": [{
            "name": "main",
            "image": "kontiki.dev/demo:1",
            "args": ["cat", "/secret/key"],
            "volumeMounts": [
                {"name": "config", "mountPath": "/config"},
                {"name": "secret", "mountPath": "/secret"},
            ],
        }],
        "volumes": [
            {"name": "config", "configMap": {"name": name}},
            {"name": "secret", "secret": {"secretName": name}},
        ],
    });
    json!({"metadata": {"name": name}, "spec": {"template": {"spec": pod}}})
}

/// Keeps sending transactions with a large write in the branch that is not taken. They go through
/// the WAL and change nothing. The WAL retains hundreds of megabytes, which the other load would
/// take hours to write.
///
/// Ends after `duration`. The allocator keeps the peak of such large buffers, which would show as
/// growth in the judged half of the run.
pub(super) async fn pad_wal(run: Arc<RunContext>, duration: Duration) -> Result<()> {
    let padding = tokio::time::timeout(duration, keep_padding(&run)).await;
    padding.unwrap_or(Ok(()))
}

async fn keep_padding(run: &RunContext) -> Result<()> {
    let put = PutRequest {
        key: "soak/padding".into(),
        value: vec![0; PADDING_BYTES].into(),
        ..PutRequest::default()
    };
    let request = TxnRequest {
        failure: vec![RequestOp {
            request: Some(Operation::RequestPut(put)),
        }],
        ..TxnRequest::default()
    };
    for member in run.members.iter().cycle() {
        let mut client = KvClient::new(member_channel(member)?);
        // Errors are expected under faults, and the next member may be healthy.
        while client.txn(request.clone()).await.is_ok() {
            run.env.sleep(PADDING_INTERVAL).await;
        }
        run.env.sleep(PADDING_INTERVAL).await;
    }
    Ok(())
}
