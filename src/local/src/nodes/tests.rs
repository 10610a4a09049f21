//! Tests with real testbed nodes. They are reported as skipped if the host does not meet the
//! requirements.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_node::runtime::cri::CriRuntime;
use kontiki_node::runtime::suite::{CONTRACT_TESTS, ContractFixture};
use kontiki_node::runtime::{PodRuntime, wire};
use kontiki_proto::env::SystemEnv;

use super::*;

/// Host resources that a testbed must not leave behind.
#[derive(Debug, PartialEq, Eq)]
struct HostResources {
    netns: usize,
    cgroups: usize,
    uplink: bool,
    rules: bool,
}

fn host_resources(plan: &Plan) -> HostResources {
    HostResources {
        netns: network::node_indices(&plan.prefix).len()
            + usize::from(crate::host::netns::exists(&plan.bridge_netns)),
        cgroups: cgroup::node_indices(&plan.prefix).len(),
        uplink: Path::new("/sys/class/net").join(&plan.uplink).exists(),
        rules: exec::output(Command::new("nft").args(["list", "tables"]))
            .unwrap()
            .contains(&plan.prefix),
    }
}

const NO_RESOURCES: HostResources = HostResources {
    netns: 0,
    cgroups: 0,
    uplink: false,
    rules: false,
};

fn run_on(node: &NodePlan, command: &[&str]) -> String {
    let args = node.enter(command.iter().map(|&w| w.to_owned()).collect());
    exec::output(Command::new(&args[0]).args(&args[1..])).unwrap()
}

#[test]
fn import_command_makes_archive_path_absolute() {
    let plan = Plan::new(Path::new("/tmp/kontiki-line"), 1, &[]).unwrap();
    let args = super::node::import_command(&plan.nodes[0], Path::new("demo.tar")).unwrap();
    assert_eq!(
        args.last().map(Path::new),
        Some(std::env::current_dir().unwrap().join("demo.tar").as_path())
    );
}

#[test]
fn testbeds_that_prefer_the_same_subnet_get_different_ones_before_either_is_up() {
    let dir = tempfile::tempdir().unwrap();
    let [first, second] = [(); 2].map(|()| Testbed::plan(dir.path(), 0).unwrap());
    assert_ne!(first.host_ip(), second.host_ip());
}

/// Runs `body` with a planned testbed, and tears it down even if `body` panics.
fn with_testbed(nodes: usize, body: impl FnOnce(&Testbed)) {
    if let Err(missing) = preflight() {
        kontiki_skip::skip(missing);
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let testbed = Testbed::plan(dir.path(), nodes).unwrap();
    assert_eq!(host_resources(testbed.layout()), NO_RESOURCES);
    let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| body(&testbed)));
    testbed.down().unwrap();
    assert_eq!(host_resources(testbed.layout()), NO_RESOURCES);
    if let Err(panic) = outcome {
        std::panic::resume_unwind(panic);
    }
}

