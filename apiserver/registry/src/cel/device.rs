//! CEL device selectors for dynamic resource allocation (DRA).
//!
//! A selector is an expression over the variable `device`, which has a `driver`, and `attributes`
//! and `capacity` keyed by domain and then by name.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use kontiki_tree::{ToValue as _, Value, json};

use super::library::quantity_semver::parse_semver;
use super::value::MapKey;
use super::{CostBudget, EvalError, Program, Val, check};
use crate::json::NULL;
use crate::quantity::Quantity;

/// The cost limit for evaluating one selector against one device.
const MAX_SELECTOR_STEPS: u64 = 1_000_000;

static DEVICE_SCHEMA: LazyLock<Value> = LazyLock::new(|| {
    let properties = json!({
        "driver": { "type": "string" },
        "attributes": {},
        "capacity": {},
        "allowMultipleAllocations": { "type": "boolean" },
    });
    json!({"type": "object", "properties": properties})
});

/// A selector that cannot be compiled or evaluated. Users see the message in a claim or an event.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(String);

/// A compiled selector. It takes a driver name and a device from a ResourceSlice, and returns
/// whether the device matches.
pub type DeviceSelector =
    Box<dyn Fn(&str, &serde_json::Value) -> Result<bool, SelectorError> + Send + Sync>;

/// Parses and type-checks a selector expression.
pub fn compile(expression: &str) -> Result<DeviceSelector, SelectorError> {
    let program = Program::new(expression).map_err(|error| SelectorError(error.to_string()))?;
    let errors =
        check::check_lenient_returning(&program, &[("device", Some(&DEVICE_SCHEMA))], &["bool"]);
    if !errors.is_empty() {
        return Err(SelectorError(errors.join("\n")));
    }
    Ok(Box::new(move |driver, device| {
        match device_value(driver, &device.to_value()).and_then(|device| {
            program.eval(
                &[("device", device)],
                &mut CostBudget::new(MAX_SELECTOR_STEPS),
            )
        }) {
            Ok(Val::Bool(selected)) => Ok(selected),
            Ok(other) => Err(SelectorError(format!(
                "the selector evaluated to {}, not bool",
                other.type_name()
            ))),
            Err(error) => Err(SelectorError(error.to_string())),
        }
    }))
}

/// Returns whether `text` is valid as the value of a `version` attribute.
pub fn is_semver(text: &str) -> bool {
    parse_semver(text, false).is_ok()
}

/// Converts a device from a ResourceSlice to the value of the `device` variable.
fn device_value<'v>(driver: &'v str, device: &'v Value) -> Result<Val<'v>, EvalError> {
    let attribute = |entry: &'v Value| match entry
        .as_object()
        .and_then(|typed_value| typed_value.iter().next())
    {
        Some((kind, Value::String(text))) if kind == "version" => parse_semver(text, false),
        Some((_, value)) => Val::from_json(value, &NULL),
        None => Ok(Val::Null),
    };
    let capacity = |entry: &Value| {
        let amount = Quantity::parse(entry["value"].as_str().unwrap_or_default())
            .map_err(|error| EvalError::Failed(error.to_string()))?;
        Ok(Val::Quantity(Arc::new(amount)))
    };
    let fields = [
        ("driver", Val::string(driver)),
        (
            "attributes",
            group_by_domain(driver, &device["attributes"], attribute)?,
        ),
        (
            "capacity",
            group_by_domain(driver, &device["capacity"], capacity)?,
        ),
        (
            "allowMultipleAllocations",
            Val::Bool(device["allowMultipleAllocations"] == true),
        ),
    ];
    Ok(Val::Map(Arc::new(
        fields
            .into_iter()
            .map(|(name, value)| (MapKey::String(name.into()), value))
            .collect(),
    )))
}

/// Groups attributes or capacities by the domain in their names. An unqualified name belongs to the
/// driver's domain.
fn group_by_domain<'v>(
    driver: &'v str,
    entries: &'v Value,
    convert: impl Fn(&'v Value) -> Result<Val<'v>, EvalError>,
) -> Result<Val<'v>, EvalError> {
    let mut domains: BTreeMap<&'v str, BTreeMap<MapKey<'v>, Val<'v>>> = BTreeMap::new();
    for (name, entry) in entries.as_object().into_iter().flatten() {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains
            .entry(domain)
            .or_default()
            .insert(MapKey::String(name.into()), convert(entry)?);
    }
    Ok(Val::DomainMap(Arc::new(
        domains
            .into_iter()
            .map(|(domain, entries)| (MapKey::String(domain.into()), Val::Map(Arc::new(entries))))
            .collect(),
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_see_attributes_and_capacities_by_domain() {
        let attributes = json!({
            "model": { "string": "a" },
            "bus.io/lane": { "int": 3 },
            "firmware": { "version": "1.10.0" },
            "ecc": { "bool": true },
        });
        let device = json!({
            "name": "gpu-0",
            "attributes": attributes,
            "capacity": { "memory": { "value": "80Gi" } },
        });
        for (expression, expected) in [
            (
                "device.driver == 'gpu.io' && device.attributes['gpu.io'].model == 'a' && \
                 device.attributes['bus.io'].lane > 2",
                "true",
            ),
            (
                "device.capacity['gpu.io'].memory.compareTo(quantity('100Gi')) >= 0",
                "false",
            ),
            (
                "cel.bind(own, device.attributes['gpu.io'], own.ecc && \
                 own.firmware.isGreaterThan(semver('1.9.0')))",
                "true",
            ),
            (
                "has(device.attributes['other.io'].model) || 'other.io' in device.attributes",
                "false",
            ),
            (
                "device.attributes['other.io'].model == 'a'",
                "no such key: model",
            ),
            ("device.driver", "must evaluate to bool but got string"),
            ("device.attributes['gpu.io'].model", "not bool"),
            ("device.atributes.size() > 0", "undefined field 'atributes'"),
            ("cel.bind(a, 1, b)", "undeclared reference to 'b'"),
        ] {
            let result = compile(expression)
                .and_then(|selector| selector("gpu.io", &serde_json::json!(device)))
                .map_or_else(|error| error.to_string(), |selected| selected.to_string());
            assert!(result.contains(expected), "{expression}: {result}");
        }
    }
}
