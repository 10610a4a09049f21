//! Network policies in the kernel: who reaches whom.

use std::net::UdpSocket;
use std::time::Duration;

use kontiki_base::object::ObjectKey;
use kontiki_control::proxy::Policies;
use serde_json::{Value, json};

use super::net::{Net, Space, answers};

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("d", name)
}

fn set(policies: &mut Policies, spec: &Value) {
    let object = json!({ "metadata": { "name": "p", "namespace": "d" }, "spec": spec });
    policies.policy(&key("p"), Some(&serde_json::from_value(object).unwrap()));
}

/// The pod `one` is 10.244.1.2 in the namespace `d`, and `two` is 10.244.1.3 in `e`; both call their port 8080 `http`.
fn pods(policies: &mut Policies) {
    for (namespace, name, ip, node) in
        [("d", "one", "10.244.1.2", "n1"), ("e", "two", "10.244.1.3", "n1"), ("d", "far", "10.244.2.2", "n2")]
    {
        policies.namespace(
            namespace,
            Some(&serde_json::from_value(json!({ "metadata": { "name": namespace, "labels": { "ns": namespace } } })).unwrap()),
        );
        let ports = json!([{ "name": "http", "containerPort": 8080 }]);
        let pod = json!({ "metadata": { "name": name, "namespace": namespace, "labels": { "app": name } },
            "spec": { "nodeName": node, "containers": [{ "name": "c", "ports": ports }] }, "status": { "phase": "Running", "podIP": ip } });
        policies.pod(&ObjectKey::new(namespace, name), Some(&serde_json::from_value(pod).unwrap()));
    }
}

#[test]
fn policies_say_who_reaches_whom() {
    let Some(net) = Net::new() else { return };
    let mut policies = Policies::new("n1");
    pods(&mut policies);
    let [one, two] = &net.pods;
    assert!(net.outside.sh("ip route add 10.244.1.0/24 via 10.240.0.11"));
    net.outside.serve("outside", 8080);
    // Who may come to `one`, and whom it reaches: `two` at two ports, of which one refuses, and outside.
    let reached = || {
        let yes = |space: &Space, address: &str| !space.ask(address, 1).contains("HostUnreachable");
        let mut text = String::new();
        for (word, yes) in [
            ("from-two", yes(two, "10.244.1.2:8080")),
            ("from-outside", yes(&net.outside, "10.244.1.2:8080")),
            ("to-two", yes(one, "10.244.1.3:8080")),
            ("to-8082", yes(one, "10.244.1.3:8082")),
            ("to-outside", yes(one, "10.240.0.1:8080")),
        ] {
            text.push_str(if yes { word } else { "-" });
            text.push(' ');
        }
        assert_eq!(net.node.ask("10.244.1.2:8080", 1), answers(["one 10.244.1.1"]), "the node always reaches its pods");
        text
    };
    let two_in_e = json!({ "namespaceSelector": { "matchLabels": { "ns": "e" } }, "podSelector": { "matchLabels": { "app": "two" } } });
    let everything = "from-two from-outside to-two to-8082 to-outside ";
    let table = [
        (json!({ "podSelector": {} }), "- - to-two to-8082 to-outside "),
        (json!({ "podSelector": { "matchLabels": { "app": "x" } } }), everything),
        (json!({ "podSelector": {}, "policyTypes": ["Egress"] }), "from-two from-outside - - - "),
        (json!({ "ingress": [{}] }), everything),
        (json!({ "ingress": [{ "from": [{ "podSelector": {} }] }] }), "- - to-two to-8082 to-outside "),
        (json!({ "ingress": [{ "from": [two_in_e] }] }), "from-two - to-two to-8082 to-outside "),
        (
            json!({ "ingress": [{ "from": [{ "namespaceSelector": {} }], "ports": [{ "port": "http" }] }] }),
            "from-two - to-two to-8082 to-outside ",
        ),
        (json!({ "ingress": [{ "ports": [{ "port": "other" }] }] }), "- - to-two to-8082 to-outside "),
        (json!({ "ingress": [{ "ports": [{ "port": 8000, "endPort": 8100 }] }] }), everything),
        (json!({ "ingress": [{ "ports": [{ "port": 8080, "protocol": "UDP" }] }] }), "- - to-two to-8082 to-outside "),
        (json!({ "ingress": [{ "from": [{ "ipBlock": { "cidr": "10.240.0.0/16" } }] }] }), "- from-outside to-two to-8082 to-outside "),
        (
            json!({ "ingress": [{ "from": [{ "ipBlock": { "cidr": "10.0.0.0/8", "except": ["10.240.0.0/24"] } }] }] }),
            "from-two - to-two to-8082 to-outside ",
        ),
        (
            json!({ "policyTypes": ["Egress"], "egress": [{ "to": [two_in_e], "ports": [{ "port": "http" }] }] }),
            "from-two from-outside to-two - - ",
        ),
        (
            json!({ "egress": [{ "ports": [{ "port": 8082 }] }, { "to": [{ "ipBlock": { "cidr": "10.240.0.0/16" } }] }] }),
            "- - - to-8082 to-outside ",
        ),
    ];
    for (spec, expected) in table {
        set(&mut policies, &spec);
        net.apply(policies.update().into());
        assert_eq!(reached(), expected, "{spec}");
    }
    policies.policy(&key("p"), None);
    net.apply(policies.update().into());
    assert_eq!(reached(), everything);
    assert!(!net.node.sh("nft list table ip kontiki-policies 2> /dev/null"), "no policy, no table");
}

#[test]
fn pods_come_and_go_under_a_policy() {
    let Some(net) = Net::new() else { return };
    let mut policies = Policies::new("n1");
    set(
        &mut policies,
        &json!({ "ingress": [{ "from": [{ "namespaceSelector": {}, "podSelector": { "matchLabels": { "app": "two" } } }] }] }),
    );
    net.apply(policies.update().into());
    let [one, two] = &net.pods;
    assert_eq!(two.ask("10.244.1.2:8080", 1), answers(["one 10.244.1.3"]), "a pod that is not known yet");
    pods(&mut policies);
    net.apply(policies.update().into());
    assert_eq!(two.ask("10.244.1.2:8080", 1), answers(["one 10.244.1.3"]));
    policies.pod(&ObjectKey::new("e", "two"), None);
    let update = policies.update();
    assert!(update.lines().count() == 1, "one element: {update}");
    net.apply(update.into());
    assert_eq!(two.ask("10.244.1.2:8080", 1), answers(["HostUnreachable"]));

    // Answers pass, whatever the policy says of those who give them.
    set(&mut policies, &json!({}));
    net.apply(policies.update().into());
    assert_eq!(one.ask("10.244.1.3:8080", 1), answers(["two 10.244.1.2"]));
    let answered = two.run(|| UdpSocket::bind("0.0.0.0:5353").unwrap());
    let asking = one.run(|| UdpSocket::bind("0.0.0.0:0").unwrap());
    asking.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    asking.send_to(b"?", "10.244.1.3:5353").unwrap();
    let (_, client) = answered.recv_from(&mut [0]).unwrap();
    answered.send_to(b"!", client).unwrap();
    assert_eq!(asking.recv(&mut [0]).unwrap(), 1);
}
