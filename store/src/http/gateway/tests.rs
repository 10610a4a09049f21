//! Tests of the gateway with plain HTTP/1.1 requests to a real port, and a comparison with etcd's
//! gateway.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kontiki_wait::{eventually, in_time, pace};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::config::ConnectionOptions;
use crate::http::{BoundListener, ListenerHandle, router};
use crate::net::listen_url::ListenUrl;
use crate::testing::{TestMember, test_member};

struct TestServer {
    member: TestMember,
    listener: ListenerHandle,
}

async fn start_server() -> TestServer {
    let member = test_member();
    let listen_url = ListenUrl::plain(SocketAddr::from(([127, 0, 0, 1], 0)));
    let bound = BoundListener::bind(listen_url, None).await.unwrap();
    let listener = bound.start(
        router(&member.service),
        &member.service.env,
        ConnectionOptions::default(),
    );
    TestServer { member, listener }
}

/// Sends a request as HTTP/1.1 and reads until the server closes.
async fn post(addr: SocketAddr, path: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: {}\r\n\
         \r\n{body}",
        body.len()
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = String::new();
    in_time(
        "waiting for the response",
        stream.read_to_string(&mut response),
    )
    .await
    .unwrap();
    let status = response.split(' ').nth(1).unwrap().parse().unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    let chunked = head.to_lowercase().contains("transfer-encoding: chunked");
    (
        status,
        if chunked {
            body.lines()
                .filter(|line| line.starts_with('{'))
                .collect::<Vec<_>>()
                .join("\n")
        } else {
            body.to_owned()
        },
    )
}

async fn post_json(addr: SocketAddr, path: &str, body: Value) -> (u16, Value) {
    let (status, text) = post(addr, path, &body.to_string()).await;
    (
        status,
        serde_json::from_str(&text).unwrap_or(Value::String(text)),
    )
}

/// Reads `count` JSON lines from a streaming response that stays open.
async fn read_stream_lines(addr: SocketAddr, path: &str, body: &str, count: usize) -> Vec<Value> {
    let mut stream = TcpStream::connect(addr).await.unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut received = String::new();
    let mut buffer = [0; 4096];
    loop {
        let objects: Vec<Value> = received
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .filter(Value::is_object)
            .collect();
        if objects.len() >= count {
            return objects;
        }
        let read = in_time("waiting for more lines", stream.read(&mut buffer))
            .await
            .unwrap();
        assert!(read > 0, "the response ended early: {received}");
        received.push_str(std::str::from_utf8(&buffer[..read]).unwrap());
    }
}

#[tokio::test]
async fn gateway_serves_kv_lease_and_cluster_rpcs() {
    let server = start_server().await;
    let addr = server.listener.addr;
    let (status, put) = post_json(
        addr,
        "/v3/kv/put",
        json!({ "key": "Zm9v", "value": "YmFy" }),
    )
    .await;
    assert_eq!(
        (
            status,
            &put["header"]["revision"],
            &put["header"]["cluster_id"]
        ),
        (200, &json!("2"), &json!("193"))
    );
    let (_, range) = post_json(addr, "/v3beta/kv/range", json!({ "key": "Zm9v" })).await;
    let kv = json!({
        "key": "Zm9v",
        "create_revision": "2",
        "mod_revision": "2",
        "version": "1",
        "value": "YmFy",
    });
    assert_eq!((&range["kvs"][0], &range["count"]), (&kv, &json!("1")));
    let txn = json!({
        "compare": [{ "result": "EQUAL", "target": "VERSION", "key": "Zm9v", "version": 1 }],
        "success": [{ "requestRange": { "key": "Zm9v" } }],
    });
    let (_, txn_response) = post_json(addr, "/v3/kv/txn", txn).await;
    assert_eq!(
        (
            &txn_response["succeeded"],
            &txn_response["responses"][0]["response_range"]["kvs"][0]
        ),
        (&json!(true), &kv)
    );
    let (_, lease) = post_json(addr, "/v3/lease/grant", json!({ "TTL": "100" })).await;
    let id = lease["ID"].clone();
    let (_, ttl) = post_json(
        addr,
        "/v3/kv/lease/timetolive",
        json!({ "ID": id, "keys": true }),
    )
    .await;
    assert_eq!((&ttl["grantedTTL"], &ttl["ID"]), (&json!("100"), &id));
    // Two messages in one body get two responses, and then the stream ends.
    let twice = format!("{{\"ID\":{id}}}{{\"ID\":{id}}}");
    let (_, renewals) = post(addr, "/v3/lease/keepalive", &twice).await;
    assert_eq!(
        renewals
            .lines()
            .filter(|line| line.contains("\"result\"") && line.contains("\"TTL\":\"100\""))
            .count(),
        2,
        "{renewals}"
    );
    let (_, members) = post_json(addr, "/v3/cluster/member/list", json!({})).await;
    assert_eq!(
        members["members"][0]["peerURLs"],
        json!(["http://127.0.0.1:2380"])
    );
    let (status, _) = post(addr, "/v3/maintenance/status", "").await;
    assert_eq!(status, 200, "an empty body is an empty message");
}

