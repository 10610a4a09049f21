//! K24, dynamic resource allocation (DRA).
//!
//! - No device is allocated to two ResourceClaims at once.
//! - A pod is bound only when all its claims are allocated and reserved for it. That includes the
//!   claim for its extended resources, which its status must name.
//! - No claim drops its reservation for a pod that is bound and not terminal.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::object_history::ObjectHistory;
use super::{PODS_PREFIX, array_at, is_terminal, namespaced_name, object_changes, str_at, uid};
use crate::history::History;

const CLAIMS_PREFIX: &str = "/registry/resourceclaims/";
/// A resource that only a DeviceClass provides.
pub const EXTENDED_RESOURCE: &str = "sim.kontiki.dev/device";

fn allocated_devices(claim: &Value) -> impl Iterator<Item = [&str; 3]> {
    let results = array_at(claim, "/status/allocation/devices/results")
        .iter()
        .filter(|result| result["adminAccess"] != true);
    results.map(|result| ["/driver", "/pool", "/device"].map(|field| str_at(result, field)))
}

fn is_reserved_for(claim: &Value, pod: &Value) -> bool {
    array_at(claim, "/status/reservedFor")
        .iter()
        .any(|consumer| str_at(consumer, "/uid") == uid(pod))
}

fn is_bound(pod: &Value) -> bool {
    !str_at(pod, "/spec/nodeName").is_empty()
}

fn check_recorded_claim(pod: &Value, claims: &ObjectHistory<'_>, revision: i64, tally: &mut Tally) {
    let recorded = str_at(pod, "/status/extendedResourceClaimStatus/resourceClaimName");
    let is_recorded = |claim| str_at(claim, "/metadata/name") == recorded;
    if !claims
        .at(revision)
        .any(|claim| is_recorded(claim) && is_reserved_for(claim, pod))
    {
        let name = namespaced_name(pod);
        let detail = format!("pod {name} was bound before its status named its generated claim");
        tally.fail(Violation::new("K24", detail).revision(revision));
    }
}

/// Runs the check `K24`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let claims = ObjectHistory::new(history, CLAIMS_PREFIX);
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    for change in object_changes(history, CLAIMS_PREFIX) {
        let mut seen = BTreeSet::new();
        if let Some(duplicate) = claims
            .at(change.revision)
            .flat_map(allocated_devices)
            .find(|device| !seen.insert(*device))
        {
            tally.fail(
                Violation::new(
                    "K24",
                    format!("device {} is allocated twice", duplicate.join("/")),
                )
                .revision(change.revision),
            );
        }
        let is_released = |pod: &&Value| {
            change
                .before
                .as_ref()
                .is_some_and(|old_claim| is_reserved_for(old_claim, pod))
                && !change
                    .after
                    .as_ref()
                    .is_some_and(|new_claim| is_reserved_for(new_claim, pod))
        };
        if let Some(pod) = pods
            .at(change.revision)
            .filter(is_released)
            .find(|pod| is_bound(pod) && !is_terminal(pod))
        {
            tally.fail(
                Violation::new(
                    "K24",
                    format!(
                        "{} dropped its reservation for pod {}, which may still be running",
                        change.key,
                        namespaced_name(pod)
                    ),
                )
                .revision(change.revision),
            );
        }
    }
    for change in object_changes(history, PODS_PREFIX) {
        let Some((_, pod)) = change
            .as_update()
            .filter(|(before, after)| !is_bound(before) && is_bound(after))
        else {
            continue;
        };
        let has_extended_claim = array_at(pod, "/spec/containers")
            .iter()
            .any(|container| container["resources"]["requests"][EXTENDED_RESOURCE].is_string());
        if has_extended_claim {
            tally.count("pods with extended resources");
            check_recorded_claim(pod, &claims, change.revision, &mut tally);
        }
        let claim_count =
            array_at(pod, "/spec/resourceClaims").len() + usize::from(has_extended_claim);
        if claim_count > 0 {
            tally.count("pods with ResourceClaims");
            if claims
                .at(change.revision)
                .filter(|claim| {
                    is_reserved_for(claim, pod) && claim["status"]["allocation"].is_object()
                })
                .count()
                < claim_count
            {
                tally.fail(
                    Violation::new(
                        "K24",
                        format!(
                            "pod {} was bound before all its claims \
                    were allocated and reserved for it",
                            namespaced_name(pod)
                        ),
                    )
                    .revision(change.revision),
                );
            }
        }
    }
    tally.finish("K24", &["pods with ResourceClaims"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{history_of, object, passed};
    use super::*;

    #[test]
    fn device_has_one_claim_reserved_until_pod_terminates() {
        let pod = |node: &str| {
            (
                "pods",
                object("p", json!({"nodeName": node, "resourceClaims": [{}]})),
            )
        };
        let claim = |name: &str, device: &str, consumer: &str| {
            let mut claim = object(name, json!({}));
            claim["status"] = json!({
                "allocation": { "devices": { "results": [{ "device": device }] } },
                "reservedFor": [{ "uid": consumer }],
            });
            ("resourceclaims", claim)
        };
        let passes_with = |last_write| {
            passed(check(&history_of(&[
                pod(""),
                claim("a", "x", "p"),
                pod("n"),
                last_write,
            ])))
        };
        assert_eq!(
            [
                claim("b", "y", "q"),
                claim("b", "x", "q"),
                claim("a", "x", "q")
            ]
            .map(passes_with),
            [Some(true), Some(false), Some(false)]
        );
        assert_eq!(
            passed(check(&history_of(&[
                pod(""),
                claim("a", "x", "q"),
                pod("n")
            ]))),
            Some(false)
        );
    }
}
