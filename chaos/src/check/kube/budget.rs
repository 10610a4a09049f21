//! K7: after the eviction of a ready pod, every budget that selects it and names a number has that many ready pods. The count is the
//! history's own. A pod that was lost in another way so recently that no controller need have known still counts; an evicted one never does.

use std::collections::BTreeSet;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation};
use super::past::Past;
use super::{PODS, believed_from, disruption, full_name, number, selects, serves, steps, uid};
use crate::history::History;

/// The check `K7`.
pub fn judge(history: &History) -> Outcome {
    let (mut tally, times) = (Tally::default(), Times::new(history));
    let (budgets, pods) = (Past::of(history, "/registry/poddisruptionbudgets/"), Past::of(history, PODS));
    let mut evicted = BTreeSet::new();
    for step in steps(history, PODS) {
        let by_eviction = step.after.as_deref().is_some_and(|pod| disruption(pod) == "EvictionByEvictionAPI");
        let Some(pod) = step.deletes().filter(|pod| by_eviction && serves(pod)) else { continue };
        evicted.insert(uid(pod).to_owned());
        for budget in budgets.at(step.revision).filter(|budget| selects(budget, "/spec/selector/matchLabels", pod)) {
            let Some(least) = number(budget, "/spec/minAvailable") else { continue };
            tally.saw("evictions under a budget");
            let lately = pods.moments(believed_from(history, &times, step.revision)..=step.revision).into_iter().flat_map(|r| pods.at(r));
            let healthy = lately.filter(|other| serves(other) && selects(budget, "/spec/selector/matchLabels", other)).map(uid);
            let left = healthy.filter(|uid| !evicted.contains(*uid)).collect::<BTreeSet<_>>().len();
            if (left as i64) < least {
                let detail = format!("evicting {} leaves {left} ready pods, budget {} wants {least}", full_name(pod), full_name(budget));
                tally.fail(Violation::new("K7", detail).revision(step.revision));
            }
        }
    }
    tally.finish("K7", &["evictions under a budget"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{disrupted, holds, object, ready, story};
    use super::*;

    #[test]
    fn a_budget_is_spent_once() {
        let budget = object("b", json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "x"}}}));
        let evicted = |name| ("pods", disrupted(ready(name, "n"), "EvictionByEvictionAPI"));
        let all = [("poddisruptionbudgets", budget), ("pods", ready("a", "n")), ("pods", ready("b", "n")), evicted("a"), evicted("b")];
        assert_eq!([3, 4, 5].map(|n| holds(judge(&story(&all[..n])))), [None, Some(true), Some(false)]);
    }
}
