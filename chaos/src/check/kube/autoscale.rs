//! What autoscalers must not do: leave their bounds, take back within the stabilization window what they have added, remove a node
//! that has pods, recommend outside their own bounds, or forget with a leader what they have recommended. Their evictions are judged by K7. Nobody else may scale a Deployment that has an autoscaler.

use std::collections::BTreeMap;

use serde_json::Value;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation};
use super::{deleting, full_name, list, number, steps, terminal, text};
use crate::history::History;

const CHECK: &str = "autoscale";

/// All objects as of a revision.
#[derive(Default)]
struct Living<'a>(BTreeMap<&'a str, &'a Value>);

impl Living<'_> {
    /// Those of a kind; in the namespace of `beside`, if that has one.
    fn all(&self, plural: &str, beside: &Value) -> Vec<&Value> {
        let prefix = format!("/registry/{plural}/{}/", text(beside, "/metadata/namespace")).replace("//", "/");
        self.0.iter().filter(|(key, _)| key.starts_with(&prefix)).map(|(_, object)| *object).collect()
    }
}

/// The check `autoscale`.
pub fn judge(history: &History) -> Outcome {
    let (mut tally, times, steps) = (Tally::default(), Times::new(history), steps(history, "/registry/"));
    let (mut living, mut grown) = (Living::default(), BTreeMap::new());
    for step in &steps {
        match step.after.as_deref() {
            Some(object) => living.0.insert(step.key, object),
            None => living.0.remove(step.key),
        };
        let wrong = match (step.key.split('/').nth(2), step.before.as_deref(), step.after.as_deref()) {
            (Some("deployments"), Some(old), Some(new)) => {
                let grown = grown.entry(step.key).or_insert(0);
                rescaled((old, new), &living, (step.revision, grown), &times, &mut tally)
            }
            (Some("autoscaling.k8s.io"), Some(old), Some(new)) if old["status"] != new["status"] => recommended(old, new, &mut tally),
            (_, Some(node), None) if list(node, "/spec/taints").iter().any(|taint| taint["key"] == "ToBeDeletedByClusterAutoscaler") => {
                tally.saw("nodes removed");
                let on_it = |pod: &&Value| pod["spec"]["nodeName"] == node["metadata"]["name"] && !deleting(pod) && !terminal(pod);
                living.all("pods", node).into_iter().find(on_it).map(|pod| format!("the node of pod {} is removed", full_name(pod)))
            }
            _ => None,
        };
        if let Some(detail) = wrong {
            tally.fail(Violation::new(CHECK, detail).revision(step.revision));
        }
    }
    tally.finish(CHECK, &["scale-ups", "scale-downs"])
}

fn recommended(old: &Value, new: &Value, tally: &mut Tally) -> Option<String> {
    let [before, now] = [old, new].map(|vpa| list(vpa, "/status/recommendation/containerRecommendations"));
    if now.len() < before.len() {
        return Some(format!("{} takes a recommendation back", full_name(new)));
    }
    now.iter().find_map(|one| {
        tally.saw("recommendations");
        let cpu = ["lowerBound", "target", "upperBound"].map(|field| text(&one[field], "/cpu").trim_end_matches('m').parse::<u64>().ok());
        (!cpu.is_sorted() || cpu[0].is_none()).then(|| format!("{} recommends outside its bounds: {one}", full_name(new)))
    })
}

/// `grown`: the revision of the Deployment's last scale-up.
fn rescaled(
    (old, new): (&Value, &Value),
    living: &Living<'_>,
    (now, grown): (i64, &mut i64),
    times: &Times,
    tally: &mut Tally,
) -> Option<String> {
    let (from, to) = number(old, "/spec/replicas").zip(number(new, "/spec/replicas")).filter(|(from, to)| from != to)?;
    let its = |hpa: &&Value| hpa["spec"]["scaleTargetRef"]["name"] == new["metadata"]["name"];
    let hpa = living.all("horizontalpodautoscalers", new).into_iter().find(its)?;
    tally.saw(if to > from { "scale-ups" } else { "scale-downs" });
    let bounds = number(hpa, "/spec/minReplicas").unwrap_or(1)..=number(hpa, "/spec/maxReplicas")?;
    if !bounds.contains(&to) {
        return Some(format!("{} is scaled to {to}, outside {bounds:?}", full_name(new)));
    }
    if to > from {
        *grown = now;
        return None;
    }
    let window = number(hpa, "/spec/behavior/scaleDown/stabilizationWindowSeconds").unwrap_or(300).unsigned_abs();
    times.not_yet(*grown, times.there_by(now)?.saturating_sub(window * 1_000_000_000))?;
    Some(format!("{} flaps: from {from} to {to} within {window} s of its scale-up at {grown}", full_name(new)))
}
