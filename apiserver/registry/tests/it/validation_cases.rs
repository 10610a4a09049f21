//! Table-driven validation tests: invalid objects and the fields that the server reports.
//! `tests/mistakes` has one table for each family of kinds.
//!
//! A line that starts with `=` gives a kind and a valid object. Each following line changes that
//! object and gives the expected outcome after the arrow: `ok`, the HTTP code of a response that
//! names no fields, or each field with its error type. A line that starts with `~` updates the
//! object after it was created. A line that starts with `^` writes its status, several times if the
//! writes are separated by ` then `.

use std::collections::BTreeSet;

use kontiki_base::object::Gvk;
use kontiki_registry::admission::{self, RelatedObjects, Request};
use kontiki_registry::authz::User;
use kontiki_registry::before_write::{self, CreateContext};
use kontiki_registry::decode::{FieldValidation, decode};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

const NOW: &str = "2026-01-01T00:00:00Z";
/// A base64-encoded PEM certificate request. It replaces the placeholder `"CSR"` in the tables.
pub(crate) const CSR_PEM_BASE64: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K\
    TUFBPQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K";

/// Applies `POINTER=JSON` to `object`, creating any missing parents. With an empty value, removes
/// the field instead.
pub(crate) fn apply_change(object: &mut Value, step: &str) {
    let (pointer, value) = step.split_once('=').unwrap();
    let parts: Vec<String> = pointer
        .trim()
        .split('/')
        .skip(1)
        .map(|p| p.replace("~1", "/").replace("~0", "~"))
        .collect();
    let mut current = object;
    for (i, part) in parts.iter().enumerate() {
        if !value.is_empty() || i + 1 < parts.len() {
            current = match part.parse::<usize>() {
                Ok(n) => {
                    if !current.is_array() {
                        *current = json!([]);
                    }
                    let list = current.as_array_mut().unwrap();
                    if list.len() == n {
                        list.push(Value::Null);
                    }
                    &mut list[n]
                }
                Err(_) => &mut current[part.as_str()],
            };
        } else if let Some(list) = current.as_array_mut() {
            list.remove(part.parse().unwrap());
        } else if let Some(map) = current.as_object_mut() {
            map.remove(part);
        }
    }
    if !value.is_empty() {
        *current = serde_json::from_str(value).unwrap_or_else(|e| panic!("{step}: {e}"));
    }
}

pub(crate) fn with_request<T>(
    resource_type: &ResourceType,
    callback: impl FnOnce(&Request<'_>, &RelatedObjects<'_>) -> T,
) -> T {
    let user = User {
        name: "admin".into(),
        groups: vec!["system:masters".into()],
        ..User::default()
    };
    let namespace = json!({"metadata": {"name": "default"}, "status": {"phase": "Active"}});
    let account = json!({"metadata": {"name": "default"}});
    let range = json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": ["10.96.0.0/12"]}});
    let related = RelatedObjects {
        allocations: admission::service::Allocations {
            service_cidrs: &[&range],
            ..Default::default()
        },
        namespace: Some(&namespace),
        service_account: Some(&account),
        ..RelatedObjects::default()
    };
    callback(
        &Request {
            user: &user,
            resource_type,
            subresource: None,
            namespace: if resource_type.namespaced {
                "default"
            } else {
                ""
            },
            name_suffix: "abcde",
        },
        &related,
    )
}

pub(crate) fn create(resource_type: &ResourceType, body: Value) -> Result<Value, Status> {
    let mut object = decode(resource_type, body, &[], FieldValidation::Warn)?.object;
    (resource_type.strategy.defaults)(&mut object);
    with_request(resource_type, |request, related| {
        admission::admit_create(request, &mut object, related)
    })?;
    with_request(resource_type, |request, related| {
        admission::allocate_service(request, &mut object, related)
    })?;
    let namespace = if resource_type.namespaced {
        "default"
    } else {
        ""
    };
    let ctx = CreateContext {
        uid: "u".into(),
        now: NOW,
        user: &User::default(),
        is_by_controller: false,
        name_suffix: "abcde",
        namespace,
    };
    before_write::prepare_create(resource_type, &mut object, &ctx)?;
    Ok(object)
}

pub(crate) fn update(
    resource_type: &ResourceType,
    old: &Value,
    body: Value,
) -> Result<Value, Status> {
    let mut object = decode(resource_type, body, &[], FieldValidation::Warn)?.object;
    before_write::prepare_update(resource_type, &mut object, old, None, NOW)?;
    with_request(resource_type, |request, related| {
        admission::admit_update(request, &mut object, old, related)
    })?;
    Ok(object)
}

pub(crate) fn update_status(
    resource_type: &ResourceType,
    old: &Value,
    steps: &str,
) -> Result<Value, Status> {
    let mut body = old.clone();
    steps
        .split(" ; ")
        .for_each(|step| apply_change(&mut body, step));
    let mut object = decode(resource_type, body, &[], FieldValidation::Strict)?.object;
    before_write::prepare_update(
        resource_type,
        &mut object,
        old,
        resource_type.subresource("status"),
        NOW,
    )?;
    Ok(object)
}

