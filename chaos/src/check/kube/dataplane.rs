//! What nodes route and resolve, against what really ran. Services without a selector are not judged.
//!
//! K20: a node leads no connection to an address at which nothing has run for 2 s, or 10 s if another node is in trouble. K21: it has an
//! endpoint for a Service whose pod has been ready for 2 s. Both are judged four times a second while the node can know; and whatever is
//! broken, it never drops the last endpoint of a Service that always had one. K22: at a calm end every name has the right addresses.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation, clock};
use super::past::Past;
use super::{PODS, SECOND, ended_calmly, faults_before, full_name, runs, selects, serves, text, uid};
use crate::history::{At, History, NodeFact};

const SERVICES: &str = "/registry/services/specs/";
/// News reaches every node within this.
const PROMPT: At = 2 * SECOND;
/// The same where a node's grace has to pass first.
const AFTER_GRACE: At = 10 * SECOND;

/// For how long a node led a Service to these addresses.
struct Route<'a> {
    node: &'a str,
    service: &'a str,
    endpoints: &'a [String],
    /// Whether it led somewhere before.
    had_some: bool,
    from: At,
    until: At,
}

fn routes(history: &History) -> Vec<Route<'_>> {
    let (mut all, end) = (Vec::<Route<'_>>::new(), history.ended.unwrap_or_else(|| history.end()));
    for record in &history.nodes {
        let mut open = all.iter_mut().filter(|route| route.node == record.node && route.until == end);
        match &record.fact {
            NodeFact::Route { service, endpoints } => {
                let had_some = open.find(|route| route.service == service).is_some_and(|before| {
                    before.until = record.at;
                    !before.endpoints.is_empty()
                });
                all.push(Route { node: &record.node, service, endpoints, had_some, from: record.at, until: end });
            }
            NodeFact::Down => open.for_each(|route| route.until = record.at),
            _ => {}
        }
    }
    all
}

impl Route<'_> {
    /// The times at which it is judged, each with how old the node's knowledge may be.
    fn probes(&self, history: &History) -> impl Iterator<Item = (At, At)> {
        (self.from..self.until).step_by((SECOND / 4) as usize).filter_map(move |at| {
            match faults_before(history, at).collect::<Vec<_>>()[..] {
                [] => Some((at, PROMPT)),
                [one] if !one.nodes.is_empty() && one.nodes.iter().all(|hit| hit != self.node) => Some((at, AFTER_GRACE)),
                _ => None,
            }
        })
    }

    /// Its Service, if that has an address and chooses its endpoints by a selector.
    fn service<'a>(&self, services: &Past<'a>, revision: i64) -> Option<&'a Value> {
        services
            .at(revision)
            .find(|s| full_name(s) == self.service && s["spec"]["selector"].is_object() && s["spec"]["clusterIP"] != "None")
    }
}

fn behind<'a>(service: &Value, pods: &Past<'a>, revision: i64) -> impl Iterator<Item = &'a Value> {
    pods.at(revision).filter(move |pod| selects(service, "/spec/selector", pod) && serves(pod))
}

/// The check `K20`.
pub fn gone(history: &History) -> Outcome {
    let (mut tally, runs) = (Tally::default(), runs(history));
    let versions = || history.objects().iter().filter_map(Option::as_deref);
    let addresses: BTreeSet<(&str, &str)> = versions().map(|pod| (uid(pod), text(pod, "/status/podIP"))).collect();
    for route in routes(history) {
        for address in route.endpoints {
            let there: Vec<_> = runs.iter().filter(|run| addresses.contains(&(run.uid, address.as_str()))).collect();
            let probes = route.probes(history).filter(|_| !there.is_empty());
            let mut probes = probes.inspect(|_| tally.saw("connections"));
            if let Some((at, _)) = probes.find(|(at, lag)| there.iter().all(|run| run.until.saturating_add(*lag) < *at)) {
                let detail = format!("at {} {} still leads {} to {address}, where nothing runs", clock(at), route.node, route.service);
                drop(probes);
                tally.fail(Violation::new("K20", detail).at(at));
            }
        }
    }
    tally.finish("K20", &["connections"])
}

