//! Object deletion: `DeleteOptions`, graceful deletion, finalizers and propagation policies.
//!
//! Follows `pkg/registry/generic/registry/store.go` and `pkg/registry/rest/delete.go` in
//! `k8s.io/apiserver`.

use kontiki_tree::{Value, json};

use crate::field::{Errors, Path};
use crate::json::{int_at, list_at, set_at, str_at};
use crate::resource_type::ResourceType;
use crate::status::Status;
use crate::strategy::DefaultGcPolicy;
use crate::strategy::scheduling::SYSTEM_PRIORITY_CLASSES;
use crate::time;

/// The finalizer that makes the garbage collector orphan the dependents before the owner is
/// removed.
pub const FINALIZER_ORPHAN: &str = "orphan";
/// The finalizer that makes the garbage collector delete the dependents before the owner is
/// removed.
pub const FINALIZER_FOREGROUND: &str = "foregroundDeletion";
/// Namespaces that cannot be deleted.
pub const IMMORTAL_NAMESPACES: &[&str] = &["default", "kube-system", "kube-public"];
/// The warning returned when a Job is deleted without a propagation policy.
const JOB_WARNING: &str = "child pods are preserved by default when jobs are deleted; set \
    propagationPolicy=Background to remove them or set propagationPolicy=Orphan to suppress this \
    warning";

/// The propagation policy: how a deletion affects the object's dependents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// Dependents are kept and lose their reference to this owner.
    Orphan,
    /// Dependents are deleted after the owner.
    Background,
    /// Dependents are deleted before the owner.
    Foreground,
}

impl Propagation {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "Orphan" => Some(Self::Orphan),
            "Background" => Some(Self::Background),
            "Foreground" => Some(Self::Foreground),
            _ => None,
        }
    }
}

/// Parsed and validated `metav1.DeleteOptions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// `None` selects the kind's default grace period.
    pub grace_period_seconds: Option<i64>,
    /// Precondition: the object must have this UID.
    pub uid: Option<String>,
    /// Precondition: the object must have this resource version.
    pub resource_version: Option<String>,
    /// `None` uses the object's existing finalizers or, failing that, the kind's default policy.
    pub propagation: Option<Propagation>,
    /// Whether the request explicitly set `orphanDependents: false`. If so, a deletion that does
    /// not complete immediately returns 202.
    pub orphan_dependents_false: bool,
    pub dry_run: bool,
}

impl DeleteOptions {
    /// Parses the options from a decoded request body. Unknown fields are ignored.
    pub fn from_body(body: &Value) -> Result<Self, Status> {
        let kind = str_at(body, &["kind"]);
        if !kind.is_empty() && kind != "DeleteOptions" {
            let api_version = str_at(body, &["apiVersion"]);
            return Err(Status::bad_request(format!(
                "{api_version}, Kind={kind} is not DeleteOptions: the body of a DELETE request \
                 must be a DeleteOptions object"
            )));
        }
        let non_empty_str =
            |path: &[&str]| Some(str_at(body, path).to_string()).filter(|s| !s.is_empty());
        let dry_run: Vec<&str> = list_at(body, &["dryRun"])
            .iter()
            .filter_map(Value::as_str)
            .collect();
        Self::build(
            int_at(body, &["gracePeriodSeconds"]),
            non_empty_str(&["preconditions", "uid"]),
            non_empty_str(&["preconditions", "resourceVersion"]),
            body.get("orphanDependents").and_then(Value::as_bool),
            non_empty_str(&["propagationPolicy"]),
            &dry_run,
        )
    }

