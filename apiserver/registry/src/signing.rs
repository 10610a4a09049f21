//! Certificate signing requests: what the cluster's own signers sign, who may change what of a request, and when it goes.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::field::{Errors, Path};
use crate::time;
use crate::val::{list_at, list_mut, same, str_at};

/// Their API group.
pub const GROUP: &str = "certificates.k8s.io";
/// Their plural name.
pub const REQUESTS: &str = "certificatesigningrequests";

/// The signer for clients of the API.
pub const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
/// The signer for nodes as clients.
pub const NODE_CLIENT: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// The signer for nodes as servers.
pub const NODE_SERVING: &str = "kubernetes.io/kubelet-serving";

/// Conditions that are said once and for all.
const FINAL: [&str; 3] = ["Approved", "Denied", "Failed"];
/// Seconds that a request stays when it has been answered, and when it has not.
const KEPT_ANSWERED: i64 = 3_600;
const KEPT_OPEN: i64 = 24 * 3_600;

/// Whom a certificate is asked for.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// The common name.
    pub user: String,
    /// The organizations.
    pub groups: Vec<String>,
    /// Whether there are DNS names or IP addresses.
    pub hosts: bool,
    /// Whether there are mail addresses or URIs.
    pub other_names: bool,
}

impl Subject {
    /// Whether no role could bound, and nobody take back, what such a certificate may do.
    pub fn is_master(&self) -> bool {
        self.groups.iter().any(|group| group == "system:masters")
    }
}

/// Why nobody gets a certificate of an administrator.
pub const NO_MASTERS: &str = "use of kubernetes.io/kube-apiserver-client signer with system:masters group is not allowed";

/// The signer that a request is for.
pub fn signer(request: &Value) -> &str {
    str_at(request, &["spec", "signerName"])
}

/// Whether that is one of the cluster's own.
pub fn is_ours(request: &Value) -> bool {
    [CLIENT, NODE_CLIENT, NODE_SERVING].contains(&signer(request))
}

/// What the key is to be used for.
pub fn usages(request: &Value) -> Vec<&str> {
    list_at(request, &["spec", "usages"]).iter().filter_map(Value::as_str).collect()
}

/// A condition by its type.
pub fn condition<'a>(request: &'a Value, kind: &str) -> Option<&'a Value> {
    list_at(request, &["status", "conditions"]).iter().find(|condition| condition["type"] == kind)
}

/// Whether it has a certificate, or will never get one.
pub fn is_answered(request: &Value) -> bool {
    !str_at(request, &["status", "certificate"]).is_empty() || ["Denied", "Failed"].iter().any(|kind| condition(request, kind).is_some())
}

/// Holds a request against the rules of the signer that it names. An error says which one it breaks.
pub fn judge(request: &Value, subject: &Subject) -> Result<(), String> {
    let (signer, usages) = (signer(request), usages(request));
    let purpose = if signer == NODE_SERVING { "server auth" } else { "client auth" };
    if !usages.contains(&purpose) || usages.iter().any(|usage| ![purpose, "digital signature", "key encipherment"].contains(usage)) {
        return Err(format!("usages must be {purpose:?}, with no others than \"digital signature\" and \"key encipherment\""));
    }
    let of_node = signer != CLIENT;
    let rules = [
        (of_node && subject.groups != ["system:nodes"], "subject organization is not system:nodes"),
        (of_node && !subject.user.starts_with("system:node:"), "subject common name does not begin with system:node:"),
        (of_node && subject.other_names, "email and URI subjectAltNames are not allowed"),
        (signer == NODE_CLIENT && subject.hosts, "DNS and IP subjectAltNames are not allowed"),
        (signer == NODE_SERVING && !subject.hosts, "DNS or IP subjectAltName is required"),
        (subject.is_master(), NO_MASTERS),
    ];
    rules.into_iter().find(|(broken, _)| *broken).map_or(Ok(()), |(_, why)| Err(why.into()))
}

/// The subresources of which the requester must be allowed to create one, for a request to be approved without a person.
pub fn approved_by(request: &Value, subject: &Subject) -> &'static [&'static str] {
    if signer(request) != NODE_CLIENT || judge(request, subject).is_err() {
        return &[];
    }
    if request["spec"]["username"] == subject.user { &["selfnodeclient", "nodeclient"] } else { &["nodeclient"] }
}

/// Whether it is time to delete a request. `now`: in seconds.
pub fn is_over(request: &Value, now: i64) -> bool {
    let made = time::parse(str_at(request, &["metadata", "creationTimestamp"])).unwrap_or(now);
    let said = FINAL.iter().filter_map(|kind| time::parse(condition(request, kind)?["lastUpdateTime"].as_str()?));
    now - said.fold(made, i64::max) >= if is_answered(request) { KEPT_ANSWERED } else { KEPT_OPEN }
}

/// Gives conditions the times that their author has left out.
pub fn stamp(new: &mut Value, old: &Value, now: &str) {
    for one in list_mut(new, &["status", "conditions"]).iter_mut().filter(|one| one.is_object()) {
        let before = condition(old, str_at(one, &["type"])).filter(|before| before["status"] == one["status"]);
        for field in ["lastUpdateTime", "lastTransitionTime"] {
            if one[field].is_null() {
                one[field] = json!(before.and_then(|before| before[field].as_str()).unwrap_or(now));
            }
        }
    }
}

