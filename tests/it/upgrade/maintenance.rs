//! Tests that requests from pods and from outside succeed through an upgrade, reboots and changes of
//! the hosts' network. Three machines are both server and node.
//!
//! `cargo nextest run --run-ignored all upgrade::maintenance --no-capture` prints the figures.

use std::time::Duration;

use kontiki_wait::blocking::{let_time_pass, until_ok};

use super::site::{ADMIN, Request, Site, errors, parse_requests};

const MACHINES: [&str; 3] = ["c1", "c2", "c3"];
const FLOATING_ADDRESS: &str = "192.168.1.100";
const LOAD_BALANCER: &str = "192.168.1.240";
/// The interval and the timeout of `open_loop.py`, in seconds.
const REQUEST_INTERVAL: f64 = 0.05;
const REQUEST_TIMEOUT: f64 = 5.0;
/// A request that has waited for a retransmission takes at least this many seconds.
const SLOW: f64 = 1.0;

/// Removes the routes and addresses that systemd-networkd has not added, as it does when it starts.
/// Without udev, the real one removes nothing.
const RESTART_NETWORKD: &str = "
    ip route show dev eth0 proto 76 | grep . && ip route flush dev eth0 proto 76 &&
    ip -s -s address flush dev eth0 to 192.168.1.64/26 &&
    ip -s -s address flush dev eth0 to 192.168.1.192/26";

/// The server keeps running while its endpoint is removed, as the manual advises.
const MANIFESTS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  replicas: 3
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      containers:
      - name: c
        image: kontiki.dev/demo:1
        readinessProbe: {tcpSocket: {port: 8080}}
        lifecycle: {preStop: {sleep: {seconds: 3}}}
      topologySpreadConstraints:
      - {maxSkew: 1, topologyKey: kubernetes.io/hostname, whenUnsatisfiable: DoNotSchedule,
         labelSelector: {matchLabels: {app: web}}}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {type: LoadBalancer, clusterIP: 10.96.0.80, selector: {app: web}, ports: [{port: 8080}]}
---
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: client}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec: {containers: [{name: c, image: 'kontiki.dev/demo:1', args: [sleep]}]}
";

/// A running `open_loop.py`.
struct Client {
    machine: &'static str,
    /// What it calls.
    target: &'static str,
}

/// What one scenario has done to one client.
struct Impact {
    target: &'static str,
    failed: usize,
    /// The time that it has spent on failed or slow requests, in seconds.
    outage: f64,
}

struct Testbed {
    site: Site,
    clients: Vec<Client>,
}

impl Testbed {
    fn start() -> Option<Self> {
        let mut site = Site::new()?;
        site.run(ADMIN, "make-release");
        let trust = "--release-key /mnt/release.pub";
        for machine in MACHINES {
            site.run(machine, "own-binary && start-containerd");
            let flags = format!(
                "{trust} --floating-address {FLOATING_ADDRESS} \
                 --load-balancer-ranges {LOAD_BALANCER}-{LOAD_BALANCER}"
            );
            site.install(machine, "server", &flags);
            site.install(machine, "agent", trust);
        }
        site.run(ADMIN, &format!("kubectl apply -f - <<'END'{MANIFESTS}END"));
        site.run(
            ADMIN,
            "kubectl create rolebinding edit --clusterrole edit --serviceaccount default:default &&
             kubectl create token default --duration 2h >/mnt/token &&
             kubectl get configmap kube-root-ca.crt -o 'jsonpath={.data.ca\\.crt}' >/mnt/ca",
        );
        let clients = Vec::new();
        let mut testbed = Self { site, clients };
        testbed.wait_until_healthy();
        testbed.start_clients();
        Some(testbed)
    }

