//! One user's excess is refused or slowed, and the others are served.

use futures::future::join_all;
use http_body_util::BodyExt as _;
use kontiki_apiserver::MemoryAllowance;
use kontiki_proto::api;
use kontiki_proto::memory::Limits;
use kontiki_tree::{Value, json};
use kontiki_wait::{eventually, until};
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::client::{Client, Endpoint, LARGE_WINDOW, Request, SMALL_WINDOW, failure};
use crate::common::{ADMIN_TOKEN, BOB_TOKEN, Server};
use crate::messages;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MIB: usize = 1 << 20;

fn large_object(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": "v".repeat(500_000)}})
}

/// Returns a server with the smallest budget and one large object, an administrator, and bob.
async fn start(window: u32) -> (Server, Client, Client) {
    let server = Server::start().await;
    server
        .handle
        .client_memory()
        .set_limits(Limits::for_process(128 << 20));
    let admin = Endpoint::of(&server)
        .connect(ADMIN_TOKEN, LARGE_WINDOW)
        .await
        .unwrap();
    let bob = Endpoint::of(&server)
        .connect(BOB_TOKEN, window)
        .await
        .unwrap();
    admin.bind("alice", "cluster-admin", "default").await;
    admin.bind("bob", "cluster-admin", "default").await;
    bob.wait_until_readable(CONFIG_MAPS).await;
    admin.create(CONFIG_MAPS, &large_object("a")).await.unwrap();
    (server, admin, bob)
}

async fn assert_alice_is_served(admin: &Client) {
    let create = Request::rest(
        "POST",
        CONFIG_MAPS,
        "application/json",
        large_object("b").to_string(),
    );
    for request in [create, Request::get(CONFIG_MAPS)] {
        admin
            .call(&request.with("impersonate-user", "alice"))
            .await
            .unwrap();
    }
}

fn grpc_watch() -> Request {
    let resource = Some(api::Resource {
        resource: "configmaps".into(),
        ..Default::default()
    });
    let watch = api::WatchRequest {
        resource,
        namespace: "default".into(),
        ..Default::default()
    };
    Request::grpc((
        "/kontiki.api.v1.Resources/Watch".into(),
        watch.encode_to_vec(),
    ))
}

#[tokio::test]
async fn unread_watches_fill_only_the_share_of_their_user() {
    let (server, admin, bob) = start(SMALL_WINDOW).await;
    let budget = server.handle.client_memory();
    let watch = grpc_watch();
    let _unread = join_all((0..100).map(|_| bob.send(&watch))).await;
    eventually("the share is full", async || {
        budget.usage().output > 5 * MIB
    })
    .await;
    assert_alice_is_served(&admin).await;
    assert!(budget.usage().output < 10 * MIB, "{:?}", budget.usage());

    eventually("a stalled connection is found", async || {
        budget.close_stalled() > 0
    })
    .await;
    eventually("its memory is free", async || {
        bob.is_closed() && budget.usage().output == 0
    })
    .await;
}

#[tokio::test]
async fn send_queue_of_an_unread_watch_is_within_what_its_user_pays() {
    let (server, admin, _) = start(LARGE_WINDOW).await;
    for name in ["b", "c", "d", "e", "f", "g"] {
        admin
            .create(CONFIG_MAPS, &large_object(name))
            .await
            .unwrap();
    }
    let budget = server.handle.client_memory();
    let tcp = tokio::net::TcpStream::connect(server.addr()).await.unwrap();
    let client_addr = tcp.local_addr().unwrap();
    let connector = server.tls_connector(b"http/1.1", None);
    let mut unread = connector
        .connect(server.addr().ip().into(), tcp)
        .await
        .unwrap();
    let request = format!(
        "GET {CONFIG_MAPS}?watch=true HTTP/1.1\r\nhost: a\r\nauthorization: Bearer {BOB_TOKEN}\r\n\r\n"
    );
    unread.write_all(request.as_bytes()).await.unwrap();
    let queued = || {
        let mut sockets = procfs::net::tcp().unwrap().into_iter();
        let socket =
            sockets.find(|s| (s.local_address, s.remote_address) == (server.addr(), client_addr));
        socket.map_or(0, |socket| socket.tx_queue)
    };
    until("the client's window is full", || queued() > 0).await;
    server.activity.wait_until_idle().await;
    assert!(queued() < 200 << 10, "{}", queued());
    assert!(budget.usage().output > 0, "the rest waits in the server");
}

