//! Rules of workloads that keep pods running: Deployments, ReplicaSets, StatefulSets, DaemonSets, ReplicationControllers.

use serde_json::{Value, json};

use super::{DefaultGc, Generation, PLAIN, Rules, SelectableField, StatusMeta};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::select::LabelSelector;
use crate::val::{at, copy, int_at, is_empty, list_at, map_mut, same, str_at, vec_mut};
use crate::validate::meta::label_selector;
use crate::validate::names::{self, NameRule};
use crate::validate::part::Part;
use crate::validate::pod::template;
use crate::validate::status;
use crate::validate::storage::claim_spec;

const BASE: Rules = Rules { generation: Generation::Spec, status_meta: StatusMeta::Open, ..PLAIN };

/// The rules of Deployments.
pub const DEPLOYMENT: Rules = Rules {
    generation: Generation::SpecAndAnnotations,
    status_meta: StatusMeta::KeepsLabels,
    defaults: defaults::workload::deployment,
    validate: deployment,
    validate_status: status::workload::deployment,
    validate_update: selector_is_fixed,
    ..BASE
};

/// The rules of ReplicaSets.
pub const REPLICA_SET: Rules = Rules {
    defaults: defaults::workload::replica_set,
    validate: replica_set,
    validate_status: status::workload::replica_set,
    validate_update: selector_is_fixed,
    ..BASE
};

/// The rules of StatefulSets.
pub const STATEFUL_SET: Rules = Rules {
    name: NameRule::Label,
    defaults: defaults::workload::stateful_set,
    validate: stateful_set,
    validate_status: status::workload::stateful_set,
    validate_update: stateful_set_update,
    fields: NEVER,
    ..BASE
};

/// A field that upstream accepts for this kind and that nothing ever has.
const NEVER: &[SelectableField] = &[("status.successful", |_| String::new())];

/// The rules of DaemonSets.
pub const DAEMON_SET: Rules = Rules {
    defaults: defaults::workload::daemon_set,
    prepare_create: |ds| set_template_generation(ds, 1),
    prepare_update: daemon_set_prepare,
    validate: daemon_set,
    validate_status: status::workload::daemon_set,
    validate_update: selector_is_fixed,
    ..BASE
};

/// The rules of ReplicationControllers.
pub const REPLICATION_CONTROLLER: Rules = Rules {
    defaults: defaults::workload::replication_controller,
    validate: replication_controller,
    validate_status: status::workload::replica_set,
    default_gc: DefaultGc::Orphan,
    fields: RC_FIELDS,
    ..BASE
};

const RC_FIELDS: &[SelectableField] = &[("status.replicas", |rc| int_at(rc, &["status", "replicas"]).unwrap_or(0).to_string())];

/// The rules of PodTemplates.
pub const POD_TEMPLATE: Rules = Rules {
    generation: Generation::Content,
    defaults: defaults::workload::pod_template,
    validate: |obj, e| template(&Part::of(obj, "template"), e),
    delete_returns_object: true,
    ..PLAIN
};

/// The rules of ControllerRevisions: what they hold never changes.
pub const CONTROLLER_REVISION: Rules = Rules {
    validate: |obj, e| {
        let data = Part::of(obj, "data");
        if !data.is_set() {
            data.required(e, "data is mandatory");
        }
        Part::of(obj, "revision").non_negative(e);
    },
    validate_update: |new, old, e| e.immutable(&Path::new("data"), &new["data"], &old["data"]),
    ..PLAIN
};

/// Selector and template of the `apps` workloads.
fn selector_and_template(spec: &Part<'_>, kind: &str, e: &mut Errors) {
    let selector = spec.get("selector");
    label_selector(selector.v, &selector.path, e);
    if selector.is_set() && is_empty(selector.v) {
        selector.invalid(e, format!("empty selector is invalid for {kind}"));
    }
    // Upstream checks this one in another order than the rest.
    let daemons = kind == "daemonset";
    if !selector.is_set() && !daemons {
        selector.required(e, "");
    }
    let pods = spec.get("template");
    let labels = pods.get("metadata").get("labels");
    match LabelSelector::from_object(selector.v) {
        Ok(parsed) if !parsed.is_everything() && !parsed.matches_labels(labels.v) => {
            labels.invalid(e, "`selector` does not match template `labels`");
        }
        Err(_) if !daemons => return selector.invalid(e, if kind == "statefulset" { "" } else { "invalid label selector" }),
        _ => {}
    }
    template(&pods, e);
    runs_for_good(&pods, kind, e);
}

