//! Strategies and validation for Endpoints and EndpointSlices.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, GenerationPolicy, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::validation::field_value::FieldValue;
use crate::validation::pod::containers::PROTOCOLS;
use crate::validation::{names, net};

pub const ENDPOINTS: Strategy = Strategy {
    defaults: defaults::network::default_endpoints,
    validate: validate_endpoints,
    allow_create_on_update: true,
    ..DEFAULT_STRATEGY
};

pub const ENDPOINT_SLICE: Strategy = Strategy {
    generation: GenerationPolicy::ContentAndLabels,
    defaults: defaults::network::default_endpoint_slice,
    prepare_create: drop_deprecated_topology,
    prepare_update: |slice, old| {
        if slice["endpoints"] != old["endpoints"] {
            drop_deprecated_topology(slice);
        }
    },
    validate: validate_endpoint_slice,
    validate_update: |new, old, errors| {
        errors.immutable(
            &Path::new("addressType"),
            &new["addressType"],
            &old["addressType"],
        )
    },
    ..DEFAULT_STRATEGY
};

/// The field is read-only in `v1`.
fn drop_deprecated_topology(slice: &mut Value) {
    for endpoint in crate::json::list_mut(slice, &["endpoints"]) {
        crate::json::remove_at(endpoint, &["deprecatedTopology"]);
    }
}

fn validate_endpoints(obj: &Value, errors: &mut Errors) {
    for subset in FieldValue::from_field(obj, "subsets").items() {
        let lists = ["addresses", "notReadyAddresses"].map(|l| subset.get(l));
        if lists.iter().all(|l| l.list().is_empty()) {
            subset.required(errors, "must specify `addresses` or `notReadyAddresses`");
        }
        for address in lists.iter().flat_map(FieldValue::items) {
            net::validate_ip(&address.get("ip"), errors);
            address
                .get("hostname")
                .check_format_if_set(errors, names::dns1123_label);
            if address.get("nodeName").is_set() {
                address
                    .get("nodeName")
                    .check_format(errors, names::dns1123_subdomain);
            }
            net::validate_non_special_ip(&address.get("ip"), errors);
        }
        let ports = subset.get("ports");
        for port in ports.items() {
            let name = port.get("name");
            if ports.list().len() > 1 {
                name.check_required_format(errors, names::dns1123_label)
            } else {
                name.check_format_if_set(errors, names::dns1123_label)
            }
            port.get("port").check_port(errors);
            port.get("protocol").check_one_of(errors, PROTOCOLS);
            validate_app_protocol(&port.get("appProtocol"), errors);
        }
    }
}

/// Validates an `appProtocol`, which is a well-known name or a domain-prefixed one.
pub fn validate_app_protocol(protocol: &FieldValue<'_>, errors: &mut Errors) {
    if protocol.is_set() {
        protocol.check_format(errors, names::qualified_name);
    }
}

/// Limits for an EndpointSlice.
const MAX_ENDPOINTS: usize = 1000;
const MAX_PORTS: usize = 20_000;
const MAX_ADDRESSES: usize = 100;
const MAX_HINTS: usize = 8;

fn validate_endpoint_slice(obj: &Value, errors: &mut Errors) {
    let address_type = FieldValue::from_field(obj, "addressType");
    address_type.check_one_of(errors, &["FQDN", "IPv4", "IPv6"]);
    let endpoint_list = FieldValue::from_field(obj, "endpoints");
    endpoint_list.check_max_items(errors, MAX_ENDPOINTS);
    if endpoint_list.list().len() <= MAX_ENDPOINTS {
        endpoint_list
            .items()
            .for_each(|endpoint| validate_endpoint(&endpoint, address_type.text(), errors));
    }
    let ports = FieldValue::from_field(obj, "ports");
    ports.check_max_items(errors, MAX_PORTS);
    if ports.list().len() > MAX_PORTS {
        return;
    }
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        name.check_format_if_set(errors, names::dns1123_label);
        if !seen.insert(name.text()) {
            errors.duplicate(&name.path, name.text());
        }
        port.get("protocol").check_one_of(errors, PROTOCOLS);
        validate_app_protocol(&port.get("appProtocol"), errors);
    }
}

fn validate_endpoint(endpoint: &FieldValue<'_>, address_type: &str, errors: &mut Errors) {
    let addresses = endpoint.get("addresses");
    if addresses.list().is_empty() {
        addresses.required(errors, "must contain at least 1 address");
    }
    addresses.check_max_items(errors, MAX_ADDRESSES);
    for address in addresses.items() {
        match address_type {
            "IPv4" | "IPv6" => {
                // Upstream reports an address of the wrong IP family at the path of the list.
                if address
                    .text()
                    .parse::<std::net::IpAddr>()
                    .is_ok_and(|ip| ip.is_ipv4() != (address_type == "IPv4"))
                {
                    errors.invalid(
                        &addresses.path,
                        address.text(),
                        format!("must be an {address_type} address"),
                    );
                }
                net::validate_non_special_ip(&address, errors);
            }
            "FQDN" => address.check_format(errors, |name| {
                names::dns1123_subdomain(name.strip_suffix('.').unwrap_or(name))
            }),
            _ => {}
        }
    }
    if endpoint.get("nodeName").is_set() {
        endpoint
            .get("nodeName")
            .check_format(errors, names::dns1123_subdomain);
    }
    if endpoint.get("hostname").is_set() {
        endpoint
            .get("hostname")
            .check_format(errors, names::dns1123_label);
    }
    let hints = endpoint.get("hints");
    validate_hints(&hints.get("forZones"), names::label_value, errors);
    validate_hints(&hints.get("forNodes"), names::dns1123_subdomain, errors);
}

fn validate_hints(hints: &FieldValue<'_>, format: fn(&str) -> Vec<String>, errors: &mut Errors) {
    hints.check_max_items(errors, MAX_HINTS);
    let mut seen = BTreeSet::new();
    for name in hints.items().map(|hint| hint.get("name")) {
        if !seen.insert(name.text()) {
            errors.duplicate(&name.path, name.text());
        }
        name.check_format(errors, format);
    }
}