    /// Parses the options from the query parameters of a request that has no body.
    pub fn from_query<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Result<Self, Status> {
        let mut grace = None;
        let mut orphan = None;
        let mut policy = None;
        let mut dry_run = Vec::new();
        for (key, value) in pairs.filter(|(_, value)| !value.is_empty()) {
            match key {
                "gracePeriodSeconds" => {
                    let parsed = value.parse::<i64>();
                    grace = Some(parsed.map_err(|_| {
                        Status::bad_request(format!(
                            "strconv.ParseInt: parsing {value:?}: invalid syntax"
                        ))
                    })?);
                }
                "orphanDependents" => {
                    orphan = Some(!matches!(
                        value.to_ascii_lowercase().as_str(),
                        "false" | "0"
                    ))
                }
                "propagationPolicy" => policy = Some(value.to_string()),
                "dryRun" => dry_run.push(value),
                _ => {}
            }
        }
        Self::build(grace, None, None, orphan, policy, &dry_run)
    }

    fn build(
        grace: Option<i64>,
        uid: Option<String>,
        resource_version: Option<String>,
        orphan: Option<bool>,
        policy: Option<String>,
        dry_run: &[&str],
    ) -> Result<Self, Status> {
        let mut errors = Errors::default();
        let path = Path::new("propagationPolicy");
        let parsed = policy.as_deref().and_then(Propagation::parse);
        if let (Some(_), Some(p)) = (orphan, &policy) {
            errors.invalid(
                &path,
                p.as_str(),
                "orphanDependents and deletionPropagation cannot be both set",
            );
        }
        if let (Some(p), None) = (&policy, parsed) {
            errors.unsupported(
                &path,
                p.as_str(),
                &["Foreground", "Background", "Orphan", "nil"],
            );
        }
        validate_dry_run(dry_run, &mut errors);
        if !errors.is_empty() {
            return Err(Status::invalid_kind(
                "meta.k8s.io",
                "DeleteOptions",
                "",
                &errors,
            ));
        }
        let propagation = parsed.or(orphan.map(|o| {
            if o {
                Propagation::Orphan
            } else {
                Propagation::Background
            }
        }));
        Ok(Self {
            grace_period_seconds: grace,
            uid,
            resource_version,
            propagation,
            orphan_dependents_false: orphan == Some(false),
            dry_run: !dry_run.is_empty(),
        })
    }
}

/// Returns the warning to send with the response to this deletion, if any.
pub fn warning(resource_type: &ResourceType, opts: &DeleteOptions) -> Option<&'static str> {
    (resource_type.group == "batch" && resource_type.kind == "Job" && opts.propagation.is_none())
        .then_some(JOB_WARNING)
}

/// Validates `dryRun` values; only `All` is supported. Also used for create, update and patch
/// options.
pub fn validate_dry_run(values: &[&str], errors: &mut Errors) {
    if values.iter().any(|v| *v != "All") {
        errors.unsupported(&Path::new("dryRun"), json!(values), &["All"]);
    }
}

/// The outcome of a delete request.
#[derive(Clone, Debug, PartialEq)]
pub enum DeleteDecision {
    /// Remove the object now. The value is its final state.
    Remove(Value),
    /// Store the value, which is marked for deletion, and remove the object later.
    MarkAndKeep(Value),
    /// The object is already terminating and this request changes nothing. Respond with the live
    /// object.
    AlreadyDeleting,
    /// Reject the request.
    Fail(Box<Status>),
}

