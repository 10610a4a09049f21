//! `/metrics`: the names, labels and exposition formats that dashboards, alerts and Prometheus
//! expect.

use std::time::Duration;

use http::Method;
use kontiki_apiserver::StaticToken;
use kontiki_mvcc::LocalKv;
use kontiki_tree::json;
use kontiki_wait::eventually;

use crate::common::{Pki, Server, config};
use crate::mock_server::{MockServer, json_response};

async fn scrape(server: &Server) -> String {
    let (code, _, text) = server
        .send(
            Method::GET,
            "/metrics",
            &[("authorization", "Bearer prometheus")],
            "",
        )
        .await;
    assert_eq!(code, 200);
    String::from_utf8(text.to_vec()).unwrap()
}

/// Starts a server with a token for a member of `system:monitoring`.
async fn start() -> Server {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    let groups = vec!["system:monitoring".into()];
    config.tokens.push(StaticToken {
        token: "prometheus".into(),
        user: "prometheus".into(),
        uid: "7".into(),
        groups,
    });
    Server::start_with(pki, kv, config).await
}

#[tokio::test]
async fn request_metrics_use_kubernetes_names_and_labels() {
    let server = start().await;
    server.get("/api/v1/namespaces/default/configmaps").await;
    server.get("/apis/apps/v1/deployments").await;
    server
        .patch(
            "/api/v1/namespaces/default/pods/nope/status",
            "application/merge-patch+json",
            &json!({}),
        )
        .await;
    let text = scrape(&server).await;
    for labels in [
        r#"verb="LIST",group="",version="v1",resource="configmaps",subresource="",scope="namespace",component="apiserver",dry_run="",code="200""#,
        r#"verb="LIST",group="apps",version="v1",resource="deployments",subresource="",scope="cluster",component="apiserver",dry_run="",code="200""#,
        r#"verb="PATCH",group="",version="v1",resource="pods",subresource="status",scope="resource",component="apiserver",dry_run="",code="404""#,
    ] {
        assert!(
            text.contains(&format!(
                "apiserver_request_total{{door=\"rest\",{labels}}} 1\n"
            )),
            "{labels} is not in {text}"
        );
    }
    let expected_series = [
        r#"apiserver_request_sli_duration_seconds_bucket{le="1.0",door="rest",verb="LIST",group="","#,
        r#"apiserver_request_duration_seconds_count{door="rest",verb="LIST","#,
        r#"apiserver_current_inflight_requests{request_kind="readOnly"} 1"#,
        r#"apiserver_request_total{door="rest",verb="POST",group="",version="",resource="",subresource="",scope="",component="apiserver",dry_run="",code="500"} 0"#,
        r#"kubernetes_build_info{git_version="v1.37."#,
        "apiserver_client_certificate_expiration_seconds_count",
    ];
    for name in expected_series {
        assert!(
            text.lines().any(|line| line.starts_with(name)),
            "{name} is not in {text}"
        );
    }
}

#[tokio::test]
async fn unknown_paths_do_not_increase_label_cardinality() {
    let server = start().await;
    let before = scrape(&server).await.lines().count();
    for i in 0..50 {
        let path = format!("/api/v1/made-up-{i}");
        let anonymous = [("authorization", "")];
        let invalid_token = [("authorization", "Bearer wrong")];
        assert_eq!(server.send(Method::GET, &path, &anonymous, "").await.0, 403);
        assert_eq!(
            server.send(Method::GET, &path, &invalid_token, "").await.0,
            401
        );
        let grpc = [
            ("authorization", "Bearer wrong"),
            ("content-type", "application/grpc"),
        ];
        server
            .send(Method::POST, &format!("/made-up.{i}/Method{i}"), &grpc, "")
            .await;
    }
    let text = scrape(&server).await;
    assert!(!text.contains("made-up"), "{text}");
    assert!(
        text.lines().count() < before + 200,
        "expected series for three kinds of request, not for 150"
    );
}

#[tokio::test]
async fn metrics_are_prometheus_text_unless_open_metrics_is_requested() {
    let server = start().await;
    for path in ["/metrics", "/metrics/slis"] {
        let (_, headers, body) = server
            .send(
                Method::GET,
                path,
                &[("accept", "application/json, */*")],
                "",
            )
            .await;
        assert_eq!(
            headers["content-type"],
            "text/plain; version=0.0.4; charset=utf-8"
        );
        let text = String::from_utf8(body.to_vec()).unwrap();
        let mut families = std::collections::BTreeSet::new();
        for (name, kind) in text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        {
            assert!(
                ["counter", "gauge", "histogram"].contains(&kind) && families.insert(name),
                "{name} {kind}"
            );
            assert!(kind != "counter" || name.ends_with("_total"), "{name}");
        }
        assert!(families.len() >= 3 && !text.contains("# EOF"), "{text}");
        let (_, headers, body) = server
            .send(
                Method::GET,
                path,
                &[("accept", "application/openmetrics-text;version=1.0.0")],
                "",
            )
            .await;
        assert_eq!(
            headers["content-type"],
            "application/openmetrics-text; version=1.0.0; charset=utf-8"
        );
        assert!(body.ends_with(b"# EOF\n"));
    }
}

#[tokio::test]
async fn latency_sli_excludes_webhooks_and_dry_runs() {
    const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
    const DELAY: Duration = Duration::from_millis(100);
    let server = start().await;
    // The empty response fails the call, so the request fails once the webhook is active.
    let webhook = MockServer::start(|_| json_response(&json!({})), DELAY).await;
    let hook = |name| {
        json!({
            "name": name,
            "clientConfig": webhook.client_config("/"),
            "rules": [{
                "operations": ["CREATE"],
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "resources": ["configmaps"],
            }],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        })
    };
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let hooks = [hook("a.test.io"), hook("b.test.io")];
    server
        .must_create(
            path,
            json!({"metadata": {"name": "slow"}, "webhooks": hooks}),
        )
        .await;
    let object = json!({"metadata": {"name": "x"}});
    eventually("the webhooks are called", async || {
        server
            .post(&format!("{CONFIG_MAPS}?dryRun=All"), &object)
            .await
            .0
            == 500
    })
    .await;
    let sample = async |name: &str| {
        let text = scrape(&server).await;
        let mut lines = text.lines().filter(|line| {
            line.starts_with(name) && line.contains("\"POST\"") && line.contains("\"configmaps\"")
        });
        lines
            .next()
            .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
    };
    assert_eq!(
        sample("apiserver_request_sli_duration_seconds_count").await,
        None
    );
    let before = sample("apiserver_request_duration_seconds_sum")
        .await
        .unwrap();
    assert_eq!(server.post(CONFIG_MAPS, &object).await.0, 500);
    let total = sample("apiserver_request_duration_seconds_sum")
        .await
        .unwrap()
        - before;
    let sli = sample("apiserver_request_sli_duration_seconds_sum")
        .await
        .unwrap();
    // It would be zero if the two concurrent calls were both subtracted.
    assert!(
        sli > 0.0 && total - sli >= DELAY.as_secs_f64(),
        "{sli} of {total}"
    );
}