#[test]
fn nodes_reach_host_and_are_removed_completely() {
    with_testbed(2, |testbed| {
        testbed.up().unwrap();
        let a = testbed.node(0);
        let b = testbed.node(1);
        assert_eq!(run_on(a, &["hostname"]).trim(), "node-1");
        for node in [a, b] {
            let route = run_on(
                node,
                &["ip", "route", "get", &testbed.host_ip().to_string()],
            );
            assert!(
                route.contains("dev eth0") && !route.contains("via"),
                "{route}"
            );
        }
        let listener = std::net::TcpListener::bind((testbed.host_ip(), 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let connect = format!("exec 3<>/dev/tcp/{}/{port}", testbed.host_ip());
        run_on(b, &["timeout", "5", "bash", "-c", &connect]);
        assert_eq!(listener.accept().unwrap().1.ip(), b.ip);
        testbed.isolate_node(1, true).unwrap();
        let args = b.enter(
            ["timeout", "1", "bash", "-c", &connect]
                .map(str::to_owned)
                .to_vec(),
        );
        assert!(
            exec::output(Command::new(&args[0]).args(&args[1..])).is_err(),
            "the link is down"
        );
        testbed.isolate_node(1, false).unwrap();
        run_on(b, &["timeout", "5", "bash", "-c", &connect]);
        testbed.freeze_node(0, true).unwrap();
        testbed.up().unwrap();
        assert_eq!(
            run_on(a, &["hostname"]).trim(),
            "node-1",
            "up thaws a node that was frozen"
        );
    });
}

#[test]
fn node_does_not_inherit_the_runtime_directory_of_a_login() {
    with_testbed(1, |testbed| {
        testbed.up().unwrap();
        let args = testbed.node(0).enter(vec!["env".to_owned()]);
        let mut command = Command::new(&args[0]);
        command
            .args(&args[1..])
            .env("XDG_RUNTIME_DIR", "/run/user/0");
        assert!(
            !exec::output(&mut command)
                .unwrap()
                .contains("XDG_RUNTIME_DIR")
        );
    });
}

/// An external network with two addresses: the host at 192.0.2.1, and a peer at 192.0.2.2.
struct ExternalNetwork(String);

impl ExternalNetwork {
    fn new(prefix: &str) -> Self {
        let netns = format!("{prefix}-far");
        let device = format!("{prefix}f");
        crate::host::netns::create(&netns).unwrap();
        let external = Self(netns.clone());
        exec::ip(&format!(
            "link add {device} type veth peer name eth0 netns {netns}"
        ))
        .unwrap();
        for args in [
            format!("addr add 192.0.2.1/24 dev {device}"),
            format!("link set {device} up"),
            format!("-n {netns} addr add 192.0.2.2/24 dev eth0"),
            format!("-n {netns} link set eth0 up"),
        ] {
            exec::ip(&args).unwrap();
        }
        external
    }

    fn listen(&self) -> std::net::TcpListener {
        let netns = std::fs::File::open(Path::new("/run/netns").join(&self.0)).unwrap();
        let bind = move || {
            nix::sched::setns(netns, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            std::net::TcpListener::bind("192.0.2.2:0").unwrap()
        };
        std::thread::spawn(bind).join().unwrap()
    }
}

impl Drop for ExternalNetwork {
    fn drop(&mut self) {
        // Deleting the namespace also deletes the veth pair.
        let _ = exec::ip(&format!("netns del {}", self.0));
    }
}

#[test]
fn egress_traffic_is_masqueraded_with_host_address() {
    // Use a new network namespace in place of the host's, so that the test does not interfere with
    // the real network. It disappears with the test's thread.
    if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
        kontiki_skip::skip("creating a network namespace requires root");
        return;
    }
    exec::ip("link set lo up").unwrap();
    with_testbed(1, |testbed| {
        let external = ExternalNetwork::new(&testbed.layout().prefix);
        let listener = external.listen();
        exec::ip("route add default via 192.0.2.2").unwrap();
        testbed.up().unwrap();
        let connect = format!(
            "exec 3<>/dev/tcp/192.0.2.2/{}",
            listener.local_addr().unwrap().port()
        );
        run_on(testbed.node(0), &["timeout", "5", "bash", "-c", &connect]);
        assert_eq!(listener.accept().unwrap().1.ip().to_string(), "192.0.2.1");
        let blocked = testbed.node(0).enter(
            [
                "timeout",
                "5",
                "bash",
                "-c",
                "exec 3<>/dev/tcp/10.96.0.77/1",
            ]
            .map(str::to_owned)
            .to_vec(),
        );
        let error = exec::output(Command::new(&blocked[0]).args(&blocked[1..]))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("No route to host"),
            "traffic to cluster addresses must not leave the host: {error}"
        );
    });
}

#[test]
fn nodes_reach_a_host_whose_firewall_denies_by_default() {
    if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
        return kontiki_skip::skip("creating a network namespace requires root");
    }
    with_testbed(1, |testbed| {
        let iptables = |args: &[&str]| exec::output(Command::new("iptables").args(args)).unwrap();
        exec::ip("link set lo up").unwrap();
        iptables(&["-w", "-P", "INPUT", "DROP"]);
        iptables(&["-w", "-P", "FORWARD", "DROP"]);
        let closed = iptables(&["-w", "-S"]);
        testbed.up().unwrap();
        let listener = std::net::TcpListener::bind((testbed.host_ip(), 0)).unwrap();
        let port = listener.local_addr().unwrap().port();
        let connect = format!("exec 3<>/dev/tcp/{}/{port}", testbed.host_ip());
        run_on(testbed.node(0), &["timeout", "20", "bash", "-c", &connect]);

        let opened = iptables(&["-w", "-S"]);
        testbed.up().unwrap();
        assert_eq!(iptables(&["-w", "-S"]), opened);
        Testbed::clean(&testbed.layout().data_dir).unwrap();
        assert_eq!(iptables(&["-w", "-S"]), closed);
    });
}

#[test]
fn second_up_adopts_nodes_and_recovers_from_crashes() {
    with_testbed(1, |testbed| {
        testbed.up().unwrap();
        let before = node::holder_pid(testbed.node(0)).unwrap();
        Testbed::plan(&testbed.layout().data_dir, 1)
            .unwrap()
            .up()
            .unwrap();
        assert_eq!(
            node::holder_pid(testbed.node(0)),
            Some(before),
            "the node was left alone"
        );
        node::kill_containerd(testbed.node(0)).unwrap();
        testbed.up().unwrap();
        assert_eq!(
            node::holder_pid(testbed.node(0)),
            Some(before),
            "only containerd was started again"
        );
        // An open descriptor keeps the old namespace and its link alive, as a slow kernel does.
        let _old_netns =
            std::fs::File::open(crate::host::netns::path(&testbed.node(0).netns)).unwrap();
        testbed.crash_node(0).unwrap();
        assert_eq!(node::holder_pid(testbed.node(0)), None);
        testbed.up().unwrap();
        assert_ne!(node::holder_pid(testbed.node(0)).unwrap(), before);
    });
}

