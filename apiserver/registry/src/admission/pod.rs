//! Admission for new pods: the `ServiceAccount`, `Priority`, `RuntimeClass` and
//! `DefaultTolerationSeconds` plugins.

use kontiki_tree::{Value, json};

use super::denial::Denial;
use super::{DefaultPlugin, RelatedObjects, Request, mountable_secrets, priority, topology};
use crate::defaults::pod::add_default_tolerations;
use crate::json::{
    ensure_list, ensure_map, go_quote, is_semantically_empty, list_at, list_mut, map_at, set_at,
    str_at,
};
use crate::status::Status;
use crate::stored_form::is_same_resource_list;

/// The mount path of the ServiceAccount token in containers.
const TOKEN_MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// The name prefix of the projected volume that holds the token.
const TOKEN_VOLUME_PREFIX: &str = "kube-api-access-";
/// Marks a mirror pod: the API object that represents a node's static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Returns the name of a pod's ServiceAccount, or `default` if it specifies none.
pub fn service_account_name(pod: &Value) -> &str {
    let spec = &pod["spec"];
    [
        str_at(spec, &["serviceAccountName"]),
        str_at(spec, &["serviceAccount"]),
    ]
    .into_iter()
    .find(|n| !n.is_empty())
    .unwrap_or("default")
}

/// Runs the mutating plugins on a new pod.
pub fn admit_create(
    req: &Request<'_>,
    pod: &mut Value,
    related: &RelatedObjects<'_>,
) -> Result<(), Status> {
    let runs = |plugin| related.config.runs(plugin);
    if runs(DefaultPlugin::ServiceAccount) {
        if is_mirror(pod) {
            check_mirror(req, pod)?;
        } else {
            admit_service_account(req, pod, related.service_account)?;
        }
    }
    if runs(DefaultPlugin::Priority) {
        priority::resolve_priority(req, pod, related.priority_classes)?;
    }
    if runs(DefaultPlugin::RuntimeClass) {
        admit_runtime_class(req, pod, related.runtime_class)?;
    }
    if runs(DefaultPlugin::DefaultTolerationSeconds) {
        add_default_tolerations(pod, None);
    }
    if let Some(node) = related.node
        && runs(DefaultPlugin::PodTopologyLabels)
    {
        topology::copy_labels(pod, |key| node["metadata"]["labels"][key].as_str());
    }
    Ok(())
}

/// Validates a new pod after all mutations, because a reinvoked webhook can change it after
/// [`admit_create`] has run for the last time.
pub(super) fn validate_create(
    req: &Request<'_>,
    pod: &Value,
    related: &RelatedObjects<'_>,
) -> Result<(), Status> {
    if related.config.runs(DefaultPlugin::RuntimeClass) {
        check_overhead(req, pod, related.runtime_class)?;
    }
    if !related.config.runs(DefaultPlugin::ServiceAccount) {
        return Ok(());
    }
    if is_mirror(pod) {
        return check_mirror(req, pod);
    }
    let account = related
        .service_account
        .ok_or_else(|| account_not_found(req, pod))?;
    mountable_secrets::check_pod(pod, account)
        .map_err(|denial| forbidden(req, pod, &denial.to_string()))
}

fn forbidden(req: &Request<'_>, pod: &Value, reason: &str) -> Status {
    Status::forbidden(
        req.resource_type,
        str_at(pod, &["metadata", "name"]),
        reason,
    )
}

fn account_not_found(req: &Request<'_>, pod: &Value) -> Status {
    let name = service_account_name(pod);
    forbidden(
        req,
        pod,
        &format!(
            "error looking up service account {}/{name}: serviceaccount \"{name}\" not found",
            req.namespace
        ),
    )
}

fn is_mirror(pod: &Value) -> bool {
    map_at(pod, &["metadata", "annotations"])
        .is_some_and(|annotations| annotations.contains_key(MIRROR_ANNOTATION))
}

fn check_mirror(req: &Request<'_>, pod: &Value) -> Result<(), Status> {
    check_no_credentials(pod).map_err(|denial| forbidden(req, pod, &denial.to_string()))
}

