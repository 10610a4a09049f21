//! Tests of NetworkPolicy enforcement with real connections.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::Arc;

use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::feed::{PodInfo, Publisher, Replica, TopicChange, apply_policy_record};
use kontiki_model::proxy::Policies;
use kontiki_model::proxy::policies::Guard;
use kontiki_wait::TIMEOUT;
use serde_json::{Value, json};

use super::net::{Netns, TestNetwork, responses};

/// Turns API objects into the rules of the node `n1`, by way of its feed.
struct Rules {
    publisher: Publisher<Arc<[TopicChange]>>,
    pods: BTreeMap<&'static str, PodInfo>,
    replica: Replica,
    policies: Policies,
}

impl Rules {
    fn new() -> Self {
        let mut publisher = Publisher::default();
        publisher.subscribe(&"n1".into(), std::iter::empty().collect(), &|_, _| None);
        Self {
            publisher,
            pods: BTreeMap::new(),
            replica: Replica::default(),
            policies: Policies::new(IpFamily::V4),
        }
    }

    fn update_pod(&mut self, name: &'static str, pod: Option<PodInfo>) {
        self.publisher
            .update_pod(self.pods.remove(name).as_ref(), pod.as_ref());
        self.pods.extend(pod.map(|pod| (name, pod)));
    }