#[tokio::test]
async fn gateway_errors_have_http_and_grpc_codes() {
    let server = start_server().await;
    let addr = server.listener.addr;
    for (path, body, status, code, text) in [
        (
            "/v3/kv/put",
            json!({}),
            400,
            3,
            "etcdserver: key is not provided",
        ),
        (
            "/v3/lease/revoke",
            json!({ "ID": "77" }),
            404,
            5,
            "etcdserver: requested lease not found",
        ),
        (
            "/v3/kv/range",
            json!({ "key": "Zm9v", "revision": "99" }),
            400,
            11,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            "/v3/auth/authenticate",
            json!({}),
            400,
            9,
            "etcdserver: authentication is not enabled",
        ),
    ] {
        let (actual_status, error) = post_json(addr, path, body).await;
        assert_eq!(
            (actual_status, error),
            (
                status,
                json!({ "error": text, "message": text, "code": code, "details": [] })
            ),
            "{path}"
        );
    }
    let (status, error) = post_json(addr, "/v3/kv/put", json!({ "key": "no base64!" })).await;
    assert_eq!((status, &error["code"]), (400, &json!(3)));
    assert_eq!(post(addr, "/v3/kv/nothing", "{}").await.0, 404);
    server.member.consensus.update_status(|s| s.leader = None);
    let (status, error) = post_json(addr, "/v3/lease/keepalive", json!({ "ID": "7" })).await;
    assert_eq!(
        (
            status,
            &error["error"]["grpc_code"],
            &error["error"]["http_status"]
        ),
        (503, &json!(14), &json!("Service Unavailable"))
    );
}

#[tokio::test]
async fn gateway_watch_continues_after_request_body_ends() {
    let server = start_server().await;
    let addr = server.listener.addr;
    let writer = Arc::clone(&server.member.service);
    let writer_task = tokio::spawn(async move {
        loop {
            let put = kontiki_base::kv::PutReq {
                key: "w".into(),
                value: "v".into(),
                ..Default::default()
            };
            writer.put(put).await.unwrap();
            pace(Duration::from_millis(20)).await;
        }
    });
    let received =
        read_stream_lines(addr, "/v3/watch", r#"{"create_request":{"key":"dw=="}}"#, 3).await;
    writer_task.abort();
    assert_eq!(received[0]["result"]["created"], json!(true));
    let event = &received[1]["result"]["events"][0];
    assert_eq!(
        (
            &event["kv"]["key"],
            &event["kv"]["value"],
            event.get("type")
        ),
        (&json!("dw=="), &json!("dg=="), None),
        "PUT is the default"
    );
}

/// Removes the fields that differ between servers or between runs.
fn strip_volatile_fields(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => {
            for key in [
                "header",
                "cluster_id",
                "member_id",
                "raft_term",
                "details",
                "message",
                "error",
            ] {
                fields.remove(key);
            }
            fields
                .values_mut()
                .for_each(|value| *value = strip_volatile_fields(value.take()));
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|value| *value = strip_volatile_fields(value.take())),
        _ => {}
    }
    value
}

