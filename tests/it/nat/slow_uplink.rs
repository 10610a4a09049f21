//! Tests that streams which saturate a node's uplink do not hold up its heartbeats.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::Duration;

use kontiki_local::host::netns;
use kontiki_proto::node::LivenessRequest;
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;
use tokio::time::Instant;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use super::forward_port;
use super::site::Site;

/// An uplink of 2 Mbit/s behind a modem that queues 8 s of data.
const SHAPE_UPLINK: &str = "tc qdisc add dev wan root tbf rate 2mbit burst 8k limit 2m";
const MEASURE_FOR: Duration = Duration::from_secs(15);
const SERVER: &str = "198.51.100.1:6443";

/// `big` has a log of 8 MB, and `pages` responds to `/env` with 100 kB.
fn start_pods(site: &Site) {
    let line = "x".repeat(99) + "\n";
    std::fs::write(site.file("big"), line.repeat(80_000)).unwrap();
    site.apply(&format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: big}}
spec:
  restartPolicy: Never
  volumes: [{{name: v, hostPath: {{path: {}}}}}]
  containers:
  - {{name: c, image: 'kontiki.dev/demo:1', args: [cat, /big], volumeMounts: [{{name: v, mountPath: /big}}]}}
---
apiVersion: v1
kind: Pod
metadata: {{name: pages}}
spec: {{containers: [{{name: c, image: 'kontiki.dev/demo:1', env: [{{name: A, value: {}}}]}}]}}
",
        site.file("big").display(),
        "x".repeat(100_000)
    ));
    site.wait_for(0, "get pod big", "Completed");
    site.wait_for(0, "get pod pages", "1/1");
}

/// Returns the greatest age of the node's last heartbeat that the server reports for a while.
#[tokio::main(flavor = "current_thread")]
async fn longest_heartbeat_gap(site: &Site) -> Duration {
    let read = |name: &str| std::fs::read(site.file("pki").join(name)).unwrap();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(read("ca.crt")))
        .identity(Identity::from_pem(read("admin.crt"), read("admin.key")));
    let endpoint = Endpoint::from_shared(format!("https://{SERVER}")).unwrap();
    let mut client = NodeSessionClient::new(endpoint.tls_config(tls).unwrap().connect_lazy());
    let start = Instant::now();
    let mut longest = 0;
    while start.elapsed() < MEASURE_FOR {
        let request = LivenessRequest {
            node_name: "node-1".into(),
            ..LivenessRequest::default()
        };
        let response = client.liveness(request).await.unwrap().into_inner();
        longest = longest.max(response.last_heartbeat_age_ms);
        kontiki_wait::pace(Duration::from_millis(20)).await;
    }
    Duration::from_millis(longest)
}

/// Returns the sorted round-trip times of TCP handshakes from the node, which wait in the same
/// queue as its heartbeats.
fn round_trip_times() -> Vec<Duration> {
    let start = Instant::now();
    let mut times = Vec::new();
    while start.elapsed() < MEASURE_FOR {
        let sent = Instant::now();
        TcpStream::connect(SERVER).unwrap();
        times.push(sent.elapsed());
        kontiki_wait::blocking::let_time_pass(Duration::from_millis(250));
    }
    times.sort();
    times
}

fn uplink_bytes(site: &Site) -> u64 {
    let stats = site.shell("router", "tc -s qdisc show dev wan");
    let mut words = stats.split_whitespace().skip_while(|word| *word != "Sent");
    words.nth(1).unwrap().parse().unwrap()
}

/// Prints the figures, and returns the bytes that the node has sent meanwhile.
fn measure(site: &Site, label: &str) -> u64 {
    let before = uplink_bytes(site);
    let start = Instant::now();
    let (gap, times) = std::thread::scope(|scope| {
        let gap = scope.spawn(|| longest_heartbeat_gap(site));
        let times = netns::run_in(&site.netns("node"), || Ok(round_trip_times()));
        (gap.join().unwrap(), times.unwrap())
    });
    let sent = uplink_bytes(site) - before;
    println!(
        "{label}: {:.2} Mbit/s, longest gap between heartbeats {gap:?}, round trip median {:.0?} \
         and maximum {:.0?} of {}",
        sent as f64 * 8e-6 / start.elapsed().as_secs_f64(),
        times[times.len() / 2],
        times[times.len() - 1],
        times.len(),
    );
    sent
}

#[test]
#[ignore = "saturates a slow link for a while"]
fn heartbeats_pass_streams_that_saturate_the_uplink() {
    let algorithms = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control");
    if !algorithms.is_ok_and(|names| names.contains("bbr") && names.contains("cubic")) {
        return kontiki_skip::skip("the kernel has not loaded both BBR and CUBIC");
    }
    if !have("tc") {
        return;
    }
    Site::run(1, 1, |site| {
        // Most hosts default to CUBIC, which fills the queue.
        site.shell(
            "node",
            "ip route replace default via 192.168.7.1 congctl cubic",
        );
        site.start_agent();
        start_pods(site);
        site.shell("router", SHAPE_UPLINK);
        let sessions = site.count_in_agent_log("session established");
        let idle = measure(site, "idle");

        let logs = [1, 2, 3].map(|n| site.spawn_kubectl(0, "logs big", &format!("big-{n}.log")));
        let (forward, stream) = forward_port(site, 0, "pages");
        let requests = "GET /env HTTP/1.1\r\n\r\n".repeat(200);
        (&stream).write_all(requests.as_bytes()).unwrap();
        let reader = std::thread::spawn(move || std::io::copy(&mut &stream, &mut std::io::sink()));
        eventually("the logs arrive", || {
            logs.iter().all(|log| log.log_tail().contains("xxx"))
        });
        let saturated = measure(site, "three logs and a forwarded port");
        assert!(saturated > 10 * idle, "the streams have stalled");
        let start = Instant::now();
        site.kubectl(0, "exec pages -- /demo echo").expect_ok();
        println!("exec meanwhile: {:?}", start.elapsed());
        assert!(!reader.is_finished(), "the forwarded connection has ended");
        drop(forward);

        assert_eq!(site.count_in_agent_log("session established"), sessions);
        site.wait_for(0, "get nodes", " Ready ");
    });
}
