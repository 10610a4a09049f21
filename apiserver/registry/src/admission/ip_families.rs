//! Chooses the IP families of a Service from its `ipFamilyPolicy`, `ipFamilies` and `clusterIPs`
//! (upstream's `initIPFamilies`).

use kontiki_machinery::cidr::IpFamily;
use kontiki_tree::{Value, json};

use crate::field::{Errors, Path};
use crate::json::{list_at, map_at, set_at, str_at};

const SINGLE_STACK: &str = "SingleStack";
const REQUIRE_DUAL_STACK: &str = "RequireDualStack";

fn policy(svc: &Value) -> &str {
    str_at(svc, &["spec", "ipFamilyPolicy"])
}

fn list<'a>(svc: &'a Value, field: &str) -> &'a [Value] {
    list_at(svc, &["spec", field])
}

/// Returns the families in `spec.ipFamilies`.
pub(super) fn of(svc: &Value) -> Vec<IpFamily> {
    list(svc, "ipFamilies")
        .iter()
        .filter_map(|name| IpFamily::parse(name.as_str()?))
        .collect()
}

/// Returns whether a Service is headless and has no selector. Its endpoints are managed externally
/// and may be of either IP family.
fn is_headless_without_selector(svc: &Value) -> bool {
    let has_selector = map_at(svc, &["spec", "selector"]).is_some_and(|s| !s.is_empty());
    str_at(svc, &["spec", "clusterIP"]) == "None" && !has_selector
}

/// Applies a change of the policy to `SingleStack`, which releases the secondary family. Rejects
/// the removal of that family under any other policy.
pub(super) fn apply_downgrade(svc: &mut Value, old: &Value, errors: &mut Errors) {
    for (field, what) in [("clusterIPs", "cluster IP"), ("ipFamilies", "IP family")] {
        let old_values = list(old, field);
        if old_values.len() < 2 {
            continue;
        }
        if policy(svc) == SINGLE_STACK {
            if list(svc, field) == old_values {
                set_at(svc, &["spec", field], json!([old_values[0]]));
            }
        } else if list(svc, field).len() == 1 {
            let detail = format!("must be 'SingleStack' to release the secondary {what}");
            errors.invalid(&Path::new("spec.ipFamilyPolicy"), policy(svc), detail);
        }
    }
}

/// Fills in `ipFamilyPolicy` and `ipFamilies`. `configured` are the cluster's families, the primary
/// one first.
pub(super) fn choose(svc: &mut Value, configured: &[IpFamily], errors: &mut Errors) {
    let accepts_any_family = is_headless_without_selector(svc);
    if policy(svc).is_empty() {
        let default = if accepts_any_family {
            REQUIRE_DUAL_STACK
        } else {
            SINGLE_STACK
        };
        set_at(svc, &["spec", "ipFamilyPolicy"], json!(default));
    }
    reject_two_values_in_single_stack(svc, errors);
    let mut families = infer_from_cluster_ips(svc, configured, errors);
    if !errors.is_empty() {
        return;
    }
    if !accepts_any_family {
        reject_unconfigured(svc, &families, configured, errors);
    }
    if families.is_empty() {
        families.extend(configured.first());
    }
    if let [primary] = families[..]
        && policy(svc) != SINGLE_STACK
        && (accepts_any_family || configured.len() > 1)
    {
        families.push(primary.other());
    }
    let names: Vec<_> = families.iter().map(|family| family.name()).collect();
    set_at(svc, &["spec", "ipFamilies"], json!(names));
}

fn reject_two_values_in_single_stack(svc: &Value, errors: &mut Errors) {
    for (field, what) in [("clusterIPs", "cluster IPs"), ("ipFamilies", "IP families")] {
        if policy(svc) == SINGLE_STACK && list(svc, field).len() > 1 {
            let detail = format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {what} are specified"
            );
            errors.invalid(&Path::new("spec.ipFamilyPolicy"), SINGLE_STACK, detail);
        }
    }
}

/// Returns the Service's families, followed by those of the cluster IPs that have none yet.
fn infer_from_cluster_ips(
    svc: &Value,
    configured: &[IpFamily],
    errors: &mut Errors,
) -> Vec<IpFamily> {
    let mut families = of(svc);
    let ips = list(svc, "clusterIPs");
    for (i, ip) in ips.iter().enumerate().skip(families.len()) {
        // `None` has no family.
        let Some(Ok(ip)) = ip.as_str().map(str::parse) else {
            break;
        };
        let family = IpFamily::of(ip);
        if configured.contains(&family) {
            families.push(family);
        } else {
            let detail = format!("{family} is not configured on this cluster");
            errors.invalid(&Path::new("spec.clusterIPs").index(i), json!(ips), detail);
        }
    }
    families
}

fn reject_unconfigured(
    svc: &Value,
    families: &[IpFamily],
    configured: &[IpFamily],
    errors: &mut Errors,
) {
    if policy(svc) == REQUIRE_DUAL_STACK && configured.len() < 2 {
        errors.invalid(
            &Path::new("spec.ipFamilyPolicy"),
            REQUIRE_DUAL_STACK,
            "this cluster is not configured for dual-stack services",
        );
    }
    for (i, family) in families.iter().enumerate() {
        if !configured.contains(family) {
            let path = Path::new("spec.ipFamilies").index(i);
            errors.invalid(&path, family.name(), "not configured on this cluster");
        }
    }
}
