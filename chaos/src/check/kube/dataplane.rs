//! Checks the Service routes and DNS records of each node against what actually ran. Services
//! without a selector are not checked.
//!
//! - K20: a node routes no connection to an address at which no container has run for 2 s, or for
//!   10 s if another node has a fault. The last endpoints of a Service may then stay for 55 s.
//! - K21: a node has an endpoint for every Service that has had a ready pod for 2 s. Under any
//!   fault, a node never drops the last endpoint of a Service that always had one.
//! - K22: at the end of a settled run, every Service name resolves to the correct addresses.
//!
//! K20 and K21 are sampled four times per second, while no fault prevents the node from receiving
//! updates.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, SECOND, container_runs, has_settled, is_serving, namespaced_name, recent_faults,
    selects_pod, str_at, uid,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{History, Nanos, NodeActivity};

const SERVICES_PREFIX: &str = "/registry/services/specs/";
/// Maximum time for a change to reach every node.
const MAX_PROPAGATION_DELAY: Nanos = 2 * SECOND;
/// Maximum time for a node failure to reach every other node, which includes the suspicion period.
const MAX_NODE_FAILURE_DELAY: Nanos = 10 * SECOND;
/// The same for endpoints that stay until their node is marked unreachable.
const MAX_LAST_ENDPOINT_DELAY: Nanos = 55 * SECOND;

/// An interval during which a node routed a Service to one set of addresses.
struct Route<'a> {
    node: &'a str,
    service: &'a str,
    endpoints: &'a [String],
    /// The endpoints of the previous route of this node and Service.
    previous_endpoints: &'a [String],
    from: Nanos,
    until: Nanos,
}

fn collect_routes(history: &History) -> Vec<Route<'_>> {
    let mut intervals = Vec::<Route<'_>>::new();
    let end = history.ended_at.unwrap_or_else(|| history.end_time());
    for record in &history.node_records {
        let mut current = intervals
            .iter_mut()
            .filter(|route| route.node == record.node && route.until == end);
        match &record.activity {
            NodeActivity::Route { service, endpoints } => {
                let previous_endpoints =
                    current
                        .find(|route| route.service == service)
                        .map_or(&[][..], |before| {
                            before.until = record.at;
                            before.endpoints
                        });
                intervals.push(Route {
                    node: &record.node,
                    service,
                    endpoints,
                    previous_endpoints,
                    from: record.at,
                    until: end,
                });
            }
            NodeActivity::Down => current.for_each(|route| route.until = record.at),
            _ => {}
        }
    }
    intervals
}

impl Route<'_> {
    /// Returns the times at which the route is checked, each with how stale the node's view may be
    /// at that time.
    fn probes(&self, history: &History) -> impl Iterator<Item = (Nanos, Nanos)> {
        (self.from..self.until)
            .step_by((SECOND / 4) as usize)
            .filter_map(
                move |at| match recent_faults(history, at).collect::<Vec<_>>()[..] {
                    [] => Some((at, MAX_PROPAGATION_DELAY)),
                    [fault]
                        if !fault.nodes.is_empty()
                            && fault.nodes.iter().all(|affected| affected != self.node) =>
                    {
                        Some((at, MAX_NODE_FAILURE_DELAY))
                    }
                    _ => None,
                },
            )
    }

    /// Returns the route's Service, if it has a selector and is not headless.
    fn find_service<'a>(&self, services: &ObjectHistory<'a>, revision: i64) -> Option<&'a Value> {
        services.at(revision).find(|s| {
            namespaced_name(s) == self.service
                && s["spec"]["selector"].is_object()
                && s["spec"]["clusterIP"] != "None"
        })
    }
}

fn serving_pods<'a>(
    service: &Value,
    pods: &ObjectHistory<'a>,
    revision: i64,
) -> impl Iterator<Item = &'a Value> {
    pods.at(revision)
        .filter(move |pod| selects_pod(service, "/spec/selector", pod) && is_serving(pod))
}

