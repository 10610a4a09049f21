//! The server side of `kontiki status` and the console. It needs no leader: members query each
//! other, and nodes come from the informer caches.

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use axum::http::{HeaderMap, StatusCode, header};
use axum::routing::get;
use axum::{Json, Router};
use k8s_openapi::api::core::v1 as core;
use kontiki_agents::Caches;
use kontiki_base::metrics::Format;
use kontiki_control::suspicion::{self, Suspicion};
use kontiki_control::{meta, quantity};
use kontiki_proto::store as pb;
use kontiki_store::election_report::{Election, merge_observations};
use kontiki_store::raft::RaftStatus;
use kontiki_store::service::Service;
use tokio::sync::watch;

use super::report::{self, Member, Node, Problem, Role, StatusReport, Vitals};
use super::{component_metrics, diagnose, page, stored_state};
use crate::fitness::Verdict;

const MAX_REPORTED_ELECTIONS: usize = 50;

/// Builds the status report of one server.
#[derive(Clone)]
pub(crate) struct StatusReporter {
    /// Weak, because a strong reference would keep the store's files open.
    store: Weak<Service>,
    caches: Arc<Caches>,
    verdict: watch::Receiver<Verdict>,
}

impl StatusReporter {
    pub(crate) fn new(
        store: &Arc<Service>,
        caches: Arc<Caches>,
        verdict: watch::Receiver<Verdict>,
    ) -> Self {
        Self {
            store: Arc::downgrade(store),
            caches,
            verdict,
        }
    }

    /// Returns `None` once the store has stopped.
    pub(super) async fn report(&self) -> Option<StatusReport> {
        Some(build_report(&self.store.upgrade()?, &self.caches, &self.verdict).await)
    }
}

/// Returns the status, console and metrics routes for the API port. The API server authorizes
/// their callers.
pub(crate) fn routes(reporter: &StatusReporter) -> Router {
    let metrics_store = reporter.store.clone();
    let upgrade = |store: &Weak<Service>| store.upgrade().ok_or(StatusCode::SERVICE_UNAVAILABLE);
    let component_metrics = component_metrics::routes(&reporter.caches.metrics);
    let reporter = reporter.clone();
    let status = move || async move {
        let report = reporter.report().await;
        report.map(Json).ok_or(StatusCode::SERVICE_UNAVAILABLE)
    };
    let metrics = move |headers: HeaderMap| async move {
        let format = Format::negotiate(headers.get(header::ACCEPT));
        let content_type = [(header::CONTENT_TYPE, format.content_type())];
        upgrade(&metrics_store).map(|store| {
            (
                content_type,
                format.render(store.metrics.encode_text(&store.metrics_sample())),
            )
        })
    };
    page::route()
        .merge(component_metrics)
        .route(report::STATUS_PATH, get(status))
        .route("/metrics/store", get(metrics))
}

async fn build_report(
    store: &Arc<Service>,
    caches: &Caches,
    verdict: &watch::Receiver<Verdict>,
) -> StatusReport {
    let started = store.env.now_wall().0;
    let (observed, unreachable) = store.membership.observations(true).await;
    let query_window = started..=store.env.now_wall().0.max(started);
    let raft = store.raft_status();
    let verdict = verdict.borrow().clone();
    let max_applied = observed
        .iter()
        .filter_map(|observed| observed.vitals.as_ref())
        .map(|vitals| vitals.applied_index)
        .max()
        .unwrap_or(0);
    let members = raft.members.iter().map(|member| {
        let observation = observed
            .iter()
            .find(|observed| observed.member_id == member.id.get());
        let reported = observation.and_then(|observed| observed.vitals.as_ref());
        let role = match observation {
            None => Role::Down,
            Some(_) if member.learner => Role::Learner,
            Some(_)
                if reported.map_or(raft.leader == Some(member.id), |reported| {
                    reported.leader_id == member.id.get()
                }) =>
            {
                Role::Leader
            }
            Some(_) => Role::Follower,
        };
        let vitals =
            reported.map(|reported| convert_vitals(reported, &raft, max_applied, &query_window));
        Member {
            name: member.name.clone(),
            address: member.peer_urls.join(","),
            role,
            votes: !member.learner,
            vitals,
            unfit: verdict.unfit.contains(&member.id),
            floating_address: reported.and_then(floating_address),
        }
    });
    let mut report = StatusReport {
        server: observed
            .first()
            .map(|local| local.name.clone())
            .unwrap_or_default(),
        now: started / 1_000,
        members: members.collect(),
        nodes: caches
            .state()
            .nodes
            .all()
            .map(|object| node_status(object))
            .collect(),
        problems: Vec::new(),
        elections: recent_elections(&observed, &unreachable),
    };
    report.members.sort_by(|a, b| a.name.cmp(&b.name));
    report.problems = diagnose::problems(&report, &reported_problems(&raft, &verdict));
    report
        .problems
        .extend(stored_state::problems(store, caches).await);
    report
}

fn floating_address(vitals: &pb::Vitals) -> Option<report::FloatingAddress> {
    let lease = vitals.fitness.as_ref()?.address_lease.as_ref()?;
    (!lease.address.is_empty()).then(|| report::FloatingAddress {
        address: lease.address.clone(),
        held: lease.holds,
    })
}

