//! Enforces the ServiceAccount annotation `kubernetes.io/enforce-mountable-secrets`: pods of such
//! an account may use only the Secrets that it lists.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::denial::Denial;
use crate::json::{list_at, str_at};

const ENFORCE_ANNOTATION: &str = "kubernetes.io/enforce-mountable-secrets";

/// Checks the Secrets that a new pod refers to.
pub(super) fn check_pod(pod: &Value, account: &Value) -> Result<(), Denial> {
    if !is_enforced(account) {
        return Ok(());
    }
    let secrets = referenced_names(account, "secrets");
    for volume in list_at(pod, &["spec", "volumes"])
        .iter()
        .filter(|volume| volume["secret"].is_object())
    {
        let name = str_at(volume, &["secret", "secretName"]);
        if !secrets.contains(name) {
            return Err(Denial::new(forbidden_message(
                &format!("volume with secret.secretName=\"{name}\""),
                account,
                "secret",
            )));
        }
    }
    check_containers(
        list_at(pod, &["spec", "initContainers"]),
        "init container",
        account,
    )?;
    check_containers(list_at(pod, &["spec", "containers"]), "container", account)?;
    let pull_secrets = referenced_names(account, "imagePullSecrets");
    for (index, reference) in list_at(pod, &["spec", "imagePullSecrets"])
        .iter()
        .enumerate()
    {
        let name = str_at(reference, &["name"]);
        if !pull_secrets.contains(name) {
            return Err(Denial::new(forbidden_message(
                &format!("imagePullSecrets[{index}].name=\"{name}\""),
                account,
                "imagePullSecret",
            )));
        }
    }
    Ok(())
}

/// Checks the Secrets that a pod's ephemeral containers refer to.
pub(super) fn check_ephemeral_containers(pod: &Value, account: &Value) -> Result<(), Denial> {
    if !is_enforced(account) {
        return Ok(());
    }
    check_containers(
        list_at(pod, &["spec", "ephemeralContainers"]),
        "ephemeral container",
        account,
    )
}

/// Returns whether the annotation is true. Accepts the same spellings as Go's `strconv.ParseBool`.
fn is_enforced(account: &Value) -> bool {
    matches!(
        str_at(account, &["metadata", "annotations", ENFORCE_ANNOTATION]),
        "1" | "t" | "T" | "true" | "True" | "TRUE"
    )
}

fn referenced_names<'a>(account: &'a Value, list: &str) -> BTreeSet<&'a str> {
    list_at(account, &[list])
        .iter()
        .map(|reference| str_at(reference, &["name"]))
        .collect()
}

fn check_containers(containers: &[Value], kind: &str, account: &Value) -> Result<(), Denial> {
    let secrets = referenced_names(account, "secrets");
    for container in containers {
        let variables = list_at(container, &["env"]).iter().map(|env| {
            (
                &env["valueFrom"]["secretKeyRef"],
                Some(str_at(env, &["name"])),
            )
        });
        let sources = list_at(container, &["envFrom"])
            .iter()
            .map(|source| (&source["secretRef"], None));
        for (reference, variable) in variables.chain(sources) {
            let name = str_at(reference, &["name"]);
            if reference.is_object() && !secrets.contains(name) {
                let via = variable.map_or_else(
                    || "envFrom".to_owned(),
                    |variable| format!("envVar {variable}"),
                );
                let description = format!(
                    "{kind} {} with {via} referencing secret.secretName=\"{name}\"",
                    str_at(container, &["name"])
                );
                return Err(Denial::new(forbidden_message(
                    &description,
                    account,
                    "secret",
                )));
            }
        }
    }
    Ok(())
}

fn forbidden_message(description: &str, account: &Value, kind: &str) -> String {
    format!(
        "{description} is not allowed because service account {} does not reference that {kind}",
        str_at(account, &["metadata", "name"])
    )
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn account(enforce: &str) -> Value {
        let metadata = json!({"name": "app", "annotations": {ENFORCE_ANNOTATION: enforce}});
        json!({
            "metadata": metadata,
            "secrets": [{ "name": "listed" }],
            "imagePullSecrets": [{ "name": "listed" }],
        })
    }

    #[test]
    fn pod_may_use_only_the_secrets_that_its_account_lists() {
        let specs = |name: &str| {
            let variable = json!([{
                "name": "c",
                "env": [
                    { "name": "E", "valueFrom": { "secretKeyRef": { "name": name } } },
                    { "name": "PLAIN" },
                ],
            }]);
            let source = json!([{
                "name": "c",
                "envFrom": [
                    { "secretRef": { "name": name } },
                    { "configMapRef": { "name": "other" } },
                ],
            }]);
            [
                json!({"volumes": [{"secret": {"secretName": name}}, {"emptyDir": {}}]}),
                json!({"containers": variable}),
                json!({"initContainers": source}),
                json!({"imagePullSecrets": [{"name": name}]}),
            ]
        };
        for spec in specs("listed") {
            assert_eq!(check_pod(&json!({"spec": spec}), &account("true")), Ok(()));
        }
        for spec in specs("other") {
            let pod = json!({"spec": spec});
            assert!(
                check_pod(&pod, &account("true"))
                    .unwrap_err()
                    .to_string()
                    .contains("=\"other\" is not allowed because service account app")
            );
            assert_eq!(check_pod(&pod, &account("false")), Ok(()));
        }
    }

    #[test]
    fn ephemeral_container_may_use_only_the_secrets_that_the_account_lists() {
        let pod = json!({
            "spec": {
                "ephemeralContainers": [{
                    "name": "debug",
                    "envFrom": [{ "secretRef": { "name": "other" } }],
                }],
            },
        });
        assert!(
            check_ephemeral_containers(&pod, &account("true"))
                .unwrap_err()
                .to_string()
                .starts_with("ephemeral container debug with envFrom")
        );
    }
}
