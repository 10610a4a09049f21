//! Rules of CustomResourceDefinitions: what one may say, and what of it may change.

mod versions;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{Rules, WITH_SPEC, admission};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::val::{at, list_at, str_at, vec_mut};
use crate::validate::names;
use crate::validate::part::Part;

/// CustomResourceDefinitions.
pub const RULES: Rules = Rules {
    defaults: defaults::cluster::custom_resource_definition,
    unconditional_update: false,
    prepare_create: note_storage,
    prepare_update: |new, _| note_storage(new),
    validate_create: |new, e| {
        check(new, e);
        if e.is_empty() {
            versions::check_rules(new, &Value::Null, e);
        }
    },
    validate_update: |new, old, e| {
        let mut found = Errors::default();
        check(new, &mut found);
        // A full list may hide a new error behind the old ones.
        let is_conclusive = !found.is_full() || new["spec"] == old["spec"];
        if !found.is_empty() && is_conclusive {
            // What was accepted once stays: a definition of an older release must be open to changes.
            let mut before = Errors::default();
            check(old, &mut before);
            let known: BTreeSet<String> = before.0.iter().map(ToString::to_string).collect();
            found.0.retain(|error| !known.contains(&error.to_string()));
        }
        if found.is_empty() {
            versions::check_rules(new, old, &mut found);
        }
        e.0.append(&mut found.0);
        let fixed: &[&[&str]] = &[&["spec", "scope"], &["spec", "names", "kind"], &["spec", "group"], &["spec", "names", "plural"]];
        // Kind and scope are fixed from the moment on when there can be objects.
        for path in &fixed[if is_established(old) { 0 } else { 2 }..] {
            e.immutable(&Path::new(&path.join(".")), at(new, path), at(old, path));
        }
    },
    ..WITH_SPEC
};

/// Whether the kinds of a definition are, or were, served.
pub fn is_established(definition: &Value) -> bool {
    list_at(definition, &["status", "conditions"]).iter().any(|c| c["type"] == "Established" && c["status"] == "True")
}

/// The version that objects are stored in.
pub fn storage_version(definition: &Value) -> Option<&Value> {
    list_at(definition, &["spec", "versions"]).iter().find(|v| v["storage"] == true)
}

/// Notes the storage version among those in which there may be objects.
fn note_storage(definition: &mut Value) {
    let Some(name) = storage_version(definition).map(|v| v["name"].clone()) else { return };
    let stored = vec_mut(definition, &["status", "storedVersions"]);
    if !stored.contains(&name) {
        stored.push(name);
    }
}

fn check(d: &Value, e: &mut Errors) {
    let (group, plural) = (str_at(d, &["spec", "group"]), str_at(d, &["spec", "names", "plural"]));
    let name = str_at(d, &["metadata", "name"]);
    if name != format!("{plural}.{group}") {
        e.invalid(&Path::new("metadata.name"), name, "must be spec.names.plural+\".\"+spec.group");
    }
    let at = Path::new("spec");
    let wrong = names::dns1123_subdomain(group);
    if group.is_empty() {
        e.required(&at.child("group"), "");
    } else if !wrong.is_empty() {
        e.invalid(&at.child("group"), group, wrong.join(","));
    } else if !group.contains('.') {
        e.invalid(&at.child("group"), group, "should be a domain with at least one dot");
    }
    match str_at(d, &["spec", "scope"]) {
        "" => e.required(&at.child("scope"), ""),
        "Cluster" | "Namespaced" => {}
        other => e.unsupported(&at.child("scope"), other, &["Cluster", "Namespaced"]),
    }
    versions::check(d, &at, e);
    let spec_names = &d["spec"]["names"];
    for field in ["plural", "singular", "kind", "listKind"] {
        if str_at(spec_names, &[field]).is_empty() {
            e.required(&at.child("names").child(field), "");
        }
    }
    check_names(spec_names, &at.child("names"), e);
    conversion(&d["spec"]["conversion"], &at.child("conversion"), e);
    stored(d, e);
    approval(d, e);
    if d["spec"]["preserveUnknownFields"] == true {
        let why = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        e.invalid(&at.child("preserveUnknownFields"), true, why);
    }
}