/// The check `K21`.
pub fn served(history: &History) -> Outcome {
    let (mut tally, times) = (Tally::default(), Times::new(history));
    let (services, pods) = (Past::of(history, SERVICES), Past::of(history, PODS));
    for route in routes(history) {
        tally.saw("routes");
        if !route.endpoints.is_empty() || route.service(&services, times.at_least(route.from)).is_none() {
            continue;
        }
        // The Service's uid, while it has a ready pod.
        let living = |revision| route.service(&services, revision).filter(|s| behind(s, &pods, revision).next().is_some()).map(uid);
        let throughout = |from: i64, at: At| living(from).is_some_and(|id| (from..=times.at_least(at)).all(|r| living(r) == Some(id)));
        let first = (0..=times.at_least(route.from)).filter(|_| route.had_some).find(|revision| living(*revision).is_some());
        let dropped = first.is_some_and(|first| throughout(first, route.from)).then_some(route.from);
        let late = || route.probes(history).map(|(at, _)| at).find(|at| throughout(times.at_least(at.saturating_sub(PROMPT)), *at));
        if let Some(at) = dropped.or_else(late) {
            let detail = format!("at {} {} has no endpoint for {}, which has a ready pod", clock(at), route.node, route.service);
            tally.fail(Violation::new("K21", detail).at(at));
        }
    }
    tally.finish("K21", &["routes"])
}

/// The check `K22`.
pub fn names(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let (services, pods) = (Past::of(history, SERVICES), Past::of(history, PODS));
    let mut nodes: BTreeMap<&str, BTreeSet<(String, &str)>> = BTreeMap::new();
    for record in &history.nodes {
        match &record.fact {
            NodeFact::Name { service, addresses } => {
                let known = nodes.entry(&record.node).or_default();
                known.retain(|(name, _)| name != service);
                known.extend(addresses.iter().map(|address| (service.clone(), address.as_str())));
            }
            NodeFact::Down => nodes.get_mut(record.node.as_str()).into_iter().for_each(BTreeSet::clear),
            _ => {}
        }
    }
    let mut right = BTreeSet::new();
    for service in services.at(i64::MAX) {
        match text(service, "/spec/clusterIP") {
            "None" => right.extend(behind(service, &pods, i64::MAX).map(|pod| (full_name(service), text(pod, "/status/podIP")))),
            address => right.extend([(full_name(service), address)]),
        }
    }
    for (node, known) in nodes.into_iter().filter(|_| ended_calmly(history)) {
        tally.saw("name servers at the end");
        if known != right {
            tally.fail(Violation::new("K22", format!("{node} resolves {known:?}; right is {right:?}")));
        }
    }
    tally.finish("K22", &["name servers at the end"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{exit, fact, fault, holds, object, ready, start, story};
    use super::*;
    use crate::history::NodeRecord;

    /// A Service from 10 s on, and its pod from 20 s.
    fn history(address: &str, nodes: Vec<NodeRecord>) -> History {
        let service = object("s", json!({"selector": {"app": "x"}, "clusterIP": address}));
        History { nodes, ..story(&[("services/specs", service), ("pods", ready("a", "m"))]) }
    }

    fn route(second: At, to: &str) -> NodeRecord {
        fact(second * SECOND, "n", NodeFact::Route { service: "d/s".into(), endpoints: to.split_whitespace().map(Into::into).collect() })
    }

    #[test]
    fn what_has_ended_leaves_the_routes_of_nodes_that_can_know() {
        let until = |second| history("ip-s", vec![start(0, "m", "a"), route(20, "ip-a"), exit(30 * SECOND, "m", "a"), route(second, "")]);
        assert_eq!([holds(gone(&until(31))), holds(gone(&until(33)))], [Some(true), Some(false)]);
        assert_eq!(holds(gone(&History { faults: vec![fault(29, "n")], ..until(50) })), Some(true));
        assert_eq!(holds(gone(&History { faults: vec![fault(29, "m")], ..until(50) })), Some(false));
    }

    #[test]
    fn a_ready_pod_is_routed_to() {
        let from = |second| history("ip-s", vec![route(10, ""), route(second, "ip-a")]);
        assert_eq!([holds(served(&from(21))), holds(served(&from(23)))], [Some(true), Some(false)]);
        let flushed = History { faults: vec![fault(29, "n")], ..history("ip-s", vec![route(20, "ip-a"), route(30, "")]) };
        assert_eq!(holds(served(&flushed)), Some(false), "no fault excuses that");
    }

    #[test]
    fn names_are_right_in_the_end() {
        let verdict = |address, told: &str| {
            holds(names(&history(address, vec![fact(0, "n", NodeFact::Name { service: "d/s".into(), addresses: vec![told.into()] })])))
        };
        assert_eq!([verdict("ip-s", "ip-s"), verdict("None", "ip-a"), verdict("None", "ip-b")], [Some(true), Some(true), Some(false)]);
    }
}