/// Runs the check `K20`.
pub fn check_stale_routes(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let runs = container_runs(history);
    let versions = || history.objects().iter().filter_map(Option::as_deref);
    let addresses: BTreeSet<(&str, &str)> = versions()
        .map(|pod| (uid(pod), str_at(pod, "/status/podIP")))
        .collect();
    for route in collect_routes(history) {
        let has_live_endpoint = |at: Nanos| {
            let mut live = runs
                .iter()
                .filter(|run| (run.from..run.until).contains(&at));
            let is_routed = |uid| {
                route
                    .endpoints
                    .iter()
                    .any(|a| addresses.contains(&(uid, a.as_str())))
            };
            live.any(|run| is_routed(run.uid))
        };
        for address in route.endpoints {
            let runs_at_address: Vec<_> = runs
                .iter()
                .filter(|run| addresses.contains(&(run.uid, address.as_str())))
                .collect();
            let probes = route
                .probes(history)
                .filter(|_| !runs_at_address.is_empty());
            let mut probes = probes.inspect(|_| tally.count("connections"));
            if let Some((at, _)) = probes.find(|(at, lag)| {
                let is_dead_for = |lag: Nanos| {
                    let mut ends = runs_at_address.iter().map(|run| run.until);
                    ends.all(|until| until.saturating_add(lag) < *at)
                };
                let may_be_last = || *lag == MAX_NODE_FAILURE_DELAY && !has_live_endpoint(*at);
                is_dead_for(*lag) && (is_dead_for(MAX_LAST_ENDPOINT_DELAY) || !may_be_last())
            }) {
                let detail = format!(
                    "at {}, node {} still routes Service {} to {address}, where no container runs",
                    format_time(at),
                    route.node,
                    route.service
                );
                drop(probes);
                tally.fail(Violation::new("K20", detail).at(at));
            }
        }
    }
    tally.finish("K20", &["connections"])
}

/// Runs the check `K21`.
pub fn check_missing_endpoints(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let services = ObjectHistory::new(history, SERVICES_PREFIX);
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    for route in collect_routes(history) {
        tally.count("routes");
        if !route.endpoints.is_empty()
            || route
                .find_service(&services, times.revision_at(route.from))
                .is_none()
        {
            continue;
        }
        // The Service's UID at a revision, if the Service has a ready pod then.
        let serving_uid = |revision| {
            route
                .find_service(&services, revision)
                .filter(|s| serving_pods(s, &pods, revision).next().is_some())
                .map(uid)
        };
        let was_serving_throughout = |from: i64, at: Nanos| {
            serving_uid(from).is_some_and(|id| {
                (from..=times.revision_at(at)).all(|r| serving_uid(r) == Some(id))
            })
        };
        // A terminating pod can be an endpoint, and go away, before the Service's first pod is ready.
        let had_ready_endpoint = |revision| {
            let service = route.find_service(&services, revision).into_iter();
            service
                .flat_map(|service| serving_pods(service, &pods, revision))
                .map(|pod| str_at(pod, "/status/podIP"))
                .any(|address| route.previous_endpoints.iter().any(|a| a == address))
        };
        let first = (0..=times.revision_at(route.from))
            .filter(|_| !route.previous_endpoints.is_empty())
            .find(|revision| serving_uid(*revision).is_some());
        let dropped = first
            .filter(|first| was_serving_throughout(*first, route.from))
            .is_some_and(|first| (first..=times.revision_at(route.from)).any(had_ready_endpoint))
            .then_some(route.from);
        let late = || {
            route.probes(history).map(|(at, _)| at).find(|at| {
                was_serving_throughout(
                    times.revision_at(at.saturating_sub(MAX_PROPAGATION_DELAY)),
                    *at,
                )
            })
        };
        if let Some(at) = dropped.or_else(late) {
            let detail = format!(
                "at {}, node {} has no endpoint for Service {}, which has a ready pod",
                format_time(at),
                route.node,
                route.service
            );
            tally.fail(Violation::new("K21", detail).at(at));
        }
    }
    tally.finish("K21", &["routes"])
}

