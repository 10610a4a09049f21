//! Tests of when a pod may start, and of which addresses are open meanwhile.

use std::net::IpAddr;

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::feed::topic::{self, pod_key};
use serde_json::{Value, json};

use super::state::State;
use super::{LocalPod, Wait};
use crate::api::feed_cache::Record;

fn ip(n: u8) -> IpAddr {
    [10, 0, 0, n].into()
}

fn isolation() -> Value {
    json!({ "policies": ["d/deny"], "ports": [] })
}

struct Node(State);

impl Node {
    fn new(has_records: bool) -> Self {
        let mut node = Self(State::new(&[IpFamily::V4]));
        node.0.is_restored = true;
        node.0.has_all_sandboxes = true;
        node.0.pod_cidrs = vec!["10.0.0.0/24".parse().unwrap()];
        node.feed(
            topic::PODS,
            topic::PODS_MARKER,
            has_records.then_some(json!("")),
        );
        node
    }

    fn feed(&mut self, topic: &str, key: &str, value: Option<Value>) {
        self.0.apply_records(&[Record {
            topic: topic.into(),
            key: key.into(),
            value: value.map(|value| value.to_string().into()),
        }]);
        self.0.resolve();
    }

    fn record(&mut self, uid: &str, value: Option<Value>) {
        self.feed(topic::PODS, &pod_key(uid), value);
    }

    fn set_policy(&mut self, exists: bool) {
        let deny = json!({ "ingress": [], "egress": [] });
        self.feed(topic::NETWORK_POLICIES, "d/deny", exists.then_some(deny));
    }

    fn sandbox(&mut self, uid: &str, address: Option<u8>) {
        let pod = LocalPod {
            api_uid: Some(uid.into()),
            addresses: Vec::from_iter(address.map(ip)),
            ..LocalPod::default()
        };
        self.0.pods.local.insert(uid.into(), pod);
        self.0.resolve();
    }

    fn look_up(&mut self, uid: &str, policies: &[&str]) {
        let policies = policies.iter().map(ToString::to_string).collect();
        self.0.pods.selected_by.insert(uid.into(), policies);
        self.0.resolve();
    }

    /// Returns the `nft` commands, and treats them as applied.
    fn sync(&mut self) -> String {
        let table = self.0.tables.get_mut(&IpFamily::V4).unwrap();
        table.released.clearances = self.0.resolved.clearances.clone();
        table.released.has_table = table.policies.has_table();
        table.policies.sync_incremental()
    }
}

#[test]
fn selected_pod_waits_for_a_closed_range_and_then_for_the_rules_of_each_new_address() {
    let mut node = Node::new(true);
    node.sandbox("a", None);
    assert_eq!(node.0.wait_of("a"), Some(Wait::Policies));
    node.set_policy(true);
    node.record("a", Some(json!({ "isolation": isolation() })));
    assert_eq!(node.0.wait_of("a"), Some(Wait::Rules));
    assert!(
        node.sync()
            .contains("ip daddr 10.0.0.0/24 ip daddr != @known goto refuse")
    );
    assert_eq!(node.0.wait_of("a"), None);
    // No server learns these addresses.
    for address in [2, 3] {
        node.sandbox("a", Some(address));
        assert_eq!(node.0.wait_of("a"), Some(Wait::Rules));
        node.sync();
        assert_eq!(node.0.wait_of("a"), None);
        assert!(node.0.resolved.isolated.keys().eq([&ip(address)]));
        assert!(node.0.resolved.known.iter().eq([&ip(address)]));
    }
}

#[test]
fn pod_on_a_node_without_policies_waits_for_no_rules() {
    let mut node = Node::new(true);
    node.sandbox("a", Some(2));
    node.record("a", Some(json!({})));
    assert_eq!(node.0.wait_of("a"), None);
    // The feed is behind.
    node.sandbox("b", Some(3));
    node.look_up("b", &[]);
    assert_eq!(node.0.wait_of("b"), None);
    assert!(!node.sync().contains("chain"));
}

#[test]
fn pod_waits_while_its_address_is_known_as_that_of_another() {
    let mut node = Node::new(true);
    node.record("old", Some(json!({ "addresses": [ip(2)] })));
    node.set_policy(true);
    node.record("new", Some(json!({ "isolation": isolation() })));
    node.sandbox("new", Some(2));
    node.sync();
    assert!(node.0.resolved.isolated.contains_key(&ip(2)));
    assert_eq!(node.0.wait_of("new"), Some(Wait::AddressInUse));
    node.record("old", None);
    assert_eq!(node.0.wait_of("new"), None);
}

#[test]
fn pod_that_runs_after_its_deletion_is_closed_only_if_it_was_isolated() {
    let mut node = Node::new(true);
    node.set_policy(true);
    for (uid, address, record) in [
        ("a", 2, json!({ "isolation": isolation() })),
        ("b", 3, json!({})),
    ] {
        node.sandbox(uid, Some(address));
        node.record(uid, Some(record));
        node.record(uid, None);
    }
    node.set_policy(false);
    assert!(node.sync().contains("closed { 10.0.0.2 }"));
    node.sandbox("a", None);
    assert!(!node.sync().contains("chain"));
}

#[test]
fn with_a_server_of_0_4_a_selected_pod_waits_until_that_knows_its_address() {
    let mut node = Node::new(false);
    node.set_policy(true);
    node.sandbox("a", Some(2));
    node.sandbox("b", Some(3));
    node.look_up("a", &["d/deny"]);
    node.look_up("b", &[]);
    assert!(node.sync().contains("closed { 10.0.0.2 }"));
    assert_eq!(
        ["a", "b"].map(|uid| node.0.wait_of(uid)),
        [Some(Wait::Policies), None]
    );
    node.feed(topic::ISOLATED_PODS, "10.0.0.2", Some(isolation()));
    node.sync();
    assert_eq!(node.0.wait_of("a"), None);
    node.sandbox("a", Some(4));
    node.sync();
    assert_eq!(node.0.wait_of("a"), Some(Wait::Policies));
}

#[test]
fn only_a_static_pod_starts_without_an_answer_and_it_stays_closed() {
    let mut node = Node::new(true);
    node.set_policy(true);
    node.sandbox("a", Some(2));
    node.0.unanswered.insert("a".into());
    assert_eq!(node.0.wait_of("a"), Some(Wait::Policies));
    node.0.pods.local.get_mut("a").unwrap().is_static = true;
    assert_eq!(node.0.wait_of("a"), None);
    assert!(node.sync().contains("closed { 10.0.0.2 }"));
}

#[test]
fn selected_static_pod_without_a_mirror_pod_starts_closed() {
    let mut node = Node::new(true);
    node.sandbox("a", Some(2));
    node.0.pods.local.get_mut("a").unwrap().is_static = true;
    node.look_up("a", &["d/deny"]);
    assert_eq!(node.0.wait_of("a"), Some(Wait::Rules));
    assert!(node.sync().contains("closed { 10.0.0.2 }"));
    assert_eq!(node.0.wait_of("a"), None);
    node.look_up("a", &[]);
    assert!(!node.sync().contains("chain"));
}