/// Decides how to delete `obj`, the live object. `now` is an RFC 3339 time in UTC with whole
/// seconds.
pub fn decide_delete(
    resource_type: &ResourceType,
    obj: &Value,
    opts: &DeleteOptions,
    now: &str,
) -> DeleteDecision {
    let Some(now_seconds) = time::parse(now) else {
        return DeleteDecision::Fail(Box::new(Status::internal(
            "the current time is not a valid RFC 3339 timestamp",
        )));
    };
    let is_namespace = resource_type.group.is_empty() && resource_type.kind == "Namespace";
    let name = str_at(obj, &["metadata", "name"]);
    if is_namespace && IMMORTAL_NAMESPACES.contains(&name) {
        return DeleteDecision::Fail(Box::new(Status::forbidden(
            resource_type,
            name,
            "this namespace may not be deleted",
        )));
    }
    if resource_type.group == "scheduling.k8s.io"
        && resource_type.kind == "PriorityClass"
        && SYSTEM_PRIORITY_CLASSES
            .iter()
            .any(|(class, _)| *class == name)
    {
        return DeleteDecision::Fail(Box::new(Status::forbidden(
            resource_type,
            name,
            "this is a system priority class and cannot be deleted",
        )));
    }
    if let Err(status) = check_preconditions(resource_type, obj, opts, is_namespace) {
        return DeleteDecision::Fail(Box::new(status));
    }
    if is_namespace && let Some(decision) = delete_namespace(resource_type, obj, opts, now) {
        return decision;
    }
    let mut new = obj.clone();
    let grace_period = match begin_graceful_deletion(resource_type, &mut new, opts, now_seconds) {
        GracefulDeletion::None => None,
        GracefulDeletion::Pending => return DeleteDecision::AlreadyDeleting,
        GracefulDeletion::Marked(seconds) => Some(seconds),
    };
    let finalizers = gc_finalizers(resource_type, &new, opts);
    let has_finalizers = !finalizers.is_empty();
    set_finalizers(&mut new, finalizers);
    match grace_period {
        None if !has_finalizers => DeleteDecision::Remove(new),
        None => {
            mark_deleting(&mut new, now_seconds);
            if new == *obj {
                DeleteDecision::AlreadyDeleting
            } else {
                DeleteDecision::MarkAndKeep(new)
            }
        }
        Some(0) if !has_finalizers => DeleteDecision::Remove(new),
        Some(_) => DeleteDecision::MarkAndKeep(new),
    }
}