#[test]
fn idle_watches_keep_no_buffer_of_their_largest_event() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let (_server, _, bob) = runtime.block_on(start(LARGE_WINDOW));
    let read_first_event = async |_| {
        let mut watch = bob.send(&grpc_watch()).await.unwrap();
        let mut length = 0;
        while length < 500_000 {
            length += watch
                .frame()
                .await
                .unwrap()
                .unwrap()
                .into_data()
                .unwrap()
                .len();
        }
        watch
    };
    // The first call fills tables that the server keeps.
    let mut idle = vec![runtime.block_on(read_first_event(0))];
    let allocated = allocation_counter::measure(|| {
        idle = runtime.block_on(join_all((0..50).map(read_first_event)))
    });
    assert!(allocated.bytes_current < 4 << 20, "{allocated:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_large_writes_all_succeed_within_the_limits() {
    let (server, _, bob) = start(LARGE_WINDOW).await;
    let path = format!("{CONFIG_MAPS}/a?dryRun=All");
    let update = Request::rest(
        "PUT",
        &path,
        "application/json",
        large_object("a").to_string(),
    );
    for result in join_all((0..30).map(|_| bob.call(&update))).await {
        result.unwrap();
    }
    let peak = server.handle.client_memory().take_peak();
    assert!(peak < 40 * MIB, "{peak}");
}

#[tokio::test]
async fn request_that_can_never_fit_is_refused_with_that_reason() {
    let (_server, _, bob) = start(LARGE_WINDOW).await;
    let spec = json!({"rules": [{"host": "a"}], "tls": vec![json!({"secretName": "a"}); 10_000]});
    let ingress = json!({"metadata": {"name": "a"}, "spec": spec});
    let ingresses = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let status = bob.create(ingresses, &ingress).await.map(drop).unwrap_err();
    assert_eq!(status["code"], 413);
    assert!(
        status["message"]
            .to_string()
            .contains("more than 32 MiB of memory"),
        "{status}"
    );
}

#[tokio::test]
async fn anonymous_reflection_streams_are_limited() {
    let (server, admin, _) = start(SMALL_WINDOW).await;
    let anonymous = Endpoint::of(&server)
        .connect("", SMALL_WINDOW)
        .await
        .unwrap();
    let mut streams = Vec::new();
    for _ in 0..200 {
        streams.push(anonymous.send(&messages::reflection()).await.unwrap());
    }
    let refusals = Vec::from_iter(streams.iter().filter_map(failure));
    assert!((100..190).contains(&refusals.len()), "{}", refusals.len());
    assert!(
        refusals[0].starts_with("ResourceExhausted"),
        "{}",
        refusals[0]
    );
    anonymous.call(&Request::get("/livez")).await.unwrap();
    assert_alice_is_served(&admin).await;
}

#[tokio::test]
async fn oldest_unauthenticated_connection_gives_way_to_a_new_one() {
    let (server, admin, _) = start(LARGE_WINDOW).await;
    let oldest = Endpoint::of(&server)
        .connect("", LARGE_WINDOW)
        .await
        .unwrap();
    let mut silent = Vec::new();
    for _ in 0..140 {
        silent.push(tokio::net::TcpStream::connect(server.addr()).await.unwrap());
    }
    assert_eq!(server.get("/version").await.0, 200);
    eventually("the oldest connection is closed", async || {
        oldest.is_closed()
    })
    .await;
    assert!(silent[0].read_u8().await.is_err());
    assert_alice_is_served(&admin).await;
}

#[tokio::test]
async fn exhausted_server_lets_no_tenant_enlarge_an_object() {
    let (server, _, bob) = start(LARGE_WINDOW).await;
    server.handle.set_memory_allowance(MemoryAllowance {
        event_bytes: 0,
        encoding_bytes: 0,
        exhausted: true,
    });
    for (length, code) in [(1, Value::Null), (3_000, json!(507))] {
        let patch = json!({"data": {"more": "v".repeat(length)}}).to_string();
        let patch = Request::rest(
            "PATCH",
            &format!("{CONFIG_MAPS}/a"),
            "application/merge-patch+json",
            patch,
        );
        assert_eq!(
            bob.call(&patch).await.err().unwrap_or_default()["code"],
            code
        );
    }
}
