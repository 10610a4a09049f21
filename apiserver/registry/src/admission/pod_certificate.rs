//! The part of NodeRestriction that compares a node's PodCertificateRequest with the objects that
//! it names. Signers rely on this check, and put those names into certificates.

use kontiki_tree::Value;

use super::denial::Denial;
use crate::json::{list_at, str_at};
use crate::rbac::node_access::is_mirror_pod;

/// The current state of the objects that a request names. Each is `None` if it does not exist.
#[derive(Clone, Copy, Debug)]
pub struct Subjects<'a> {
    pub node: Option<&'a Value>,
    pub pod: Option<&'a Value>,
    pub service_account: Option<&'a Value>,
}

/// Checks that the request is for a pod on its node, with that pod's ServiceAccount, and for a
/// signer that the pod names. `may_use_any_signer` waives the last rule.
pub fn check_subjects(
    request: &Value,
    subjects: Subjects<'_>,
    may_use_any_signer: bool,
) -> Result<(), Denial> {
    let spec = |field| str_at(request, &["spec", field]);
    check_uid("node", spec("nodeName"), spec("nodeUID"), subjects.node)?;
    let name = spec("podName");
    let pod = check_uid("pod", name, spec("podUID"), subjects.pod)?;
    let deny = |reason: String| Err(Denial::new(format!("pod {name:?} {reason}")));
    if pod["spec"]["nodeName"] != spec("nodeName") {
        return deny(format!("is not running on node {:?}", spec("nodeName")));
    }
    if is_mirror_pod(pod) {
        return deny("is a mirror pod".into());
    }
    let account = spec("serviceAccountName");
    if pod["spec"]["serviceAccountName"] != account {
        return deny(format!("does not use the service account {account:?}"));
    }
    check_uid(
        "service account",
        account,
        spec("serviceAccountUID"),
        subjects.service_account,
    )?;
    let signer = spec("signerName");
    let uses_signer = list_at(pod, &["spec", "volumes"])
        .iter()
        .flat_map(|volume| list_at(volume, &["projected", "sources"]))
        .any(|source| source["podCertificate"]["signerName"] == signer);
    if !uses_signer && !may_use_any_signer {
        return deny(format!(
            "has no podCertificate volume source with the signer {signer:?}"
        ));
    }
    Ok(())
}

fn check_uid<'a>(
    kind: &str,
    name: &str,
    uid: &str,
    object: Option<&'a Value>,
) -> Result<&'a Value, Denial> {
    object
        .filter(|object| object["metadata"]["uid"] == uid)
        .ok_or_else(|| Denial::new(format!("there is no {kind} {name:?} with the UID {uid:?}")))
}