/// What must hold of a write through `status` or `approval`: only the second one decides, and nothing is taken back.
pub fn check_status(sub: &str, new: &Value, old: &Value, e: &mut Errors) {
    let (place, all) = (Path::new("status.conditions"), list_at(new, &["status", "conditions"]));
    for kind in FINAL {
        match (condition(old, kind), condition(new, kind)) {
            (Some(_), None) => e.forbidden(&place, format!("updates may not remove a condition of type {kind:?}")),
            (None, Some(_)) if sub != "approval" && kind != "Failed" => {
                e.forbidden(&place, format!("updates may not add a condition of type {kind:?}"));
            }
            (Some(before), Some(after)) if sub != "approval" && kind != "Failed" && !same(before, after) => {
                e.forbidden(&place, format!("updates may not modify a condition of type {kind:?}"));
            }
            _ => {}
        }
    }
    check_conditions(all, &place, e);
    if condition(new, "Approved").is_some() && condition(new, "Denied").is_some() {
        e.invalid(&place, "Denied", "Approved and Denied conditions are mutually exclusive");
    }
    let issued = str_at(old, &["status", "certificate"]);
    if !issued.is_empty() && issued != str_at(new, &["status", "certificate"]) {
        e.forbidden(&Path::new("status.certificate"), "updates may not modify existing certificate content");
    }
}

fn check_conditions(conditions: &[Value], path: &Path, e: &mut Errors) {
    let mut seen = BTreeSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        let kind = str_at(condition, &["type"]);
        if kind.is_empty() {
            e.required(&path.child("type"), "");
        } else if !seen.insert(kind) {
            e.duplicate(&path.child("type"), kind);
        }
        let allowed: &[&str] = if FINAL.contains(&kind) { &["True"] } else { &["False", "True", "Unknown"] };
        match str_at(condition, &["status"]) {
            "" => e.required(&path.child("status"), ""),
            status if !allowed.contains(&status) => e.unsupported(&path.child("status"), status, allowed),
            _ => {}
        }
    }
}

/// The verb that the author of a write needs on the request's signer.
pub fn right_needed(sub: &str, new: &Value, old: &Value) -> Option<&'static str> {
    match sub {
        "approval" => Some("approve"),
        "status" if !same(&new["status"], &old["status"]) => Some("sign"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_signer_signs_its_own_kind_of_certificate() {
        let of = |user: &str, group: &str, hosts| Subject { user: user.into(), groups: vec![group.into()], hosts, other_names: false };
        for (signer, usages, subject, refusal) in [
            (CLIENT, &["client auth"][..], of("jane", "devs", false), ""),
            (CLIENT, &["client auth", "server auth"], of("jane", "devs", true), "usages must"),
            (CLIENT, &["client auth", "cert sign"], of("jane", "devs", false), "usages must"),
            (CLIENT, &["digital signature"], of("jane", "devs", false), "usages must"),
            (CLIENT, &["client auth"], of("jane", "system:masters", false), "use of"),
            (NODE_CLIENT, &["client auth"], of("system:node:a", "system:nodes", false), ""),
            (NODE_CLIENT, &["client auth"], of("system:node:a", "system:nodes", true), "DNS and IP"),
            (NODE_CLIENT, &["client auth"], of("system:node:a", "devs", false), "subject organization"),
            (NODE_CLIENT, &["client auth"], of("jane", "system:nodes", false), "subject common name"),
            (NODE_SERVING, &["server auth"], of("system:node:a", "system:nodes", true), ""),
            (NODE_SERVING, &["server auth"], of("system:node:a", "system:nodes", false), "DNS or IP"),
        ] {
            let why = judge(&json!({"spec": {"signerName": signer, "usages": usages}}), &subject).err().unwrap_or_default();
            assert!(why.starts_with(refusal) && why.is_empty() == refusal.is_empty(), "{signer} {usages:?} {subject:?}: {why}");
        }
    }

    #[test]
    fn an_answer_is_kept_for_an_hour_and_a_question_for_a_day() {
        let said = |kind: &str| json!([{"type": kind, "lastUpdateTime": time::format(100)}]);
        for (status, end) in [
            (json!({}), KEPT_OPEN),
            (json!({"conditions": said("Approved")}), 100 + KEPT_OPEN),
            (json!({"conditions": said("Approved"), "certificate": "eA=="}), 100 + KEPT_ANSWERED),
            (json!({"conditions": said("Denied")}), 100 + KEPT_ANSWERED),
        ] {
            let request = json!({"metadata": {"creationTimestamp": time::format(0)}, "status": status});
            assert_eq!([end - 1, end].map(|now| is_over(&request, now)), [false, true], "{request}");
        }
    }

    #[test]
    fn status_update_cannot_rewrite_the_approval_or_add_malformed_conditions() {
        let approved = json!({"type": "Approved", "status": "True", "reason": "Checked"});
        let reworded = json!({"type": "Approved", "status": "True", "reason": "Other"});
        let custom = |kind: &str, status: &str| json!({"type": kind, "status": status});
        let old = json!({"status": {"conditions": [approved]}});
        for (sub, conditions, valid) in [
            ("status", json!([approved, custom("Queued", "False")]), true),
            ("approval", json!([reworded]), true),
            ("status", json!([reworded]), false),
            ("status", json!([approved, custom("", "True")]), false),
            ("status", json!([approved, custom("Queued", "")]), false),
            ("status", json!([approved, custom("Queued", "Maybe")]), false),
            ("status", json!([approved, custom("Failed", "False")]), false),
            ("status", json!([approved, custom("Queued", "True"), custom("Queued", "True")]), false),
        ] {
            let mut errors = Errors::default();
            check_status(sub, &json!({"status": {"conditions": conditions}}), &old, &mut errors);
            assert_eq!(errors.is_empty(), valid, "{sub} {conditions}");
        }
    }
}
