//! Tests a node behind NAT that accepts no connections, with real containers and kubectl.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod installed;
mod site;
mod slow_uplink;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use kontiki_local::launch::child::Child;
use kontiki_tests::run::have;
use kontiki_wait::blocking::{eventually, let_time_pass, until_ok};
use site::{NODE_IP, Site};
use tokio::time::Instant;

use crate::drivers::{CSI_MANIFESTS, csi_driver_pod};
use crate::webhook::DEPLOY_SCRIPT;

const WEB: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec: {containers: [{name: c, image: 'kontiki.dev/demo:1'}]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 80, targetPort: 8080}]}
";

const WEBHOOK_CERTIFICATE_SCRIPT: &str = "
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca \
  -keyout hook-ca.key -out hook-ca.crt
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=hook \
  -CA hook-ca.crt -CAkey hook-ca.key -addext basicConstraints=CA:FALSE \
  -addext subjectAltName=DNS:hook.default.svc -keyout tls.key -out tls.crt
CA_FILE=hook-ca.crt
";

const PVC: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: files}
spec: {storageClassName: disks, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
";

fn start_web(site: &Site) {
    site.apply(WEB);
    site.wait_for(0, "get pod web", "1/1");
}

/// Starts `kubectl port-forward` to the port 8080 of a pod, and connects to it.
fn forward_port(site: &Site, server: usize, pod: &str) -> (Child, TcpStream) {
    let args = format!("port-forward {pod} 18080:8080");
    let kubectl = site.spawn_kubectl(server, &args, "port-forward.log");
    let connect = || TcpStream::connect("127.0.0.1:18080");
    (kubectl, until_ok("kubectl listens", connect))
}

/// Requests the demo's page over a connection, and waits for its end.
fn get_page(stream: &mut TcpStream) -> String {
    stream
        .set_read_timeout(Some(kontiki_wait::TIMEOUT))
        .unwrap();
    let request = b"GET / HTTP/1.1\r\nConnection: close\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

/// Returns how long it took until the server could read the log of `web`.
#[track_caller]
fn wait_for_logs(site: &Site, server: usize) -> Duration {
    let start = Instant::now();
    site.wait_for(server, "logs web", "serving on port 8080");
    start.elapsed()
}

#[test]
fn every_server_reaches_a_node_that_accepts_no_connections() {
    if !have("openssl") || !have("/usr/bin/python3") {
        return;
    }
    // The agent does not know the third server, which must use the tunnels of the others.
    Site::run(3, 2, |site| {
        start_web(site);
        let direct = TcpStream::connect_timeout(&(NODE_IP, 10_250).into(), Duration::from_secs(1));
        assert!(direct.is_err(), "the node's port is open");
        for server in 0..3 {
            let kubectl = |args| site.kubectl(server, args).expect_ok();
            assert!(kubectl("logs web").contains("serving on port 8080"));
            assert_eq!(kubectl("exec web -- /demo echo hello"), "hello\n");
            let (_kubectl, mut stream) = forward_port(site, server, "web");
            assert!(get_page(&mut stream).contains("hello from web"));
            let service = kubectl("get --raw /api/v1/namespaces/default/services/web:80/proxy/");
            assert!(service.contains("hello from web"));
            let metrics = kubectl("get --raw /api/v1/nodes/node-1/proxy/metrics/resource");
            assert!(metrics.contains("node_memory_working_set_bytes"));
        }

        site.shell(
            "servers",
            &[WEBHOOK_CERTIFICATE_SCRIPT, DEPLOY_SCRIPT].concat(),
        );
        for server in 0..3 {
            site.wait_for(
                server,
                "run bad --image=web --dry-run=server",
                "not this one",
            );
            let allowed = site.kubectl(server, "run good --image=web --dry-run=server");
            allowed.expect_ok();
            site.wait_for(server, "top pod web", "Mi");
            site.wait_for(server, "top node", "Mi");
        }

        site.kill_agent();
        site.wait_for(0, "logs web", "node-1, which is behind NAT");
        site.start_agent();
        (0..3).for_each(|server| _ = wait_for_logs(site, server));
        site.start_server(0);
        wait_for_logs(site, 0);
        // Only the restarted server has a tunnel now.
        site.kill_server(1);
        wait_for_logs(site, 2);
    });
}

#[test]
#[ignore = "waits for the timeouts of a NAT and of the tunnel"]
fn tunnel_outlasts_an_idle_timeout_and_recovers_from_lost_mappings() {
    Site::run(1, 1, |site| {
        start_web(site);
        let (kubectl, mut idle) = forward_port(site, 0, "web");
        // The router forgets a silent connection after 8 s.
        let_time_pass(Duration::from_secs(20));
        assert!(get_page(&mut idle).contains("hello from web"));
        assert_eq!(site.count_in_agent_log("tunnel opened"), 1);
        drop(kubectl);

        let mut follow = site.spawn_kubectl(0, "logs -f web", "follow.log");
        eventually("the log is followed", || {
            follow.log_tail().contains("serving")
        });
        site.forget_mappings();
        println!(
            "after the loss of all mappings: {:?}",
            wait_for_logs(site, 0)
        );
        eventually("the broken stream ends", || {
            follow.exit_status().unwrap().is_some()
        });

        site.start_agent();
        println!("after a restart of the agent: {:?}", wait_for_logs(site, 0));
        site.start_server(0);
        println!(
            "after a restart of the server: {:?}",
            wait_for_logs(site, 0)
        );
    });
}

#[test]
#[ignore = "starts a cluster with real containers for features that share one path"]
fn csi_calls_experiments_and_attach_reach_the_node() {
    Site::run(1, 1, |site| {
        start_web(site);
        let store = site.file("csi");
        std::fs::create_dir(&store).unwrap();
        let driver = csi_driver_pod("node-1", &store);
        site.apply(&[CSI_MANIFESTS, PVC, &driver].join("\n---\n"));
        site.wait_for(0, "get pvc files", "Bound");

        site.wait_for(0, "get experiments", "No resources found");
        let injected = site.kontiki("chaos inject pause -l app=web --for 2s");
        println!("{}", injected.expect_ok());

        let counter = "run counter --image=kontiki.dev/demo:1 -- count 100";
        site.kubectl(0, counter).expect_ok();
        site.wait_for(0, "get pod counter", "1/1");
        let attach = site.spawn_kubectl(0, "attach counter", "attach.log");
        eventually("attach shows output", || {
            attach.log_tail().contains("line ")
        });
    });
}
