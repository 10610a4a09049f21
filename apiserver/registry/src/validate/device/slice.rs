//! ResourceSlices: what a driver says of its devices.

use serde_json::Value;

use super::words::{self, named, one_of};
use crate::cel::device::is_version;
use crate::field::Errors;
use crate::validate::names;
use crate::validate::part::Part;
use crate::validate::pod::affinity::node_selector;

const WHERE: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
/// Devices in a slice: plain ones, and if any has taints or counters.
const DEVICES: (usize, usize) = (128, 64);

/// What must hold of every one.
pub fn check(slice: &Value, e: &mut Errors) {
    let spec = Part::of(slice, "spec");
    let (pool, devices, sets) = (spec.get("pool"), spec.get("devices"), spec.get("sharedCounters"));
    spec.get("driver").need_form(e, words::driver);
    pool.get("name").need_form(e, words::pool);
    pool.get("generation").non_negative(e);
    if pool.get("resourceSliceCount").int().unwrap_or(0) <= 0 {
        e.invalid(&pool.path.child("resourceSliceCount"), pool.get("resourceSliceCount").int().unwrap_or(0), "must be greater than zero");
    }
    let each_its_own = place(&spec, &WHERE, e) == Some(WHERE[3]);
    if !devices.list().is_empty() && !sets.list().is_empty() {
        e.invalid(&spec.path, "", "only one of `sharedCounters` or `devices` is allowed");
    }
    let advanced = devices.list().iter().any(|device| ["taints", "consumesCounters"].iter().any(|field| device[field][0].is_object()));
    named(&devices, "name", if advanced { DEVICES.1 } else { DEVICES.0 }, e);
    devices.items().for_each(|one| device(&one, each_its_own, e));
    named(&sets, "name", 8, e);
    sets.items().for_each(|set| counters(&set.get("counters"), e));
}

/// What must hold of a change.
pub fn check_update(new: &Value, old: &Value, e: &mut Errors) {
    let spec = Part::of(new, "spec");
    spec.get("pool").get("name").immutable(e, &old["spec"]["pool"]["name"]);
    ["driver", "nodeName"].iter().for_each(|field| spec.get(field).immutable(e, &old["spec"][field]));
}

/// Which nodes reach the devices.
fn place<'f>(of: &Part<'_>, fields: &[&'f str], e: &mut Errors) -> Option<&'f str> {
    let chosen = one_of(of, fields, e)?;
    let given = of.get(chosen);
    match chosen {
        "nodeName" => given.must(e, names::dns1123_subdomain),
        "nodeSelector" if given.get("nodeSelectorTerms").list().len() > 1 => {
            given.get("nodeSelectorTerms").invalid(e, "must have exactly one node selector term");
        }
        "nodeSelector" => node_selector(&given, e),
        _ if !given.is_true() => given.invalid(e, "must be either unset or set to true"),
        _ => {}
    }
    Some(chosen)
}

fn device(device: &Part<'_>, has_its_own_place: bool, e: &mut Errors) {
    let both = [device.get("attributes"), device.get("capacity")];
    both.iter().for_each(|all| words::keys(all, words::qualified, e));
    let count: usize = both.iter().map(|all| all.entries().count()).sum();
    if count > 32 {
        e.invalid(&device.path, count, "the total number of attributes and capacities must not exceed 32");
    }
    for (_, attribute) in both[0].entries() {
        let Some(kind) = one_of(&attribute, &["bool", "int", "string", "version"], e) else { continue };
        let value = attribute.get(kind);
        if value.text().len() > 64 {
            e.too_long(&value.path, 64);
        } else if kind == "version" && !is_version(value.text()) {
            value.invalid(e, "must be a string compatible with semver.org spec 2.0.0");
        }
    }
    device.get("taints").at_most(e, 16);
    for taint in device.get("taints").items() {
        taint.get("key").need_form(e, names::qualified_name);
        taint.get("value").form(e, names::label_value);
        taint.get("effect").one_of(e, &["NoExecute", "NoSchedule", "None"]);
    }
    named(&device.get("consumesCounters"), "counterSet", 2, e);
    device.get("consumesCounters").items().for_each(|of| counters(&of.get("counters"), e));
    if has_its_own_place {
        place(device, &WHERE[..3], e);
    } else if WHERE[..3].iter().any(|field| device.get(field).is_set()) {
        let why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
        e.invalid(&device.path, Value::Null, why);
    }
}

fn counters(all: &Part<'_>, e: &mut Errors) {
    if all.entries().next().is_none() {
        all.required(e, "");
    }
    all.at_most(e, 32);
    words::keys(all, names::dns1123_label, e);
}