#[test]
fn containerd_is_restarted_only_when_it_has_died() {
    with_testbed(1, |testbed| {
        testbed.up().unwrap();
        let node = testbed.node(0);
        let pid = || std::fs::read_to_string(node.runtime_dir().join("containerd.pid")).unwrap();
        let first = pid();
        testbed.restart_dead_runtimes();
        assert_eq!(pid(), first);

        node::kill_containerd(node).unwrap();
        kontiki_wait::blocking::eventually("a new containerd listens", || {
            testbed.restart_dead_runtimes();
            pid() != first && std::os::unix::net::UnixStream::connect(&node.cri_socket).is_ok()
        });
    });
}

#[test]
fn leftovers_of_a_run_with_more_nodes_are_removed() {
    with_testbed(2, |testbed| {
        testbed.up().unwrap();
        let fewer = Testbed::plan(&testbed.layout().data_dir, 1).unwrap();
        fewer.up().unwrap();
        assert_eq!(network::node_indices(&testbed.layout().prefix), [1]);
        Testbed::clean(&testbed.layout().data_dir).unwrap();
    });
}

/// Writes a CNI configuration for the pods of one node, as an agent would.
fn configure_network(node: &NodePlan) {
    let ipam = serde_json::json!({
        "type": "host-local",
        "ranges": [[{ "subnet": "10.244.9.0/24" }]],
        "dataDir": node.dir.join("addresses"),
    });
    let conflist = serde_json::json!({
        "cniVersion": "1.0.0",
        "name": "test",
        "plugins": [{ "type": "ptp", "ipam": ipam }],
    });
    std::fs::write(
        node.cni_conf_dir().join("10-test.conflist"),
        conflist.to_string(),
    )
    .unwrap();
}

async fn run_contract_tests(node: &NodePlan) {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let runtime: Arc<dyn PodRuntime> = Arc::new(CriRuntime::new(&node.cri_socket));
    let has_network = async || runtime.readiness().await.unwrap().network;
    kontiki_wait::eventually("the network is ready", has_network).await;
    let log_dir = node.dir.join("logs").to_string_lossy().into_owned();
    let image = crate::image::DEMO_IMAGES[0].to_owned();
    let fixture = ContractFixture {
        runtime: Arc::clone(&runtime),
        env,
        image,
        log_dir,
        cgroup_parent: node.cgroup_parent.clone(),
    };
    for (name, test) in CONTRACT_TESTS {
        eprintln!("{name}");
        test(fixture.clone()).await;
        let sandboxes: Vec<wire::PodSandbox> = runtime.list_sandboxes(None).await.unwrap();
        assert!(sandboxes.is_empty(), "{name}: left sandboxes behind");
    }
}

#[test]
fn containerd_passes_runtime_contract_tests() {
    with_testbed(1, |testbed| {
        testbed.up().unwrap();
        let node = testbed.node(0);
        configure_network(node);
        let archive = testbed.layout().data_dir.join("demo.tar");
        crate::image::write_demo_archive(std::fs::File::create(&archive).unwrap()).unwrap();
        testbed.import_image(&archive).unwrap();
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(run_contract_tests(node));
    });
}

/// Returns a command that runs one test of this module in a process of its own.
fn test_command(prefix: &[&str], test: &str) -> Command {
    let mut command = Command::new(prefix[0]);
    command
        .args(&prefix[1..])
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "--nocapture", &format!("nodes::tests::{test}")])
        .env(IN_CHILD, "1");
    command
}

/// Set in the process that [`test_command`] starts.
const IN_CHILD: &str = "KONTIKI_TESTBED_CHILD";

#[track_caller]
fn assert_test_passes(command: &mut Command) {
    let output = command.output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stdout.contains(" 1 passed"), "{stdout}{stderr}");
}

#[test]
fn cleaning_up_without_nodes_needs_no_tools() {
    if std::env::var_os(IN_CHILD).is_none() {
        let test = "cleaning_up_without_nodes_needs_no_tools";
        return assert_test_passes(&mut test_command(&["env", "PATH=/nonexistent"], test));
    }
    Testbed::clean(tempfile::tempdir().unwrap().path()).unwrap();
}

