//! A recording of a live kube-apiserver 1.36, played again: the smallest server that the pure functions make must give the same answers
//! in the same order, and must leave an object alone where upstream did.

use std::collections::BTreeMap;

use kontiki_registry::admit::{self, Facts, Request};
use kontiki_registry::delete::{DeleteDecision, DeleteOptions, decide_delete};
use kontiki_registry::meta::{self, CreateCtx};
use kontiki_registry::patch::{self, PatchError};
use kontiki_registry::rbac::User;
use kontiki_registry::row::{Row, Sub};
use kontiki_registry::schema::decode::{FieldValidation, decode, decode_patched};
use kontiki_registry::status::{self, Status};
use kontiki_registry::table::Registry;
use kontiki_registry::write_rules::{self, Write, WriteDecision};
use serde_json::{Value, json};

use super::golden::{alike, lines};

const NOW: &str = "2026-01-01T00:00:00Z";

struct Server {
    registry: Registry,
    user: User,
    objects: BTreeMap<String, Value>,
    revision: u64,
}

/// Where a request goes.
struct Route<'a> {
    row: &'a Row,
    sub: Option<&'a Sub>,
    ns: String,
    name: String,
}

impl Server {
    fn new() -> Self {
        let user = User { name: "admin".into(), groups: vec!["system:masters".into()], ..User::default() };
        let mut server = Self { registry: Registry::builtin(), user, objects: BTreeMap::new(), revision: 1 };
        let default =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "default", "uid": "x"}, "status": {"phase": "Active"}});
        server.objects.insert("/registry/namespaces/default".into(), default);
        server
    }

    fn store(&mut self, row: &Row, mut obj: Value) -> Value {
        self.revision += 1;
        obj["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        let meta = &obj["metadata"];
        let key = row.storage_key(meta["namespace"].as_str().unwrap_or(""), meta["name"].as_str().unwrap());
        self.objects.insert(key, obj.clone());
        obj
    }

    fn services(&self) -> Vec<Value> {
        self.objects.iter().filter(|(k, _)| k.starts_with("/registry/services/specs/")).map(|(_, v)| v.clone()).collect()
    }

    fn admit(&self, route: &Route<'_>, obj: &mut Value, old: Option<&Value>) -> Result<(), Status> {
        let request = Request { user: &self.user, row: route.row, sub: route.sub, namespace: &route.ns, suffix: "abcde" };
        let wants = admit::wants(&request, obj, old);
        let services = self.services();
        let services: Vec<&Value> = services.iter().collect();
        // The class that the recorded cluster had.
        let class = json!({"metadata": {"name": "hi"}, "value": 100, "globalDefault": true});
        let account = wants.service_account.as_ref().and_then(|n| self.objects.get(&format!("/registry/serviceaccounts/{}/{n}", route.ns)));
        let facts = Facts {
            namespace: self.objects.get(&format!("/registry/namespaces/{}", route.ns)),
            service_account: account,
            priority_classes: &[&class],
            services: &services,
            ..Facts::default()
        };
        match old {
            Some(old) => admit::update(&request, obj, old, &facts),
            None => admit::create(&request, obj, &facts).and_then(|()| admit::allocate(&request, obj, &facts)),
        }
    }

    fn create(&mut self, route: &Route<'_>, body: Value) -> Result<Value, Status> {
        let row = route.row;
        let mut obj = decode(row, body, &[], FieldValidation::Warn)?.object;
        if let WriteDecision::Refuse(why) = write_rules::decide_write(row, Write::Create, &obj, None)? {
            return Err(write_rules::refusal(row, why, "", &obj, None));
        }
        let uid = format!("1b671a64-40d5-491e-99b0-{:012x}", self.revision);
        let ctx = CreateCtx { uid, now: NOW, user: &User::default(), suffix: "abcde", namespace: &route.ns };
        (row.rules.defaults)(&mut obj);
        self.admit(route, &mut obj, None)?;
        meta::prepare_create(row, &mut obj, &ctx)?;
        let name = obj["metadata"]["name"].as_str().unwrap().to_string();
        let live = self.objects.get(&row.storage_key(&route.ns, &name));
        match write_rules::decide_write(row, Write::Create, &obj, live)? {
            WriteDecision::Insert => Ok(self.store(row, obj)),
            WriteDecision::Refuse(why) => Err(write_rules::refusal(row, why, &name, &obj, live)),
            WriteDecision::Replace => unreachable!("a creation replaces nothing"),
        }
    }

    fn update(&mut self, route: &Route<'_>, write: Write, obj: Value) -> Result<(u16, Value), Status> {
        let row = route.row;
        let key = row.storage_key(&route.ns, &route.name);
        let named = obj["metadata"]["name"].as_str().unwrap_or("").to_string();
        if !named.is_empty() && named != route.name {
            let why = format!("the name of the object ({named}) does not match the name on the URL ({})", route.name);
            return Err(Status::bad_request(why));
        }
        let live = self.objects.get(&key).cloned();
        match write_rules::decide_write(row, write, &obj, live.as_ref())? {
            WriteDecision::Refuse(why) => return Err(write_rules::refusal(row, why, &route.name, &obj, live.as_ref())),
            WriteDecision::Insert => return self.create(route, obj).map(|o| (201, o)),
            WriteDecision::Replace => {}
        }
        let old = live.unwrap();
        let mut new = obj;
        meta::prepare_update(row, &mut new, &old, route.sub, NOW)?;
        self.admit(route, &mut new, Some(&old))?;
        if write_rules::completes_deletion(&new, &old) {
            self.objects.remove(&key);
            return Ok((200, new));
        }
        if write_rules::is_no_op(&new, &old) {
            return Ok((200, old));
        }
        Ok((200, self.store(row, new)))
    }

    fn patch(&mut self, route: &Route<'_>, media: &str, body: &Value) -> Result<(u16, Value), Status> {
        let row = route.row;
        let key = row.storage_key(&route.ns, &route.name);
        let Some(live) = self.objects.get(&key) else { return Err(Status::not_found(row, &route.name)) };
        let patched = match media {
            "application/json-patch+json" => patch::json(live, body),
            "application/merge-patch+json" => patch::merge(live, body),
            _ => patch::strategic(live, body, &row.gvk()),
        };
        let patched = patched.map_err(|e| match &e {
            PatchError::DoesNotApply(_) => {
                let text = "the server rejected our request due to an error in our request";
                Status::new(e.code(), text).with_details(status::Details::default())
            }
            PatchError::Unmergeable(why) => Status::bare_error(why.clone()),
            other => Status::new(e.code(), other.to_string()),
        })?;
        let obj = decode_patched(row, patched, &[], FieldValidation::Warn)?.object;
        self.update(route, Write::Patch, obj)
    }

    fn delete(&mut self, route: &Route<'_>, body: &Value) -> Result<Value, Status> {
        let row = route.row;
        let key = row.storage_key(&route.ns, &route.name);
        let options = DeleteOptions::from_body(body)?;
        let Some(live) = self.objects.get(&key) else { return Err(Status::not_found(row, &route.name)) };
        match decide_delete(row, live, &options, NOW) {
            DeleteDecision::Fail(status) => Err(*status),
            DeleteDecision::AlreadyDeleting => Ok(live.clone()),
            DeleteDecision::MarkAndKeep(new) => Ok(self.store(row, new)),
            DeleteDecision::Remove(last) => {
                self.objects.remove(&key);
                let uid = last["metadata"]["uid"].as_str().unwrap();
                Ok(if row.rules.delete_returns_object { last } else { status::deleted(row, &route.name, uid) })
            }
        }
    }

    /// A scale writes one number of its parent; what it looks like is not the registry's business.
    fn scale(&mut self, route: &Route<'_>, replicas: &Value) -> Result<(u16, Value), Status> {
        let mut parent = self.objects[&route.row.storage_key(&route.ns, &route.name)].clone();
        parent["spec"]["replicas"] = replicas.clone();
        self.update(&Route { row: route.row, sub: None, ns: route.ns.clone(), name: route.name.clone() }, Write::Patch, parent)
    }

    /// What a scheduler's binding leaves behind; the subresource itself is not the registry's.
    fn bind(&mut self, route: &Route<'_>, node: &Value) -> Value {
        let mut pod = self.objects[&route.row.storage_key(&route.ns, &route.name)].clone();
        pod["spec"]["nodeName"] = node.clone();
        pod["status"]["conditions"] = json!([{"type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": NOW}]);
        self.store(route.row, pod);
        status::created()
    }

    fn handle(&mut self, case: &Value) -> (u16, Value) {
        let registry = self.registry.clone();
        let path = case["path"].as_str().unwrap();
        let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
        let (group, version, rest) = if parts[0] == "api" { ("", parts[1], &parts[2..]) } else { (parts[1], parts[2], &parts[3..]) };
        let (ns, rest) =
            if rest[0] == "namespaces" && rest.len() > 2 && rest[2] != "finalize" { (rest[1], &rest[2..]) } else { ("", rest) };
        let row = registry.resource(group, version, rest[0]).unwrap();
        let sub = rest.get(2).map(|s| row.subresource(s).unwrap());
        let route = Route { row: &row, sub, ns: ns.into(), name: rest.get(1).unwrap_or(&"").to_string() };
        let body = case["body"].clone();
        let done = match (case["method"].as_str().unwrap(), case["type"].as_str().unwrap()) {
            ("POST", _) if sub.is_some_and(|s| s.name == "binding") => Ok((201, self.bind(&route, &body["target"]["name"]))),
            ("PATCH", _) if sub.is_some_and(|s| s.name == "scale") => self.scale(&route, &body["spec"]["replicas"]),
            ("POST", _) | ("PATCH", "application/apply-patch+yaml") => self.create(&route, body).map(|o| (201, o)),
            ("PUT", _) => decode(&row, body, &[], FieldValidation::Warn).and_then(|d| self.update(&route, Write::Update, d.object)),
            ("PATCH", media) => self.patch(&route, media, &body),
            _ => self.delete(&route, &body).map(|o| (200, o)),
        };
        done.unwrap_or_else(|status| (status.http, status.to_json()))
    }
}