/// What keeps pods running has no use for pods that end.
fn runs_for_good(pods: &Part<'_>, kind: &str, e: &mut Errors) {
    let policy = pods.get("spec").get("restartPolicy");
    if policy.text() != "Always" {
        policy.unsupported(e, &["Always"]);
    }
    let deadline = pods.get("spec").get("activeDeadlineSeconds");
    if deadline.is_set() {
        let kind = match kind {
            "daemonset" => "DaemonSet",
            "statefulset" => "StatefulSet",
            "replicationcontroller" => "ReplicationController",
            _ => "ReplicaSet",
        };
        deadline.forbidden(e, &format!("activeDeadlineSeconds in {kind} is not Supported"));
    }
}

fn selector_is_fixed(new: &Value, old: &Value, e: &mut Errors) {
    e.immutable(&Path::new("spec.selector"), &new["spec"]["selector"], &old["spec"]["selector"]);
}

fn deployment(obj: &Value, e: &mut Errors) {
    let spec = Part::of(obj, "spec");
    spec.get("replicas").non_negative(e);
    selector_and_template(&spec, "deployment", e);
    strategy(&spec.get("strategy"), e);
    for field in ["minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"] {
        spec.get(field).non_negative(e);
    }
    let deadline = spec.get("progressDeadlineSeconds");
    if deadline.int().is_some_and(|n| n <= spec.get("minReadySeconds").int().unwrap_or(0)) {
        deadline.invalid(e, "must be greater than minReadySeconds");
    }
}

fn strategy(s: &Part<'_>, e: &mut Errors) {
    let rolling = s.get("rollingUpdate");
    match s.get("type").text() {
        "Recreate" if rolling.is_set() => rolling.forbidden(e, "may not be specified when strategy `type` is 'Recreate'"),
        "RollingUpdate" if !rolling.is_set() => rolling.required(e, "this should be defaulted and never be nil"),
        "RollingUpdate" => {
            let (down, up) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
            count_or_percent(&down, e);
            count_or_percent(&up, e);
            if is_zero(down.v) && is_zero(up.v) {
                down.invalid(e, "may not be 0 when `maxSurge` is 0");
            }
            at_most_all(&down, e);
        }
        "Recreate" => {}
        _ => s.unsupported(e, &["Recreate", "RollingUpdate"]),
    }
}

fn is_zero(v: &Value) -> bool {
    v.is_null() || v.as_i64() == Some(0) || v.as_str().is_some_and(|s| percent(s).unwrap_or(0) == 0)
}

/// The number before the sign of a text such as `25%`.
fn percent(text: &str) -> Option<u64> {
    text.strip_suffix('%').filter(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit())).map(|n| n.parse().unwrap_or(u64::MAX))
}

/// A number of pods, or a share of them.
pub fn count_or_percent(part: &Part<'_>, e: &mut Errors) {
    if part.v.is_string() && percent(part.text()).is_none() {
        let why = "a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for \
                   validation is '[0-9]+%')";
        part.invalid(e, why);
    }
    part.non_negative(e);
}

/// A share of no more than all pods.
pub fn at_most_all(part: &Part<'_>, e: &mut Errors) {
    if percent(part.text()).is_some_and(|n| n > 100) {
        part.invalid(e, "must not be greater than 100%");
    }
}

fn replica_set(obj: &Value, e: &mut Errors) {
    let spec = Part::of(obj, "spec");
    spec.get("replicas").non_negative(e);
    spec.get("minReadySeconds").non_negative(e);
    selector_and_template(&spec, "replicaset", e);
}