/// Returns the problems that the members have reported, or that comparing their reports has shown.
fn reported_problems(raft: &RaftStatus, verdict: &Verdict) -> Vec<Problem> {
    let of_member = |member: &kontiki_store::raft::Member| {
        let name = &member.name;
        let problems = verdict.problems.get(&member.id).into_iter().flatten();
        let convert = |problem: &pb::Problem| Problem {
            machine: name.clone(),
            cause: problem.cause.clone(),
            what: format!("{name} {}", problem.description),
            cure: problem.remedy.clone(),
        };
        problems.map(convert).collect::<Vec<_>>()
    };
    raft.members.iter().flat_map(of_member).collect()
}

fn recent_elections(
    observed: &[pb::MemberObservations],
    unreachable: &[pb::Silent],
) -> Vec<report::Election> {
    let elections = merge_observations(observed, unreachable).elections;
    let skipped = elections.len().saturating_sub(MAX_REPORTED_ELECTIONS);
    let recent = elections.into_iter().skip(skipped);
    let convert = |election: Election| report::Election {
        term: election.term,
        at_ms: election.at_ms,
        leader: election.leader.name,
        cause: election.because,
    };
    recent.map(convert).collect()
}

/// `query_window` is the local clock from sending the query until the last response. A member's
/// clock within it counts as no skew.
fn convert_vitals(
    reported: &pb::Vitals,
    raft: &RaftStatus,
    max_applied: u64,
    query_window: &RangeInclusive<i64>,
) -> Vitals {
    let mut members = raft.members.iter();
    let leader = members.find(|member| member.id.get() == reported.leader_id);
    Vitals {
        leader: leader.map(|member| member.name.clone()).unwrap_or_default(),
        version: reported.version.clone(),
        term: reported.term,
        applied: reported.applied_index,
        lag: max_applied - reported.applied_index,
        db_bytes: reported.db_bytes,
        sync_micros: reported.sync_micros,
        skew_ms: reported.now_ms
            - reported
                .now_ms
                .clamp(*query_window.start(), *query_window.end()),
        certificate: (reported.certificate_ends != 0)
            .then_some((reported.certificate_begins, reported.certificate_ends)),
        troubles: reported.troubles.clone(),
        backup: reported.backup.clone().map(|backup| report::Backup {
            location: backup.location,
            interval_seconds: backup.interval_seconds,
            started: backup.started,
            newest: (backup.newest != 0).then_some(backup.newest),
            failing: backup.failing,
            last_failure: (backup.last_failure != 0).then_some(backup.last_failure),
            last_error: backup.last_error,
            verified: (backup.verified != 0).then_some(backup.verified),
        }),
        memory_budget: reported.memory_budget,
        memory: reported.memory.clone().into_iter().collect(),
    }
}

fn node_status(node: &core::Node) -> Node {
    let empty = core::NodeStatus::default();
    let status = node.status.as_ref().unwrap_or(&empty);
    let allocatable = |resource: &str| {
        status
            .allocatable
            .as_ref()
            .and_then(|resources| resources.get(resource))
            .map(|amount| amount.0.clone())
    };
    let describe = |condition: &core::NodeCondition| {
        condition
            .message
            .clone()
            .or(condition.reason.clone())
            .unwrap_or_default()
    };
    let conditions = || status.conditions.iter().flatten();
    let not_ready = match conditions().find(|condition| condition.type_ == "Ready") {
        Some(ready) => {
            (ready.status != "True").then(|| format!("is not ready: {}", describe(ready)))
        }
        None => Some("is not ready: it has never reported its status".into()),
    };
    let is_silent = !matches!(
        Suspicion::of(node),
        Suspicion::Cleared | Suspicion::Returning
    );
    let suspected = suspicion::condition(node)
        .filter(|_| is_silent && not_ready.is_none())
        .map(|condition| format!("is suspected: {}", describe(condition)));
    let is_abnormal = |kind: &str| {
        kind.ends_with("Pressure")
            || [
                "NetworkUnavailable",
                kontiki_node::PACKET_RULES_REFUSED,
                kontiki_node::POD_NETWORK_PROBLEM,
                kontiki_agents::session::DUPLICATE_AGENT,
                kontiki_proto::tunnel::UNAVAILABLE_CONDITION,
            ]
            .contains(&kind)
    };
    let abnormal = conditions()
        .filter(|condition| condition.status == "True" && is_abnormal(&condition.type_));
    Node {
        name: node.metadata.name.clone().unwrap_or_default(),
        ready: not_ready.is_none(),
        suspected: suspected.is_some(),
        cordoned: node
            .spec
            .as_ref()
            .is_some_and(|spec| spec.unschedulable == Some(true)),
        address: meta::node_ips(node)
            .first()
            .map(ToString::to_string)
            .unwrap_or_default(),
        cpu: allocatable("cpu").unwrap_or_default(),
        memory: allocatable("memory")
            .and_then(|text| quantity::parse_units(&text))
            .map(|bytes| format!("{}Mi", bytes >> 20))
            .unwrap_or_default(),
        version: status
            .node_info
            .as_ref()
            .map(|info| info.kubelet_version.clone())
            .unwrap_or_default(),
        troubles: not_ready
            .or(suspected)
            .into_iter()
            .chain(
                abnormal
                    .map(|condition| format!("has {}: {}", condition.type_, describe(condition))),
            )
            .collect(),
    }
}
