//! The `DefaultStorageClass` and `DefaultIngressClass` admission plugins.

use kontiki_tree::{Value, json};

use crate::json::{map_at, set_at, str_at};

/// The `DefaultStorageClass` admission plugin: gives a PVC without `storageClassName` the newest
/// default StorageClass.
pub fn default_storage_class(pvc: &mut Value, classes: &[&Value]) {
    let annotation = &pvc["metadata"]["annotations"]["volume.beta.kubernetes.io/storage-class"];
    if pvc["spec"]["storageClassName"].is_string() || annotation.is_string() {
        return;
    }
    let annotations = [
        "storageclass.kubernetes.io/is-default-class",
        "storageclass.beta.kubernetes.io/is-default-class",
    ];
    if let Some(class) = newest_default_class(classes, &annotations) {
        set_at(pvc, &["spec", "storageClassName"], json!(class));
    }
}

/// The `DefaultIngressClass` admission plugin: gives an Ingress without a class the newest default
/// IngressClass.
pub fn default_ingress_class(ingress: &mut Value, classes: &[&Value]) {
    let annotated = map_at(ingress, &["metadata", "annotations"])
        .is_some_and(|a| a.contains_key("kubernetes.io/ingress.class"));
    if annotated || ingress["spec"]["ingressClassName"].is_string() {
        return;
    }
    if let Some(class) =
        newest_default_class(classes, &["ingressclass.kubernetes.io/is-default-class"])
    {
        set_at(ingress, &["spec", "ingressClassName"], json!(class));
    }
}

/// Returns the name of the newest class that has an annotation. Ties go to the first name in
/// alphabetical order.
fn newest_default_class(classes: &[&Value], annotations: &[&str]) -> Option<String> {
    let defaults = classes.iter().filter(|c| {
        annotations
            .iter()
            .any(|key| c["metadata"]["annotations"][key] == "true")
    });
    let key = |c: &&&Value| {
        (
            str_at(c, &["metadata", "creationTimestamp"]).to_string(),
            std::cmp::Reverse(str_at(c, &["metadata", "name"]).to_string()),
        )
    };
    defaults
        .max_by_key(key)
        .map(|c| str_at(c, &["metadata", "name"]).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beta_annotations_count() {
        let annotated =
            |key: &str| json!({"metadata": {"name": "a", "annotations": {key: "true"}}});
        let class = annotated("storageclass.beta.kubernetes.io/is-default-class");
        for (mut pvc, expected) in [
            (json!({}), json!("a")),
            (
                annotated("volume.beta.kubernetes.io/storage-class"),
                Value::Null,
            ),
        ] {
            default_storage_class(&mut pvc, &[&class]);
            assert_eq!(pvc["spec"]["storageClassName"], expected);
        }
    }

    #[test]
    fn newest_default_storage_class_wins() {
        let class = |name: &str, created: &str| {
            json!({"metadata": {"name": name, "creationTimestamp": created,
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}})
        };
        let a = class("a", "2026-01-01T00:00:00Z");
        let b = class("b", "2026-01-02T00:00:00Z");
        let c = class("c", "2026-01-02T00:00:00Z");
        let mut pvc = json!({"spec": {}});
        default_storage_class(&mut pvc, &[&a, &c, &b]);
        assert_eq!(pvc["spec"]["storageClassName"], "b");
        let mut without_class = json!({"spec": {"storageClassName": ""}});
        default_storage_class(&mut without_class, &[&a]);
        assert_eq!(
            without_class["spec"]["storageClassName"], "",
            "an empty name means no class"
        );
    }
}
