//! K24: no device is in two claims at once; a pod is bound only when all its claims have devices and name it; and no claim lets go of a pod
//! that has a node and has not ended.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::past::Past;
use super::{PODS, full_name, list, steps, terminal, text, uid};
use crate::history::History;

const CLAIMS: &str = "/registry/resourceclaims/";

fn devices(claim: &Value) -> impl Iterator<Item = [&str; 3]> {
    let results = list(claim, "/status/allocation/devices/results").iter().filter(|result| result["adminAccess"] != true);
    results.map(|result| ["/driver", "/pool", "/device"].map(|field| text(result, field)))
}

fn names(claim: &Value, pod: &Value) -> bool {
    list(claim, "/status/reservedFor").iter().any(|user| text(user, "/uid") == uid(pod))
}

fn is_bound(pod: &Value) -> bool {
    !text(pod, "/spec/nodeName").is_empty()
}

/// The check `K24`.
pub fn judge(history: &History) -> Outcome {
    let (mut tally, claims, pods) = (Tally::default(), Past::of(history, CLAIMS), Past::of(history, PODS));
    for step in steps(history, CLAIMS) {
        let mut seen = BTreeSet::new();
        if let Some(twice) = claims.at(step.revision).flat_map(devices).find(|device| !seen.insert(*device)) {
            tally.fail(Violation::new("K24", format!("device {} is allocated twice", twice.join("/"))).revision(step.revision));
        }
        let dropped =
            |pod: &&Value| step.before.as_ref().is_some_and(|was| names(was, pod)) && !step.after.as_ref().is_some_and(|is| names(is, pod));
        if let Some(pod) = pods.at(step.revision).filter(dropped).find(|pod| is_bound(pod) && !terminal(pod)) {
            tally.fail(
                Violation::new("K24", format!("{} lets go of pod {}, which may still run", step.key, full_name(pod)))
                    .revision(step.revision),
            );
        }
    }
    for step in steps(history, PODS) {
        let Some((_, pod)) = step.lives_on().filter(|(before, after)| !is_bound(before) && is_bound(after)) else { continue };
        let wanted = list(pod, "/spec/resourceClaims").len();
        if wanted > 0 {
            tally.saw("pods with claims");
            if claims.at(step.revision).filter(|claim| names(claim, pod) && claim["status"]["allocation"].is_object()).count() < wanted {
                tally.fail(Violation::new("K24", format!("pod {} is bound without its devices", full_name(pod))).revision(step.revision));
            }
        }
    }
    tally.finish("K24", &["pods with claims"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{holds, object, story};
    use super::*;

    #[test]
    fn a_device_has_one_claim_which_names_its_pod_until_that_ends() {
        let pod = |node: &str| ("pods", object("p", json!({"nodeName": node, "resourceClaims": [{}]})));
        let claim = |name: &str, device: &str, user: &str| {
            let mut claim = object(name, json!({}));
            claim["status"] = json!({"allocation": {"devices": {"results": [{"device": device}]}}, "reservedFor": [{"uid": user}]});
            ("resourceclaims", claim)
        };
        let then = |last| holds(judge(&story(&[pod(""), claim("a", "x", "p"), pod("n"), last])));
        assert_eq!([claim("b", "y", "q"), claim("b", "x", "q"), claim("a", "x", "q")].map(then), [Some(true), Some(false), Some(false)]);
        assert_eq!(holds(judge(&story(&[pod(""), claim("a", "x", "q"), pod("n")]))), Some(false));
    }
}