/// Formats an outcome in the notation of the tables.
fn format_outcome(outcome: &Result<Value, Status>) -> String {
    let status = match outcome {
        Ok(_) => return "ok".into(),
        Err(status) => status,
    };
    let causes = status
        .details
        .iter()
        .flat_map(|d| &d.causes)
        .filter(|_| status.http_code == 422);
    let field_errors: BTreeSet<String> = causes
        .map(|c| {
            format!(
                "{} {}",
                c.field,
                c.message
                    .split(':')
                    .next()
                    .unwrap()
                    .to_lowercase()
                    .replace(" value", "")
            )
        })
        .collect();
    if field_errors.is_empty() {
        status.http_code.to_string()
    } else {
        field_errors.into_iter().collect::<Vec<_>>().join(" ; ")
    }
}

fn run_table(name: &str, table: &str) {
    let registry = Registry::builtin();
    let mut resource_type = None;
    let mut valid = Value::Null;
    let mut created = Value::Null;
    let mut failures = Vec::new();
    for (number, line) in table
        .lines()
        .enumerate()
        .filter(|(_, l)| !l.is_empty() && !l.starts_with('#'))
    {
        if let Some(header) = line.strip_prefix("= ") {
            let [kind, api_version, object] = header.splitn(3, ' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let declared_type = registry
                .kind(&Gvk::from_api_version(api_version, kind))
                .unwrap();
            valid = serde_json::from_str(
                &object.replace("\"CSR\"", &json!(CSR_PEM_BASE64).to_string()),
            )
            .unwrap();
            created = create(&declared_type, valid.clone())
                .unwrap_or_else(|e| panic!("{name}:{}: {kind}: {e}", number + 1));
            resource_type = Some(declared_type);
            continue;
        }
        let resource_type = resource_type.as_ref().unwrap();
        let (case, expected) = line.rsplit_once(" => ").unwrap_or((line, "?"));
        let outcome = if let Some(case) = case.strip_prefix("~ ") {
            let mut object = created.clone();
            case.split(" ; ")
                .for_each(|step| apply_change(&mut object, step));
            update(resource_type, &created, object)
        } else if let Some(case) = case.strip_prefix("^ ") {
            case.split(" then ")
                .try_fold(created.clone(), |stored, steps| {
                    update_status(resource_type, &stored, steps)
                })
        } else {
            let mut object = valid.clone();
            case.split(" ; ")
                .for_each(|step| apply_change(&mut object, step));
            create(resource_type, object)
        };
        let actual = format_outcome(&outcome);
        if actual != expected {
            failures.push(format!(
                "{name}:{}: {} {case}\n   actual   {actual}\n   expected {expected}",
                number + 1,
                resource_type.kind
            ));
        }
    }
    assert!(
        failures.is_empty(),
        "{} of {} differ:\n{}",
        failures.len(),
        table.lines().count(),
        failures.join("\n")
    );
}

#[test]
fn pod_validation_cases() {
    run_table("pods", include_str!("../mistakes/pods.txt"));
}

#[test]
fn workload_validation_cases() {
    run_table("workloads", include_str!("../mistakes/workloads.txt"));
}

#[test]
fn network_validation_cases() {
    run_table("network", include_str!("../mistakes/network.txt"));
}

#[test]
fn cluster_validation_cases() {
    run_table("cluster", include_str!("../mistakes/cluster.txt"));
}

#[test]
fn unusual_validation_cases() {
    run_table("unusual", include_str!("../mistakes/unusual.txt"));
}

#[test]
fn pod_formats_validation_cases() {
    run_table("pod_formats", include_str!("../mistakes/pod_formats.txt"));
}

#[test]
fn rare_fields_validation_cases() {
    run_table("rare_fields", include_str!("../mistakes/rare_fields.txt"));
}

#[test]
fn status_validation_cases() {
    run_table("statuses", include_str!("../mistakes/statuses.txt"));
}

#[test]
fn status_update_keeps_observed_generations_and_tolerates_stored_errors() {
    let resource_type = Registry::builtin().resource("", "v1", "pods").unwrap();
    let mut old = create(
        &resource_type,
        json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}}),
    )
    .unwrap();
    old["status"]["observedGeneration"] = json!(3);
    old["status"]["conditions"] =
        json!([{"type": "not a name", "status": "True", "observedGeneration": 2}]);
    let new = update_status(
        &resource_type,
        &old,
        "/status/observedGeneration= ; /status/conditions/0/observedGeneration=",
    )
    .unwrap();
    assert_eq!(new["status"]["observedGeneration"], 3);
    assert_eq!(new["status"]["conditions"][0]["observedGeneration"], 2);
}