/// Makes private namespaces look like a host with systemd-resolved and no other testbed, and runs
/// its arguments there. `$0` is a directory for the changes to `/etc` and `/opt`.
const PRIVATE_HOST: &str = r#"
set -e
exec 3< "$1"
shift
ip link set lo up
for dir in /run /var/lib "$0"; do mount -t tmpfs tmpfs "$dir"; done
for dir in /etc /opt; do
  mkdir -p "$0$dir/upper" "$0$dir/work"
  mount -t overlay -o "lowerdir=$dir,upperdir=$0$dir/upper,workdir=$0$dir/work" overlay $dir
done
mkdir -p /run/systemd/resolve
printf 'nameserver 127.0.0.53\nsearch test\n' > /run/systemd/resolve/stub-resolv.conf
ln -sf ../run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
exec /proc/self/fd/3 "$@"
"#;

fn run_on_private_host(test: &str) {
    if let Err(missing) = preflight() {
        return kontiki_skip::skip(missing);
    }
    // Keeps other tests from changing the lower layers of the overlays.
    let lock = mount_points::acquire().unwrap();
    let scratch = tempfile::tempdir().unwrap();
    let scratch_path = scratch.path().to_str().unwrap();
    let prefix = ["unshare", "-mn", "sh", "-c", PRIVATE_HOST, scratch_path];
    assert_test_passes(&mut test_command(&prefix, test));
    drop(lock);
    mount_points::release().unwrap();
}

#[test]
fn mount_points_are_removed_only_with_the_last_node() {
    if std::env::var_os(IN_CHILD).is_none() {
        return run_on_private_host("mount_points_are_removed_only_with_the_last_node");
    }
    let dirs = [mount_points::CACHE_DIR, mount_points::KUBELET_DIR];
    let exist = || dirs.map(|dir| Path::new(dir).exists());
    let earlier = mount_points::acquire().unwrap();
    earlier.unlock().unwrap();
    mount_points::release().unwrap();
    with_testbed(1, |testbed| {
        testbed.up().unwrap();
        mount_points::release().unwrap();
        mount_points::release_opened(&earlier).unwrap();
        assert_eq!(exist(), [true; 2]);
    });
    assert_eq!(exist(), [false; 2]);
}

/// Returns a response that gives the name in an `A` query the address 192.0.2.7.
fn mock_response(query: &[u8]) -> Vec<u8> {
    let mut response = query.to_vec();
    response[2..4].copy_from_slice(&[0x81, 0x80]);
    if query.ends_with(b"\x08registry\x04test\0\0\x01\0\x01") {
        response[7] = 1;
        response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 7]);
    }
    response
}

/// Serves [`mock_response`] over UDP and TCP until the process exits.
fn start_mock_resolver(ip: &str) {
    use std::io::{Read as _, Write as _};
    let udp = std::net::UdpSocket::bind((ip, 53)).unwrap();
    let tcp = std::net::TcpListener::bind((ip, 53)).unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, client)) = udp.recv_from(&mut query) {
            udp.send_to(&mock_response(&query[..length]), client)
                .unwrap();
        }
    });
    std::thread::spawn(move || {
        for mut client in tcp.incoming().flatten() {
            let mut length = [0; 2];
            while client.read_exact(&mut length).is_ok() {
                let mut query = vec![0; u16::from_be_bytes(length).into()];
                client.read_exact(&mut query).unwrap();
                let response = mock_response(&query);
                let length = u16::try_from(response.len()).unwrap().to_be_bytes();
                client
                    .write_all(&[&length[..], &response].concat())
                    .unwrap();
            }
        }
    });
}

#[test]
fn nodes_resolve_names_through_a_loopback_resolver_of_the_host() {
    if std::env::var_os(IN_CHILD).is_none() {
        return run_on_private_host("nodes_resolve_names_through_a_loopback_resolver_of_the_host");
    }
    start_mock_resolver("127.0.0.53");
    with_testbed(1, |testbed| {
        testbed.up().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let _entered = runtime.enter();
        runtime.spawn(testbed.forward_dns().unwrap());
        let assert_resolves = |options: &str| {
            let options = format!("RES_OPTIONS={options}");
            let lookup = ["env", &options, "getent", "hosts", "registry"];
            let found = run_on(testbed.node(0), &lookup);
            assert!(found.starts_with("192.0.2.7"), "{options}: {found}");
        };
        assert_resolves("");
        assert_resolves("use-vc");

        // The host switches to other resolvers, of which the first is down.
        start_mock_resolver("127.0.0.1");
        std::fs::write(
            "/run/systemd/resolve/stub-resolv.conf",
            "nameserver 127.0.0.2\nnameserver 127.0.0.1\n",
        )
        .unwrap();
        assert_resolves("");
    });
}
