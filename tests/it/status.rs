//! Tests `kontiki status`, the console and the metrics, including when only one of three servers is
//! up.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Command, Stdio};

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::eventually;

pub(crate) const ALERTS: &str = include_str!("../../src/server/src/status/alerts.yaml");
const DASHBOARD: &str = include_str!("../../src/server/src/status/dashboard.json");

fn check_alert_and_dashboard_metrics_exist(cluster: &Cluster) {
    let scrape_all = |path| {
        let scrape = |n| {
            cluster
                .kubectl(&[
                    "--context",
                    &format!("kontiki-server-{n}"),
                    "get",
                    "--raw",
                    path,
                ])
                .expect_ok()
        };
        (1..=3).map(scrape).collect::<String>()
    };
    let api_metrics = scrape_all("/metrics");
    let store_metrics = scrape_all("/metrics/store");
    let files = [ALERTS, DASHBOARD].concat();
    let series = regex::Regex::new(r#"(\w+_\w+)\{job=\\?"([a-z-]+)"#).unwrap();
    assert!(series.find_iter(&files).count() > 20);
    for (_, [name, job]) in series
        .captures_iter(&files)
        .map(|captures| captures.extract())
        // These servers take no backups. `recovery.rs` checks those metrics.
        .filter(|(_, [name, _])| !name.starts_with("kontiki_backup_"))
    {
        let text = if job == "kontiki" {
            &api_metrics
        } else {
            &store_metrics
        };
        assert!(
            text.lines()
                .any(|line| line.split([' ', '{']).next() == Some(name)),
            "job {job} does not export {name}"
        );
    }
}

fn check_upstream_dashboards_have_data(cluster: &Cluster) {
    for (path, samples) in [
        (
            "/metrics",
            &[
                r#"workqueue_adds_total{name="certificate"}"#,
                "go_goroutines",
            ][..],
        ),
        (
            "/metrics/scheduler",
            &[
                r#"scheduler_schedule_attempts_total{profile="default-scheduler",result="scheduled"}"#,
                "scheduler_scheduling_algorithm_duration_seconds_count",
                "scheduler_pod_scheduling_sli_duration_seconds_count{attempts=",
                r#"rest_client_requests_total{code="201""#,
                "process_resident_memory_bytes",
            ],
        ),
        (
            "/metrics/controller-manager",
            &[
                "workqueue_adds_total{name=",
                "workqueue_queue_duration_seconds_count{name=",
                "rest_client_request_duration_seconds_count{",
            ],
        ),
    ] {
        // Only the leader schedules and reconciles.
        let scrape = |n| {
            cluster
                .kubectl(&[
                    &format!("--context=kontiki-server-{n}"),
                    "get",
                    "--raw",
                    path,
                ])
                .expect_ok()
        };
        let text: String = (1..=3).map(scrape).collect();
        for sample in samples {
            let has_value = |line: &str| line.starts_with(sample) && !line.ends_with(" 0");
            assert!(text.lines().any(has_value), "{path} has no {sample}");
        }
    }
}

fn check_console_is_read_only_and_needs_token(cluster: &Cluster) {
    let mut console = Command::new(kontiki_binary());
    let mut console = console
        .args(["console", "--kubeconfig"])
        .arg(cluster.file("kubeconfig"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let url = BufReader::new(console.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    let (address, token) = url
        .trim_start_matches("http://")
        .split_once("/console#token=")
        .unwrap();
    let status_code = |(request, token)| {
        let mut stream = std::net::TcpStream::connect(address).ok()?;
        let mut response = String::new();
        write!(
            stream,
            "{request} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n"
        )
        .ok()?;
        stream.read_to_string(&mut response).ok()?;
        response.split(' ').nth(1)?.parse().ok()
    };
    let codes = [
        ("GET /console", "x"),
        ("GET /api/v1/pods", "x"),
        ("GET /api/v1/pods", token),
        ("DELETE /api/v1/nodes", token),
    ]
    .map(status_code);
    console.kill().and_then(|()| console.wait()).unwrap();
    assert_eq!(codes, [200, 401, 200, 405].map(Some));
}

fn check_server_reports_its_build(cluster: &Cluster) {
    let output = cluster.kontiki(&["version", "-o", "json"]).expect_ok();
    let versions: serde_json::Value = serde_json::from_str(&output).unwrap();
    assert_ne!(versions["client"]["profile"], "unknown");
    for field in ["commit", "profile"] {
        assert_eq!(versions["server"][field], versions["client"][field]);
    }
}

#[test]
fn status_reports_problems_with_one_of_three_servers_up() {
    if !have("kubectl") {
        return;
    }
    let cluster = Cluster::start(3, 1);
    eventually("the default ServiceAccount exists", || {
        cluster.kubectl(&["get", "serviceaccount/default"]).success
    });
    cluster
        .kubectl(&["run", "web", "--image=kontiki.dev/demo:1"])
        .expect_ok();
    cluster
        .kubectl(&["wait", "--for=condition=Ready", "pod/web", "--timeout=120s"])
        .expect_ok();
    check_alert_and_dashboard_metrics_exist(&cluster);
    check_upstream_dashboards_have_data(&cluster);
    check_console_is_read_only_and_needs_token(&cluster);
    check_server_reports_its_build(&cluster);
    crate::support_bundle::check_healthy_cluster(&cluster);
    assert!(
        cluster
            .kubectl(&["get", "--raw", "/console", "--as=bob"])
            .expect_ok()
            .contains("<title>")
    );
    assert!(
        cluster
            .kubectl(&["get", "--raw", "/console/status", "--as=bob"])
            .stderr
            .contains("Forbidden")
    );

    let pids = [1, 2].map(|index| cluster.server(index)["pid"].to_string());
    let signal = |name| run(Command::new("kill").arg(name).args(&pids), TIMEOUT).expect_ok();
    signal("-STOP");
    // Ask immediately, while the server has not yet noticed that the others are gone and still
    // assumes a leader.
    let log = cluster.kubectl(&[
        "--context=kontiki-server-1",
        "get",
        "--raw",
        "/api/v1/namespaces/default/pods/web/log",
    ]);
    let status = cluster.kontiki(&[
        "status",
        "--kubeconfig",
        cluster.file("kubeconfig").to_str().unwrap(),
    ]);
    crate::support_bundle::check_hanging_cluster(&cluster);
    signal("-CONT");
    for expected in [
        "server-1 reaches 1 of 3 voters",
        "server-3 is unreachable",
        "days left",
        "node-1",
        "OBJECTS",
    ] {
        assert!(
            !status.success && status.stdout.contains(expected),
            "{expected}: {status:?}"
        );
    }
    let node = status.stdout.lines().find(|row| row.starts_with("node-1"));
    assert!(node.is_some_and(|row| row.contains("unknown")), "{node:?}");
    log.expect_ok();
}