    fn sync_incremental(&mut self) -> String {
        let mut update = self.publisher.flush().remove("n1").unwrap_or_default();
        update.extend(self.publisher.update_node(&"n1".into(), &|_, _| None));
        for change in update.iter().flat_map(|chunk| chunk.iter()) {
            let mut keys = Vec::new();
            self.replica.apply(change, |key| keys.push(key.to_owned()));
            for key in keys {
                let value = self
                    .replica
                    .get(&change.topic, &key)
                    .map(|value| &value[..]);
                apply_policy_record(&mut self.policies, &change.topic, &key, value).unwrap();
            }
        }
        self.policies.sync_incremental()
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("d", name)
}

fn set_policy(policies: &mut Rules, spec: &Value) {
    let object = json!({ "metadata": { "name": "p", "namespace": "d" }, "spec": spec });
    policies
        .publisher
        .update_policy(&key("p"), Some(&serde_json::from_value(object).unwrap()));
}

/// Adds pod `one` (10.244.1.2, namespace `d`), pod `two` (10.244.1.3, namespace `e`), and pod `far`
/// on another node. Each names its port 8080 `http`.
fn add_pods(policies: &mut Rules) {
    for (namespace, name, ip, node) in [
        ("d", "one", "10.244.1.2", "n1"),
        ("e", "two", "10.244.1.3", "n1"),
        ("d", "far", "10.244.2.2", "n2"),
    ] {
        policies.publisher.update_namespace(
            namespace,
            Some(
                &serde_json::from_value(
                    json!({ "metadata": { "name": namespace, "labels": { "ns": namespace } } }),
                )
                .unwrap(),
            ),
        );
        let ports = json!([{ "name": "http", "containerPort": 8080 }]);
        let pod = json!({
            "metadata": { "name": name, "namespace": namespace, "labels": { "app": name } },
            "spec": { "nodeName": node, "containers": [{ "name": "c", "ports": ports }] },
            "status": { "phase": "Running", "podIP": ip },
        });
        policies.update_pod(
            name,
            PodInfo::from_pod(&serde_json::from_value(pod).unwrap()),
        );
    }
}

#[test]
fn policies_control_ingress_and_egress() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut policies = Rules::new();
    add_pods(&mut policies);
    let [one, two] = &net.pods;
    assert!(net.outside.sh("ip route add 10.244.1.0/24 via 10.240.0.11"));
    net.outside.serve("outside", 8080);
    // Lists the allowed connections to and from `one`. `two` is tried on two ports, one of which is
    // closed.
    let connectivity = || {
        let allowed =
            |netns: &Netns, address: &str| !netns.probe(address, 1).contains("HostUnreachable");
        let mut text = String::new();
        for (label, allowed) in [
            ("from-two", allowed(two, "10.244.1.2:8080")),
            ("from-outside", allowed(&net.outside, "10.244.1.2:8080")),
            ("to-two", allowed(one, "10.244.1.3:8080")),
            ("to-8082", allowed(one, "10.244.1.3:8082")),
            ("to-outside", allowed(one, "10.240.0.1:8080")),
        ] {
            text.push_str(if allowed { label } else { "-" });
            text.push(' ');
        }
        assert_eq!(
            net.node.probe("10.244.1.2:8080", 1),
            responses(["one 10.244.1.1"]),
            "the node always reaches its pods"
        );
        text
    };
    let two_in_e = json!({
        "namespaceSelector": { "matchLabels": { "ns": "e" } },
        "podSelector": { "matchLabels": { "app": "two" } },
    });
    let all_allowed = "from-two from-outside to-two to-8082 to-outside ";
    let table = [
        (
            json!({ "podSelector": {} }),
            "- - to-two to-8082 to-outside ",
        ),
        (
            json!({ "podSelector": { "matchLabels": { "app": "x" } } }),
            all_allowed,
        ),
        (
            json!({ "podSelector": {}, "policyTypes": ["Egress"] }),
            "from-two from-outside - - - ",
        ),
        (json!({ "ingress": [{}] }), all_allowed),
        (
            json!({ "ingress": [{ "from": [{ "podSelector": {} }] }] }),
            "- - to-two to-8082 to-outside ",
        ),
        (
            json!({ "ingress": [{ "from": [two_in_e] }] }),
            "from-two - to-two to-8082 to-outside ",
        ),
        (
            json!({
                "ingress": [{
                    "from": [{ "namespaceSelector": {} }],
                    "ports": [{ "port": "http" }],
                }],
            }),
            "from-two - to-two to-8082 to-outside ",
        ),
        (
            json!({ "ingress": [{ "ports": [{ "port": "other" }] }] }),
            "- - to-two to-8082 to-outside ",
        ),
        (
            json!({ "ingress": [{ "ports": [{ "port": 8000, "endPort": 8100 }] }] }),
            all_allowed,
        ),
        (
            json!({ "ingress": [{ "ports": [{ "port": 8080, "protocol": "UDP" }] }] }),
            "- - to-two to-8082 to-outside ",
        ),
        (
            json!({ "ingress": [{ "from": [{ "ipBlock": { "cidr": "10.240.0.0/16" } }] }] }),
            "- from-outside to-two to-8082 to-outside ",
        ),
        (
            json!({
                "ingress": [{
                    "from": [{ "ipBlock": { "cidr": "10.0.0.0/8", "except": ["10.240.0.0/24"] } }],
                }],
            }),
            "from-two - to-two to-8082 to-outside ",
        ),
        (
            json!({
                "policyTypes": ["Egress"],
                "egress": [{ "to": [two_in_e], "ports": [{ "port": "http" }] }],
            }),
            "from-two from-outside to-two - - ",
        ),
        (
            json!({
                "egress": [
                    { "ports": [{ "port": 8082 }] },
                    { "to": [{ "ipBlock": { "cidr": "10.240.0.0/16" } }] },
                ],
            }),
            "- - - to-8082 to-outside ",
        ),
    ];
    for (spec, expected) in table {
        set_policy(&mut policies, &spec);
        net.apply(policies.sync_incremental().into());
        assert_eq!(connectivity(), expected, "{spec}");
    }
    policies.publisher.update_policy(&key("p"), None);
    net.apply(policies.sync_incremental().into());
    assert_eq!(connectivity(), all_allowed);
    assert!(
        !net.node
            .sh("nft list table ip kontiki-policies 2> /dev/null"),
        "the table is deleted with the last policy"
    );
}