/// Numbers, times and addresses that differ from run to run, replaced by words.
fn settle(v: &Value) -> Value {
    let mut v = v.clone();
    for field in ["resourceVersion", "managedFields"] {
        kontiki_registry::val::take(&mut v, &["metadata", field]);
    }
    if v["metadata"]["generateName"].is_string() {
        v["metadata"]["name"] = json!("GENERATED");
    }
    // The recorded cluster had a source of certificates that only one distribution knows.
    let is_pod = v["kind"] == "Pod";
    for volume in kontiki_registry::val::list_mut(&mut v, &["spec", "volumes"]) {
        volume["name"] = json!("VOLUME");
        if let Some(Value::Array(sources)) = kontiki_registry::val::at_mut(volume, &["projected", "sources"]) {
            sources.retain(|s| s["configMap"]["name"] != "openshift-service-ca.crt");
        }
    }
    for mount in kontiki_registry::val::list_mut(&mut v, &["spec", "containers"])
        .iter_mut()
        .filter(|_| is_pod)
        .flat_map(|c| kontiki_registry::val::list_mut(c, &["volumeMounts"]))
    {
        mount["name"] = json!("VOLUME");
    }
    words(&mut v);
    v
}

fn words(v: &mut Value) {
    match v {
        Value::String(s) => *s = plain(s),
        Value::Array(a) => a.iter_mut().for_each(words),
        Value::Object(m) => m.values_mut().for_each(words),
        _ => {}
    }
}

