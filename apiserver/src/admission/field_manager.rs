//! Field management: updates `metadata.managedFields` on writes other than server-side apply.

use kontiki_registry::patch::{self, FieldWriter};
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::Value;

use crate::storage::resources::custom::CustomResourceInfo;
use crate::storage::writer::SERVER_PREFIX;

/// Returns the name under which a write owns fields. A built-in controller sends its own name, for
/// the object history. Tools such as Argo CD expect the name of upstream's component instead.
pub(crate) fn manager_name<'a>(user: &str, requested: &'a str) -> &'a str {
    match requested {
        "" => "unknown",
        _ if !user.starts_with(SERVER_PREFIX) => requested,
        "default-scheduler" => "kube-scheduler",
        "csi-controller" | "experiment-controller" => requested,
        "generic-garbage-collector"
        | "horizontal-pod-autoscaler"
        | "root-ca-certificate-publisher" => "kube-controller-manager",
        _ if requested.ends_with("-controller") => "kube-controller-manager",
        _ => requested,
    }
}

/// Records the fields that this write changes in the object's `managedFields`. `old` is the live
/// object, if it exists.
pub(crate) fn track_update(
    resource_type: &ResourceType,
    custom: Option<&CustomResourceInfo>,
    object: &mut Value,
    old: Option<&Value>,
    manager: &str,
    subresource: Option<&str>,
    now: &str,
) {
    let gvk = resource_type.gvk();
    let writer = configure_writer(
        resource_type.has_status(),
        custom,
        FieldWriter::new(&gvk, manager, subresource.unwrap_or_default(), now),
    );
    patch::managed::update(old, object, &writer);
}

pub(crate) fn configure_writer<'a>(
    has_status: bool,
    custom: Option<&'a CustomResourceInfo>,
    writer: FieldWriter<'a>,
) -> FieldWriter<'a> {
    let writer = if has_status {
        writer
    } else {
        writer.without_status_subresource()
    };
    match custom {
        Some(custom) => writer.with_schema(custom.schema.root()),
        None => writer,
    }
}