fn stateful_set(obj: &Value, e: &mut Errors) {
    let spec = Part::of(obj, "spec");
    let policy = spec.get("podManagementPolicy");
    if policy.need(e) && !["OrderedReady", "Parallel"].contains(&policy.text()) {
        policy.invalid(e, "must be 'OrderedReady' or 'Parallel'");
    }
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "" => strategy.required(e, ""),
        "RollingUpdate" => {
            rolling.get("partition").non_negative(e);
            count_or_percent(&rolling.get("maxUnavailable"), e);
            at_most_all(&rolling.get("maxUnavailable"), e);
            if rolling.get("maxUnavailable").is_set() && is_zero(rolling.get("maxUnavailable").v) {
                rolling.get("maxUnavailable").invalid(e, "cannot be 0");
            }
        }
        "OnDelete" if rolling.is_set() => rolling.invalid(e, "only allowed for updateStrategy 'RollingUpdate'"),
        "OnDelete" => {}
        _ => strategy.invalid(e, "must be 'RollingUpdate' or 'OnDelete'"),
    }
    for field in ["whenDeleted", "whenScaled"] {
        spec.get("persistentVolumeClaimRetentionPolicy").get(field).one_of_if_set(e, &["Delete", "Retain"]);
    }
    for number in ["replicas", "minReadySeconds"] {
        spec.get(number).non_negative(e);
    }
    spec.get("ordinals").get("start").non_negative(e);
    spec.get("serviceName").form(e, names::dns1123_label);
    for claim in spec.get("volumeClaimTemplates").items() {
        claim_spec(&claim.get("spec"), e);
    }
    // Volumes made from claim templates are known to the containers.
    let mut seen = obj.clone();
    let claims = list_at(spec.v, &["volumeClaimTemplates"]);
    if !claims.is_empty() {
        let volumes = vec_mut(&mut seen, &["spec", "template", "spec", "volumes"]);
        for c in claims {
            let name = c["metadata"]["name"].clone();
            volumes.retain(|v| v["name"] != name);
            volumes.push(json!({"name": name, "persistentVolumeClaim": {"claimName": "from-template"}}));
        }
    }
    selector_and_template(&Part::of(&seen, "spec"), "statefulset", e);
}

const STATEFUL_SET_FORBIDDEN: &str = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', \
                                      'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";

fn stateful_set_update(new: &Value, old: &Value, e: &mut Errors) {
    let mut rest = new["spec"].clone();
    for field in [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ] {
        copy(&mut rest, &old["spec"], &[field]);
    }
    if !same(&rest, &old["spec"]) {
        e.forbidden(&Path::new("spec"), STATEFUL_SET_FORBIDDEN);
    }
}

const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn set_template_generation(ds: &mut Value, n: i64) {
    map_mut(ds, &["metadata", "annotations"]).insert(TEMPLATE_GENERATION.into(), json!(n.to_string()));
}

fn daemon_set_prepare(ds: &mut Value, old: &Value) {
    let had: i64 = str_at(old, &["metadata", "annotations", TEMPLATE_GENERATION]).parse().unwrap_or(0);
    let changed = !same(at(ds, &["spec", "template"]), at(old, &["spec", "template"]));
    set_template_generation(ds, if changed { had.saturating_add(1) } else { had });
}

fn daemon_set(obj: &Value, e: &mut Errors) {
    let spec = Part::of(obj, "spec");
    selector_and_template(&spec, "daemonset", e);
    spec.get("minReadySeconds").non_negative(e);
    spec.get("revisionHistoryLimit").non_negative(e);
    let strategy = spec.get("updateStrategy");
    let rolling = strategy.get("rollingUpdate");
    match strategy.get("type").text() {
        "RollingUpdate" => {}
        "OnDelete" => return,
        _ => return strategy.unsupported(e, &["RollingUpdate", "OnDelete"]),
    }
    if !rolling.is_set() {
        return rolling.required(e, "");
    }
    let (down, up) = (rolling.get("maxUnavailable"), rolling.get("maxSurge"));
    for part in [&down, &up] {
        count_or_percent(part, e);
        at_most_all(part, e);
    }
    match (is_zero(down.v), is_zero(up.v)) {
        (true, true) => down.required(e, "cannot be 0 when maxSurge is 0"),
        (false, false) => up.invalid(e, "may not be set when maxUnavailable is non-zero"),
        _ => {}
    }
}

fn replication_controller(obj: &Value, e: &mut Errors) {
    let spec = Part::of(obj, "spec");
    spec.get("minReadySeconds").non_negative(e);
    spec.get("replicas").non_negative(e);
    let selector = spec.get("selector");
    if selector.map().is_none_or(serde_json::Map::is_empty) {
        selector.required(e, "");
    }
    let pods = spec.get("template");
    if !pods.is_set() {
        return pods.required(e, "");
    }
    let labels = pods.get("metadata").get("labels");
    if !is_empty(selector.v) && !LabelSelector::from_map(selector.v).matches_labels(labels.v) {
        labels.invalid(e, "`selector` does not match template `labels`");
    }
    template(&pods, e);
    runs_for_good(&pods, "replicationcontroller", e);
}
