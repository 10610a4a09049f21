//! The workload for an existing cluster: clients use ConfigMaps as registers through all API
//! endpoints, and the history is checked for linearizability like that of store keys.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_base::Revision;
use kontiki_client::ApiError;
use kontiki_client::api::{WatchEvent, key_of};
use kontiki_control::Kind;
use tonic::Code;

use super::api::{self, ExternalCluster, config_map_value};
use crate::check::{self, Outcome};
use crate::history::{CONFLICT_PREFIX, Change, History, OpRequest, OpResponse, Record};
use crate::load::kv::RunContext;
use crate::plan::PlanRng;

/// Maximum delay before a client's next request after a failure.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The mean pause between a client's requests, which keeps the load on the existing cluster low.
const REQUEST_INTERVAL: Duration = Duration::from_millis(20);

/// How long to wait for the next message of a watch that is catching up.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

fn register_name(slot: u64) -> String {
    format!("register-{slot}")
}

/// Sends reads and compare-and-swap writes until the run stops.
pub(super) async fn run_client(
    run: Arc<RunContext>,
    cluster: ExternalCluster,
    namespace: String,
    id: u16,
) {
    let mut rng = PlanRng::new(run.seed, &format!("target/{id}"));
    let mut known_revisions: BTreeMap<u64, i64> = BTreeMap::new();
    let mut member = usize::from(id) % cluster.servers.len();
    let mut request_count = 0_u64;
    while !run.stop.load(Ordering::Relaxed) {
        let slot = rng.below(u64::from(run.load.keys));
        let key = register_name(slot);
        let value = format!("c{id}-{request_count}");
        request_count += 1;
        let request = match rng.below(100) {
            0..50 => OpRequest::Get { key: key.clone() },
            _ => OpRequest::Cas {
                key: key.clone(),
                expect: known_revisions.get(&slot).copied().unwrap_or(0),
                value: value.clone(),
            },
        };
        let op = run
            .recorder
            .record_request(id, member, run.now(), request.clone());
        let server = &cluster.servers[member];
        let outcome = match &request {
            OpRequest::Cas { expect, .. } => {
                api::write_config_map(server, &namespace, &key, &value, *expect)
                    .await
                    .map(|revision| OpResponse::Written { revision })
            }
            _ => api::read_config_map(server, &namespace, &key)
                .await
                .map(|(revision, found)| OpResponse::Read { revision, found }),
        };
        let response = outcome.unwrap_or_else(|error| error_response(&request, &error));
        match &response {
            OpResponse::Written { revision } => _ = known_revisions.insert(slot, *revision),
            OpResponse::Read { found, .. } => {
                known_revisions.insert(slot, found.as_ref().map_or(0, |(_, at)| *at));
            }
            _ => {}
        }
        let has_failed = response.is_failure();
        run.recorder.record_response(op, run.now(), response);
        if has_failed || rng.below(100) == 0 {
            member = (member + 1) % cluster.servers.len();
        }
        run.env
            .sleep(if has_failed {
                rng.between(MAX_RETRY_DELAY / 5, MAX_RETRY_DELAY)
            } else {
                rng.between(Duration::ZERO, REQUEST_INTERVAL * 2)
            })
            .await;
    }
}

/// Converts an error to a response. A conflict is a definite rejection, but does not report the
/// revision at which it occurred.
fn error_response(request: &OpRequest, error: &ApiError) -> OpResponse {
    let code = Code::from(error.code.grpc());
    let reason = format!("{code:?}: {}", error.message);
    match code {
        Code::Aborted | Code::AlreadyExists | Code::FailedPrecondition | Code::NotFound => {
            OpResponse::Refused {
                reason: format!("{CONFLICT_PREFIX}: {reason}"),
            }
        }
        Code::InvalidArgument
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::ResourceExhausted => OpResponse::Refused { reason },
        _ if request.is_read_only() => OpResponse::Refused { reason },
        _ => OpResponse::Unknown { reason },
    }
}

/// Records all changes to the registers after `start_revision`, using a watch.
///
/// # Errors
/// Fails if no endpoint responds or the revisions have been compacted.
pub(super) async fn record_changes(
    run: &RunContext,
    cluster: &ExternalCluster,
    namespace: &str,
    start_revision: i64,
) -> Result<()> {
    let end_revision = cluster.current_revision(namespace).await?;
    let scope = api::scope(namespace);
    let start = Revision::new(start_revision);
    let mut watch = cluster.client.watch(Kind::ConfigMap, &scope, start).await?;
    while watch.resume_revision().get() < end_revision {
        // An idle watch is taken as complete, because by then it has delivered every change that
        // the clients observed.
        let next = tokio::time::timeout(WATCH_IDLE_TIMEOUT, watch.next()).await;
        let Ok(event) = next else { break };
        let event = event?.context("the server closed the watch")?;
        let (WatchEvent::Upsert(object) | WatchEvent::Removed(object)) = &event else {
            continue;
        };
        let key = key_of(&object.parse()?).name;
        let revision = object.revision.get();
        if key.starts_with("register-") {
            run.recorder.record(Record::Change(match event {
                WatchEvent::Removed(_) => Change::delete(revision, key),
                _ => Change::put(revision, key, config_map_value(&object.raw)),
            }));
        }
    }
    Ok(())
}

/// Runs the checks that apply to an existing cluster.
pub(super) fn run_checks(history: &History) -> Vec<Outcome> {
    check::run_selected(history, |name| {
        matches!(name, "linearizable" | "converge" | "coverage")
    })
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn only_definite_failures_count_as_refused() {
        let write = OpRequest::Cas {
            key: "k".into(),
            expect: 1,
            value: "v".into(),
        };
        let error = |status| ApiError::from_status("write", &status);
        let read = OpRequest::Get { key: "k".into() };
        assert!(matches!(
            error_response(&write, &error(Status::aborted("x"))),
            OpResponse::Refused { .. }
        ));
        assert!(matches!(
            error_response(&write, &error(Status::unavailable("x"))),
            OpResponse::Unknown { .. }
        ));
        assert!(matches!(
            error_response(&write, &error(Status::deadline_exceeded("x"))),
            OpResponse::Unknown { .. }
        ));
        assert!(matches!(
            error_response(&read, &error(Status::unavailable("x"))),
            OpResponse::Refused { .. }
        ));
    }
}
