//! Tests of packets that are in the rules while an update is committed. Each test puts the kernel
//! into the state that such a packet sees.

use std::collections::BTreeMap;

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::proxy::resolved::{IsolatedPod, Policy};
use kontiki_model::proxy::{Policies, Proxy, policies, rules, syntax};
use serde_json::json;

use super::net::{TestNetwork, responses};
use super::services::{node_network, set_endpoints, set_service};

#[test]
fn connection_succeeds_if_its_slot_is_removed_after_its_chain_was_chosen() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    for affinity in ["None", "ClientIP"] {
        let mut proxy = Proxy::new(node_network());
        let spec = json!({
            "clusterIP": "10.96.0.5",
            "ports": [{ "port": 80 }],
            "sessionAffinity": affinity,
        });
        set_service(&mut proxy, "web", spec);
        let port = json!({ "port": 8080 });
        let pods = Vec::from_iter((3..40).map(|host| format!("10.244.1.{host}")));
        let pods = Vec::from_iter(pods.iter().map(String::as_str));
        set_endpoints(&mut proxy, "web", port.clone(), &pods);
        net.apply(proxy.sync_full());

        set_endpoints(&mut proxy, "web", port, &pods[..1]);
        let mut update = proxy.sync_incremental();
        // Such a packet has seen the old verdict, and sees the new endpoints.
        let lines = update.text.lines();
        let kept = Vec::from_iter(lines.filter(|line| !line.contains(" services {")));
        assert!(kept.len() < update.text.lines().count(), "{}", update.text);
        update.text = kept.join("\n");
        net.apply(update);
        assert_eq!(
            net.pods[0].probe("10.96.0.5:80", 20),
            responses(["two 10.244.1.2"]),
            "{affinity}"
        );
    }
}

/// Applies `update`, which replaces `table`. Calls `check` for a packet that finds both the old and
/// the new table empty.
fn replace(net: &TestNetwork, table: &str, update: &str, check: impl Fn()) {
    let delete = syntax::delete_table(IpFamily::V4, table);
    assert!(update.contains(&delete), "{update}");
    for transaction in update.split(syntax::COMMIT) {
        if transaction.contains(&delete) {
            net.apply(delete.clone().into());
            check();
        }
        net.apply(transaction.to_owned().into());
    }
    check();
    let is_only_table = format!("test \"$(nft list tables)\" = 'table ip {table}'");
    assert!(net.node.sh(&is_only_table));
}

/// Applies `update`. Calls `check` for a packet that sees a transaction's elements, but not the rules
/// of its chains.
fn apply_without_new_rules(net: &TestNetwork, update: &str, check: impl Fn()) {
    assert!(update.contains("chain "), "{update}");
    for transaction in update.split(syntax::COMMIT) {
        let lines = transaction.split_inclusive('\n');
        net.apply(String::from_iter(lines.filter(|line| !line.starts_with("    "))).into());
        if transaction.contains("add element") {
            return check();
        }
        net.apply(transaction.to_owned().into());
    }
    panic!("no element is added: {update}");
}

#[test]
fn service_is_reachable_while_its_table_is_replaced_or_gets_a_chain() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut proxy = Proxy::new(node_network());
    let spec = json!({ "clusterIP": "10.96.0.5", "ports": [{ "port": 80 }] });
    set_service(&mut proxy, "web", spec);
    let port = json!({ "port": 8080 });
    let pods = ["10.244.1.2", "10.244.1.3"];
    set_endpoints(&mut proxy, "web", port.clone(), &pods);
    net.apply(proxy.sync_full());
    let is_reachable = || {
        let answers = net.pods[0].probe("10.96.0.5:80", 1);
        assert!(
            answers.iter().all(|it| it.contains("10.244")),
            "{answers:?}"
        );
    };
    replace(&net, rules::TABLE, &proxy.sync_full().text, is_reachable);
    set_endpoints(&mut proxy, "web", port, &pods[1..]);
    apply_without_new_rules(&net, &proxy.sync_incremental().text, is_reachable);
}

#[test]
fn pod_stays_isolated_while_its_table_is_replaced_or_gets_a_chain() {
    let Some(net) = TestNetwork::new() else {
        return;
    };
    let mut policies = Policies::new(IpFamily::V4);
    let deny_ingress = Policy {
        ingress: Some(Vec::new()),
        egress: None,
    };
    let select = |policies: &mut Policies, policy: &str| {
        let pod = IsolatedPod {
            policies: [policy.to_owned()].into(),
            ..IsolatedPod::default()
        };
        policies.replace_pods(&BTreeMap::from([("10.244.1.2".parse().unwrap(), pod)]));
    };
    policies.update_policy("d/a", Some(deny_ingress.clone()));
    select(&mut policies, "d/a");
    net.apply(policies.sync_incremental().into());
    let is_isolated = || {
        let answers = net.pods[1].probe("10.244.1.2:8080", 1);
        assert_eq!(answers, responses(["HostUnreachable"]));
    };
    policies.update_policy("d/b", Some(deny_ingress));
    let update = policies.sync_incremental();
    replace(&net, policies::TABLE, &update, is_isolated);
    select(&mut policies, "d/b");
    apply_without_new_rules(&net, &policies.sync_incremental(), is_isolated);
}
