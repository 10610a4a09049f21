//! Objects with mistakes in them, and what the server names: a table for each room of kinds, in `tests/mistakes`.
//!
//! A line that begins with `=` gives a kind and an object that is right. Each line below it changes that object, and says after the
//! arrow what comes of it: `ok`, the code of an answer that names no fields, or each field with what is wrong with it. A line that
//! begins with `~` changes the object after it was made. A line that begins with `^` writes its status, several times if ` then ` separates them.

use std::collections::BTreeSet;

use kontiki_base::object::Gvk;
use kontiki_registry::admit::{self, Facts, Request};
use kontiki_registry::meta::{self, CreateCtx};
use kontiki_registry::rbac::User;
use kontiki_registry::row::Row;
use kontiki_registry::schema::decode::{FieldValidation, decode};
use kontiki_registry::status::Status;
use kontiki_registry::table::Registry;
use serde_json::{Value, json};

const NOW: &str = "2026-01-01T00:00:00Z";
/// A request for a certificate, as PEM in base64: the word `CSR` stands for it in the tables.
pub(crate) const CSR: &str = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUFBPQotLS0tLUVORCBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0K";

/// Sets or (without a value) removes what a JSON pointer names; what leads there is made.
pub(crate) fn change(object: &mut Value, step: &str) {
    let (pointer, value) = step.split_once('=').unwrap();
    let parts: Vec<String> = pointer.trim().split('/').skip(1).map(|p| p.replace("~1", "/").replace("~0", "~")).collect();
    let mut at = object;
    for (i, part) in parts.iter().enumerate() {
        if !value.is_empty() || i + 1 < parts.len() {
            at = match part.parse::<usize>() {
                Ok(n) => {
                    if !at.is_array() {
                        *at = json!([]);
                    }
                    let list = at.as_array_mut().unwrap();
                    if list.len() == n {
                        list.push(Value::Null);
                    }
                    &mut list[n]
                }
                Err(_) => &mut at[part.as_str()],
            };
        } else if let Some(list) = at.as_array_mut() {
            list.remove(part.parse().unwrap());
        } else if let Some(map) = at.as_object_mut() {
            map.remove(part);
        }
    }
    if !value.is_empty() {
        *at = serde_json::from_str(value).unwrap_or_else(|e| panic!("{step}: {e}"));
    }
}

fn with_request<T>(row: &Row, then: impl FnOnce(&Request<'_>, &Facts<'_>) -> T) -> T {
    let user = User { name: "admin".into(), groups: vec!["system:masters".into()], ..User::default() };
    let namespace = json!({"metadata": {"name": "default"}, "status": {"phase": "Active"}});
    let account = json!({"metadata": {"name": "default"}});
    let facts = Facts { namespace: Some(&namespace), service_account: Some(&account), ..Facts::default() };
    then(&Request { user: &user, row, sub: None, namespace: if row.namespaced { "default" } else { "" }, suffix: "abcde" }, &facts)
}

pub(crate) fn create(row: &Row, body: Value) -> Result<Value, Status> {
    let mut object = decode(row, body, &[], FieldValidation::Warn)?.object;
    (row.rules.defaults)(&mut object);
    with_request(row, |request, facts| admit::create(request, &mut object, facts))?;
    with_request(row, |request, facts| admit::allocate(request, &mut object, facts))?;
    let namespace = if row.namespaced { "default" } else { "" };
    let ctx = CreateCtx { uid: "u".into(), now: NOW, user: &User::default(), suffix: "abcde", namespace };
    meta::prepare_create(row, &mut object, &ctx)?;
    Ok(object)
}

pub(crate) fn update(row: &Row, old: &Value, body: Value) -> Result<Value, Status> {
    let mut object = decode(row, body, &[], FieldValidation::Warn)?.object;
    meta::prepare_update(row, &mut object, old, None, NOW)?;
    with_request(row, |request, facts| admit::update(request, &mut object, old, facts))?;
    Ok(object)
}

