//! Describes the gRPC calls that manage machines, tokens and upgrades as operations on resources, so
//! that a policy that logs all resources logs them too.

use kontiki_proto::machine::{machines_server, upgrades_server};

use super::context;
use crate::request::attributes::RequestAttributes;
use crate::request::path::{Path, ResourcePath};

/// The API group of these resources. They exist only in audit events.
const GROUP: &str = "machine.kontiki.dev";

/// Returns the verb, the resource and the subresource of a method. What every node polls has none.
fn operation(service: &str, method: &str) -> Option<[&'static str; 3]> {
    use machines_server::SERVICE_NAME as MACHINES;
    use upgrades_server::SERVICE_NAME as UPGRADES;
    Some(match (service, method) {
        (MACHINES, "Join") => ["create", "machines", ""],
        (MACHINES, "List") => ["list", "machines", ""],
        (MACHINES, "Move") => ["update", "machines", ""],
        (MACHINES, "Remove") => ["delete", "machines", ""],
        (MACHINES, "Certify" | "CertifyWitness") => ["create", "certificates", ""],
        (MACHINES, "CreateToken") => ["create", "tokens", ""],
        (MACHINES, "RevokeToken") => ["delete", "tokens", ""],
        (MACHINES, "Rotate") => ["update", "certificateauthorities", ""],
        (MACHINES, "GetClusterKey") => ["get", "clusterkeys", ""],
        (MACHINES, "ChangeClusterKey") => ["update", "clusterkeys", ""],
        (MACHINES, "Supersede") => ["update", "epochs", ""],
        (UPGRADES, "GetUpgrade") => ["get", "upgrades", ""],
        (UPGRADES, "CreateUpgrade") => ["create", "upgrades", ""],
        (UPGRADES, "UploadArchive") => ["update", "upgrades", "archive"],
        (UPGRADES, "StartUpgrade") => ["update", "upgrades", ""],
        (UPGRADES, "ReportProgress") => ["update", "upgrades", "status"],
        (UPGRADES, "CancelUpgrade") => ["delete", "upgrades", ""],
        _ => return None,
    })
}

/// Returns the attributes that the audit log has for a gRPC call, if it is one of these.
pub(crate) fn attributes(call: &RequestAttributes) -> Option<RequestAttributes> {
    let Path::NonResource(path) = &call.path else {
        return None;
    };
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let [verb, plural, subresource] = operation(service, method)?;
    Some(RequestAttributes {
        verb: verb.into(),
        path: Path::Resource(ResourcePath {
            group: GROUP.into(),
            version: "v1".into(),
            plural: plural.into(),
            subresource: subresource.into(),
            ..ResourcePath::default()
        }),
        ..call.clone()
    })
}

/// Names the object of the current call in its audit event.
pub fn audit_name(name: &str) {
    context::record_created_name(name);
}

/// Adds an annotation to the audit event of the current call. `value` must not be a secret.
pub fn audit_detail(key: &str, value: &str) {
    context::annotate(&format!("{GROUP}/{key}"), value);
}