    fn start_clients(&mut self) {
        let api = |host: &str, name: &str| {
            let path = format!("api/v1/namespaces/default/configmaps/{name}");
            format!("https://{host}/{path} /mnt/ca /mnt/token")
        };
        let floating = api(&format!("{FLOATING_ADDRESS}:6443"), ADMIN);
        self.start_client(ADMIN, "floating-address", &floating);
        let load_balancer = format!("http://{LOAD_BALANCER}:8080/");
        self.start_client(ADMIN, "load-balancer", &load_balancer);
        for machine in MACHINES {
            let query = "dns://10.96.0.10/web.default.svc.cluster.local";
            self.start_client(machine, "dns", query);
            self.start_client(machine, "service", "http://10.96.0.80:8080/");
            self.start_client(machine, "api", &api("10.96.0.1", machine));
        }
    }

    /// On a node, the client runs in the network namespace of its pod `client`.
    fn start_client(&mut self, machine: &'static str, target: &'static str, args: &str) {
        let enter = match machine {
            ADMIN => "",
            _ => "nsenter --net --target $(pgrep -xf '/demo sleep')",
        };
        let log = format!("/mnt/{machine}-{target}.log");
        let command = format!("{enter} python3 $REPO/tests/python/open_loop.py {args} >{log} &");
        self.site.run(machine, &command);
        self.site.wait(machine, &format!("grep -q ok$ {log}"));
        self.clients.push(Client { machine, target });
    }

    /// Waits until each machine has its pods, and status finds no problem with the machines.
    fn wait_until_healthy(&mut self) {
        for workload in ["deployment/web", "daemonset/client"] {
            let rollout = format!("kubectl rollout status {workload} --timeout 20s");
            self.site.wait(ADMIN, &rollout);
        }
        self.site.wait(ADMIN, "kontiki status");
    }

    /// Returns the time of the clients' clock.
    fn now(&mut self) -> f64 {
        let print = "python3 -c 'import time; print(time.monotonic())'";
        self.site.run(ADMIN, print).trim().parse().unwrap()
    }

    fn requests_since(&mut self, client: usize, since: f64) -> Vec<Request> {
        let Client { machine, target } = self.clients[client];
        let select = format!("awk '$1 >= {since}' /mnt/{machine}-{target}.log | sort -n");
        parse_requests(&self.site.run(ADMIN, &select)).collect()
    }

    /// Runs `scenario`, waits until the cluster has recovered, and prints and returns the impact on
    /// each client. Leaves out the clients on the machine that is `away`.
    fn measure(
        &mut self,
        title: &str,
        away: Option<&str>,
        scenario: impl FnOnce(&mut Site),
    ) -> Vec<Impact> {
        let start = self.now();
        scenario(&mut self.site);
        self.wait_until_healthy();
        let end = self.now();
        let mut impacts = Vec::new();
        for client in 0..self.clients.len() {
            until_ok("the client has recovered", || {
                let later = self.requests_since(client, end + REQUEST_TIMEOUT);
                let recent = later.iter().rev().take(20);
                let successes = recent.filter(|request| request.error.is_none()).count();
                (successes == 20).then_some(()).ok_or(later)
            });
            let Client { machine, target } = self.clients[client];
            if away == Some(machine) {
                continue;
            }
            let requests = self.requests_since(client, start);
            let is_complete = requests.len() as f64 > (end - start) / REQUEST_INTERVAL * 0.9;
            assert!(is_complete, "{target} from {machine} has skipped requests");
            let impact = Impact {
                target,
                failed: errors(&requests).len(),
                outage: outage(&requests),
            };
            println!(
                "== {title}: {target} from {machine}: {} of {} failed; {:.2} s failed or slow",
                impact.failed,
                requests.len(),
                impact.outage,
            );
            if let Some(first) = requests.iter().find(|request| request.error.is_some()) {
                println!("   {:.2} s in: {first:?}", first.start - start);
            }
            impacts.push(impact);
        }
        impacts
    }
}

