//! Parses, validates and defaults a static pod manifest. Does no I/O.
//!
//! No API server has processed the manifest, so this module checks and fills in everything that the
//! agent relies on.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, Toleration};
use kontiki_machinery::hash::fnv64;
use kontiki_model::meta;
use serde_json::Value;

/// Fields that refer to API objects. A node must not gain access to such objects through a static
/// pod.
const API_REFERENCE_FIELDS: &[&str] = &[
    "serviceAccountName",
    "serviceAccount",
    "serviceAccountToken",
    "clusterTrustBundle",
    "podCertificate",
    "imagePullSecrets",
    "secret",
    "secretRef",
    "secretKeyRef",
    "configMap",
    "configMapRef",
    "configMapKeyRef",
    "persistentVolumeClaim",
    "ephemeral",
    "csi",
    "resourceClaims",
];

/// Rejects fields that are in `raw` but not in `parsed` (unknown fields), and fields that refer to
/// API objects.
fn check_fields(raw: &mut Value, parsed: &Value, path: &str) -> anyhow::Result<()> {
    for (index, item) in raw.as_array_mut().into_iter().flatten().enumerate() {
        check_fields(item, &parsed[index], &format!("{path}[{index}]"))?;
    }
    for (name, value) in raw
        .as_object_mut()
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null())
    {
        let field_path = format!("{path}.{name}");
        if path.starts_with(".spec") && API_REFERENCE_FIELDS.contains(&name.as_str()) {
            bail!("{field_path}: a static pod cannot refer to API objects");
        }
        check_fields(
            value,
            parsed
                .get(name)
                .with_context(|| format!("{field_path}: unknown field"))?,
            &field_path,
        )?;
    }
    Ok(())
}

/// Converts numeric quantities such as `cpu: 1` to strings.
fn quote_quantities(value: &mut Value, are_quantities: bool) {
    match value {
        Value::Number(number) if are_quantities => *value = Value::String(number.to_string()),
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| quote_quantities(item, false)),
        Value::Object(fields) => {
            for (name, field) in fields {
                quote_quantities(
                    field,
                    are_quantities || matches!(name.as_str(), "limits" | "requests" | "sizeLimit"),
                );
            }
        }
        _ => {}
    }
}

/// Checks that names are unique and safe, because they are used as directory names.
fn check_names<'a>(kind: &str, names: impl IntoIterator<Item = &'a str>) -> anyhow::Result<()> {
    let mut seen = BTreeSet::new();
    let is_lower_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    for name in names {
        if !name.starts_with(is_lower_alphanumeric)
            || !name
                .chars()
                .all(|c| is_lower_alphanumeric(c) || matches!(c, '-' | '.'))
            || !seen.insert(name)
        {
            bail!(
                "{kind} {name:?}: the name must be unique and consist of lower-case letters, \
                 digits, dashes and dots"
            );
        }
    }
    Ok(())
}

fn validate_and_default(spec: &mut PodSpec, node_name: &str) -> anyhow::Result<()> {
    if spec.containers.is_empty() {
        bail!("the pod has no containers");
    }
    check_names(
        "volume",
        spec.volumes
            .iter()
            .flatten()
            .map(|volume| volume.name.as_str()),
    )?;
    let all_containers: Vec<&mut Container> = spec
        .init_containers
        .iter_mut()
        .flatten()
        .chain(&mut spec.containers)
        .collect();
    check_names("container", all_containers.iter().map(|c| c.name.as_str()))?;
    for resources in all_containers
        .into_iter()
        .filter_map(|c| c.resources.as_mut())
    {
        for (name, limit) in resources.limits.iter().flatten() {
            resources
                .requests
                .get_or_insert_default()
                .entry(name.clone())
                .or_insert_with(|| limit.clone());
        }
    }
    spec.node_name = Some(node_name.to_owned());
    spec.restart_policy.get_or_insert_with(|| "Always".into());
    // A static pod runs regardless of the node's taints, and its mirror pod must reflect that.
    let tolerate_no_execute = Toleration {
        operator: Some("Exists".into()),
        effect: Some("NoExecute".into()),
        ..Toleration::default()
    };
    spec.tolerations
        .get_or_insert_default()
        .push(tolerate_no_execute);
    Ok(())
}