fn check_names(spec: &Value, at: &Path, e: &mut Errors) {
    let mut label = |place: Path, name: &str, lead: &str| {
        let wrong = if lead.is_empty() { names::dns1035_label(name) } else { names::dns1035_label(&name.to_lowercase()) };
        if !wrong.is_empty() {
            e.invalid(&place, name, format!("{lead}{}", wrong.join(",")));
        }
    };
    const MIXED: &str = "may have mixed case, but should otherwise match: ";
    for (field, lead) in [("plural", ""), ("singular", ""), ("kind", MIXED), ("listKind", MIXED)] {
        let name = str_at(spec, &[field]);
        if !name.is_empty() {
            label(at.child(field), name, lead);
        }
    }
    for field in ["shortNames", "categories"] {
        for (i, name) in list_at(spec, &[field]).iter().enumerate() {
            label(at.child(field).index(i), name.as_str().unwrap_or_default(), "");
        }
    }
    let kind = str_at(spec, &["kind"]);
    if !kind.is_empty() && kind == str_at(spec, &["listKind"]) {
        e.invalid(&at.child("listKind"), kind, "kind and listKind may not be the same");
    }
}

fn conversion(conversion: &Value, at: &Path, e: &mut Errors) {
    let strategy = str_at(conversion, &["strategy"]);
    match strategy {
        "None" if !conversion["webhook"].is_null() => {
            e.forbidden(&at.child("webhook"), "should not be set when strategy is not set to Webhook");
        }
        "None" => {}
        "Webhook" => {
            let client = &conversion["webhook"]["clientConfig"];
            let place = at.child("webhookClientConfig");
            if client.is_null() {
                e.required(&place, "required when strategy is set to Webhook");
            } else {
                admission::client(&Part::new(client, place), e);
            }
            let versions = list_at(conversion, &["webhook", "conversionReviewVersions"]);
            let place = at.child("conversionReviewVersions");
            if versions.is_empty() {
                e.required(&place, "");
            } else if !versions.iter().any(|v| v == "v1" || v == "v1beta1") {
                e.invalid(&place, json!(versions), "must include at least one of v1, v1beta1");
            }
        }
        "" if conversion.is_null() => {}
        "" => e.required(&at.child("strategy"), ""),
        other => e.unsupported(&at.child("strategy"), other, &["None", "Webhook"]),
    }
}

/// Versions in which objects may be stored must stay: they could not be read any more.
fn stored(d: &Value, e: &mut Errors) {
    let at = Path::new("status.storedVersions");
    let stored = list_at(d, &["status", "storedVersions"]);
    if stored.is_empty() {
        return e.invalid(&at, json!([]), "must have at least one stored version");
    }
    let defined: BTreeSet<&str> = list_at(d, &["spec", "versions"]).iter().filter_map(|version| version["name"].as_str()).collect();
    for (i, version) in stored.iter().enumerate() {
        let name = version.as_str().unwrap_or_default();
        if !defined.contains(name) {
            let why = format!(
                "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage \
                 migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
            );
            e.invalid(&at.index(i), name, why);
        }
    }
}

const APPROVED: &str = "api-approved.kubernetes.io";

