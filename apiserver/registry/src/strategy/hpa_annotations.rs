//! The formats of the annotations in which `autoscaling/v1` carries metrics and scaling behavior.

use kontiki_tree::{Value, json};

use crate::json::{list_mut, remove_at, set_at};

/// The fields that differ between the versions, for one type of metric source.
struct Source {
    field: &'static str,
    /// Each field's name in v1, and its path in v2.
    identifiers: &'static [(&'static str, &'static [&'static str])],
    /// The names in v2. In v1, the first is always present, except in some targets.
    amounts: &'static [&'static str],
}

const NAME: (&str, &[&str]) = ("metricName", &["metric", "name"]);
const SELECTOR: &[&str] = &["metric", "selector"];
const SOURCES: [Source; 5] = [
    Source {
        field: "resource",
        identifiers: &[],
        amounts: &["averageValue", "averageUtilization"],
    },
    Source {
        field: "containerResource",
        identifiers: &[],
        amounts: &["averageValue", "averageUtilization"],
    },
    Source {
        field: "pods",
        identifiers: &[NAME, ("selector", SELECTOR)],
        amounts: &["averageValue"],
    },
    Source {
        field: "object",
        identifiers: &[
            NAME,
            ("selector", SELECTOR),
            ("target", &["describedObject"]),
        ],
        amounts: &["value", "averageValue"],
    },
    Source {
        field: "external",
        identifiers: &[NAME, ("metricSelector", SELECTOR)],
        amounts: &["value", "averageValue"],
    },
];

/// The v2 field that holds the amounts of a metric in the spec.
pub(super) const TARGET: &str = "target";
/// The v2 field that holds the amounts of a metric in the status.
pub(super) const CURRENT: &str = "current";

impl Source {
    fn v1_name(&self, parent: &str, amount: &str) -> String {
        if (self.field, amount) == ("object", "averageValue") {
            return amount.into();
        }
        parent.to_owned() + &with_initial(amount, str::make_ascii_uppercase)
    }

    /// Returns the amount that v1 cannot omit, and so gives as zero.
    fn mandatory_amount(&self, parent: &str) -> Option<&'static str> {
        (parent == CURRENT || ["object", "pods"].contains(&self.field)).then_some(self.amounts[0])
    }

    fn flatten(&self, source: &mut Value, parent: &str) {
        let mut amounts = remove_at(source, &[parent]).unwrap_or_default();
        if let Some(name) = self.mandatory_amount(parent)
            && amounts[name].is_null()
        {
            set_at(&mut amounts, &[name], json!("0"));
        }
        for name in self.amounts {
            set_at(
                source,
                &[&self.v1_name(parent, name)],
                amounts[name].clone(),
            );
        }
        for (name, path) in self.identifiers {
            move_field(source, path, &[name]);
        }
        remove_at(source, &["metric"]);
    }

    fn nest(&self, source: &mut Value, parent: &str) {
        for (name, path) in self.identifiers {
            move_field(source, &[name], path);
        }
        for name in self.amounts {
            move_field(source, &[&self.v1_name(parent, name)], &[parent, name]);
        }
        let Some(Value::Object(amounts)) = source.get_mut(parent) else {
            return;
        };
        if let Some(name) = self.mandatory_amount(parent)
            && amounts.len() > 1
        {
            amounts.retain(|field, amount| field != name || *amount != "0");
        }
        if parent == TARGET {
            let target_type = if amounts.contains_key("averageUtilization") {
                "Utilization"
            } else if amounts.contains_key("averageValue") {
                "AverageValue"
            } else {
                "Value"
            };
            amounts.insert("type".into(), json!(target_type));
        }
    }
}

/// `parent` is [`TARGET`] or [`CURRENT`].
pub(super) fn metrics_to_v1(metrics: Value, parent: &str) -> Value {
    convert_metrics(metrics, |source, value| source.flatten(value, parent))
}

/// `parent` is [`TARGET`] or [`CURRENT`].
pub(super) fn metrics_to_v2(metrics: Value, parent: &str) -> Value {
    convert_metrics(metrics, |source, value| source.nest(value, parent))
}

fn convert_metrics(mut metrics: Value, convert: impl Fn(&Source, &mut Value)) -> Value {
    for metric in list_mut(&mut metrics, &[]) {
        for source in &SOURCES {
            if let Some(value) = metric.get_mut(source.field) {
                convert(source, value);
            }
        }
    }
    metrics
}

/// Kubernetes writes this annotation with the field names of its Go types.
pub(super) fn behavior_to_v1(behavior: Value) -> Value {
    rename_fields(behavior, str::make_ascii_uppercase)
}

pub(super) fn behavior_to_v2(behavior: Value) -> Value {
    rename_fields(behavior, str::make_ascii_lowercase)
}

fn rename_fields(value: Value, case: fn(&mut str)) -> Value {
    match value {
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| (with_initial(&name, case), rename_fields(value, case)))
            .collect(),
        Value::Array(items) => items
            .into_iter()
            .map(|item| rename_fields(item, case))
            .collect(),
        scalar => scalar,
    }
}

fn with_initial(name: &str, case: fn(&mut str)) -> String {
    let mut name = name.to_owned();
    if let Some(initial) = name.get_mut(..1) {
        case(initial);
    }
    name
}

fn move_field(object: &mut Value, from: &[&str], to: &[&str]) {
    if let Some(value) = remove_at(object, from) {
        set_at(object, to, value);
    }
}
