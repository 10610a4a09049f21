//! The checks of `/healthz`, `/livez` and `/readyz`, and their metrics.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_mvcc::LocalKv;
use kontiki_tree::Value;

use crate::common::{Pki, Server, config};

async fn get_text(server: &Server, path: &str) -> (u16, String) {
    let (code, body) = server.get(path).await;
    (code, body.as_str().unwrap().to_owned())
}

#[tokio::test]
async fn health_endpoints_list_the_checks_of_kube_apiserver() {
    let server = Server::start().await;
    for endpoint in ["healthz", "livez", "readyz"] {
        let (code, body) = get_text(&server, &format!("/{endpoint}?verbose&exclude=nope")).await;
        assert_eq!(code, 200, "{body}");
        for name in [
            "log",
            "etcd",
            "poststarthook/crd-informer-synced",
            "poststarthook/bootstrap-controller",
            "autoregister-completion",
        ] {
            assert!(
                body.contains(&format!("[+]{name} ok\n")),
                "{name} is not in {body}"
            );
        }
        assert!(
            body.contains("warn: some health checks cannot be excluded: no matches for \"nope\"\n"),
            "{body}"
        );
    }
    assert_eq!(
        server
            .delete(
                "/api/v1/namespaces/default/services/kubernetes",
                &Value::Null
            )
            .await
            .0,
        200
    );
    assert_eq!(
        get_text(&server, "/readyz/poststarthook/bootstrap-controller").await,
        (200, "ok".into()),
        "a completed post-start hook stays healthy"
    );
}

#[tokio::test]
async fn livez_passes_while_the_server_waits_for_the_store() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    kv.close();
    let config = config(&pki, &kv);
    let server = Server::spawn(pki, kv, config).await;
    let (code, healthz) = get_text(&server, "/healthz").await;
    assert!(
        code == 500 && healthz.contains("[-]poststarthook/bootstrap-controller failed"),
        "{healthz}"
    );
    let (code, livez) = get_text(&server, "/livez?verbose").await;
    assert!(
        code == 200 && livez.contains("[+]poststarthook/bootstrap-controller excluded: ok\n"),
        "{livez}"
    );
    assert_eq!(
        server
            .get("/livez/poststarthook/bootstrap-controller")
            .await
            .0,
        500
    );
}

#[tokio::test]
async fn slis_count_the_results_of_health_checks() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let mut config = config(&pki, &kv);
    let broken = Arc::new(AtomicBool::new(false));
    let is_broken = broken.clone();
    config.extra_checks.push((
        "extra",
        Arc::new(move || {
            if is_broken.load(Ordering::Relaxed) {
                Err(kontiki_apiserver::CheckFailure("broken".into()))
            } else {
                Ok(())
            }
        }),
    ));
    let server = Server::start_with(pki, kv, config).await;
    broken.store(true, Ordering::Relaxed);
    assert_eq!(server.get("/readyz").await.0, 500);
    assert_eq!(server.get("/livez").await.0, 200);
    let (_, slis) = get_text(&server, "/metrics/slis").await;
    for line in [
        r#"kubernetes_healthcheck{name="extra",type="readyz"} 0"#,
        r#"kubernetes_healthchecks_total{name="extra",status="error",type="readyz"} 1"#,
        r#"kubernetes_healthcheck{name="ping",type="livez"} 1"#,
    ] {
        assert!(
            slis.lines().any(|found| found == line),
            "{line} is not in {slis}"
        );
    }
}
