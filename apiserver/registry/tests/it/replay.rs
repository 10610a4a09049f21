//! Replays requests recorded from a live kube-apiserver 1.36 against a minimal in-memory server
//! built from the registry's functions. The server must give the same responses in the same order,
//! and must treat a write as a no-op wherever upstream did.

use std::collections::BTreeMap;

use kontiki_registry::admission::{self, RelatedObjects, Request};
use kontiki_registry::authz::User;
use kontiki_registry::before_write::{self, CreateContext};
use kontiki_registry::decode::{FieldValidation, decode, decode_patched};
use kontiki_registry::delete::{DeleteDecision, DeleteOptions, decide_delete};
use kontiki_registry::patch::{self, PatchError};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::{ResourceType, Subresource};
use kontiki_registry::status::{self, Status};
use kontiki_registry::write_preconditions::{self, WriteDecision, WriteVerb};
use kontiki_tree::{Value, json};

use super::golden::{is_equivalent, parse_jsonl};

const NOW: &str = "2026-01-01T00:00:00Z";

struct Server {
    registry: Registry,
    user: User,
    objects: BTreeMap<String, Value>,
    revision: u64,
}

/// The target of a request.
struct Route<'a> {
    resource_type: &'a ResourceType,
    subresource: Option<&'a Subresource>,
    namespace: String,
    name: String,
}

