//! Records each change in the state of a pod or node, as the API reports it, for the report's
//! timeline.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join;
use kontiki_client::Client;
use kontiki_client::api::{Object, Scope};
use kontiki_control::Kind;
use kontiki_node::api::reflector::{ReflectorEvent, run_reflector};
use serde_json::Value;

use crate::check::kube::node_lifecycle::is_suspected;
use crate::check::kube::{array_at, is_condition_true, is_deleting, str_at};
use crate::history::{LaneGroup, LaneRecord, LaneState, Record};
use crate::load::kv::RunContext;

/// A state and its description.
type Description = (LaneState, String);

fn describe_pod(pod: &Value) -> Description {
    let containers = array_at(pod, "/status/containerStatuses");
    let restarts: i64 = containers
        .iter()
        .filter_map(|status| status["restartCount"].as_i64())
        .sum();
    let waiting = containers
        .iter()
        .find_map(|status| status["state"]["waiting"]["reason"].as_str());
    let (state, text) = match str_at(pod, "/status/phase") {
        _ if is_deleting(pod) => (LaneState::Degraded, "terminating"),
        _ if is_condition_true(pod, "Ready") => (LaneState::Up, "ready"),
        "Running" => (LaneState::Down, waiting.unwrap_or("not ready")),
        "Failed" => (LaneState::Down, "failed"),
        "Succeeded" => (LaneState::Gone, "completed"),
        _ => (LaneState::Degraded, "pending"),
    };
    let node = pod["spec"]["nodeName"]
        .as_str()
        .map(|node| format!(" on {node}"));
    let restarts = (restarts > 0).then(|| format!(", restarts: {restarts}"));
    (
        state,
        format!(
            "{text}{}{}",
            node.unwrap_or_default(),
            restarts.unwrap_or_default()
        ),
    )
}

fn describe_node(node: &Value) -> Description {
    let (state, text) = match (
        is_condition_true(node, "Ready"),
        node["spec"]["unschedulable"] == true,
    ) {
        (true, _) if is_suspected(node) => (LaneState::Down, "suspected"),
        (true, false) => (LaneState::Up, "ready"),
        (true, true) => (LaneState::Degraded, "cordoned"),
        (false, _) => (LaneState::Down, "not ready"),
    };
    (state, text.to_owned())
}

fn lane_name(namespace: &str, name: &str) -> String {
    match namespace {
        "" | "default" => name.to_owned(),
        _ => format!("{namespace}/{name}"),
    }
}

async fn record_kind(
    client: &Client,
    run: &RunContext,
    kind: Kind,
    group: LaneGroup,
    describe: fn(&Value) -> Description,
) {
    let gone = || (LaneState::Gone, String::new());
    let parse = |object: &Object| {
        let object: Value = object.parse().ok()?;
        let name = lane_name(
            str_at(&object, "/metadata/namespace"),
            str_at(&object, "/metadata/name"),
        );
        Some((name, describe(&object)))
    };
    let mut known: BTreeMap<String, Description> = BTreeMap::new();
    let on_event = |event| {
        let changes: BTreeMap<String, Description> = match event {
            ReflectorEvent::Replace(objects) => {
                let earlier = known.keys().map(|name| (name.clone(), gone()));
                earlier.chain(objects.iter().filter_map(parse)).collect()
            }
            ReflectorEvent::Upsert(object) => parse(&object).into_iter().collect(),
            ReflectorEvent::Delete(key) => [(lane_name(&key.namespace, &key.name), gone())].into(),
        };
        for (name, description) in changes {
            if known.insert(name.clone(), description.clone()).as_ref() != Some(&description) {
                let (state, detail) = description;
                run.recorder.record(Record::Lane(LaneRecord {
                    at: run.now(),
                    group,
                    name,
                    state,
                    detail,
                }));
            }
        }
    };
    run_reflector(client, &run.env, kind, &Scope::default(), on_event).await;
}

/// Never returns.
pub(super) async fn record(client: Client, run: Arc<RunContext>) {
    let nodes = record_kind(&client, &run, Kind::Node, LaneGroup::Node, describe_node);
    join(
        nodes,
        record_kind(&client, &run, Kind::Pod, LaneGroup::Pod, describe_pod),
    )
    .await;
}
