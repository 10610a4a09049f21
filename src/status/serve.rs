//! A server's side of `status` and the console. Nothing here needs a leader: members ask each other, nodes come from the informers.

use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::{Arc, Weak};

use axum::http::{HeaderMap, StatusCode, header};
use axum::routing::get;
use axum::{Json, Router};
use k8s_openapi::api::core::v1 as core;
use kontiki_agents::Caches;
use kontiki_base::metrics::Format;
use kontiki_control::quantity;
use kontiki_proto::store as pb;
use kontiki_store::service::Service;

use super::report::{self, Member, Node, Report, Role, Vitals};
use super::{diagnose, page};
use crate::memory::Keeper;

/// From now on this member tells its peers how it is.
pub(crate) fn tell_vitals(store: &Arc<Service>, certificate: &Path, memory: Arc<Keeper>) {
    let (asked, certificate) = (Arc::downgrade(store), certificate.to_owned());
    store.roster.tell_vitals(Box::new(move || asked.upgrade().map(|store| own_vitals(&store, &certificate, &memory))));
}

/// The routes for the API's port, which authorizes their callers.
pub(crate) fn routes(store: &Arc<Service>, caches: Arc<Caches>) -> Router {
    // Weak: whoever holds the store keeps its files open.
    let (reported, measured) = (Arc::downgrade(store), Arc::downgrade(store));
    let open = |store: &Weak<Service>| store.upgrade().ok_or(StatusCode::SERVICE_UNAVAILABLE);
    let status = move || async move { Ok::<_, StatusCode>(Json(gather(&*open(&reported)?, &caches).await)) };
    let metrics = move |headers: HeaderMap| async move {
        let format = Format::negotiate(headers.get(header::ACCEPT));
        let media = [(header::CONTENT_TYPE, format.content_type())];
        open(&measured).map(|store| (media, format.render(store.metrics.text(&store.sample()))))
    };
    page::route().route(report::PATH, get(status)).route("/metrics/store", get(metrics))
}

fn own_vitals(store: &Service, certificate: &Path, memory: &Keeper) -> pb::Vitals {
    let raft = store.raft();
    let (certificate_begins, certificate_ends) = life(certificate).unwrap_or_default();
    pb::Vitals {
        version: env!("CARGO_PKG_VERSION").into(),
        term: raft.term.get(),
        leader_id: raft.leader.map_or(0, |id| id.get()),
        applied_index: raft.applied.get(),
        db_bytes: store.views.size(),
        sync_micros: store.metrics.recent_sync.get(),
        now_ms: store.env.now_wall().0,
        certificate_begins,
        certificate_ends,
        memory_budget: memory.budget(),
        memory: memory.holders().into_iter().map(|(holder, bytes)| (holder.to_owned(), bytes)).collect(),
        troubles: raft.fatal.into_iter().chain(store.room.alarms().iter().map(ToString::to_string)).collect(),
    }
}

fn life(certificate: &Path) -> Option<(i64, i64)> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(&std::fs::read(certificate).ok()?).ok()?;
    let certificate = pem.parse_x509().ok()?;
    Some((certificate.validity().not_before.timestamp(), certificate.validity().not_after.timestamp()))
}

async fn gather(store: &Service, caches: &Caches) -> Report {
    let began = store.env.now_wall().0;
    let (told, _) = store.roster.observations(true).await;
    let asked = began..=store.env.now_wall().0.max(began);
    let raft = store.raft();
    let furthest = told.iter().filter_map(|told| told.vitals.as_ref()).map(|vitals| vitals.applied_index).max().unwrap_or(0);
    let members = raft.members.iter().map(|member| {
        let answer = told.iter().find(|told| told.member_id == member.id.get());
        let its = answer.and_then(|told| told.vitals.as_ref());
        let role = match answer {
            None => Role::Down,
            Some(_) if member.learner => Role::Learner,
            Some(_) if its.map_or(raft.leader == Some(member.id), |its| its.leader_id == member.id.get()) => Role::Leader,
            Some(_) => Role::Follower,
        };
        let vitals = its.map(|its| vitals(its, furthest, &asked));
        Member { name: member.name.clone(), address: member.peer_urls.join(","), role, votes: !member.learner, vitals }
    });
    let mut report = Report {
        server: told.first().map(|own| own.name.clone()).unwrap_or_default(),
        now: began / 1_000,
        members: members.collect(),
        nodes: caches.world().nodes.all().map(|object| node(object)).collect(),
        problems: Vec::new(),
    };
    report.members.sort_by(|a, b| a.name.cmp(&b.name));
    report.problems = diagnose::problems(&report);
    report
}

/// `asked`: our clock from the question to the last answer.
fn vitals(its: &pb::Vitals, furthest: u64, asked: &RangeInclusive<i64>) -> Vitals {
    Vitals {
        version: its.version.clone(),
        term: its.term,
        applied: its.applied_index,
        lag: furthest - its.applied_index,
        db_bytes: its.db_bytes,
        sync_micros: its.sync_micros,
        skew_ms: its.now_ms - its.now_ms.clamp(*asked.start(), *asked.end()),
        certificate: (its.certificate_ends != 0).then_some((its.certificate_begins, its.certificate_ends)),
        troubles: its.troubles.clone(),
        memory_budget: its.memory_budget,
        memory: its.memory.clone().into_iter().collect(),
    }
}

fn node(node: &core::Node) -> Node {
    let blank = core::NodeStatus::default();
    let status = node.status.as_ref().unwrap_or(&blank);
    let has = |resource: &str| status.allocatable.as_ref().and_then(|all| all.get(resource)).map(|amount| amount.0.clone());
    let why = |condition: &core::NodeCondition| condition.message.clone().or(condition.reason.clone()).unwrap_or_default();
    let conditions = || status.conditions.iter().flatten();
    let unready = match conditions().find(|condition| condition.type_ == "Ready") {
        Some(ready) => (ready.status != "True").then(|| format!("is not ready: {}", why(ready))),
        None => Some("is not ready: it has never reported".into()),
    };
    let is_trouble = |kind: &str| kind.ends_with("Pressure") || ["NetworkUnavailable", kontiki_node::RULES_REFUSED].contains(&kind);
    let pressed = conditions().filter(|condition| condition.status == "True" && is_trouble(&condition.type_));
    Node {
        name: node.metadata.name.clone().unwrap_or_default(),
        ready: unready.is_none(),
        cordoned: node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true)),
        address: status.addresses.iter().flatten().find(|a| a.type_ == "InternalIP").map(|a| a.address.clone()).unwrap_or_default(),
        cpu: has("cpu").unwrap_or_default(),
        memory: has("memory").and_then(|text| quantity::units(&text)).map(|bytes| format!("{}Mi", bytes >> 20)).unwrap_or_default(),
        version: status.node_info.as_ref().map(|info| info.kubelet_version.clone()).unwrap_or_default(),
        troubles: unready.into_iter().chain(pressed.map(|condition| format!("has {}: {}", condition.type_, why(condition)))).collect(),
    }
}