/// Checks that a mirror pod references no ServiceAccount and no Secret. Nodes create mirror pods
/// themselves, so such a reference would let a node obtain any credential.
fn check_no_credentials(pod: &Value) -> Result<(), Denial> {
    let spec = &pod["spec"];
    if ["serviceAccountName", "serviceAccount"]
        .iter()
        .any(|field| !str_at(spec, &[field]).is_empty())
    {
        return Err(Denial::new(
            "a mirror pod may not reference service accounts",
        ));
    }
    let volumes = list_at(spec, &["volumes"]);
    let sources = || {
        volumes
            .iter()
            .flat_map(|volume| list_at(volume, &["projected", "sources"]))
    };
    let mut containers = ["initContainers", "containers"]
        .iter()
        .flat_map(|list| list_at(spec, &[list]));
    let uses_secret = |container: &Value| {
        let has_key_ref = list_at(container, &["env"])
            .iter()
            .any(|env| env["valueFrom"]["secretKeyRef"].is_object());
        has_key_ref
            || list_at(container, &["envFrom"])
                .iter()
                .any(|env| env["secretRef"].is_object())
    };
    let mounts_secret = volumes
        .iter()
        .chain(sources())
        .any(|volume| volume["secret"].is_object());
    if mounts_secret
        || containers.any(uses_secret)
        || !list_at(spec, &["imagePullSecrets"]).is_empty()
    {
        return Err(Denial::new("a mirror pod may not reference secrets"));
    }
    let projects_token = sources().any(|source| source["serviceAccountToken"].is_object());
    if projects_token {
        Err(Denial::new(
            "a mirror pod may not use ServiceAccountToken volume projections",
        ))
    } else {
        Ok(())
    }
}

/// The `ServiceAccount` plugin: sets the account name, defaults the image pull secrets from the
/// account, and mounts its token.
fn admit_service_account(
    req: &Request<'_>,
    pod: &mut Value,
    account: Option<&Value>,
) -> Result<(), Status> {
    let name = service_account_name(pod).to_string();
    let account = account.ok_or_else(|| account_not_found(req, pod))?;
    set_at(pod, &["spec", "serviceAccountName"], json!(name));
    set_at(pod, &["spec", "serviceAccount"], json!(name));
    let secrets = list_at(account, &["imagePullSecrets"]);
    if list_at(pod, &["spec", "imagePullSecrets"]).is_empty() && !secrets.is_empty() {
        set_at(pod, &["spec", "imagePullSecrets"], json!(secrets));
    }
    mount_token(pod, account, req.name_suffix);
    Ok(())
}

/// Adds the projected ServiceAccount token volume to a pod, and mounts it in each container that
/// has no mount at that path. Does nothing if the pod or the account disables automounting. A pod
/// that was copied from another pod already has the volume, which is then reused.
fn mount_token(pod: &mut Value, account: &Value, suffix: &str) {
    let automount = pod["spec"]["automountServiceAccountToken"]
        .as_bool()
        .or(account["automountServiceAccountToken"].as_bool());
    if automount == Some(false) {
        return;
    }
    let lacks_mount = |container: &Value| {
        !list_at(container, &["volumeMounts"])
            .iter()
            .any(|mount| mount["mountPath"] == TOKEN_MOUNT_PATH)
    };
    let token_volume_name = |volume: &Value| {
        volume["name"]
            .as_str()
            .filter(|name| name.starts_with(TOKEN_VOLUME_PREFIX))
            .map(str::to_string)
    };
    let existing_name = list_at(pod, &["spec", "volumes"])
        .iter()
        .find_map(token_volume_name);
    let volume = existing_name
        .clone()
        .unwrap_or_else(|| format!("{TOKEN_VOLUME_PREFIX}{suffix}"));
    let mut mounted = false;
    for list in ["initContainers", "containers"] {
        for container in list_mut(pod, &["spec", list])
            .iter_mut()
            .filter(|container| lacks_mount(container))
        {
            ensure_list(container, &["volumeMounts"])
                .push(json!({"name": volume, "readOnly": true, "mountPath": TOKEN_MOUNT_PATH}));
            mounted = true;
        }
    }
    if mounted && existing_name.is_none() {
        let field = json!({"apiVersion": "v1", "fieldPath": "metadata.namespace"});
        ensure_list(pod, &["spec", "volumes"]).push(json!({
            "name": volume,
            "projected": {
                "defaultMode": 420,
                "sources": [
                    { "serviceAccountToken": { "expirationSeconds": 3607, "path": "token" } },
                    {
                        "configMap": {
                            "name": "kube-root-ca.crt",
                            "items": [{ "key": "ca.crt", "path": "ca.crt" }],
                        },
                    },
                    { "downwardAPI": { "items": [{ "path": "namespace", "fieldRef": field }] } },
                ],
            },
        }));
    }
}