impl Server {
    fn new() -> Self {
        let user = User {
            name: "admin".into(),
            groups: vec!["system:masters".into()],
            ..User::default()
        };
        let mut server = Self {
            registry: Registry::builtin(),
            user,
            objects: BTreeMap::new(),
            revision: 1,
        };
        let default_namespace = json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": { "name": "default", "uid": "x" },
            "status": { "phase": "Active" },
        });
        server
            .objects
            .insert("/registry/namespaces/default".into(), default_namespace);
        server
    }

    fn store(&mut self, resource_type: &ResourceType, mut obj: Value) -> Value {
        self.revision += 1;
        obj["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        let meta = &obj["metadata"];
        let key = resource_type.storage_key(
            meta["namespace"].as_str().unwrap_or(""),
            meta["name"].as_str().unwrap(),
        );
        self.objects.insert(key, obj.clone());
        obj
    }

    fn services(&self) -> Vec<Value> {
        self.objects
            .iter()
            .filter(|(k, _)| k.starts_with("/registry/services/specs/"))
            .map(|(_, v)| v.clone())
            .collect()
    }

    fn admit(&self, route: &Route<'_>, obj: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        let request = Request {
            user: &self.user,
            resource_type: route.resource_type,
            subresource: route.subresource,
            namespace: &route.namespace,
            name_suffix: "abcde",
        };
        let required =
            admission::required_objects(&admission::Config::default(), &request, obj, old);
        let services = self.services();
        let taken: std::collections::BTreeSet<_> = services
            .iter()
            .flat_map(admission::allocation::held_by)
            .collect();
        // The PriorityClass that the recorded cluster had.
        let class = json!({"metadata": {"name": "hi"}, "value": 100, "globalDefault": true});
        let account = required.service_account.as_ref().and_then(|n| {
            self.objects.get(&format!(
                "/registry/serviceaccounts/{}/{n}",
                route.namespace
            ))
        });
        let related = RelatedObjects {
            namespace: self
                .objects
                .get(&format!("/registry/namespaces/{}", route.namespace)),
            service_account: account,
            priority_classes: &[&class],
            allocations: admission::service::Allocations {
                taken: &taken,
                service_cidrs: &[
                    &json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": ["10.96.0.0/16"]}}),
                ],
                ..Default::default()
            },
            ..RelatedObjects::default()
        };
        match old {
            Some(old) => admission::admit_update(&request, obj, old, &related),
            None => admission::admit_create(&request, obj, &related)
                .and_then(|()| admission::allocate_service(&request, obj, &related)),
        }
    }

    fn create(&mut self, route: &Route<'_>, body: Value) -> Result<Value, Status> {
        let resource_type = route.resource_type;
        let mut obj = decode(resource_type, body, &[], FieldValidation::Warn)?.object;
        if let WriteDecision::Reject(reason) =
            write_preconditions::decide_write(resource_type, WriteVerb::Create, &obj, None)?
        {
            return Err(write_preconditions::rejection_status(
                resource_type,
                reason,
                "",
                &obj,
                None,
            ));
        }
        let uid = format!("1b671a64-40d5-491e-99b0-{:012x}", self.revision);
        let ctx = CreateContext {
            uid,
            now: NOW,
            user: &User::default(),
            is_by_controller: false,
            name_suffix: "abcde",
            namespace: &route.namespace,
        };
        (resource_type.strategy.defaults)(&mut obj);
        self.admit(route, &mut obj, None)?;
        before_write::prepare_create(resource_type, &mut obj, &ctx)?;
        let name = obj["metadata"]["name"].as_str().unwrap().to_string();
        let live = self
            .objects
            .get(&resource_type.storage_key(&route.namespace, &name));
        match write_preconditions::decide_write(resource_type, WriteVerb::Create, &obj, live)? {
            WriteDecision::Insert => Ok(self.store(resource_type, obj)),
            WriteDecision::Reject(reason) => Err(write_preconditions::rejection_status(
                resource_type,
                reason,
                &name,
                &obj,
                live,
            )),
            WriteDecision::Replace => unreachable!("a create never replaces an object"),
        }
    }

    fn update(
        &mut self,
        route: &Route<'_>,
        verb: WriteVerb,
        obj: Value,
    ) -> Result<(u16, Value), Status> {
        let resource_type = route.resource_type;
        let key = resource_type.storage_key(&route.namespace, &route.name);
        let body_name = obj["metadata"]["name"].as_str().unwrap_or("").to_string();
        if !body_name.is_empty() && body_name != route.name {
            let reason = format!(
                "the name of the object ({body_name}) does not match the name on the URL ({})",
                route.name
            );
            return Err(Status::bad_request(reason));
        }
        let live = self.objects.get(&key).cloned();
        match write_preconditions::decide_write(resource_type, verb, &obj, live.as_ref())? {
            WriteDecision::Reject(reason) => {
                return Err(write_preconditions::rejection_status(
                    resource_type,
                    reason,
                    &route.name,
                    &obj,
                    live.as_ref(),
                ));
            }
            WriteDecision::Insert => return self.create(route, obj).map(|o| (201, o)),
            WriteDecision::Replace => {}
        }
        let old = live.unwrap();
        let mut new = obj;
        before_write::prepare_update(resource_type, &mut new, &old, route.subresource, NOW)?;
        self.admit(route, &mut new, Some(&old))?;
        if write_preconditions::completes_deletion(&new, &old) {
            self.objects.remove(&key);
            return Ok((200, new));
        }
        if write_preconditions::is_no_op(&new, &old) {
            return Ok((200, old));
        }
        Ok((200, self.store(resource_type, new)))
    }

    fn patch(
        &mut self,
        route: &Route<'_>,
        media_type: &str,
        body: &Value,
    ) -> Result<(u16, Value), Status> {
        let resource_type = route.resource_type;
        let key = resource_type.storage_key(&route.namespace, &route.name);
        let Some(live) = self.objects.get(&key) else {
            return Err(Status::not_found(resource_type, &route.name));
        };
        let patched = match media_type {
            "application/json-patch+json" => patch::json(live, body),
            "application/merge-patch+json" => patch::merge(live, body),
            _ => patch::strategic(live, body, &resource_type.gvk()),
        };
        let patched = patched.map_err(|e| match &e {
            PatchError::DoesNotApply(_) => {
                let text = "the server rejected our request due to an error in our request";
                Status::new(e.code(), text).with_details(status::Details::default())
            }
            PatchError::Unmergeable(reason) => Status::bare_error(reason.clone()),
            other => Status::new(e.code(), other.to_string()),
        })?;
        let text = patched.to_string();
        let obj = decode_patched(
            resource_type,
            live,
            patched,
            || text.clone(),
            &[],
            FieldValidation::Warn,
        )?
        .object;
        self.update(route, WriteVerb::Patch, obj)
    }

    fn delete(&mut self, route: &Route<'_>, body: &Value) -> Result<Value, Status> {
        let resource_type = route.resource_type;
        let key = resource_type.storage_key(&route.namespace, &route.name);
        let options = DeleteOptions::from_body(body)?;
        let Some(live) = self.objects.get(&key) else {
            return Err(Status::not_found(resource_type, &route.name));
        };
        match decide_delete(resource_type, live, &options, NOW) {
            DeleteDecision::Fail(status) => Err(*status),
            DeleteDecision::AlreadyDeleting => Ok(live.clone()),
            DeleteDecision::MarkAndKeep(new) => Ok(self.store(resource_type, new)),
            DeleteDecision::Remove(deleted) => {
                self.objects.remove(&key);
                let uid = deleted["metadata"]["uid"].as_str().unwrap();
                Ok(if resource_type.strategy.return_deleted_object {
                    deleted
                } else {
                    status::deleted(resource_type, &route.name, uid)
                })
            }
        }
    }

    /// Writes `spec.replicas` of the parent object. The Scale representation is not implemented by
    /// the registry.
    fn scale(&mut self, route: &Route<'_>, replicas: &Value) -> Result<(u16, Value), Status> {
        let mut parent = self.objects[&route
            .resource_type
            .storage_key(&route.namespace, &route.name)]
            .clone();
        parent["spec"]["replicas"] = replicas.clone();
        self.update(
            &Route {
                resource_type: route.resource_type,
                subresource: None,
                namespace: route.namespace.clone(),
                name: route.name.clone(),
            },
            WriteVerb::Patch,
            parent,
        )
    }

    /// Applies the effect of a scheduler's binding. The `binding` subresource is not implemented by
    /// the registry.
    fn bind(&mut self, route: &Route<'_>, node: &Value) -> Value {
        let mut pod = self.objects[&route
            .resource_type
            .storage_key(&route.namespace, &route.name)]
            .clone();
        pod["spec"]["nodeName"] = node.clone();
        pod["status"]["conditions"] = json!([{
            "type": "PodScheduled",
            "status": "True",
            "lastProbeTime": null,
            "lastTransitionTime": NOW,
        }]);
        self.store(route.resource_type, pod);
        status::created()
    }

    fn handle(&mut self, case: &Value) -> (u16, Value) {
        let registry = self.registry.clone();
        let path = case["path"].as_str().unwrap();
        let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let (group, version, rest) = if parts[0] == "api" {
            ("", parts[1], &parts[2..])
        } else {
            (parts[1], parts[2], &parts[3..])
        };
        let (namespace, rest) =
            if rest[0] == "namespaces" && rest.len() > 2 && rest[2] != "finalize" {
                (rest[1], &rest[2..])
            } else {
                ("", rest)
            };
        let resource_type = registry.resource(group, version, rest[0]).unwrap();
        let subresource = rest.get(2).map(|s| resource_type.subresource(s).unwrap());
        let route = Route {
            resource_type: &resource_type,
            subresource,
            namespace: namespace.into(),
            name: rest.get(1).unwrap_or(&"").to_string(),
        };
        let body = case["body"].clone();
        let result = match (
            case["method"].as_str().unwrap(),
            case["type"].as_str().unwrap(),
        ) {
            ("POST", _) if subresource.is_some_and(|s| s.name == "binding") => {
                Ok((201, self.bind(&route, &body["target"]["name"])))
            }
            ("PATCH", _) if subresource.is_some_and(|s| s.name == "scale") => {
                self.scale(&route, &body["spec"]["replicas"])
            }
            ("POST", _) | ("PATCH", "application/apply-patch+yaml") => {
                self.create(&route, body).map(|o| (201, o))
            }
            ("PUT", _) => decode(&resource_type, body, &[], FieldValidation::Warn)
                .and_then(|d| self.update(&route, WriteVerb::Update, d.object)),
            ("PATCH", media_type) => self.patch(&route, media_type, &body),
            _ => self.delete(&route, &body).map(|o| (200, o)),
        };
        result.unwrap_or_else(|status| (status.http_code, status.to_json()))
    }
}