#[test]
fn policy_rules_follow_added_and_removed_pods() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut policies = Rules::new();
    set_policy(
        &mut policies,
        &json!({
            "ingress": [{
                "from": [{
                    "namespaceSelector": {},
                    "podSelector": { "matchLabels": { "app": "two" } },
                }],
            }],
        }),
    );
    net.apply(policies.sync_incremental().into());
    let [one, two] = &net.pods;
    assert_eq!(
        two.probe("10.244.1.2:8080", 1),
        responses(["one 10.244.1.3"]),
        "a pod that is not known yet"
    );
    add_pods(&mut policies);
    net.apply(policies.sync_incremental().into());
    assert_eq!(
        two.probe("10.244.1.2:8080", 1),
        responses(["one 10.244.1.3"])
    );
    policies.update_pod("two", None);
    let update = policies.sync_incremental();
    assert!(update.lines().count() == 1, "one element: {update}");
    net.apply(update.into());
    assert_eq!(
        two.probe("10.244.1.2:8080", 1),
        responses(["HostUnreachable"])
    );

    // Replies are allowed, regardless of the policy on the pod that receives them.
    set_policy(&mut policies, &json!({}));
    net.apply(policies.sync_incremental().into());
    assert_eq!(
        one.probe("10.244.1.3:8080", 1),
        responses(["two 10.244.1.2"])
    );
    let server = two.run(|| UdpSocket::bind("0.0.0.0:5353").unwrap());
    let requester = one.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    requester.set_read_timeout(Some(TIMEOUT)).unwrap();
    requester.send_to(b"?", "10.244.1.3:5353").unwrap();
    let (_, client) = server.recv_from(&mut [0]).unwrap();
    server.send_to(b"!", client).unwrap();
    assert_eq!(requester.recv(&mut [0]).unwrap(), 1);
}

#[test]
fn guard_refuses_unknown_and_closed_addresses_in_both_directions() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let [one, two] = &net.pods;
    let mut policies = Policies::new(IpFamily::V4);
    let addresses = |hosts: &[u8]| hosts.iter().map(|n| [10, 244, 1, *n].into()).collect();
    for (known, closed, is_open) in [
        (&[3][..], &[][..], false),
        (&[2, 3], &[], true),
        (&[2, 3], &[2], false),
    ] {
        policies.update_guard(Some(Guard {
            pod_cidrs: vec!["10.244.1.0/24".parse().unwrap()],
            known: addresses(known),
            closed: addresses(closed),
        }));
        net.apply(policies.sync_incremental().into());
        for (from, to) in [(one, "10.244.1.3:8080"), (two, "10.244.1.2:8080")] {
            let is_refused = from.probe(to, 1).contains("HostUnreachable");
            assert_eq!(is_refused, !is_open, "{known:?} {closed:?} {to}");
        }
    }
}

#[test]
fn flows_of_the_previous_owner_of_an_address_are_deleted() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut policies = Rules::new();
    add_pods(&mut policies);
    set_policy(&mut policies, &json!({ "ingress": [{}] }));
    net.apply(policies.sync_incremental().into());
    net.pods[1].probe("10.244.1.2:8080", 1);
    let delete = |host: u8| {
        net.node.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            let addresses = [[10, 244, 1, host].into()];
            let deleted = crate::host::conntrack::delete_entries_of(IpFamily::V4, &addresses);
            runtime.unwrap().block_on(deleted).unwrap()
        })
    };
    assert_eq!([9, 2, 2].map(delete), [0, 1, 0]);
}

#[test]
fn canary_sees_only_the_rules_of_its_own_chain() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let table = "table ip t { chain empty { }; chain full { accept; }; }";
    net.node.sh(&format!("echo '{table}' | nft -f -"));
    let is_in_place = |(family, table, chain)| {
        net.node.run(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            let canary = crate::host::netfilter::Canary {
                family,
                table,
                chain,
            };
            runtime.unwrap().block_on(canary.is_in_place()).unwrap()
        })
    };
    let chains = [
        (IpFamily::V4, "t", "full"),
        (IpFamily::V4, "t", "empty"),
        (IpFamily::V4, "other", "full"),
        (IpFamily::V6, "t", "full"),
    ];
    assert_eq!(chains.map(is_in_place), [true, false, false, false]);
}