/// Checks that the pod's RuntimeClass exists, and that the pod's overhead equals that of the class.
fn check_overhead(req: &Request<'_>, pod: &Value, class: Option<&Value>) -> Result<(), Status> {
    let reject = |reason: &str| Err(forbidden(req, pod, &format!("pod rejected: {reason}")));
    if let (Some(name), None) = (pod["spec"]["runtimeClassName"].as_str(), class) {
        return reject(&format!("RuntimeClass {} not found", go_quote(name)));
    }
    let class_overhead = class.map_or(&Value::Null, |class| &class["overhead"]["podFixed"]);
    let pod_overhead = &pod["spec"]["overhead"];
    match (
        is_semantically_empty(class_overhead),
        is_semantically_empty(pod_overhead),
    ) {
        (true, true) => Ok(()),
        (true, false) => {
            reject("Pod Overhead set without corresponding RuntimeClass defined Overhead")
        }
        (false, _) if is_same_resource_list(class_overhead, pod_overhead) => Ok(()),
        (false, _) => reject("Pod's Overhead doesn't match RuntimeClass's defined Overhead"),
    }
}

/// The `RuntimeClass` plugin: copies the overhead, the node selector and the tolerations of the
/// class to the pod.
fn admit_runtime_class(
    req: &Request<'_>,
    pod: &mut Value,
    class: Option<&Value>,
) -> Result<(), Status> {
    let reject = |pod: &Value, reason: &str| Err(forbidden(req, pod, reason));
    let overhead = class
        .map(|class| &class["overhead"]["podFixed"])
        .filter(|overhead| !is_semantically_empty(overhead));
    if let Some(overhead) = overhead.filter(|_| is_semantically_empty(&pod["spec"]["overhead"])) {
        set_at(pod, &["spec", "overhead"], overhead.clone());
    }
    check_overhead(req, pod, class)?;
    let Some(class) = class else { return Ok(()) };
    for (key, value) in map_at(class, &["scheduling", "nodeSelector"])
        .into_iter()
        .flatten()
    {
        let selector = ensure_map(pod, &["spec", "nodeSelector"]);
        let pod_value = selector.entry(key.clone()).or_insert_with(|| value.clone());
        if pod_value != value {
            let text = |v: &Value| v.as_str().unwrap_or("").to_string();
            let reason = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; \
                 pod.spec.nodeSelector[{key}] = {}",
                text(value),
                text(pod_value)
            );
            return reject(pod, &reason);
        }
    }
    for toleration in list_at(class, &["scheduling", "tolerations"]) {
        if !list_at(pod, &["spec", "tolerations"]).contains(toleration) {
            ensure_list(pod, &["spec", "tolerations"]).push(toleration.clone());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::authz::User;
    use crate::resource_table::Registry;

    fn admit(pod: Value, account: Option<&Value>, classes: &[Value]) -> Result<Value, String> {
        let resource_type = Registry::builtin().resource("", "v1", "pods").unwrap();
        let user = User::anonymous();
        let req = Request {
            user: &user,
            resource_type: &resource_type,
            subresource: None,
            namespace: "ns",
            name_suffix: "abcde",
        };
        let classes: Vec<&Value> = classes.iter().collect();
        let mut pod = pod;
        let related = RelatedObjects {
            service_account: account,
            priority_classes: &classes,
            ..RelatedObjects::default()
        };
        admit_create(&req, &mut pod, &related).map_err(|status| status.message)?;
        Ok(pod)
    }

    #[test]
    fn pod_priority_comes_from_its_priority_class() {
        let account = json!({"metadata": {"name": "default"}});
        let class = |name: &str, value: i64, global: bool| {
            json!({
                "metadata": { "name": name },
                "value": value,
                "globalDefault": global,
            })
        };
        let classes = [
            class("hi", 100, true),
            class("lo", 10, true),
            class("x", 7, false),
        ];
        let pod = |spec: Value| json!({"metadata": {"name": "p"}, "spec": spec});
        let admit_spec = |spec: Value| admit(pod(spec), Some(&account), &classes);
        assert_eq!(
            admit_spec(json!({})).unwrap()["spec"]["priority"],
            10,
            "the lower of two global defaults wins"
        );
        assert_eq!(
            admit_spec(json!({"priorityClassName": "x"})).unwrap()["spec"]["priority"],
            7
        );
        assert_eq!(
            admit_spec(json!({"priorityClassName": "system-node-critical"})).unwrap()["spec"]["priority"],
            2_000_001_000
        );
        assert!(
            admit_spec(json!({"priorityClassName": "nosuch"}))
                .unwrap_err()
                .ends_with("no PriorityClass with name nosuch was found")
        );
        assert!(
            admit_spec(json!({"priority": 99}))
                .unwrap_err()
                .contains("the integer value of priority (99) must not be provided in pod spec")
        );
        assert_eq!(
            admit(pod(json!({})), Some(&account), &[]).unwrap()["spec"]["priority"],
            0
        );
    }

    #[test]
    fn runtime_class_sets_overhead_and_scheduling() {
        let resource_type = Registry::builtin().resource("", "v1", "pods").unwrap();
        let user = User::anonymous();
        let req = Request {
            user: &user,
            resource_type: &resource_type,
            subresource: None,
            namespace: "ns",
            name_suffix: "abcde",
        };
        let account = json!({});
        let name = json!({"name": "p"});
        let toleration = json!({"key": "vm", "operator": "Exists"});
        let class = json!({
            "metadata": { "name": "vm" },
            "handler": "vm",
            "overhead": { "podFixed": { "memory": "120Mi" } },
            "scheduling": { "nodeSelector": { "vm": "yes" }, "tolerations": [toleration] },
        });
        let admit = |spec: Value, class: Option<&Value>| {
            let mut pod = json!({"metadata": name, "spec": spec});
            let related = RelatedObjects {
                service_account: Some(&account),
                runtime_class: class,
                ..RelatedObjects::default()
            };
            admit_create(&req, &mut pod, &related)
                .map(|()| pod["spec"].take())
                .map_err(|status| (status.http_code, status.message))
        };
        let spec = admit(json!({"runtimeClassName": "vm"}), Some(&class)).unwrap();
        assert_eq!(
            (&spec["overhead"], &spec["nodeSelector"]),
            (&json!({"memory": "120Mi"}), &json!({"vm": "yes"}))
        );
        assert!(list_at(&spec, &["tolerations"]).contains(&toleration));
        for (spec, class, reason) in [
            (
                json!({"runtimeClassName": "vm"}),
                None,
                "pod rejected: RuntimeClass \"vm\" not found",
            ),
            (
                json!({"overhead": {"cpu": "1"}}),
                None,
                "pod rejected: Pod Overhead set without corresponding RuntimeClass defined \
                 Overhead",
            ),
            (
                json!({"runtimeClassName": "vm", "overhead": {"cpu": "1"}}),
                Some(&class),
                "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead",
            ),
            (
                json!({"runtimeClassName": "vm", "nodeSelector": {"vm": "no"}}),
                Some(&class),
                "conflict: runtimeClass.scheduling.nodeSelector[vm] = yes; \
                 pod.spec.nodeSelector[vm] = no",
            ),
        ] {
            assert_eq!(
                admit(spec, class),
                Err((403, format!("pods \"p\" is forbidden: {reason}")))
            );
        }
    }

    #[test]
    fn service_account_must_exist_except_for_mirror_pods() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {}});
        let message = admit(pod.clone(), None, &[]).unwrap_err();
        assert_eq!(
            message,
            "pods \"p\" is forbidden: error looking up service account ns/default: serviceaccount \
             \"default\" not found"
        );
        let mut mirror = pod;
        mirror["metadata"]["annotations"] = json!({MIRROR_ANNOTATION: "x"});
        assert!(
            admit(mirror.clone(), None, &[]).unwrap()["spec"]
                .get("serviceAccountName")
                .is_none()
        );
        let projected = |source: &str| {
            json!({
                "volumes": [{
                    "name": "v",
                    "projected": { "sources": [{ source: { "path": "t" } }] },
                }],
            })
        };
        let table = [
            (json!({"serviceAccountName": "admin"}), "service accounts"),
            (json!({"serviceAccount": "admin"}), "service accounts"),
            (
                json!({"volumes": [{"name": "v", "secret": {"secretName": "s"}}]}),
                "secrets",
            ),
            (
                json!({"containers": [{"name": "c", "envFrom": [{"secretRef": {"name": "s"}}]}]}),
                "secrets",
            ),
            (
                json!({
                    "initContainers": [{
                        "name": "c",
                        "env": [{ "name": "E", "valueFrom": { "secretKeyRef": { "key": "k" } } }],
                    }],
                }),
                "secrets",
            ),
            (json!({"imagePullSecrets": [{"name": "s"}]}), "secrets"),
            (projected("secret"), "secrets"),
            (
                projected("serviceAccountToken"),
                "ServiceAccountToken volume projections",
            ),
        ];
        for (spec, violation) in table {
            mirror["spec"] = spec;
            let message = admit(mirror.clone(), None, &[]).unwrap_err();
            assert!(
                message.contains("a mirror pod may not") && message.ends_with(violation),
                "{message}"
            );
        }
    }

    #[test]
    fn service_account_token_is_mounted_once() {
        let account = json!({"metadata": {"name": "default"}});
        let with_own_mount =
            json!({"name": "own", "volumeMounts": [{"name": "v", "mountPath": TOKEN_MOUNT_PATH}]});
        let spec = json!({
            "containers": [{ "name": "c" }, with_own_mount],
            "initContainers": [{ "name": "i" }],
        });
        let admitted = |spec: &Value, account: &Value| {
            admit(
                json!({"metadata": {"name": "p"}, "spec": spec}),
                Some(account),
                &[],
            )
            .unwrap()
        };
        let pod = admitted(&spec, &account);
        let mount = json!([{
            "name": "kube-api-access-abcde",
            "readOnly": true,
            "mountPath": TOKEN_MOUNT_PATH,
        }]);
        assert_eq!(
            (
                &pod["spec"]["containers"][0]["volumeMounts"],
                &pod["spec"]["initContainers"][0]["volumeMounts"]
            ),
            (&mount, &mount)
        );
        assert_eq!(
            pod["spec"]["containers"][1], with_own_mount,
            "an existing mount at the token path is kept"
        );
        assert_eq!(list_at(&pod, &["spec", "volumes"]).len(), 1);
        let mut copy = pod["spec"].clone();
        ensure_list(&mut copy, &["containers"]).push(json!({"name": "more"}));
        let copied = admitted(&copy, &account);
        assert_eq!(
            (
                &copied["spec"]["volumes"],
                &copied["spec"]["containers"][2]["volumeMounts"]
            ),
            (&pod["spec"]["volumes"], &mount)
        );
        // The pod's setting takes precedence over the ServiceAccount's.
        let disabled = json!({"automountServiceAccountToken": false});
        let enabled = json!({"automountServiceAccountToken": true, "containers": [{"name": "c"}]});
        let volumes = |spec: &Value, account: &Value| {
            list_at(&admitted(spec, account), &["spec", "volumes"]).len()
        };
        assert_eq!(
            (
                volumes(&spec, &disabled),
                volumes(&enabled, &disabled),
                volumes(&disabled, &account)
            ),
            (0, 1, 0)
        );
    }

    #[test]
    fn tolerations_are_added_once() {
        let account = json!({"metadata": {"name": "default"}});
        let pod = json!({
            "metadata": { "name": "p" },
            "spec": {
                "tolerations": [{
                    "key": "node.kubernetes.io/not-ready",
                    "operator": "Exists",
                    "effect": "NoExecute",
                }],
            },
        });
        let once = admit(pod, Some(&account), &[]).unwrap();
        assert_eq!(list_at(&once, &["spec", "tolerations"]).len(), 2);
        let twice = admit(once.clone(), Some(&account), &[]).unwrap();
        assert_eq!(once, twice);
        let tolerates_all =
            json!({"metadata": {"name": "p"}, "spec": {"tolerations": [{"operator": "Exists"}]}});
        assert_eq!(
            list_at(
                &admit(tolerates_all, Some(&account), &[]).unwrap(),
                &["spec", "tolerations"]
            )
            .len(),
            1
        );
    }
}