/// Adds up the periods in which requests have started that then failed or were slow. A second
/// without such a request ends a period.
fn outage(requests: &[Request]) -> f64 {
    let is_hit = |request: &&Request| request.error.is_some() || request.duration >= SLOW;
    let starts = Vec::from_iter(requests.iter().filter(is_hit).map(|request| request.start));
    let pauses = starts.windows(2).map(|pair| pair[1] - pair[0]);
    let periods = pauses.map(|pause| match pause < SLOW {
        true => pause,
        false => REQUEST_INTERVAL,
    });
    periods.fold(0.0, |a, b| a + b)
}

fn longest_outage(impacts: &[Impact]) -> f64 {
    impacts.iter().map(|it| it.outage).fold(0.0, f64::max)
}

fn drain_and_reboot(site: &mut Site, machine: &str) {
    site.run(
        ADMIN,
        &format!("kubectl drain {machine} --ignore-daemonsets"),
    );
    // systemd stops both units at the same time.
    site.run(
        machine,
        "(systemctl stop kontiki-agent & systemctl stop kontiki-server; wait) &&
         power off && nft flush ruleset",
    );
    let_time_pass(Duration::from_secs(20));
    site.run(machine, "power on");
    site.wait(ADMIN, &format!("kubectl uncordon {machine}"));
}

#[test]
#[ignore = "takes minutes"]
fn no_request_fails_in_an_upgrade() {
    let Some(mut testbed) = Testbed::start() else {
        return;
    };
    let release = concat!(
        "make-release /mnt/new 9.9.",
        env!("CARGO_PKG_VERSION_PATCH")
    );
    testbed.site.run(ADMIN, release);
    let impacts = testbed.measure("upgrade", None, |site| {
        site.run(ADMIN, "kontiki upgrade apply /mnt/new");
    });
    for machine in MACHINES {
        testbed
            .site
            .run(machine, "kontiki --version | grep -F 9.9.");
    }
    assert!(impacts.iter().all(|impact| impact.failed == 0));
    assert!(longest_outage(&impacts) < 2.0);
}

#[test]
#[ignore = "takes minutes"]
fn no_new_connection_fails_while_each_machine_is_drained_and_rebooted() {
    let Some(mut testbed) = Testbed::start() else {
        return;
    };
    let mut impacts = Vec::new();
    for machine in MACHINES {
        let title = format!("reboot of {machine}");
        impacts.extend(testbed.measure(&title, Some(machine), |site| {
            drain_and_reboot(site, machine);
        }));
    }
    for Impact { target, failed, .. } in &impacts {
        // A connection that is open while its address moves is reset.
        let allowed = usize::from(*target == "load-balancer");
        assert!(*failed <= allowed, "{target}: {failed}");
    }
    assert!(longest_outage(&impacts) < 2.0);
}

#[test]
#[ignore = "takes minutes"]
fn restart_of_networkd_on_all_machines_costs_less_than_two_seconds() {
    let Some(mut testbed) = Testbed::start() else {
        return;
    };
    let mut impacts = Vec::new();
    for _ in 0..3 {
        impacts.extend(testbed.measure("restart of networkd", None, |site| {
            let removed = String::from_iter(MACHINES.map(|it| site.run(it, RESTART_NETWORKD)));
            assert!(removed.contains(FLOATING_ADDRESS), "{removed}");
            assert!(removed.contains(LOAD_BALANCER), "{removed}");
        }));
    }
    assert!(longest_outage(&impacts) < 2.0);
}

#[test]
#[ignore = "takes minutes"]
fn requests_avoid_a_machine_whose_link_is_down() {
    let Some(mut testbed) = Testbed::start() else {
        return;
    };
    // An election takes 1.4 s, and a node is suspected after 6 s of silence.
    for (seconds, limit) in [(1, 4.0), (20, 9.0)] {
        let mut impacts = Vec::new();
        for machine in MACHINES {
            let title = format!("link of {machine} down for {seconds} s");
            impacts.extend(testbed.measure(&title, Some(machine), |site| {
                site.run(machine, "ip link set eth0 down");
                let_time_pass(Duration::from_secs(seconds));
                site.run(machine, "power on");
            }));
        }
        assert!(longest_outage(&impacts) < limit);
    }
}
