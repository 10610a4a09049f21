//! Rolling updates: which old pods go, and which nodes get a second pod, within what the strategy allows. Pods too many, missing ones and
//! ended ones are not their business: nodes are put in order first.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::view::View;
use crate::meta;

/// What an update does next.
#[derive(Debug, Default)]
pub(super) struct Step<'a> {
    /// Pods that go.
    pub(super) gone: Vec<&'a Arc<Pod>>,
    /// Nodes that get a pod beside the one they have.
    pub(super) second: Vec<&'a str>,
}

/// What a node has of the present template, and what of earlier ones. `None`: more than one of either.
type Both<'a> = Option<(Option<&'a Arc<Pod>>, Option<&'a Arc<Pod>>)>;

fn both<'a>(view: &View<'_>, pods: &[&'a Arc<Pod>]) -> Both<'a> {
    let staying = pods.iter().copied().filter(|pod| !meta::deleting(&pod.metadata));
    let (new, old): (Vec<_>, Vec<_>) = staying.partition(|pod| view.is_new(pod));
    (new.len() < 2 && old.len() < 2).then(|| (new.first().copied(), old.first().copied()))
}

/// Decides.
pub(super) fn step<'a>(view: &View<'a>) -> Step<'a> {
    if !view.rolls() {
        return Step::default();
    }
    let wanted = view.wanted();
    match view.surge(wanted) {
        0 => replace(view, wanted),
        surge => double(view, wanted, surge),
    }
}

/// Old pods go first, as many as may be missing. Those that are unavailable anyway go at once, and count as missing.
fn replace<'a>(view: &View<'a>, wanted: i32) -> Step<'a> {
    let (mut missing, mut gone, mut candidates) = (0, Vec::new(), Vec::new());
    for (node, pods) in &view.pods {
        let is_missing = match both(view, pods) {
            Some((None, Some(old))) => {
                let list = if view.available(old) { &mut candidates } else { &mut gone };
                list.push(old);
                !view.available(old)
            }
            Some((Some(new), None)) => !view.available(new),
            // One is on its way out, or the node is about to be put in order.
            _ => true,
        };
        missing += i32::from(is_missing && view.wants(node));
    }
    let room = usize::try_from(view.unavailable(wanted) - missing).unwrap_or(0);
    gone.extend(candidates.into_iter().take(room));
    Step { gone, second: Vec::new() }
}

/// New pods come first, as many as there may be too many; an old one goes when its successor works. One that does not work anyway gets its
/// successor at once.
fn double<'a>(view: &View<'a>, wanted: i32, surge: i32) -> Step<'a> {
    let mut step = Step::default();
    let (mut doubled, mut available) = (0, 0);
    let (mut candidates, mut misplaced) = (Vec::new(), Vec::new());
    for (node, pods) in &view.pods {
        let Some((new, old)) = both(view, pods) else {
            doubled += 1;
            continue;
        };
        available += i32::from([new, old].into_iter().flatten().any(|pod| view.available(pod)));
        let Some(old) = old else { continue };
        match new {
            Some(new) if view.available(new) => step.gone.push(old),
            Some(_) => doubled += 1,
            None if view.wants(node) && view.available(old) => candidates.push(*node),
            None if view.wants(node) => step.second.push(node),
            // It would get no successor there.
            None if view.available(old) => misplaced.push(old),
            None => step.gone.push(old),
        }
    }
    // A pod that works where none is wanted any more goes when there are enough without it.
    step.gone.extend(misplaced.into_iter().take(usize::try_from(available - wanted).unwrap_or(0)));
    step.second.extend(candidates.into_iter().take(usize::try_from(surge - doubled).unwrap_or(0)));
    step
}