/// Parses a YAML or JSON manifest. The UID depends only on the pod and the node, not on the file's
/// formatting.
pub(super) fn parse(text: &str, node_name: &str) -> anyhow::Result<Pod> {
    // Kontiki 0.2 read `value: yes` as a string. A pod that relies on that must survive an upgrade.
    parse_yaml_1_2(&kontiki_base::yaml::resolve_yaml_1_1(text), node_name)
        .or_else(|error| parse_yaml_1_2(text, node_name).map_err(|_| error))
}

fn parse_yaml_1_2(text: &str, node_name: &str) -> anyhow::Result<Pod> {
    let mut raw: Value = kontiki_proto::settings_file::parse_yaml(text)?.unwrap_or_default();
    quote_quantities(&mut raw, false);
    let mut pod: Pod = serde_json::from_value(raw.clone())?;
    let parsed = meta::to_json(&pod);
    check_fields(&mut raw, &parsed, "")?;
    validate_and_default(pod.spec.get_or_insert_default(), node_name)?;
    let metadata = &mut pod.metadata;
    check_names("pod", [meta::name(metadata)])?;
    check_names(
        "namespace",
        [metadata
            .namespace
            .get_or_insert_with(|| "default".into())
            .as_str()],
    )?;
    let uid: String = ["a", "b"]
        .map(|half| {
            format!(
                "{:016x}",
                fnv64(format!("{half}{node_name}{parsed}").as_bytes())
            )
        })
        .concat();
    metadata.name = Some(format!("{}-{node_name}", meta::name(metadata)));
    let annotations = [
        ("kubernetes.io/config.source", "file"),
        ("kubernetes.io/config.hash", &uid),
    ];
    metadata
        .annotations
        .get_or_insert_default()
        .extend(annotations.map(|(key, value)| (key.to_owned(), value.to_owned())));
    (metadata.uid, pod.status) = (Some(uid), None);
    Ok(pod)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod_spec::is_static_pod_uid;

    const WEB: &str = "kind: Pod\nmetadata: {name: web}\nspec:\n  containers: [{name: c, image: \
        x, resources: {limits: {cpu: 1}}}]\n";

    #[test]
    fn manifest_parsing_accepts_bom_and_crlf_and_names_errors() {
        let pod = parse(WEB, "n1").unwrap();
        assert_eq!(meta::key(&pod.metadata).to_string(), "default/web-n1");
        assert_eq!(
            meta::to_json(&pod)["spec"]["containers"][0]["resources"]["requests"]["cpu"],
            "1"
        );
        assert!(is_static_pod_uid(&meta::uid(&pod.metadata).0));
        assert_eq!(
            parse(
                &format!("\u{feff}# mine\r\n{}", WEB.replace('\n', "\r\n")),
                "n1"
            )
            .unwrap(),
            pod
        );
        assert_ne!(parse(WEB, "n2").unwrap().metadata.uid, pod.metadata.uid);
        for (from, to, expected) in [
            ("image", "imag", ".spec.containers[0].imag: unknown field"),
            (
                "spec:",
                "spec:\n  volumes: [{name: v, projected: {sources: [{podCertificate: {}}]}}]",
                "podCertificate: a static pod cannot",
            ),
            (
                "image: x",
                "envFrom: [{secretRef: {name: s}}]",
                "cannot refer",
            ),
            ("name: c", "name: ../c", "container \"../c\""),
            ("name: web", "", "pod \"\""),
            ("Pod", "Service", "Service"),
        ] {
            let error = parse(&WEB.replace(from, to), "n1").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn manifest_can_have_octal_numbers_and_yaml_1_1_booleans() {
        let spec = |extra: &str| {
            let pod = parse(&format!("{WEB}  {extra}\n"), "n1").unwrap();
            meta::to_json(&pod)["spec"].take()
        };
        assert_eq!(spec("hostNetwork: yes")["hostNetwork"], true);
        assert_eq!(
            spec("terminationGracePeriodSeconds: 010")["terminationGracePeriodSeconds"],
            8
        );
        assert_eq!(spec("hostname: no")["hostname"], "no");
    }
}