fn check_preconditions(
    resource_type: &ResourceType,
    obj: &Value,
    opts: &DeleteOptions,
    is_namespace: bool,
) -> Result<(), Status> {
    let name = str_at(obj, &["metadata", "name"]);
    let pairs = [
        (
            "UID",
            &opts.uid,
            str_at(obj, &["metadata", "uid"]),
            "deleted and then recreated",
        ),
        (
            "ResourceVersion",
            &opts.resource_version,
            str_at(obj, &["metadata", "resourceVersion"]),
            "modified",
        ),
    ];
    for (field, expected, actual, likely_cause) in pairs {
        match expected {
            Some(expected) if expected != actual && is_namespace => {
                let message = format!(
                    "Precondition failed: {field} in precondition: {expected}, {field} in object \
                     meta: {actual}"
                );
                return Err(Status::conflict(resource_type, name, &message));
            }
            Some(expected) if expected != actual => {
                let message = format!(
                    "the {field} in the precondition ({expected}) does not match the {field} in \
                     record ({actual}). The object might have been {likely_cause}"
                );
                return Err(Status::delete_precondition(resource_type, name, &message));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Marks a namespace as terminating. It stays until its content has been deleted and
/// `spec.finalizers` is empty.
///
/// Returns `None` once that is the case, and normal deletion then applies.
fn delete_namespace(
    resource_type: &ResourceType,
    obj: &Value,
    opts: &DeleteOptions,
    now: &str,
) -> Option<DeleteDecision> {
    if obj["metadata"]["deletionTimestamp"].is_string() {
        let has_finalizers = !list_at(obj, &["spec", "finalizers"]).is_empty();
        return has_finalizers.then_some(DeleteDecision::AlreadyDeleting);
    }
    let mut new = obj.clone();
    set_at(&mut new, &["metadata", "deletionTimestamp"], json!(now));
    set_at(&mut new, &["status", "phase"], json!("Terminating"));
    let finalizers = gc_finalizers(resource_type, &new, opts);
    set_finalizers(&mut new, finalizers);
    Some(DeleteDecision::MarkAndKeep(new))
}

enum GracefulDeletion {
    /// The kind does not support graceful deletion, or the object is terminating with a grace
    /// period that is unset or zero.
    None,
    /// Graceful deletion is already in progress, and this request does not shorten it.
    Pending,
    /// The object has been marked with this grace period, in seconds.
    Marked(i64),
}

/// Starts or shortens the graceful deletion of `obj`, like upstream's `rest.BeforeDelete`.
fn begin_graceful_deletion(
    resource_type: &ResourceType,
    obj: &mut Value,
    opts: &DeleteOptions,
    now: i64,
) -> GracefulDeletion {
    let Some(grace_period_of) = resource_type.strategy.grace_period else {
        return GracefulDeletion::None;
    };
    let requested = opts.grace_period_seconds.map(|s| if s < 0 { 1 } else { s });
    if let Some(deletion_time) = obj["metadata"]["deletionTimestamp"]
        .as_str()
        .and_then(time::parse)
    {
        let old_period = int_at(obj, &["metadata", "deletionGracePeriodSeconds"]);
        let Some(old_period) = old_period.filter(|period| *period != 0) else {
            return GracefulDeletion::None;
        };
        return match requested {
            Some(period) if period < old_period => {
                let deadline = deletion_time
                    .saturating_sub(old_period)
                    .saturating_add(period);
                // If the new period has already expired, one second keeps the deletion graceful.
                let period = if deadline < now {
                    period.min(1)
                } else {
                    period
                };
                set_deletion_timestamp(obj, deadline.max(now), period);
                GracefulDeletion::Marked(period)
            }
            _ => GracefulDeletion::Pending,
        };
    }
    let period = grace_period_of(obj, requested);
    bump_generation(obj);
    set_deletion_timestamp(obj, now.saturating_add(period), period);
    GracefulDeletion::Marked(period)
}

fn set_deletion_timestamp(obj: &mut Value, deletion_time: i64, grace: i64) {
    set_at(
        obj,
        &["metadata", "deletionTimestamp"],
        json!(time::format(deletion_time)),
    );
    set_at(
        obj,
        &["metadata", "deletionGracePeriodSeconds"],
        json!(grace),
    );
}

fn bump_generation(obj: &mut Value) {
    if let Some(generation) =
        int_at(obj, &["metadata", "generation"]).filter(|generation| *generation > 0)
    {
        set_at(
            obj,
            &["metadata", "generation"],
            json!(generation.saturating_add(1)),
        );
    }
}

/// Marks an object as terminating with a grace period of zero, so that it waits only for its
/// finalizers.
fn mark_deleting(obj: &mut Value, now: i64) {
    let deletion_time = obj["metadata"]["deletionTimestamp"]
        .as_str()
        .and_then(time::parse);
    if deletion_time.is_none() {
        bump_generation(obj);
    }
    set_deletion_timestamp(
        obj,
        deletion_time.map_or(now, |deletion_time| deletion_time.min(now)),
        0,
    );
}

/// Returns whether the garbage collector watches this kind. Only the garbage collector removes the
/// `orphan` and `foregroundDeletion` finalizers, so objects of other kinds would keep them forever.
fn is_garbage_collected(resource_type: &ResourceType) -> bool {
    resource_type.is_stored() && resource_type.kind != "Event"
}

/// Returns the object's finalizers, with the garbage collection finalizers adjusted to the
/// effective propagation policy.
fn gc_finalizers(resource_type: &ResourceType, obj: &Value, opts: &DeleteOptions) -> Vec<String> {
    let existing: Vec<&str> = list_at(obj, &["metadata", "finalizers"])
        .iter()
        .filter_map(Value::as_str)
        .collect();
    let policy = if resource_type.strategy.default_gc_policy == DefaultGcPolicy::Unsupported
        || !is_garbage_collected(resource_type)
    {
        Propagation::Background
    } else if let Some(p) = opts.propagation {
        p
    } else {
        match existing
            .iter()
            .find(|f| [FINALIZER_ORPHAN, FINALIZER_FOREGROUND].contains(f))
        {
            Some(f) if *f == FINALIZER_ORPHAN => Propagation::Orphan,
            Some(_) => Propagation::Foreground,
            None if resource_type.strategy.default_gc_policy == DefaultGcPolicy::Orphan => {
                Propagation::Orphan
            }
            None => Propagation::Background,
        }
    };
    let (required, conflicting) = match policy {
        Propagation::Background => (None, None),
        Propagation::Orphan => (Some(FINALIZER_ORPHAN), Some(FINALIZER_FOREGROUND)),
        Propagation::Foreground => (Some(FINALIZER_FOREGROUND), Some(FINALIZER_ORPHAN)),
    };
    // Preserve the order if the set of finalizers does not change.
    if required.is_some_and(|w| existing.contains(&w))
        && !conflicting.is_some_and(|o| existing.contains(&o))
    {
        return existing.into_iter().map(Into::into).collect();
    }
    existing
        .into_iter()
        .filter(|f| ![FINALIZER_ORPHAN, FINALIZER_FOREGROUND].contains(f))
        .chain(required)
        .map(Into::into)
        .collect()
}

fn set_finalizers(obj: &mut Value, finalizers: Vec<String>) {
    let value = if finalizers.is_empty() {
        Value::Null
    } else {
        json!(finalizers)
    };
    set_at(obj, &["metadata", "finalizers"], value);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource_table::Registry;

    const NOW: &str = "2026-01-01T00:00:00Z";
    const LATER: &str = "2026-01-01T00:00:30Z";

    fn decide(plural: &str, group: &str, obj: &Value, opts: &DeleteOptions) -> DeleteDecision {
        decide_delete(
            &Registry::builtin().resource(group, "v1", plural).unwrap(),
            obj,
            opts,
            NOW,
        )
    }

    fn pod() -> Value {
        json!({
            "metadata": { "name": "p", "uid": "u", "resourceVersion": "5", "generation": 1 },
            "spec": { "nodeName": "n", "terminationGracePeriodSeconds": 30 },
            "status": { "phase": "Running" },
        })
    }

    fn with_grace(seconds: i64) -> DeleteOptions {
        DeleteOptions {
            grace_period_seconds: Some(seconds),
            ..DeleteOptions::default()
        }
    }

    fn expect_marked(decision: DeleteDecision) -> Value {
        match decision {
            DeleteDecision::MarkAndKeep(v) => v,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn pod_grace_period_can_only_be_shortened() {
        let marked = expect_marked(decide("pods", "", &pod(), &DeleteOptions::default()));
        let meta = &marked["metadata"];
        assert_eq!(
            (
                &meta["deletionTimestamp"],
                &meta["deletionGracePeriodSeconds"],
                &meta["generation"]
            ),
            (&json!(LATER), &json!(30), &json!(2))
        );
        assert_eq!(
            decide("pods", "", &marked, &DeleteOptions::default()),
            DeleteDecision::AlreadyDeleting
        );
        assert_eq!(
            decide("pods", "", &marked, &with_grace(50)),
            DeleteDecision::AlreadyDeleting
        );
        let sooner = expect_marked(decide("pods", "", &marked, &with_grace(5)));
        assert_eq!(
            sooner["metadata"]["deletionTimestamp"],
            "2026-01-01T00:00:05Z"
        );
        assert_eq!(sooner["metadata"]["generation"], 2);
        let DeleteDecision::Remove(last) = decide("pods", "", &marked, &with_grace(0)) else {
            panic!("a grace period of 0 must remove the pod immediately")
        };
        assert_eq!(last["metadata"]["deletionGracePeriodSeconds"], 0);
        // Shortening the grace period never moves the deletion timestamp into the past.
        let mut old = marked.clone();
        old["metadata"]["deletionTimestamp"] = json!("2025-12-31T23:59:59Z");
        let expired = expect_marked(decide("pods", "", &old, &with_grace(5)));
        assert_eq!(expired["metadata"]["deletionTimestamp"], NOW);
        assert_eq!(expired["metadata"]["deletionGracePeriodSeconds"], 1);
    }

    #[test]
    fn pod_terminating_without_grace_accepts_another_propagation_policy() {
        let delete = |obj: &Value, policy| {
            let opts = DeleteOptions {
                propagation: Some(policy),
                ..with_grace(0)
            };
            decide("pods", "", obj, &opts)
        };
        let marked = expect_marked(delete(&pod(), Propagation::Foreground));
        assert_eq!(
            delete(&marked, Propagation::Foreground),
            DeleteDecision::AlreadyDeleting
        );
        let orphaning = expect_marked(delete(&marked, Propagation::Orphan));
        assert_eq!(
            orphaning["metadata"]["finalizers"],
            json!([FINALIZER_ORPHAN])
        );
        assert!(matches!(
            delete(&marked, Propagation::Background),
            DeleteDecision::Remove(_)
        ));
    }

    #[test]
    fn unscheduled_or_finished_pod_is_deleted_immediately() {
        for (field, value) in [
            (["spec", "nodeName"], ""),
            (["status", "phase"], "Failed"),
            (["status", "phase"], "Succeeded"),
        ] {
            let mut unscheduled_or_done = pod();
            set_at(&mut unscheduled_or_done, &field, json!(value));
            assert!(
                matches!(
                    decide("pods", "", &unscheduled_or_done, &with_grace(20)),
                    DeleteDecision::Remove(_)
                ),
                "{field:?}"
            );
            set_at(
                &mut unscheduled_or_done,
                &["metadata", "finalizers"],
                json!(["example.com/x"]),
            );
            assert_eq!(
                expect_marked(decide("pods", "", &unscheduled_or_done, &with_grace(20)))["metadata"]
                    ["deletionGracePeriodSeconds"],
                0
            );
        }
    }

    #[test]
    fn propagation_policy_sets_gc_finalizers() {
        let plain = json!({"metadata": {"name": "x", "uid": "u"}});
        let with_finalizer = |finalizer: &str| {
            json!({
                "metadata": { "name": "x", "uid": "u", "finalizers": [finalizer] },
            })
        };
        let opts = |p: Option<Propagation>| DeleteOptions {
            propagation: p,
            ..DeleteOptions::default()
        };
        // Columns: resource, group, object, policy, expected finalizer (`None`: the object is
        // removed).
        for (plural, group, obj, policy, expected_finalizer) in [
            ("deployments", "apps", &plain, None, None),
            (
                "deployments",
                "apps",
                &plain,
                Some(Propagation::Orphan),
                Some(FINALIZER_ORPHAN),
            ),
            (
                "deployments",
                "apps",
                &plain,
                Some(Propagation::Foreground),
                Some(FINALIZER_FOREGROUND),
            ),
            (
                "deployments",
                "apps",
                &with_finalizer(FINALIZER_ORPHAN),
                Some(Propagation::Background),
                None,
            ),
            (
                "deployments",
                "apps",
                &with_finalizer(FINALIZER_ORPHAN),
                Some(Propagation::Foreground),
                Some(FINALIZER_FOREGROUND),
            ),
            (
                "deployments",
                "apps",
                &with_finalizer(FINALIZER_FOREGROUND),
                None,
                Some(FINALIZER_FOREGROUND),
            ),
            ("jobs", "batch", &plain, None, Some(FINALIZER_ORPHAN)),
            (
                "jobs",
                "batch",
                &with_finalizer(FINALIZER_FOREGROUND),
                None,
                Some(FINALIZER_FOREGROUND),
            ),
            ("jobs", "batch", &plain, Some(Propagation::Background), None),
            ("events", "", &plain, Some(Propagation::Orphan), None),
        ] {
            let decision = decide(plural, group, obj, &opts(policy));
            match expected_finalizer {
                None => assert!(
                    matches!(decision, DeleteDecision::Remove(_)),
                    "{plural} {policy:?} {decision:?}"
                ),
                Some(finalizer) => assert_eq!(
                    expect_marked(decision)["metadata"]["finalizers"],
                    json!([finalizer]),
                    "{plural} {policy:?}"
                ),
            }
        }
    }

    #[test]
    fn delete_respects_preconditions_and_protected_objects() {
        let wrong_uid = DeleteOptions {
            uid: Some("other".into()),
            ..DeleteOptions::default()
        };
        let DeleteDecision::Fail(status) = decide("pods", "", &pod(), &wrong_uid) else {
            panic!("a UID mismatch must fail the deletion")
        };
        assert_eq!(
            status.message,
            "Operation cannot be fulfilled on Pod \"p\": the UID in the precondition (other) does \
             not match the UID in record (u). The object might have been deleted and then \
             recreated"
        );
        let ns = |name: &str| {
            json!({
                "metadata": { "name": name, "uid": "u" },
                "spec": { "finalizers": ["kubernetes"] },
                "status": { "phase": "Active" },
            })
        };
        for name in IMMORTAL_NAMESPACES {
            assert!(matches!(
                decide("namespaces", "", &ns(name), &DeleteOptions::default()),
                DeleteDecision::Fail(_)
            ));
        }
        for (name, is_protected) in [("system-node-critical", true), ("mine", false)] {
            let class = json!({"metadata": {"name": name}, "value": 1});
            let decision = decide(
                "priorityclasses",
                "scheduling.k8s.io",
                &class,
                &DeleteOptions::default(),
            );
            assert_eq!(
                matches!(decision, DeleteDecision::Fail(_)),
                is_protected,
                "{name}"
            );
        }
        let terminating = expect_marked(decide(
            "namespaces",
            "",
            &ns("x"),
            &DeleteOptions::default(),
        ));
        assert_eq!(terminating["status"]["phase"], "Terminating");
        assert_eq!(
            decide("namespaces", "", &terminating, &DeleteOptions::default()),
            DeleteDecision::AlreadyDeleting
        );
        let mut empty = terminating.clone();
        set_at(&mut empty, &["spec", "finalizers"], json!([]));
        assert!(matches!(
            decide("namespaces", "", &empty, &DeleteOptions::default()),
            DeleteDecision::Remove(_)
        ));
        assert!(crate::write_preconditions::completes_deletion(
            &json!({
                "kind": "Namespace",
                "apiVersion": "v1",
                "metadata": { "name": "x" },
                "spec": { "finalizers": [] },
            }),
            &terminating
        ));
    }

    #[test]
    fn delete_options_parse_from_body_or_query() {
        let query_options = DeleteOptions::from_query(
            [
                ("gracePeriodSeconds", "5"),
                ("propagationPolicy", "Orphan"),
                ("dryRun", "All"),
            ]
            .into_iter(),
        )
        .unwrap();
        assert_eq!(
            (
                query_options.grace_period_seconds,
                query_options.propagation,
                query_options.dry_run
            ),
            (Some(5), Some(Propagation::Orphan), true)
        );
        let body_options = DeleteOptions::from_body(
            &json!({"orphanDependents": false, "preconditions": {"uid": "x"}}),
        )
        .unwrap();
        assert_eq!(
            (
                body_options.propagation,
                body_options.uid.as_deref(),
                body_options.orphan_dependents_false
            ),
            (Some(Propagation::Background), Some("x"), true)
        );
        assert_eq!(
            DeleteOptions::from_query([("gracePeriodSeconds", "x")].into_iter())
                .unwrap_err()
                .http_code,
            400
        );
        assert_eq!(
            DeleteOptions::from_body(&json!({"dryRun": ["Some"]}))
                .unwrap_err()
                .http_code,
            422
        );
        assert_eq!(
            DeleteOptions::from_body(&json!({"kind": "Pod", "apiVersion": "v1"}))
                .unwrap_err()
                .http_code,
            400
        );
    }
}
