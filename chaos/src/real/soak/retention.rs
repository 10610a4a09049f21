//! A server keeps MVCC history and Events for an hour, and has no flag for either. A soak run removes
//! them sooner, as a client may, so that they stop growing early in its first half.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_proto::etcd::etcdserverpb::{CompactionRequest, RangeRequest};

use crate::load::kv::{KEY_PREFIX, RunContext, member_channel};
use crate::load::rest::{Request, ServerClient};
use crate::load::rollouts::NAMESPACES;
use crate::real::progress;

const COMPACTIONS_PER_WINDOW: u32 = 4;

/// Keeps compacting the revisions that are older than `window`, as kube-apiserver does.
pub(super) async fn compact(run: Arc<RunContext>, window: Duration) -> Result<()> {
    let mut revisions = VecDeque::new();
    for member in run.members.iter().cycle() {
        run.env.sleep(window / COMPACTIONS_PER_WINDOW).await;
        let mut client = KvClient::new(member_channel(member)?);
        let read = RangeRequest {
            key: KEY_PREFIX.into(),
            ..RangeRequest::default()
        };
        // If a fault makes a request to this member fail, the next compaction makes up for it.
        let Ok(response) = client.range(read).await else {
            continue;
        };
        revisions.extend(response.into_inner().header.map(|header| header.revision));
        if revisions.len() > COMPACTIONS_PER_WINDOW as usize
            && let Some(revision) = revisions.pop_front()
        {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            let _ = client.compact(request).await;
        }
    }
    Ok(())
}

/// Deletes the Events of the rollouts once per `window`.
pub(super) async fn delete_events(
    run: Arc<RunContext>,
    servers: Vec<ServerClient>,
    window: Duration,
) -> Result<()> {
    for server in servers.iter().cycle() {
        run.env.sleep(window).await;
        for namespace in NAMESPACES {
            let delete = Request::delete(format!("/api/v1/namespaces/{namespace}/events"));
            if let Err(error) = server.send(&delete, window).await {
                progress::print_line(&format!("old Events stay until the next round: {error:#}"));
            }
        }
    }
    Ok(())
}
