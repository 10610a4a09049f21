//! Tests the flags for NAT and cloud providers on installed machines, whose pods are simulated.

use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;

use crate::machines::join_commands;

const CLOUD_ADDRESSES: &str = r#"{"status":{"addresses":[{"type":"InternalIP","address":"127.25.61.3"},{"type":"ExternalIP","address":"203.0.113.9"}]}}"#;

fn node_field(machine: &Machine, path: &str) -> String {
    let line = format!("kubectl get node w1 -o jsonpath={{{path}}}");
    machine.run(&line).expect_ok()
}

#[test]
fn installed_node_opens_tunnels_and_leaves_its_addresses_to_a_cloud_controller() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut w1] = [("c1", 1), ("c2", 2), ("w1", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.61.{n}")));
    let [server, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    let flags = "--behind-nat --cloud-provider=external --provider-id=cloud://w1";
    w1.install(&format!("{agent} {flags}")).expect_ok();
    let pods = "kubectl get --raw /api/v1/nodes/w1/proxy/pods";
    assert!(c1.run(pods).expect_ok().contains("PodList"));
    let spec = node_field(&c1, ".spec");
    assert!(
        spec.contains("node.cloudprovider.kubernetes.io/uninitialized")
            && spec.contains("cloud://"),
        "{spec}"
    );
    let provided_ip = r".metadata.annotations.alpha\.kubernetes\.io/provided-node-ip";
    assert_eq!(node_field(&c1, provided_ip), w1.ip);
    let doctor = w1.run("kontiki doctor --config etc/kontiki/config.yaml");
    doctor.expect_ok();

    // What a cloud controller does.
    let patch = "kubectl patch node w1 --subresource=status --type=merge -p";
    c1.run(&format!("{patch} {CLOUD_ADDRESSES}")).expect_ok();
    c1.run("kubectl taint node w1 node.cloudprovider.kubernetes.io/uninitialized-")
        .expect_ok();
    c1.start();
    c1.wait_for_output(pods, "PodList");
    // This restarts the agent, and waits until it has registered.
    w1.install("kontiki agent install").expect_ok();
    let addresses = || node_field(&c1, ".status.addresses[*].address");
    assert_eq!(addresses(), "127.25.61.3 203.0.113.9");
    assert!(!node_field(&c1, ".spec").contains("uninitialized"));

    c2.install(&server).expect_ok();
    let opened = format!("tunnel opened server=\"https://{}\"", c2.api_addr());
    w1.wait_for_output("cat log", &opened);
    c2.wait_for_output(pods, "PodList");

    let flags = "--behind-nat=false --cloud-provider= --node-external-ip 198.51.100.7";
    w1.install(&format!("kontiki agent install {flags}"))
        .expect_ok();
    assert_eq!(addresses(), "127.25.61.3 198.51.100.7 w1");
    let node = c1.run("kubectl get node w1 -o yaml").expect_ok();
    for text in ["behind-nat", "TunnelUnavailable", "provided-node-ip"] {
        assert!(!node.contains(text), "{node}");
    }
    c1.wait_for_output(pods, "PodList");
}
