//! Validation of binding conditions, of share IDs, and of a ResourceClaim's `status.devices`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use kontiki_tree::Value;

use crate::field::Errors;
use crate::json::{list_at, semantic_eq};
use crate::schema::format;
use crate::validation::field_value::FieldValue;
use crate::validation::names;
use crate::validation::status::cluster::validate_conditions;

const MAX_BINDING_CONDITIONS: usize = 4;
const MAX_STATUS_CONDITIONS: usize = 8;
const MAX_DATA_BYTES: usize = 10 << 10;
const MAX_ADDRESSES: usize = 16;

/// Validates the binding conditions of a device, or of an allocation result.
pub(super) fn validate_binding_conditions(device: &FieldValue<'_>, errors: &mut Errors) {
    let lists = ["bindingConditions", "bindingFailureConditions"].map(|name| device.get(name));
    let mut seen = BTreeSet::new();
    for list in &lists {
        list.check_max_items(errors, MAX_BINDING_CONDITIONS);
        for condition in list.items() {
            condition.check_format(errors, names::qualified_name);
            if !seen.insert(condition.text()) {
                condition.duplicate(errors);
            }
        }
    }
    if !seen.is_empty()
        && let Some(missing) = lists.iter().find(|list| list.list().is_empty())
    {
        missing.invalid(
            errors,
            "bindingConditions and bindingFailureConditions must be set together",
        );
    }
}

/// Validates what a status update adds to a claim. What is already stored must not keep the claim
/// from being reserved or released.
pub(super) fn validate_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    let results = status.get("allocation").get("devices").get("results");
    if old["status"]["allocation"].is_null() {
        for result in results.items() {
            validate_binding_conditions(&result, errors);
            validate_share_id(&result.get("shareID"), errors);
        }
    }
    let stored = list_at(old, &["status", "devices"]);
    let allocated: BTreeSet<_> = results.items().map(|result| share_key(&result)).collect();
    let mut seen = BTreeSet::new();
    for device in status.get("devices").items() {
        let is_first = seen.insert(share_key(&device));
        if stored
            .iter()
            .any(|stored| semantic_eq(stored, device.value))
        {
            continue;
        }
        if !is_first {
            device.duplicate(errors);
        } else if !allocated.contains(&share_key(&device)) {
            errors.invalid(
                &device.path,
                device.get("device").text(),
                "must be an allocated device in the claim",
            );
        }
        validate_device_status(&device, errors);
    }
}

fn share_key<'a>(device: &FieldValue<'a>) -> [&'a str; 4] {
    ["driver", "pool", "device", "shareID"].map(|field| device.get(field).text())
}

fn validate_share_id(id: &FieldValue<'_>, errors: &mut Errors) {
    let text = id.text();
    let is_normalized = text.len() == 36 && text == text.to_ascii_lowercase();
    if id.is_set() && !(is_normalized && format::is_valid("uuid", text)) {
        id.invalid(errors, "must be a UUID in lower case, with hyphens");
    }
}

fn validate_device_status(device: &FieldValue<'_>, errors: &mut Errors) {
    let conditions = device.get("conditions");
    conditions.check_max_items(errors, MAX_STATUS_CONDITIONS);
    validate_conditions(&conditions, errors);
    let data = device.get("data");
    if data.is_set() && data.map().is_none() {
        data.invalid(errors, "must be a JSON object");
    } else if data.value.to_string().len() > MAX_DATA_BYTES {
        errors.too_long(&data.path, MAX_DATA_BYTES);
    }
    validate_network_data(&device.get("networkData"), errors);
}

fn validate_network_data(network: &FieldValue<'_>, errors: &mut Errors) {
    for (field, max_bytes) in [("interfaceName", 256), ("hardwareAddress", 128)] {
        if network.get(field).text().len() > max_bytes {
            errors.too_long(&network.path.child(field), max_bytes);
        }
    }
    let addresses = network.get("ips");
    addresses.check_max_items(errors, MAX_ADDRESSES);
    let mut seen = BTreeSet::new();
    for address in addresses.items() {
        if canonical_address(address.text()).as_deref() != Some(address.text()) {
            address.invalid(
                errors,
                "must be a canonical address with a prefix length, such as 10.0.0.5/24",
            );
        } else if !seen.insert(address.text()) {
            address.duplicate(errors);
        }
    }
}

fn canonical_address(text: &str) -> Option<String> {
    let (ip, length) = text.split_once('/')?;
    let ip = ip.parse::<IpAddr>().ok()?.to_canonical();
    let length: u8 = length.parse().ok()?;
    (length <= if ip.is_ipv4() { 32 } else { 128 }).then(|| format!("{ip}/{length}"))
}