/// Removes or masks the names, numbers, times and addresses that differ between runs.
fn normalize(v: &Value) -> Value {
    let mut v = v.clone();
    for field in ["resourceVersion", "managedFields"] {
        kontiki_registry::json::remove_at(&mut v, &["metadata", field]);
    }
    if v["metadata"]["generateName"].is_string() {
        v["metadata"]["name"] = json!("GENERATED");
    }
    // The recorded cluster projected a CA source that only OpenShift has.
    let is_pod = v["kind"] == "Pod";
    for volume in kontiki_registry::json::list_mut(&mut v, &["spec", "volumes"]) {
        volume["name"] = json!("VOLUME");
        if let Some(Value::Array(sources)) =
            kontiki_registry::json::at_mut(volume, &["projected", "sources"])
        {
            sources.retain(|s| s["configMap"]["name"] != "openshift-service-ca.crt");
        }
    }
    for mount in kontiki_registry::json::list_mut(&mut v, &["spec", "containers"])
        .iter_mut()
        .filter(|_| is_pod)
        .flat_map(|c| kontiki_registry::json::list_mut(c, &["volumeMounts"]))
    {
        mount["name"] = json!("VOLUME");
    }
    mask_strings(&mut v);
    v
}

fn mask_strings(v: &mut Value) {
    match v {
        Value::String(s) => *s = mask_volatile_text(s).into(),
        Value::Array(a) => a.iter_mut().for_each(mask_strings),
        Value::Object(m) => m.values_mut().for_each(mask_strings),
        _ => {}
    }
}