/// The same requests get the same responses from etcd's gateway.
#[tokio::test]
async fn gateway_responses_match_etcd() {
    const ETCD: &str = "/usr/bin/etcd";
    if !std::path::Path::new(ETCD).exists() {
        kontiki_skip::skip(format_args!("{ETCD} is not on this machine"));
        return;
    }
    // A socket that does not listen keeps others from getting the port, but lets etcd bind.
    let reservations = [(); 2].map(|()| tokio::net::TcpSocket::new_v4().unwrap());
    let [client, peer] = reservations.each_ref().map(|socket| {
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket.local_addr().unwrap()
    });
    let dir = tempfile::tempdir().unwrap();
    let client_url = format!("http://{client}");
    let peer_url = format!("http://{peer}");
    let mut etcd = tokio::process::Command::new(ETCD)
        .kill_on_drop(true)
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .args([
            "--listen-client-urls",
            &client_url,
            "--advertise-client-urls",
            &client_url,
            "--listen-peer-urls",
            &peer_url,
        ])
        .args([
            "--initial-advertise-peer-urls",
            &peer_url,
            "--initial-cluster",
            &format!("default={peer_url}"),
            "--unsafe-no-fsync",
        ])
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .spawn()
        .unwrap();
    eventually("etcd starts", async || {
        TcpStream::connect(client).await.is_ok()
            && post(client, "/v3/kv/range", r#"{"key":"eA=="}"#)
                .await
                .1
                .contains("header")
    })
    .await;
    let server = start_server().await;
    let mut differences = Vec::new();
    for (path, body) in [
        ("kv/put", json!({ "key": "Zm9v", "value": "YmFy" })),
        (
            "kv/put",
            json!({ "key": "Zm9v", "value": "YmF6", "prev_kv": true }),
        ),
        ("kv/range", json!({ "key": "Zm9v" })),
        (
            "kv/range",
            json!({
                "key": "AA==",
                "range_end": "AA==",
                "sortOrder": "DESCEND",
                "sort_target": 3,
                "keys_only": true,
            }),
        ),
        ("kv/range", json!({ "key": "bm90aGluZw==" })),
        (
            "kv/txn",
            json!({
                "compare": [{ "target": "CREATE", "key": "YQ==", "create_revision": "0" }],
                "success": [{ "request_put": { "key": "YQ==" } }],
            }),
        ),
        ("kv/deleterange", json!({ "key": "YQ==", "prev_kv": true })),
        ("kv/put", json!({})),
        ("kv/put", json!({ "key": "YQ==", "lease": "77" })),
        ("kv/range", json!({ "key": "Zm9v", "revision": "99" })),
        ("kv/compaction", json!({ "revision": "3" })),
        ("kv/compaction", json!({ "revision": "3" })),
        ("lease/grant", json!({ "TTL": 100, "ID": "7" })),
        ("lease/grant", json!({ "TTL": 100, "ID": 7 })),
        ("lease/leases", json!({})),
        ("lease/keepalive", json!({ "ID": "7" })),
        ("lease/revoke", json!({ "ID": "7" })),
        ("kv/lease/revoke", json!({ "ID": "7" })),
        ("auth/authenticate", json!({ "name": "a", "password": "b" })),
        ("kv/nothing", json!({})),
    ] {
        let etcd_response = post_json(client, &format!("/v3/{path}"), body.clone()).await;
        let own_response =
            post_json(server.listener.addr, &format!("/v3/{path}"), body.clone()).await;
        // etcd 3.4 has an older gateway, which returns 412 where 3.5 and later return 400.
        let status = if etcd_response.0 == 412 {
            400
        } else {
            etcd_response.0
        };
        let etcd_response = (status, strip_volatile_fields(etcd_response.1));
        let own_response = (own_response.0, strip_volatile_fields(own_response.1));
        let same_text = etcd_response.1.is_string() && own_response.1.is_string();
        if etcd_response.0 != own_response.0 || !(same_text || etcd_response.1 == own_response.1) {
            differences.push(format!(
                "{path} {body}: etcd {etcd_response:?}, kontiki {own_response:?}"
            ));
        }
    }
    etcd.kill().await.unwrap();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
