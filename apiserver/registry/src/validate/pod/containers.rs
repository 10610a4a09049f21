//! Containers: ordinary, init and ephemeral ones.

use std::collections::BTreeSet;

use super::{Names, Place, env, handlers, mounts, resources, security};
use crate::field::Errors;
use crate::val::is_empty;
use crate::validate::names;
use crate::validate::part::Part;

/// All containers of a spec.
pub fn all(spec: &Part<'_>, known: &Names<'_>, place: Place<'_>, e: &mut Errors) {
    let (ordinary, init) = (spec.get("containers"), spec.get("initContainers"));
    if ordinary.list().is_empty() {
        ordinary.required(e, "");
    }
    let grace = spec.get("terminationGracePeriodSeconds").int();
    let mut all = BTreeSet::new();
    for c in ordinary.items() {
        common(&c, spec, known, e);
        unique(&c, &mut all, e);
        handlers::all(&c, grace, e);
        restarts(&c, e);
    }
    host_ports(ordinary.items(), e);
    for c in init.items() {
        common(&c, spec, known, e);
        restarts(&c, e);
        unique(&c, &mut all, e);
        host_ports(std::iter::once(c.clone()), e);
        if c.get("restartPolicy").text() == "Always" {
            handlers::all(&c, grace, e);
        } else {
            init_resize_policy(&c, e);
            for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"].map(|f| c.get(f)).iter().filter(|f| f.is_set()) {
                field.forbidden(e, "may not be set for init containers without restartPolicy=Always");
            }
        }
    }
    ephemeral(spec, known, &mut all, e);
    if spec.get("hostNetwork").is_true() {
        host_network_ports(&ordinary, place.pod, e);
    }
}

/// An init container that runs to completion cannot be restarted for a resize.
fn init_resize_policy(c: &Part<'_>, e: &mut Errors) {
    for policy in c.get("resizePolicy").items().map(|p| p.get("restartPolicy")).filter(|p| p.text() == "RestartContainer") {
        policy.invalid(e, "must not be set to 'RestartContainer' for non-sidecar initContainers");
    }
}

/// A container's own restart policy, and the rules that speak before it.
fn restarts(c: &Part<'_>, e: &mut Errors) {
    let (policy, rules) = (c.get("restartPolicy"), c.get("restartPolicyRules"));
    policy.one_of_if_set(e, &["Always", "Never", "OnFailure"]);
    if !policy.is_set() && !rules.list().is_empty() {
        policy.required(e, "must specify restartPolicy when restart rules are used");
    }
    rules.at_most(e, 20);
    for rule in rules.items() {
        rule.get("action").one_of(e, &["Restart", "RestartAllContainers"]);
        let codes = rule.get("exitCodes");
        if codes.is_set() {
            codes.get("operator").one_of(e, &["In", "NotIn"]);
            codes.get("values").at_most(e, 255);
        } else {
            codes.required(e, "must be specified");
        }
    }
}

fn unique<'a>(c: &Part<'a>, all: &mut BTreeSet<&'a str>, e: &mut Errors) {
    let name = c.get("name");
    if !name.text().is_empty() && !all.insert(name.text()) {
        name.duplicate(e);
    }
}

/// Fields that an ephemeral container may have.
const EPHEMERAL: &[&str] = &[
    "name",
    "image",
    "command",
    "args",
    "workingDir",
    "envFrom",
    "env",
    "volumeMounts",
    "volumeDevices",
    "terminationMessagePath",
    "terminationMessagePolicy",
    "imagePullPolicy",
    "securityContext",
    "stdin",
    "stdinOnce",
    "tty",
    "targetContainerName",
];

fn ephemeral<'a>(spec: &Part<'a>, known: &Names<'_>, all: &mut BTreeSet<&'a str>, e: &mut Errors) {
    let others = all.clone();
    for c in spec.get("ephemeralContainers").items() {
        common(&c, spec, known, e);
        trimmed_image(&c, e);
        unique(&c, all, e);
        let target = c.get("targetContainerName");
        if !target.text().is_empty() && !others.contains(target.text()) {
            e.not_found(&target.path, target.text());
        }
        for (field, _) in c.map().into_iter().flatten().filter(|(k, v)| !EPHEMERAL.contains(&k.as_str()) && !is_empty(v)) {
            c.get(field).forbidden(e, "cannot be set for an Ephemeral Container");
        }
        for mount in c.get("volumeMounts").items() {
            for path in ["subPath", "subPathExpr"].map(|f| mount.get(f)).iter().filter(|p| !p.text().is_empty()) {
                path.forbidden(e, "cannot be set for an Ephemeral Container");
            }
        }
    }
}

