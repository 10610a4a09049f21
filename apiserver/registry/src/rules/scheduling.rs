//! Rules of what guides pods from outside: disruption budgets, priority classes, runtime classes.

use super::workload::{at_most_all, count_or_percent};
use super::{Generation, OPEN, PLAIN, Rules};
use crate::defaults;
use crate::field::Path;
use crate::val::{int_at, str_at};
use crate::validate::meta::{label_selector, labels};
use crate::validate::names;
use crate::validate::part::Part;
use crate::validate::pod::{affinity, resources};
use crate::validate::status;

/// PodDisruptionBudgets.
pub const DISRUPTION_BUDGET: Rules = Rules {
    validate_status: status::workload::disruption_budget,
    generation: Generation::Spec,
    unconditional_update: false,
    defaults: defaults::cluster::disruption_budget,
    validate: |b, e| {
        let spec = Part::of(b, "spec");
        let amounts = ["minAvailable", "maxUnavailable"].map(|f| spec.get(f));
        if amounts.iter().all(Part::is_set) {
            spec.invalid(e, "minAvailable and maxUnavailable cannot be both set");
        }
        for amount in &amounts {
            count_or_percent(amount, e);
            at_most_all(amount, e);
        }
        label_selector(spec.get("selector").v, &spec.path.child("selector"), e);
        spec.get("unhealthyPodEvictionPolicy").one_of_if_set(e, &["AlwaysAllow", "IfHealthyBudget"]);
    },
    ..OPEN
};

/// The highest priority that a user can give.
const MAX_PRIORITY: i64 = 1_000_000_000;
/// Classes that exist in every cluster, and their values.
pub const SYSTEM_CLASSES: &[(&str, i64)] = &[("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

/// PriorityClasses.
pub const PRIORITY_CLASS: Rules = Rules {
    generation: Generation::Fixed,
    defaults: defaults::cluster::priority_class,
    validate: |c, e| {
        let (name, value) = (str_at(c, &["metadata", "name"]), int_at(c, &["value"]).unwrap_or(0));
        let system = SYSTEM_CLASSES.iter().any(|(n, v)| *n == name && *v == value && c["globalDefault"] != true);
        if name.starts_with("system-") && !system {
            e.forbidden(&Path::new("metadata.name"), "priority class names with 'system-' prefix are reserved for system use only");
        } else if value > MAX_PRIORITY && !system {
            e.forbidden(&Path::new("value"), format!("maximum allowed value of a user defined priority is {MAX_PRIORITY}"));
        }
        Part::of(c, "preemptionPolicy").one_of(e, &["PreemptLowerPriority", "Never"]);
    },
    validate_update: |new, old, e| {
        if int_at(new, &["value"]).unwrap_or(0) != int_at(old, &["value"]).unwrap_or(0) {
            e.forbidden(&Path::new("value"), "may not be changed in an update.");
        }
        e.immutable(&Path::new("preemptionPolicy"), &new["preemptionPolicy"], &old["preemptionPolicy"]);
    },
    ..PLAIN
};

/// RuntimeClasses.
pub const RUNTIME_CLASS: Rules = Rules {
    create_on_update: true,
    unconditional_update: false,
    validate: |c, e| {
        Part::of(c, "handler").must(e, names::dns1123_label);
        // Upstream leaves `podFixed` out of the path.
        resources::overhead(&Part::new(&c["overhead"]["podFixed"], Path::new("overhead")), e);
        let scheduling = Part::of(c, "scheduling");
        labels(scheduling.get("nodeSelector").v, &scheduling.path.child("nodeSelector"), e);
        // Upstream names the list twice.
        let tolerations = Part::new(scheduling.get("tolerations").v, scheduling.path.child("tolerations").child("tolerations"));
        affinity::tolerations(&tolerations, e);
        tolerations.items().enumerate().filter(|(i, t)| tolerations.list()[..*i].contains(t.v)).for_each(|(_, t)| t.duplicate(e));
    },
    validate_update: |new, old, e| e.immutable(&Path::new("handler"), &new["handler"], &old["handler"]),
    ..PLAIN
};