fn plain(s: &str) -> String {
    let mut out = String::new();
    let mut rest = s;
    while let Some(c) = rest.chars().next() {
        let head = |n: usize| rest.get(..n).unwrap_or("");
        let is_uid = head(36).len() == 36
            && head(36).bytes().enumerate().all(|(i, b)| if matches!(i, 8 | 13 | 18 | 23) { b == b'-' } else { b.is_ascii_hexdigit() });
        let is_time = head(20).ends_with('Z') && head(20).as_bytes().get(10) == Some(&b'T') && head(4).bytes().all(|b| b.is_ascii_digit());
        let (word, len) = if is_uid {
            ("UID", 36)
        } else if is_time {
            ("TIME", 20)
        } else if rest.starts_with("10.96.") {
            ("ADDRESS", rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len()))
        } else if let Some(number) = rest.strip_prefix("record (").filter(|r| r.starts_with(|c: char| c.is_ascii_digit())) {
            match number.find(')') {
                Some(end) if number[..end].bytes().all(|b| b.is_ascii_digit()) => ("record (N", 8 + end),
                _ => ("", 0),
            }
        } else {
            ("", 0)
        };
        if len > 0 {
            out.push_str(word);
            rest = &rest[len..];
        } else {
            out.push(c);
            rest = &rest[c.len_utf8()..];
        }
    }
    out
}

/// Answers of which only the first line or the code is the same: the rest prints Go's own types.
const ONLY_FIRST_LINE: &[&str] = &["pod update forbidden"];
const ONLY_CODE: &[&str] = &["smp type error", "dep scale patch"];

#[test]
fn the_recording_is_answered_as_it_was() {
    let mut server = Server::new();
    let mut versions: BTreeMap<String, (Value, Value)> = BTreeMap::new();
    let mut seen = 0;
    for case in lines(include_str!("../golden/recording.jsonl")) {
        let name = case["name"].as_str().unwrap();
        let (code, got) = server.handle(&case);
        assert_eq!(json!(code), case["code"], "{name}: {got}");
        let want = &case["resp"];
        let first_line = |v: &Value| v["message"].as_str().unwrap_or("").lines().next().unwrap_or("").to_string();
        if ONLY_FIRST_LINE.contains(&name) {
            assert_eq!(first_line(&got), first_line(want), "{name}");
        } else if !ONLY_CODE.contains(&name) {
            let (mut is, mut want) = (settle(&got), settle(want));
            if is["kind"] == "CustomResourceDefinition" {
                // Its conditions are its controller's; upstream sets them in the same write.
                is["status"] = Value::Null;
                want["status"] = Value::Null;
            }
            assert!(alike(&is, &want), "{name}\n is  {is}\n not {want}");
        }
        // An object that upstream left at its version must be at its version here.
        let path = case["path"].as_str().unwrap().trim_end_matches("/status").to_string();
        if code == 200 && got["kind"] != "Status" && case["method"] != "DELETE" {
            let now = (got["metadata"]["resourceVersion"].clone(), want["metadata"]["resourceVersion"].clone());
            if let Some((ours, theirs)) = versions.insert(path, now.clone()) {
                assert_eq!(ours == now.0, theirs == now.1, "{name}: {ours} {} but {theirs} {}", now.0, now.1);
            }
        }
        seen += 1;
    }
    assert!(seen > 90, "{seen}");
}
