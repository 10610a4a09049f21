//! Strategies and validation for IPAddresses and ServiceCIDRs (`pkg/apis/networking/validation`).

use std::net::IpAddr;

use kontiki_machinery::cidr;
use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, Strategy};
use crate::field::{Errors, Path};
use crate::json::{list_at, str_at};
use crate::validation::names::{NameRule, dns1123_subdomain};

/// The name of an IPAddress is the address itself.
pub const IP_ADDRESS: Strategy = Strategy {
    name_rule: NameRule::PathSegment,
    validate: validate_ip_address,
    validate_update: |new, old, errors| {
        errors.immutable(
            &Path::new("spec.parentRef"),
            &new["spec"]["parentRef"],
            &old["spec"]["parentRef"],
        );
    },
    ..DEFAULT_STRATEGY
};

pub const SERVICE_CIDR: Strategy = Strategy {
    validate: validate_service_cidr,
    validate_update: |new, old, errors| {
        let new_cidrs = list_at(new, &["spec", "cidrs"]);
        let old_cidrs = list_at(old, &["spec", "cidrs"]);
        // A single-stack cluster may add a CIDR of the other IP family.
        let adds_family =
            old_cidrs.len() == 1 && new_cidrs.len() == 2 && new_cidrs[0] == old_cidrs[0];
        if !adds_family {
            errors.immutable(
                &Path::new("spec.cidrs"),
                &new["spec"]["cidrs"],
                &old["spec"]["cidrs"],
            );
        }
    },
    ..DEFAULT_STRATEGY
};

fn validate_ip_address(object: &Value, errors: &mut Errors) {
    let name = str_at(object, &["metadata", "name"]);
    let path = Path::new("metadata.name");
    match name.parse::<IpAddr>() {
        Ok(ip) if ip.to_string() == name => {}
        Ok(_) => errors.invalid(&path, name, "must be a canonical format IP address"),
        Err(_) => errors.invalid(
            &path,
            name,
            "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)",
        ),
    }
    let parent = &object["spec"]["parentRef"];
    let path = Path::new("spec.parentRef");
    if !parent.is_object() {
        return errors.required(&path, "");
    }
    let group = str_at(parent, &["group"]);
    for detail in if group.is_empty() {
        Vec::new()
    } else {
        dns1123_subdomain(group)
    } {
        errors.invalid(&path.child("group"), group, detail);
    }
    for (field, is_required) in [("resource", true), ("name", true), ("namespace", false)] {
        let text = str_at(parent, &[field]);
        if text.is_empty() && is_required {
            errors.required(&path.child(field), "");
        }
        for detail in NameRule::PathSegment.check(text, false) {
            errors.invalid(&path.child(field), text, detail);
        }
    }
}

/// Returns the network address of a CIDR, or `None` unless the CIDR is in canonical form with no
/// host bits set.
fn parse_canonical_cidr(text: &str) -> Option<IpAddr> {
    cidr::parse_canonical(text)
        .ok()
        .map(|network| network.addr())
}

fn validate_service_cidr(object: &Value, errors: &mut Errors) {
    let cidrs = list_at(object, &["spec", "cidrs"]);
    let path = Path::new("spec.cidrs");
    match cidrs.len() {
        0 => return errors.required(&path, "at least one CIDR required"),
        1 | 2 => {}
        _ => {
            return errors.invalid(
                &path,
                object["spec"].clone(),
                "may only hold up to 2 values",
            );
        }
    }
    let mut families = Vec::new();
    for (i, cidr) in cidrs.iter().enumerate() {
        match parse_canonical_cidr(cidr.as_str().unwrap_or_default()) {
            Some(ip) if families.contains(&ip.is_ipv4()) => {
                errors.invalid(
                    &path,
                    object["spec"].clone(),
                    "may specify no more than one IP for each IP family",
                );
            }
            Some(ip) => families.push(ip.is_ipv4()),
            None => errors.invalid(
                &path.index(i),
                cidr.clone(),
                "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)",
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn error_paths(validate: fn(&Value, &mut Errors), object: &Value) -> Vec<String> {
        let mut e = Errors::default();
        validate(object, &mut e);
        e.0.iter().map(|e| e.path.to_string()).collect()
    }

    #[test]
    fn ip_address_requires_canonical_name_and_parent_ref() {
        let parent = json!({"resource": "services", "namespace": "ns", "name": "s"});
        let with_name =
            |name: &str| json!({"metadata": {"name": name}, "spec": {"parentRef": parent}});
        for good in ["10.96.0.1", "255.255.255.255", "fe80::42:1dff:fe84:f9e2"] {
            assert_eq!(
                error_paths(validate_ip_address, &with_name(good)),
                [""; 0],
                "{good}"
            );
        }
        for bad in ["a", "10.96.0.01", "FE80::1", "fe80:0::1", ""] {
            assert_eq!(
                error_paths(validate_ip_address, &with_name(bad)),
                ["metadata.name"],
                "{bad}"
            );
        }
        assert_eq!(
            error_paths(validate_ip_address, &json!({"metadata": {"name": "::1"}})),
            ["spec.parentRef"]
        );
        let unnamed =
            json!({"metadata": {"name": "::1"}, "spec": {"parentRef": {"resource": "services"}}});
        assert_eq!(
            error_paths(validate_ip_address, &unnamed),
            ["spec.parentRef.name"]
        );
    }

    #[test]
    fn service_cidrs_must_be_canonical_and_one_per_family() {
        let paths_for =
            |cidrs: Value| error_paths(validate_service_cidr, &json!({"spec": {"cidrs": cidrs}}));
        for good in [
            json!(["10.96.0.0/16"]),
            json!(["10.96.0.0/16", "fd00::/112"]),
            json!(["::/0"]),
            json!(["10.0.0.1/32"]),
        ] {
            assert_eq!(paths_for(good.clone()), [""; 0], "{good}");
        }
        assert_eq!(paths_for(json!([])), ["spec.cidrs"]);
        assert_eq!(
            paths_for(json!(["10.0.0.0/8", "11.0.0.0/8"])),
            ["spec.cidrs"]
        );
        for bad in [
            "10.96.0.1/16",
            "10.96.0.0",
            "10.96.0.0/33",
            "x/8",
            "fd00::/129",
        ] {
            assert_eq!(paths_for(json!([bad])), ["spec.cidrs[0]"], "{bad}");
        }
    }
}