fn update_status(row: &Row, old: &Value, steps: &str) -> Result<Value, Status> {
    let mut body = old.clone();
    steps.split(" ; ").for_each(|step| change(&mut body, step));
    let mut object = decode(row, body, &[], FieldValidation::Strict)?.object;
    meta::prepare_update(row, &mut object, old, row.subresource("status"), NOW)?;
    Ok(object)
}

/// The outcome as the tables write it.
fn shown(outcome: &Result<Value, Status>) -> String {
    let status = match outcome {
        Ok(_) => return "ok".into(),
        Err(status) => status,
    };
    let causes = status.details.iter().flat_map(|d| &d.causes).filter(|_| status.http == 422);
    let named: BTreeSet<String> =
        causes.map(|c| format!("{} {}", c.field, c.message.split(':').next().unwrap().to_lowercase().replace(" value", ""))).collect();
    if named.is_empty() { status.http.to_string() } else { named.into_iter().collect::<Vec<_>>().join(" ; ") }
}

fn play(name: &str, table: &str) {
    let registry = Registry::builtin();
    let (mut row, mut right, mut made) = (None, Value::Null, Value::Null);
    let mut wrong = Vec::new();
    for (number, line) in table.lines().enumerate().filter(|(_, l)| !l.is_empty() && !l.starts_with('#')) {
        if let Some(head) = line.strip_prefix("= ") {
            let [kind, api, object] = head.splitn(3, ' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
            let of = registry.kind(&Gvk::from_api_version(api, kind)).unwrap();
            right = serde_json::from_str(&object.replace("\"CSR\"", &json!(CSR).to_string())).unwrap();
            made = create(&of, right.clone()).unwrap_or_else(|e| panic!("{name}:{}: {kind}: {e}", number + 1));
            row = Some(of);
            continue;
        }
        let row = row.as_ref().unwrap();
        let (case, want) = line.rsplit_once(" => ").unwrap_or((line, "?"));
        let outcome = if let Some(case) = case.strip_prefix("~ ") {
            let mut object = made.clone();
            case.split(" ; ").for_each(|step| change(&mut object, step));
            update(row, &made, object)
        } else if let Some(case) = case.strip_prefix("^ ") {
            case.split(" then ").try_fold(made.clone(), |stored, steps| update_status(row, &stored, steps))
        } else {
            let mut object = right.clone();
            case.split(" ; ").for_each(|step| change(&mut object, step));
            create(row, object)
        };
        let got = shown(&outcome);
        if got != want {
            wrong.push(format!("{name}:{}: {} {case}\n   is   {got}\n   not  {want}", number + 1, row.kind));
        }
    }
    assert!(wrong.is_empty(), "{} of {} differ:\n{}", wrong.len(), table.lines().count(), wrong.join("\n"));
}

#[test]
fn pods() {
    play("pods", include_str!("../mistakes/pods.txt"));
}

#[test]
fn workloads() {
    play("workloads", include_str!("../mistakes/workloads.txt"));
}

#[test]
fn network() {
    play("network", include_str!("../mistakes/network.txt"));
}

#[test]
fn cluster() {
    play("cluster", include_str!("../mistakes/cluster.txt"));
}

#[test]
fn statuses() {
    play("statuses", include_str!("../mistakes/statuses.txt"));
}

#[test]
fn status_update_keeps_observed_generations_and_tolerates_stored_errors() {
    let row = Registry::builtin().resource("", "v1", "pods").unwrap();
    let mut old = create(&row, json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}})).unwrap();
    old["status"]["observedGeneration"] = json!(3);
    old["status"]["conditions"] = json!([{"type": "not a name", "status": "True", "observedGeneration": 2}]);
    let new = update_status(&row, &old, "/status/observedGeneration= ; /status/conditions/0/observedGeneration=").unwrap();
    assert_eq!(new["status"]["observedGeneration"], 3);
    assert_eq!(new["status"]["conditions"][0]["observedGeneration"], 2);
}