fn mask_volatile_text(s: &str) -> String {
    let mut out = String::new();
    let mut rest = s;
    while let Some(c) = rest.chars().next() {
        let prefix = |n: usize| rest.get(..n).unwrap_or("");
        let is_uid = prefix(36).len() == 36
            && prefix(36).bytes().enumerate().all(|(i, b)| {
                if matches!(i, 8 | 13 | 18 | 23) {
                    b == b'-'
                } else {
                    b.is_ascii_hexdigit()
                }
            });
        let is_time = prefix(20).ends_with('Z')
            && prefix(20).as_bytes().get(10) == Some(&b'T')
            && prefix(4).bytes().all(|b| b.is_ascii_digit());
        let (placeholder, len) = if is_uid {
            ("UID", 36)
        } else if is_time {
            ("TIME", 20)
        } else if rest.starts_with("10.96.") {
            (
                "ADDRESS",
                rest.find(|c: char| !c.is_ascii_digit() && c != '.')
                    .unwrap_or(rest.len()),
            )
        } else if let Some(number) = rest
            .strip_prefix("record (")
            .filter(|r| r.starts_with(|c: char| c.is_ascii_digit()))
        {
            match number.find(')') {
                Some(end) if number[..end].bytes().all(|b| b.is_ascii_digit()) => {
                    ("record (N", 8 + end)
                }
                _ => ("", 0),
            }
        } else {
            ("", 0)
        };
        if len > 0 {
            out.push_str(placeholder);
            rest = &rest[len..];
        } else {
            out.push(c);
            rest = &rest[c.len_utf8()..];
        }
    }
    out
}

/// Cases in which only the first line of the message, or only the status code, is compared. The
/// rest of upstream's message prints Go types.
const COMPARE_FIRST_LINE_ONLY: &[&str] = &["pod update forbidden"];
const COMPARE_CODE_ONLY: &[&str] = &["smp type error", "dep scale patch"];

#[test]
fn replayed_requests_get_the_recorded_responses() {
    let mut server = Server::new();
    let mut versions: BTreeMap<String, (Value, Value)> = BTreeMap::new();
    let mut checked = 0;
    for case in parse_jsonl(include_str!("../golden/recording.jsonl")) {
        let name = case["name"].as_str().unwrap();
        let (code, response) = server.handle(&case);
        assert_eq!(json!(code), case["code"], "{name}: {response}");
        let expected = &case["resp"];
        let first_line = |v: &Value| {
            v["message"]
                .as_str()
                .unwrap_or("")
                .lines()
                .next()
                .unwrap_or("")
                .to_string()
        };
        if COMPARE_FIRST_LINE_ONLY.contains(&name) {
            assert_eq!(first_line(&response), first_line(expected), "{name}");
        } else if !COMPARE_CODE_ONLY.contains(&name) {
            let mut actual = normalize(&response);
            let mut expected = normalize(expected);
            if actual["kind"] == "CustomResourceDefinition" {
                // The CRD controller sets these conditions here, whereas upstream sets them in the
                // same write.
                actual["status"] = Value::Null;
                expected["status"] = Value::Null;
            }
            assert!(
                is_equivalent(&actual, &expected),
                "{name}\n actual   {actual}\n expected {expected}"
            );
        }
        // If upstream kept an object's resourceVersion, this server must keep it too.
        let path = case["path"]
            .as_str()
            .unwrap()
            .trim_end_matches("/status")
            .to_string();
        if code == 200 && response["kind"] != "Status" && case["method"] != "DELETE" {
            let current = (
                response["metadata"]["resourceVersion"].clone(),
                expected["metadata"]["resourceVersion"].clone(),
            );
            if let Some((our_previous, upstream_previous)) = versions.insert(path, current.clone())
            {
                assert_eq!(
                    our_previous == current.0,
                    upstream_previous == current.1,
                    "{name}: resourceVersion went from {our_previous} to {}, but upstream's went \
                     from {upstream_previous} to {}",
                    current.0,
                    current.1
                );
            }
        }
        checked += 1;
    }
    assert!(checked > 90, "{checked}");
}
