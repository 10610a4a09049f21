//! Selectors of devices: expressions over `device`, with its `driver`, and its `attributes` and `capacity` by domain and name.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use serde_json::{Value, json};

use super::library::units::semver;
use super::value::Key;
use super::{Budget, Fault, Program, Val, check};
use crate::quantity::Quantity;
use crate::val::NULL;

/// What one selector may cost for one device.
const STEPS: u64 = 1_000_000;

static DEVICE: LazyLock<Value> = LazyLock::new(|| {
    let properties =
        json!({"driver": {"type": "string"}, "attributes": {}, "capacity": {}, "allowMultipleAllocations": {"type": "boolean"}});
    json!({"type": "object", "properties": properties})
});

/// Says whether it selects a device of a driver, as a ResourceSlice has it.
pub type Selector = Box<dyn Fn(&str, &Value) -> Result<bool, String> + Send + Sync>;

/// Reads a selector; an error says what is wrong with it.
pub fn compile(expression: &str) -> Result<Selector, String> {
    let program = Program::new(expression)?;
    let wrong = check::returning(&program, &[("device", Some(&DEVICE))], &["bool"]);
    if !wrong.is_empty() {
        return Err(wrong.join("\n"));
    }
    Ok(Box::new(move |driver, device| {
        match of(driver, device).and_then(|device| program.eval(&[("device", device)], &mut Budget::new(STEPS))) {
            Ok(Val::Bool(selected)) => Ok(selected),
            Ok(other) => Err(format!("its value is of the type {}, not bool", other.type_name())),
            Err(fault) => Err(fault.to_string()),
        }
    }))
}

/// Whether a text can be the value of an attribute that is a version.
pub fn is_version(text: &str) -> bool {
    semver(text, false).is_ok()
}

fn of<'v>(driver: &'v str, device: &'v Value) -> Result<Val<'v>, Fault> {
    let attribute = |of: &'v Value| match of.as_object().and_then(|one| one.iter().next()) {
        Some((kind, Value::String(text))) if kind == "version" => semver(text, false),
        Some((_, value)) => Val::of(value, &NULL),
        None => Ok(Val::Null),
    };
    let capacity = |of: &Value| {
        let amount = Quantity::parse(of["value"].as_str().unwrap_or_default()).map_err(|error| Fault::Failed(error.to_string()))?;
        Ok(Val::Quantity(Arc::new(amount)))
    };
    let fields = [
        ("driver", Val::text(driver)),
        ("attributes", by_domain(driver, &device["attributes"], attribute)?),
        ("capacity", by_domain(driver, &device["capacity"], capacity)?),
        ("allowMultipleAllocations", Val::Bool(device["allowMultipleAllocations"] == true)),
    ];
    Ok(Val::Map(Arc::new(fields.into_iter().map(|(name, value)| (Key::Text(name.into()), value)).collect())))
}

/// A name without a domain is of the driver's.
fn by_domain<'v>(driver: &'v str, all: &'v Value, value: impl Fn(&'v Value) -> Result<Val<'v>, Fault>) -> Result<Val<'v>, Fault> {
    let mut domains: BTreeMap<&'v str, BTreeMap<Key<'v>, Val<'v>>> = BTreeMap::new();
    for (name, of) in all.as_object().into_iter().flatten() {
        let (domain, name) = name.split_once('/').unwrap_or((driver, name));
        domains.entry(domain).or_default().insert(Key::Text(name.into()), value(of)?);
    }
    Ok(Val::Domains(Arc::new(domains.into_iter().map(|(domain, all)| (Key::Text(domain.into()), Val::Map(Arc::new(all)))).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_see_attributes_and_capacities_by_domain() {
        let attributes =
            json!({"model": {"string": "a"}, "bus.io/lane": {"int": 3}, "firmware": {"version": "1.10.0"}, "ecc": {"bool": true}});
        let device = json!({"name": "gpu-0", "attributes": attributes, "capacity": {"memory": {"value": "80Gi"}}});
        for (expression, expected) in [
            ("device.driver == 'gpu.io' && device.attributes['gpu.io'].model == 'a' && device.attributes['bus.io'].lane > 2", "true"),
            ("device.capacity['gpu.io'].memory.compareTo(quantity('100Gi')) >= 0", "false"),
            ("cel.bind(own, device.attributes['gpu.io'], own.ecc && own.firmware.isGreaterThan(semver('1.9.0')))", "true"),
            ("has(device.attributes['other.io'].model) || 'other.io' in device.attributes", "false"),
            ("device.attributes['other.io'].model == 'a'", "no such key: model"),
            ("device.driver", "must evaluate to bool but got string"),
            ("device.attributes['gpu.io'].model", "not bool"),
            ("device.atributes.size() > 0", "undefined field 'atributes'"),
            ("cel.bind(a, 1, b)", "undeclared reference to 'b'"),
        ] {
            let said = compile(expression).and_then(|selects| selects("gpu.io", &device)).map_or_else(|why| why, |is| is.to_string());
            assert!(said.contains(expected), "{expression}: {said}");
        }
    }
}
