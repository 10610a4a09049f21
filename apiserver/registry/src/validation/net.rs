//! Validation of IP addresses and CIDRs.

use std::net::IpAddr;

use kontiki_machinery::cidr;

use super::field_value::FieldValue;
use crate::field::Errors;

pub const INVALID_IP_MSG: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const INVALID_CIDR_MSG: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";

pub fn validate_ip(field: &FieldValue<'_>, errors: &mut Errors) {
    if field.text().parse::<IpAddr>().is_err() {
        errors.invalid(&field.path, field.text(), INVALID_IP_MSG);
    }
}

/// Validates an IP address that is usable beyond one node: not unspecified, loopback or link-local
/// (`ValidateNonSpecialIP`).
pub fn validate_non_special_ip(field: &FieldValue<'_>, errors: &mut Errors) {
    let text = field.text();
    let Ok(ip) = text.parse::<IpAddr>() else {
        return field.invalid(errors, "must be a valid IP address");
    };
    let ip = ip.to_canonical();
    if ip.is_unspecified() {
        field.invalid(errors, format!("may not be unspecified ({text})"));
    } else if ip.is_loopback() {
        field.invalid(
            errors,
            "may not be in the loopback range (127.0.0.0/8, ::1/128)",
        );
    } else if is_link_local(&ip) {
        field.invalid(
            errors,
            "may not be in the link-local range (169.254.0.0/16, fe80::/10)",
        );
    } else if is_link_local_multicast(&ip) {
        field.invalid(
            errors,
            "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)",
        );
    }
}

fn is_link_local(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

fn is_link_local_multicast(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.octets()[..3] == [224, 0, 0],
        IpAddr::V6(ip) => ip.segments()[0] & 0xff0f == 0xff02,
    }
}

pub fn validate_cidr(field: &FieldValue<'_>, errors: &mut Errors) {
    validate_cidr_text(field, field.text(), errors);
}

/// Validates `text` as a CIDR, and reports an error at the path of `field`.
pub fn validate_cidr_text(field: &FieldValue<'_>, text: &str, errors: &mut Errors) {
    if cidr::parse(text).is_err() {
        errors.invalid(&field.path, text, INVALID_CIDR_MSG);
    }
}

/// Returns whether `ips` has both an IPv4 and an IPv6 address, or `None` if any address is invalid.
pub fn is_dual_stack(mut ips: impl Iterator<Item = Option<IpAddr>>) -> Option<bool> {
    let mut has_ipv4 = false;
    let mut has_ipv6 = false;
    ips.try_for_each(|ip| {
        let ip = ip?;
        has_ipv4 |= ip.is_ipv4();
        has_ipv6 |= ip.is_ipv6();
        Some(())
    })?;
    Some(has_ipv4 && has_ipv6)
}
