//! Tests the pod network with real containers: other ranges than the defaults, IPv6, and hosts that
//! get in the way.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;

use kontiki_tests::ports::free_ports;
use kontiki_tests::{Output, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::{eventually, until_ok};

use crate::containers::CriCluster;

/// A server on `node-2`, its Service, and a client on `node-1`.
const MANIFESTS: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec: {nodeName: node-2, containers: [{name: c, image: 'kontiki.dev/demo:1'}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client}
spec: {nodeName: node-1, containers: [{name: c, image: 'kontiki.dev/demo:1'}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  sessionAffinity: ClientIP
  selector: {app: web}
  ports: [{port: 80, targetPort: 8080}]
";

const DENY_INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: deny}
spec: {podSelector: {matchLabels: {app: web}}, policyTypes: [Ingress]}
";

const SERVICE_CIDR: &str = "
apiVersion: networking.k8s.io/v1
kind: ServiceCIDR
metadata: {name: more}
spec: {cidrs: [10.44.0.0/24]}
";

pub(crate) fn start(flags: &str) -> Option<CriCluster> {
    let cluster = CriCluster::start_with(2, &flags.split(' ').collect::<Vec<_>>())?;
    cluster.apply(MANIFESTS);
    cluster.kubectl("wait --for=condition=Ready pod/web pod/client --timeout=120s");
    Some(cluster)
}

/// Returns whether the client gets a response from the server at `host`.
fn reaches(cluster: &CriCluster, host: &str) -> bool {
    let url = format!("http://{host}/");
    cluster
        .0
        .kubectl(&["exec", "client", "--", "/demo", "get", &url, "1"])
        .success
}

fn wait_until_reachable(cluster: &CriCluster, host: &str, expected: bool) {
    eventually(&format!("{host} reachable: {expected}"), || {
        reaches(cluster, host) == expected
    });
}

/// Returns the addresses that a JSONPath selects, as the hosts of URLs.
fn hosts(cluster: &CriCluster, object: &str, path: &str) -> Vec<String> {
    let ips = cluster.kubectl(&format!("get {object} -o jsonpath={{{path}}}"));
    let bracket = |ip: &str| {
        if ip.contains(':') {
            format!("[{ip}]")
        } else {
            ip.to_owned()
        }
    };
    ips.split(' ').map(bracket).collect()
}

/// Runs a shell command in the network namespace of the node with this zero-based index.
pub(crate) fn on_node(cluster: &CriCluster, index: usize, command: &str) -> Output {
    let pid = cluster.0.state()["nodes"][index]["pid"].to_string();
    let args = ["-t", &pid, "-n", "sh", "-ec", command];
    run(Command::new("nsenter").args(args), TIMEOUT)
}

/// Waits for something that the agent's periodic resyncs, every 30 and 60 seconds, would do too.
pub(crate) fn before_the_resync(description: &str, mut condition: impl FnMut() -> bool) {
    let start = tokio::time::Instant::now();
    eventually(description, || {
        assert!(start.elapsed().as_secs() < 20, "too late: {description}");
        condition()
    });
}

fn wait_for_status(cluster: &CriCluster, expected: &[&str]) {
    eventually(&format!("status: {expected:?}"), || {
        let status = cluster.0.kontiki(&["status"]).stdout;
        expected.iter().all(|text| status.contains(text))
    });
}

#[test]
fn dual_stack_cluster_over_vxlan_restores_its_rules() {
    let port = free_ports(1)[0];
    let Some(cluster) = start(&format!(
        "--cluster-cidr 10.42.0.0/15,fd00:42::/56 --service-cidr 10.45.0.0/24,fd00:43::/112 \
         --node-cidr-mask-size-ipv4 26 --cluster-domain k8s.example --cni vxlan --publish {port}:80"
    )) else {
        return;
    };
    let pod_ips = hosts(&cluster, "pod/web", ".status.podIPs[*].ip");
    let service_ips = hosts(&cluster, "svc/web", ".spec.clusterIPs[*]");
    assert!(
        pod_ips[0].starts_with("10.42.") && pod_ips[1].starts_with("[fd00:42:"),
        "{pod_ips:?}"
    );
    assert!(
        service_ips[0].starts_with("10.45.0.") && service_ips[1].starts_with("[fd00:43:"),
        "{service_ips:?}"
    );
    for ip in &pod_ips {
        wait_until_reachable(&cluster, &format!("{ip}:8080"), true);
    }
    for host in service_ips
        .iter()
        .map(String::as_str)
        .chain(["web", "web.default.svc.k8s.example"])
    {
        wait_until_reachable(&cluster, host, true);
    }
    let routes = on_node(
        &cluster,
        0,
        "ip route show proto 76; ip -6 route show proto 76",
    )
    .expect_ok();
    assert_eq!(routes.matches("dev kontiki-vxlan").count(), 2, "{routes}");
    assert_eq!(
        cluster.kubectl("exec client -- /demo cat /sys/class/net/eth0/mtu"),
        "1450"
    );

    eventually("the published port answers", || {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
        let mut response = String::new();
        // The connection is closed if no node accepts it yet.
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n").is_ok()
            && stream.read_to_string(&mut response).is_ok()
            && response.contains("200 OK")
    });

    cluster.apply(DENY_INGRESS);
    for ip in &service_ips {
        wait_until_reachable(&cluster, ip, false);
    }
    let tables = || on_node(&cluster, 1, "nft list tables | grep kontiki | sort").stdout;
    // A request can also time out before the policy is installed.
    let before = until_ok("the node has all its tables", || match tables() {
        all if all.lines().count() == 7 => Ok(all),
        some => Err(some),
    });
    on_node(
        &cluster,
        1,
        "nft flush ruleset; echo 0 > /proc/sys/net/ipv4/ip_forward",
    )
    .expect_ok();
    before_the_resync("the rules and forwarding are restored", || {
        tables() == before && on_node(&cluster, 1, "grep 1 /proc/sys/net/ipv4/ip_forward").success
    });
    assert!(!reaches(&cluster, &service_ips[1]));
    cluster.kubectl("delete networkpolicy deny");
    wait_until_reachable(&cluster, "web", true);
}

/// Moves the node's address and default route from `eth0` to a new bridge, as netplan can.
const MOVE_TO_BRIDGE: &str = "
    set -- $(ip -4 -brief address show eth0) $(ip route show default)
    ip link add br0 up type bridge; ip address flush eth0; ip link set eth0 master br0
    ip address add $3 dev br0; ip route add default via $6";

#[test]
fn agent_repairs_the_pod_network_when_the_host_changes() {
    let Some(cluster) = start("--cni vxlan") else {
        return;
    };
    wait_until_reachable(&cluster, "web", true);
    for change in [
        "ip route flush proto 76",
        "ip link delete kontiki-vxlan",
        "ip link set kontiki-vxlan down",
        "ip address flush kontiki-vxlan",
        "ip address delete 169.254.20.53/32 dev lo",
        MOVE_TO_BRIDGE,
    ] {
        on_node(&cluster, 0, change).expect_ok();
        before_the_resync(change, || reaches(&cluster, "web"));
    }
    on_node(&cluster, 0, "ip link set br0 mtu 1400").expect_ok();
    before_the_resync("new pods get a smaller MTU", || {
        let node = cluster.kubectl("get node node-1 -o yaml");
        node.contains(r#""mtu":1350"#)
    });
}

#[test]
fn ipv6_cluster_reports_a_firewall_that_drops_pod_traffic() {
    let Some(cluster) = start("--cluster-cidr fd00:42::/56 --service-cidr fd00:43::/112") else {
        return;
    };
    wait_until_reachable(&cluster, "web", true);
    assert!(cluster.kubectl("logs web").contains("8080"));
    cluster.wait_for_output("get endpointslice kubernetes", "IPv6");
    wait_for_status(&cluster, &["no problems found"]);

    let firewall = "nft add table inet host; nft 'add chain inet host pass { type filter hook forward priority 0; policy drop; }'";
    on_node(&cluster, 1, firewall).expect_ok();
    let remedy = ["saddr", "daddr"]
        .map(|field| format!("nft insert rule inet host pass ip6 {field} fd00:42::/56 accept"))
        .join("; ");
    wait_for_status(&cluster, &["pods cannot reach the pods of node-2", &remedy]);
    on_node(&cluster, 1, &remedy).expect_ok();
    wait_for_status(&cluster, &["no problems found"]);
    wait_until_reachable(&cluster, "web", true);
}

#[test]
fn agent_leaves_cni_files_and_routes_to_another_plugin() {
    let Some(cluster) = CriCluster::start_with(2, &["--cni", "none"]) else {
        return;
    };
    // The Service proxy has its rules once the agent knows the Node.
    eventually("the Service rules exist", || {
        on_node(&cluster, 0, "nft list table ip kontiki-services").success
    });
    let cni_dir = cluster.0.file("node-1/containerd/cni.d");
    let plugin = r#"{"cniVersion": "1.0.0", "name": "other", "plugins": [{"type": "ptp",
        "ipam": {"type": "host-local", "subnet": "10.244.200.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}"#;
    std::fs::write(cni_dir.join("99-other.conflist"), plugin).unwrap();
    cluster.apply(&MANIFESTS.replace("node-2", "node-1"));
    wait_until_reachable(&cluster, "web", true);
    assert!(hosts(&cluster, "pod/web", ".status.podIP")[0].starts_with("10.244.200."));
    assert_eq!(std::fs::read_dir(cni_dir).unwrap().count(), 1);
    assert_eq!(
        on_node(&cluster, 0, "ip route show proto 76").expect_ok(),
        ""
    );
}

#[test]
fn service_cidr_adds_addresses_and_is_kept_while_they_are_in_use() {
    if !kontiki_tests::run::have("kubectl") {
        return;
    }
    let flags = ["--runtime", "hollow", "--service-cidr", "10.43.0.0/28"];
    let cluster = CriCluster(kontiki_tests::Cluster::start_with(1, 0, &flags));
    let create = || {
        cluster.0.kubectl(&[
            "create",
            "service",
            "clusterip",
            "far",
            "--tcp=80",
            "--clusterip=10.44.0.7",
        ])
    };
    eventually("the address is refused", || {
        create().stderr.contains("does not match the current range")
    });
    cluster.apply(SERVICE_CIDR);
    create().expect_ok();
    cluster.kubectl("wait --for=condition=Ready servicecidr/more --timeout=120s");
    cluster.kubectl("delete servicecidr more --wait=false");
    cluster.wait_for_output("get servicecidr more -o yaml", "Terminating");
    cluster.kubectl("delete service far");
    cluster.kubectl("wait --for=delete servicecidr/more --timeout=120s");

    let ingress = cluster
        .0
        .kubectl(&["create", "ingress", "a", "--rule=/*=web:80"]);
    assert!(
        ingress.stderr.contains("kontiki manifest ingress"),
        "{ingress:?}"
    );
    let mut manifest = Command::new(kontiki_tests::cluster::kontiki_binary());
    cluster.apply(&run(manifest.args(["manifest", "ingress"]), TIMEOUT).expect_ok());
    assert_eq!(
        cluster
            .0
            .kubectl(&["create", "ingress", "b", "--rule=/*=web:80"])
            .stderr,
        ""
    );
}