/// Runs the check `K22`.
pub fn check_dns(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let services = ObjectHistory::new(history, SERVICES_PREFIX);
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    let mut nodes: BTreeMap<&str, BTreeSet<(String, &str)>> = BTreeMap::new();
    for record in &history.node_records {
        match &record.activity {
            NodeActivity::DnsRecord { service, addresses } => {
                let resolved = nodes.entry(&record.node).or_default();
                resolved.retain(|(name, _)| name != service);
                resolved.extend(
                    addresses
                        .iter()
                        .map(|address| (service.clone(), address.as_str())),
                );
            }
            NodeActivity::Down => nodes
                .get_mut(record.node.as_str())
                .into_iter()
                .for_each(BTreeSet::clear),
            _ => {}
        }
    }
    let mut expected = BTreeSet::new();
    for service in services.at(i64::MAX) {
        match str_at(service, "/spec/clusterIP") {
            "None" => expected.extend(
                serving_pods(service, &pods, i64::MAX)
                    .map(|pod| (namespaced_name(service), str_at(pod, "/status/podIP"))),
            ),
            address => expected.extend([(namespaced_name(service), address)]),
        }
    }
    for (node, resolved) in nodes.into_iter().filter(|_| has_settled(history)) {
        tally.count("DNS servers at the end");
        if resolved != expected {
            tally.fail(Violation::new(
                "K22",
                format!("node {node} resolves {resolved:?}, expected {expected:?}"),
            ));
        }
    }
    tally.finish("K22", &["DNS servers at the end"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{
        exit, history_of, node_cut, node_record, object, passed, ready_pod, start,
    };
    use super::*;
    use crate::history::NodeRecord;

    /// Returns a history in which a Service is created at 10 s and its pod at 20 s.
    fn history(address: &str, records: Vec<NodeRecord>) -> History {
        let service = object("s", json!({"selector": {"app": "x"}, "clusterIP": address}));
        History {
            node_records: records,
            ..history_of(&[("services/specs", service), ("pods", ready_pod("a", "m"))])
        }
    }

    fn route(second: Nanos, to: &str) -> NodeRecord {
        node_record(
            second * SECOND,
            "n",
            NodeActivity::Route {
                service: "d/s".into(),
                endpoints: to.split_whitespace().map(Into::into).collect(),
            },
        )
    }

    #[test]
    fn connected_node_must_drop_routes_to_stopped_pods() {
        let until = |second| {
            history(
                "ip-s",
                vec![
                    start(0, "m", "a"),
                    route(20, "ip-a"),
                    exit(30 * SECOND, "m", "a"),
                    route(second, ""),
                ],
            )
        };
        assert_eq!(
            [
                passed(check_stale_routes(&until(31))),
                passed(check_stale_routes(&until(33)))
            ],
            [Some(true), Some(false)]
        );
        assert_eq!(
            passed(check_stale_routes(&History {
                faults: vec![node_cut(29, "n")],
                ..until(50)
            })),
            Some(true)
        );
        let with_silent_node = |second| {
            let mut history = until(second);
            history.faults = vec![node_cut(29, "m")];
            passed(check_stale_routes(&history))
        };
        // It is the Service's last endpoint.
        assert_eq!([80, 90].map(with_silent_node), [Some(true), Some(false)]);
    }

    #[test]
    fn ready_pod_must_be_routed_to() {
        let from = |second| history("ip-s", vec![route(10, ""), route(second, "ip-a")]);
        assert_eq!(
            [
                passed(check_missing_endpoints(&from(21))),
                passed(check_missing_endpoints(&from(23)))
            ],
            [Some(true), Some(false)]
        );
        let flushed = History {
            faults: vec![node_cut(29, "n")],
            ..history("ip-s", vec![route(20, "ip-a"), route(30, "")])
        };
        assert_eq!(
            passed(check_missing_endpoints(&flushed)),
            Some(false),
            "no fault excuses dropping the last endpoint"
        );
    }

    #[test]
    fn terminating_endpoint_may_go_before_the_first_ready_one_arrives() {
        let routes = vec![
            route(19, "ip-terminating"),
            route(20, ""),
            route(21, "ip-a"),
        ];
        let outcome = check_missing_endpoints(&history("ip-s", routes));
        assert_eq!(passed(outcome), Some(true));
    }

    #[test]
    fn dns_records_must_be_correct_at_end_of_run() {
        let verdict = |address, resolved: &str| {
            passed(check_dns(&history(
                address,
                vec![node_record(
                    0,
                    "n",
                    NodeActivity::DnsRecord {
                        service: "d/s".into(),
                        addresses: vec![resolved.into()],
                    },
                )],
            )))
        };
        assert_eq!(
            [
                verdict("ip-s", "ip-s"),
                verdict("None", "ip-a"),
                verdict("None", "ip-b")
            ],
            [Some(true), Some(true), Some(false)]
        );
    }
}