/// Groups of the Kubernetes project are its own: who uses one says who has agreed.
fn approval(d: &Value, e: &mut Errors) {
    let group = str_at(d, &["spec", "group"]);
    if !["k8s.io", "kubernetes.io"].iter().any(|own| group.strip_suffix(own).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))) {
        return;
    }
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    let place = Path::new("metadata.annotations").key(APPROVED);
    let given = str_at(d, &["metadata", "annotations", APPROVED]);
    let url = given.split_once("://").is_some_and(|(scheme, rest)| !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/'));
    if given.is_empty() {
        e.required(&place, &format!("protected groups must have approval annotation {APPROVED:?}, {see}"));
    } else if !url && !given.starts_with("unapproved") {
        let why = format!(
            "protected groups must have approval annotation {APPROVED:?} with either a URL or a reason starting with \"unapproved\", {see}"
        );
        e.invalid(&place, given, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn definition() -> Value {
        let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let names = json!({"plural": "foos", "singular": "foo", "kind": "Foo", "listKind": "FooList"});
        json!({
            "metadata": {"name": "foos.ex.com"},
            "spec": {"group": "ex.com", "scope": "Namespaced", "names": names, "versions": [version], "conversion": {"strategy": "None"}},
            "status": {"storedVersions": ["v1"]},
        })
    }

    fn texts(d: &Value) -> Vec<String> {
        let mut errors = Errors::default();
        check(d, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn every_mistake_is_named() {
        assert_eq!(texts(&definition()), Vec::<String>::new());
        let second =
            |storage: bool| json!({"name": "v2", "served": true, "storage": storage, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let table: &[(&str, Value, &str)] = &[
            ("/spec/group", json!("com"), "spec.group: Invalid value: \"com\": should be a domain with at least one dot"),
            ("/spec/scope", json!("Node"), "spec.scope: Unsupported value: \"Node\": supported values: \"Cluster\", \"Namespaced\""),
            (
                "/spec/names/kind",
                json!("Foo_"),
                "spec.names.kind: Invalid value: \"Foo_\": may have mixed case, but should otherwise match: ",
            ),
            ("/spec/names/listKind", json!("Foo"), "spec.names.listKind: Invalid value: \"Foo\": kind and listKind may not be the same"),
            ("/spec/versions/0/schema", json!(null), "spec.versions[0].schema.openAPIV3Schema: Required value: schemas are required"),
            ("/spec/versions/0/storage", json!(false), "must have exactly one version marked as storage version"),
            ("/spec/versions/0/name", json!("v2"), "status.storedVersions[0]: Invalid value: \"v1\": missing from spec.versions; v1 was "),
            ("/spec/versions/0/name", json!("V1"), "spec.versions[0].name: Invalid value: \"V1\": a DNS-1035 label must consist of"),
            (
                "/spec/versions",
                json!([definition()["spec"]["versions"][0], second(true)]),
                "must have exactly one version marked as storage version",
            ),
            (
                "/spec/versions",
                json!([definition()["spec"]["versions"][0], definition()["spec"]["versions"][0]]),
                "must contain unique version names",
            ),
            ("/spec/conversion/strategy", json!("Magic"), "spec.conversion.strategy: Unsupported value: \"Magic\""),
            ("/spec/conversion/strategy", json!("Webhook"), "spec.conversion.webhookClientConfig: Required value: required when"),
        ];
        for (path, value, expected) in table {
            let mut d = definition();
            *d.pointer_mut(path).unwrap() = value.clone();
            let found = texts(&d);
            assert!(found.iter().any(|text| text.contains(expected)), "{path}: {expected}\n{found:?}");
        }
        let mut d = definition();
        d["spec"]["preserveUnknownFields"] = json!(true);
        assert!(texts(&d)[0].starts_with("spec.preserveUnknownFields: Invalid value: true: cannot set to true"));
    }

    #[test]
    fn a_webhook_that_converts_is_called_as_any_other() {
        let at = "spec.conversion.webhookClientConfig";
        let found = |client: Value| {
            let mut d = definition();
            let webhook = json!({"clientConfig": client, "conversionReviewVersions": ["v1"]});
            d["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
            (RULES.defaults)(&mut d);
            texts(&d)
        };
        assert_eq!(found(json!({"url": "https://a.b:8443/convert"})), Vec::<String>::new());
        assert_eq!(found(json!({})), [format!("{at}: Required value: exactly one of url or service is required")]);
        for (url, why) in [
            ("http://a.b/", "'https' is the only allowed URL scheme; desired format: https://host[/path]"),
            ("https:///c", "host must be specified; desired format: https://host[/path]"),
            ("https://me:x@a.b/", "user information is not permitted in the URL"),
            ("https://a.b/?c=d", "query parameters are not permitted in the URL"),
            ("https://a.b/#c", "fragments are not permitted in the URL"),
        ] {
            let texts = found(json!({ "url": url }));
            assert!(
                texts.len() == 1 && texts[0].starts_with(&format!("{at}.url: Invalid value: ")) && texts[0].ends_with(why),
                "{texts:?}"
            );
        }
        assert_eq!(found(json!({"service": {"name": "s"}})), [format!("{at}.service.namespace: Required value")]);
    }

    #[test]
    fn groups_of_kubernetes_need_its_approval() {
        let mut d = definition();
        d["spec"]["group"] = json!("x.k8s.io");
        d["metadata"]["name"] = json!("foos.x.k8s.io");
        assert!(texts(&d)[0].starts_with("metadata.annotations[api-approved.kubernetes.io]: Required value: protected groups"));
        for (value, fine) in [("unapproved, a test", true), ("https://github.com/x", true), ("yes", false)] {
            d["metadata"]["annotations"] = json!({APPROVED: value});
            assert_eq!(texts(&d).is_empty(), fine, "{value}");
        }
    }

    #[test]
    fn what_was_accepted_once_can_be_changed() {
        let update = |new: &Value, old: &Value| {
            let mut errors = Errors::default();
            (RULES.validate_update)(new, old, &mut errors);
            errors.0.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let mut old = definition();
        old["spec"]["versions"][0]["schema"] = Value::Null;
        let mut new = old.clone();
        new["spec"]["names"]["shortNames"] = json!(["fo"]);
        assert_eq!(update(&new, &old), Vec::<String>::new());
        new["spec"]["versions"][0]["storage"] = json!(false);
        assert!(update(&new, &old)[0].contains("exactly one version"));
        let mut other = definition();
        other["spec"]["scope"] = json!("Cluster");
        assert_eq!(update(&other, &definition()), Vec::<String>::new(), "there can be no objects yet");
        let mut established = definition();
        established["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
        assert_eq!(update(&other, &established), ["spec.scope: Invalid value: \"Cluster\": field is immutable"]);
    }

    #[test]
    fn crd_update_cannot_hide_a_new_error_behind_a_full_list_of_old_ones() {
        let mut old = definition();
        old["spec"]["names"]["shortNames"] = (0..200).map(|index| format!("Invalid{index}")).collect();
        let mut new = old.clone();
        let is_accepted = |new: &Value| {
            let mut errors = Errors::default();
            (RULES.validate_update)(new, &old, &mut errors);
            errors.is_empty()
        };
        new["metadata"]["labels"] = json!({"a": "b"});
        assert!(is_accepted(&new));
        vec_mut(&mut new, &["spec", "names", "shortNames"]).push(json!("New"));
        assert!(!is_accepted(&new));
    }

    #[test]
    fn crd_with_an_ill_typed_rule_cannot_be_created_but_a_stored_one_can_gain_a_version() {
        let mut stored = definition();
        stored["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["x-kubernetes-validations"] = json!([{"rule": "self.kind == 1"}]);
        let mut errors = Errors::default();
        (RULES.validate_create)(&stored, &mut errors);
        assert_eq!(errors.0[0].path.to_string(), "spec.validation.openAPIV3Schema.x-kubernetes-validations[0].rule");

        let mut second = stored["spec"]["versions"][0].clone();
        second["name"] = json!("v2");
        second["storage"] = json!(false);
        second["schema"]["openAPIV3Schema"]["properties"] = json!({"spec": {"type": "object"}});
        let mut updated = stored.clone();
        vec_mut(&mut updated, &["spec", "versions"]).push(second);
        for (old, expected_errors) in [(&stored, 0), (&definition(), 2)] {
            let mut errors = Errors::default();
            (RULES.validate_update)(&updated, old, &mut errors);
            assert_eq!(errors.0.len(), expected_errors, "{errors:?}");
        }
    }
}