/// A pod's image is what it says; a template's may be a placeholder.
pub fn trimmed_image(c: &Part<'_>, e: &mut Errors) {
    let image = c.get("image");
    if image.text().trim() != image.text() {
        image.invalid(e, "must not have leading or trailing whitespace");
    }
}

fn common(c: &Part<'_>, spec: &Part<'_>, known: &Names<'_>, e: &mut Errors) {
    c.get("name").need_form(e, names::dns1123_label);
    c.get("image").need(e);
    c.get("terminationMessagePolicy").one_of(e, &["File", "FallbackToLogsOnError"]);
    ports(&c.get("ports"), e);
    env::all(c, &known.volumes, e);
    mounts::all(c, &known.volumes, e);
    c.get("imagePullPolicy").one_of(e, &["Always", "IfNotPresent", "Never"]);
    resources::of_container(&c.get("resources"), &known.claims, e);
    resize_policy(&c.get("resizePolicy"), spec.get("restartPolicy").text(), e);
    security::of_container(&c.get("securityContext"), spec.get("hostUsers").v != &serde_json::Value::Bool(false), e);
}

/// Protocols of ports.
pub const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

fn ports(ports: &Part<'_>, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for p in ports.items() {
        let name = p.get("name");
        if !name.text().is_empty() {
            let wrong = names::port_name(name.text());
            if wrong.is_empty() && !seen.insert(name.text()) {
                name.duplicate(e);
            }
            wrong.into_iter().for_each(|why| name.invalid(e, why));
        }
        let (inside, outside) = (p.get("containerPort"), p.get("hostPort"));
        if inside.int().unwrap_or(0) == 0 {
            inside.required(e, "")
        } else {
            inside.port(e)
        }
        if outside.int().unwrap_or(0) != 0 {
            outside.port(e);
        }
        p.get("protocol").one_of(e, PROTOCOLS);
    }
}

/// Containers that run together cannot share a port of the host.
fn host_ports<'a>(containers: impl Iterator<Item = Part<'a>>, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for p in containers.flat_map(|c| c.get("ports").items()) {
        let port = p.get("hostPort");
        let Some(n) = port.int().filter(|n| *n != 0) else { continue };
        let key = format!("{}/{}/{n}", p.get("protocol").text(), p.get("hostIP").text());
        if !seen.insert(key.clone()) {
            e.duplicate(&port.path, key);
        }
    }
}

/// On the host's network a port of the container is one of the host. In a template it may still be open.
fn host_network_ports(containers: &Part<'_>, pod: bool, e: &mut Errors) {
    for p in containers.items().flat_map(|c| c.get("ports").items()) {
        let (inside, outside) = (p.get("containerPort").int().unwrap_or(0), p.get("hostPort").int().unwrap_or(0));
        if (pod || outside != 0) && outside != inside {
            e.invalid(&p.path.child("hostPort"), outside, "must match `containerPort` when `hostNetwork` is true");
        }
    }
}

fn resize_policy(list: &Part<'_>, restart: &str, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for p in list.items() {
        let (name, policy) = (p.get("resourceName"), p.get("restartPolicy"));
        if !seen.insert(name.text()) {
            e.duplicate(&p.path, name.text());
        }
        // Upstream names the list.
        Part::new(name.v, list.path.clone()).one_of(e, &["cpu", "memory"]);
        Part::new(policy.v, list.path.clone()).one_of(e, &["NotRequired", "RestartContainer"]);
        if restart == "Never" && policy.text() != "NotRequired" {
            e.invalid(&list.path, policy.text(), "must be 'NotRequired' when pod `restartPolicy` is 'Never'");
        }
    }
}
