//! Writes a plan as a person would: in the order of its fields, and without empty values.

use serde::Serialize;
use yaml_serde::{Mapping, Value};

use super::Plan;

impl Plan {
    /// Serializes the plan as YAML from which [`Plan::parse`] reads an equal plan.
    ///
    /// # Errors
    /// Fails if a path is not UTF-8.
    pub fn to_yaml(&self) -> anyhow::Result<String> {
        let mut plan = to_mapping(self)?;
        simplify(&mut plan);
        // The application stays as it is, because its empty values have a meaning: `pods: {}`.
        for (key, value) in to_mapping(&self.application)? {
            match (plan.entry(key).or_insert(Value::Null), value) {
                (Value::Sequence(schedule), Value::Sequence(entries)) => schedule.extend(entries),
                (field, value) => *field = value,
            }
        }
        Ok(kontiki_base::yaml::to_string(&plan)?)
    }
}

/// Converts through JSON text, which keeps the order of fields, and has no tags for enums.
fn to_mapping(value: &impl Serialize) -> serde_json::Result<Mapping> {
    serde_json::from_str(&serde_json::to_string(value)?)
}

/// Removes empty values, and writes a fault without parameters as its name.
fn simplify(fields: &mut Mapping) {
    fields.retain(|key, value| {
        if key.as_str() == Some("fault")
            && let Some(name) = bare_name(value)
        {
            *value = name;
        }
        match value {
            Value::Null => false,
            Value::String(text) => !text.is_empty(),
            Value::Sequence(items) => {
                items
                    .iter_mut()
                    .filter_map(Value::as_mapping_mut)
                    .for_each(simplify);
                !items.is_empty()
            }
            Value::Mapping(inner) => {
                simplify(inner);
                !inner.is_empty()
            }
            _ => true,
        }
    });
}

fn bare_name(fault: &Value) -> Option<Value> {
    let (name, parameters) = fault.as_mapping()?.iter().next()?;
    parameters.as_mapping()?.is_empty().then(|| name.clone())
}
