//! Tests of the DNS server on a loopback port, with fake upstream servers.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use hickory_server::proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::rdata::SOA;
use hickory_server::proto::rr::{RData, Record, RecordType};
use kontiki_base::Revision;
use kontiki_base::env::Env;
use kontiki_client::api::Object;
use kontiki_proto::env::SystemEnv;
use kontiki_wait::in_time;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::Instant;

use super::address::bind_free_port;
use super::forward::Forwarder;
use super::handler::QueryHandler;
use super::metrics::DnsMetrics;
use super::service_cache::ServiceCache;
use super::{listen, wire};
use crate::api::reflector::ReflectorEvent;

fn list_event(objects: &[Value]) -> ReflectorEvent {
    let object = |object: &Value| Object {
        raw: object.to_string().into(),
        revision: Revision::new(1),
    };
    ReflectorEvent::Replace(objects.iter().map(object).collect())
}

fn service(name: &str, spec: Value) -> Value {
    json!({"metadata": {"namespace": "d", "name": name}, "spec": spec})
}

struct Fixture {
    service_cache: Arc<ServiceCache>,
    handler: Arc<QueryHandler>,
    metrics: Arc<DnsMetrics>,
    address: SocketAddr,
    listeners: tokio::task::JoinHandle<((), ())>,
}

impl Fixture {
    /// Starts a server whose Service cache has not synced.
    async fn unsynced() -> Self {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let metrics: Arc<DnsMetrics> = Arc::default();
        let service_cache = Arc::new(ServiceCache::new(Default::default()));
        let forwarder = Forwarder::new(Arc::clone(&env), Arc::clone(&metrics));
        let handler = Arc::new(QueryHandler::new(
            Arc::clone(&service_cache),
            forwarder,
            Arc::clone(&env),
            Arc::clone(&metrics),
            Arc::default(),
        ));
        let (udp, tcp) = bind_free_port().await;
        let address = udp.local_addr().unwrap();
        let task_handler = Arc::clone(&handler);
        let listeners = tokio::spawn(async move {
            tokio::join!(
                listen::serve_udp(Arc::new(udp), &task_handler, &env),
                listen::serve_tcp(&tcp, &task_handler, &env)
            )
        });
        Self {
            service_cache,
            handler,
            metrics,
            address,
            listeners,
        }
    }

    /// Starts a server with the Service `web`, a headless Service with 100 endpoints, and three
    /// ExternalName Services.
    async fn new() -> Self {
        let fixture = Self::unsynced().await;
        fixture.service_cache.apply_service_event(list_event(&[
            service(
                "web",
                json!({"clusterIP": "10.96.0.7", "ports": [{"name": "http", "port": 80}]}),
            ),
            service("many", json!({"clusterIP": "None"})),
            service(
                "out",
                json!({"type": "ExternalName", "externalName": "www.example.com"}),
            ),
            service(
                "again",
                json!({"type": "ExternalName", "externalName": "web.d.svc.cluster.local"}),
            ),
            service(
                "round",
                json!({"type": "ExternalName", "externalName": "round.d.svc.cluster.local"}),
            ),
        ]));
        let endpoints: Vec<Value> = (0..100)
            .map(|i| json!({"addresses": [format!("10.244.0.{i}")]}))
            .collect();
        let labels = json!({"kubernetes.io/service-name": "many"});
        fixture.service_cache.apply_slice_event(list_event(&[json!({
            "metadata": {"namespace": "d", "name": "many-1", "labels": labels},
            "addressType": "IPv4",
            "endpoints": endpoints,
            "ports": [{"name": "http", "port": 80, "protocol": "TCP"}],
        })]));
        fixture
    }

    async fn query(&self, name: &str, record_type: RecordType) -> Message {
        exchange_udp(self.address, &query_message(name, record_type)).await
    }

    fn metric(&self, label: &str) -> u64 {
        self.metrics
            .by_outcome()
            .into_iter()
            .chain(self.metrics.external_by_source())
            .find(|(outcome, _)| *outcome == label)
            .unwrap()
            .1
    }
}

fn query_message(name: &str, record_type: RecordType) -> Message {
    let mut message = Message::new(77, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(wire::parse_name(name).unwrap(), record_type));
    message
}

async fn exchange_bytes(address: SocketAddr, message: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(message, address).await.unwrap();
    let mut buffer = vec![0; 65_535];
    let size = in_time("a response arrives", socket.recv(&mut buffer))
        .await
        .unwrap();
    buffer.truncate(size);
    buffer
}

async fn exchange_udp(address: SocketAddr, message: &Message) -> Message {
    Message::from_vec(&exchange_bytes(address, &message.to_vec().unwrap()).await).unwrap()
}

async fn exchange_tcp(stream: &mut TcpStream, message: &Message) -> Message {
    let bytes = message.to_vec().unwrap();
    stream
        .write_all(&[&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat())
        .await
        .unwrap();
    let mut response = vec![0; stream.read_u16().await.unwrap().into()];
    stream.read_exact(&mut response).await.unwrap();
    Message::from_vec(&response).unwrap()
}

fn answer_data(message: &Message) -> Vec<String> {
    message
        .answers
        .iter()
        .map(|record| record.data.to_string())
        .collect()
}

/// Starts an upstream server whose responses are filled in by `fill_response`. Returns its address
/// and a counter of its queries.
async fn fake_upstream(
    truncate_udp: bool,
    fill_response: impl Fn(&mut Message) + Send + Sync + 'static,
) -> (SocketAddr, Arc<AtomicUsize>) {
    let (udp, tcp) = bind_free_port().await;
    let address = udp.local_addr().unwrap();
    let query_count = Arc::new(AtomicUsize::new(0));
    let fill_response = Arc::new(fill_response);
    let count = Arc::clone(&query_count);
    let reply = move |bytes: &[u8]| {
        count.fetch_add(1, Ordering::SeqCst);
        let mut message = Message::from_vec(bytes).unwrap().into_response();
        fill_response(&mut message);
        message
    };
    let reply = Arc::new(reply);
    let udp_reply = Arc::clone(&reply);
    tokio::spawn(async move {
        let mut buffer = vec![0; 4_096];
        loop {
            let (size, from) = udp.recv_from(&mut buffer).await.unwrap();
            let message = udp_reply(&buffer[..size]);
            let message = if truncate_udp {
                message.truncate()
            } else {
                message
            };
            udp.send_to(&message.to_vec().unwrap(), from).await.unwrap();
        }
    });
    tokio::spawn(async move {
        loop {
            let mut stream = tcp.accept().await.unwrap().0;
            let mut bytes = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut bytes).await.unwrap();
            let bytes = reply(&bytes).to_vec().unwrap();
            stream
                .write_all(&[&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat())
                .await
                .unwrap();
        }
    });
    (address, query_count)
}

/// Answers any query with the address 192.0.2.53.
fn add_a_record(message: &mut Message) {
    let owner = message.queries[0].name.clone();
    message.add_answer(Record::from_rdata(
        owner,
        60,
        RData::A(Ipv4Addr::new(192, 0, 2, 53).into()),
    ));
}

#[tokio::test]
async fn cluster_names_resolve_over_udp_and_tcp() {
    let fixture = Fixture::new().await;
    let response = fixture
        .query("WEB.d.svc.Cluster.local", RecordType::A)
        .await;
    assert_eq!(answer_data(&response), ["10.96.0.7"]);
    // The response repeats the query exactly, including its case.
    assert!(
        response.queries[0]
            .name
            .eq_case(&wire::parse_name("WEB.d.svc.Cluster.local").unwrap()),
        "{response}"
    );
    assert!(
        response.metadata.authoritative
            && response.metadata.recursion_available
            && response.metadata.id == 77,
        "{response}"
    );
    // Both NODATA and NXDOMAIN carry an SOA record with the negative TTL.
    for (name, code) in [
        ("web.d.svc.cluster.local", ResponseCode::NoError),
        ("web.d.d.svc.cluster.local", ResponseCode::NXDomain),
    ] {
        let response = fixture.query(name, RecordType::AAAA).await;
        assert_eq!(
            (
                response.metadata.response_code,
                response.answers.len(),
                response.authorities.len()
            ),
            (code, 0, 1),
            "{response}"
        );
        assert!(
            matches!(
                &response.authorities[0].data,
                RData::SOA(SOA { minimum: 5, .. })
            ),
            "{response}"
        );
    }
    let mut stream = TcpStream::connect(fixture.address).await.unwrap();
    for _ in 0..2 {
        let response = exchange_tcp(
            &mut stream,
            &query_message("_http._tcp.web.d.svc.cluster.local", RecordType::SRV),
        )
        .await;
        assert_eq!(
            answer_data(&response),
            ["0 100 80 web.d.svc.cluster.local."]
        );
        assert_eq!(response.additionals[0].data.to_string(), "10.96.0.7");
    }
    assert_eq!(
        answer_data(
            &fixture
                .query("7.0.96.10.in-addr.arpa", RecordType::PTR)
                .await
        ),
        ["web.d.svc.cluster.local."]
    );
    assert_eq!(
        answer_data(
            &fixture
                .query("again.d.svc.cluster.local", RecordType::A)
                .await
        ),
        ["web.d.svc.cluster.local.", "10.96.0.7"]
    );
    assert_eq!(
        fixture
            .query("round.d.svc.cluster.local", RecordType::A)
            .await
            .metadata
            .response_code,
        ResponseCode::ServFail
    );
    assert_eq!(
        [
            fixture.metric("found"),
            fixture.metric("nothing"),
            fixture.metric("unknown"),
            fixture.metric("failed")
        ],
        [5, 1, 1, 1]
    );
}

#[tokio::test]
async fn long_response_is_truncated_over_udp_and_complete_over_tcp() {
    let fixture = Fixture::new().await;
    let mut request = query_message("many.d.svc.cluster.local", RecordType::A);
    let without_edns = exchange_udp(fixture.address, &request).await;
    let mut edns = Edns::new();
    edns.set_max_payload(4_096);
    request.set_edns(edns);
    let with_edns = exchange_udp(fixture.address, &request).await;
    // Truncated responses still contain records, for clients that never retry over TCP.
    assert!(
        without_edns.metadata.truncation && (20..40).contains(&without_edns.answers.len()),
        "{without_edns}"
    );
    assert!(
        with_edns.metadata.truncation
            && (60..90).contains(&with_edns.answers.len())
            && with_edns.edns.is_some(),
        "{with_edns}"
    );
    let mut stream = TcpStream::connect(fixture.address).await.unwrap();
    let complete = exchange_tcp(&mut stream, &request).await;
    assert!(!complete.metadata.truncation && complete.answers.len() == 100);
    // The first address varies between responses.
    let mut first_addresses = std::collections::BTreeSet::new();
    for _ in 0..20 {
        first_addresses.insert(answer_data(&exchange_tcp(&mut stream, &request).await)[0].clone());
    }
    assert!(first_addresses.len() > 1, "{first_addresses:?}");
}

#[tokio::test]
async fn missing_name_gets_servfail_until_the_cache_has_synced() {
    let fixture = Fixture::unsynced().await;
    let code = async || {
        fixture
            .query("web.d.svc.cluster.local", RecordType::A)
            .await
            .metadata
            .response_code
    };
    assert_eq!(code().await, ResponseCode::ServFail);
    fixture.service_cache.apply_service_event(list_event(&[]));
    assert_eq!(code().await, ResponseCode::ServFail);
    fixture.service_cache.apply_slice_event(list_event(&[]));
    assert_eq!(code().await, ResponseCode::NXDomain);
}

#[tokio::test]
async fn external_names_are_forwarded_and_cached() {
    let fixture = Fixture::new().await;
    // Without upstream servers the query fails immediately.
    let started = Instant::now();
    assert_eq!(
        fixture
            .query("www.example.com", RecordType::A)
            .await
            .metadata
            .response_code,
        ResponseCode::ServFail
    );
    assert!(started.elapsed() < super::upstream::QUERY_TIMEOUT);
    // The first server's port is closed, the second server refuses, and the third answers.
    let closed = UdpSocket::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    let (refusing, _) = fake_upstream(false, |message| {
        message.metadata.response_code = ResponseCode::Refused
    })
    .await;
    let (answering, query_count) = fake_upstream(false, add_a_record).await;
    fixture
        .handler
        .forwarder
        .set_servers(vec![closed, refusing, answering]);
    for _ in 0..3 {
        assert_eq!(
            answer_data(&fixture.query("www.example.com", RecordType::A).await),
            ["192.0.2.53"]
        );
        assert_eq!(
            answer_data(
                &fixture
                    .query("out.d.svc.cluster.local", RecordType::A)
                    .await
            ),
            ["www.example.com.", "192.0.2.53"]
        );
    }
    assert_eq!(
        (
            query_count.load(Ordering::SeqCst),
            fixture.metric("server"),
            fixture.metric("cache")
        ),
        (1, 1, 5)
    );
    // If every server refuses, the client gets REFUSED.
    fixture.handler.forwarder.set_servers(vec![refusing]);
    assert_eq!(
        fixture
            .query("other.example.com", RecordType::A)
            .await
            .metadata
            .response_code,
        ResponseCode::Refused
    );
}

#[tokio::test]
async fn truncated_upstream_response_is_retried_over_tcp() {
    let fixture = Fixture::new().await;
    let (server, query_count) = fake_upstream(true, add_a_record).await;
    fixture.handler.forwarder.set_servers(vec![server]);
    assert_eq!(
        answer_data(&fixture.query("www.example.com", RecordType::A).await),
        ["192.0.2.53"]
    );
    assert_eq!(query_count.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn concurrent_identical_queries_are_forwarded_once() {
    let fixture = Fixture::new().await;
    // A TTL of zero makes the response uncacheable.
    let (server, query_count) = fake_upstream(false, |message| {
        add_a_record(message);
        message.answers[0].ttl = 0;
    })
    .await;
    fixture.handler.forwarder.set_servers(vec![server]);
    let responses =
        futures::future::join_all((0..20).map(|_| fixture.query("www.example.com", RecordType::A)))
            .await;
    assert!(
        responses
            .iter()
            .all(|response| answer_data(response) == ["192.0.2.53"])
    );
    assert_eq!(query_count.load(Ordering::SeqCst), 1);
    fixture.query("www.example.com", RecordType::A).await;
    assert_eq!(query_count.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn invalid_queries_get_error_responses() {
    let fixture = Fixture::new().await;
    let code = async |bytes: Vec<u8>| {
        Message::from_vec(&exchange_bytes(fixture.address, &bytes).await)
            .unwrap()
            .metadata
            .response_code
    };
    let mut status = query_message("web.d.svc.cluster.local", RecordType::A);
    status.metadata.op_code = OpCode::Status;
    assert_eq!(code(status.to_vec().unwrap()).await, ResponseCode::NotImp);
    assert_eq!(
        code(
            query_message("cluster.local", RecordType::AXFR)
                .to_vec()
                .unwrap()
        )
        .await,
        ResponseCode::Refused
    );
    let mut two_queries = query_message("web.d.svc.cluster.local", RecordType::A);
    two_queries.add_query(two_queries.queries[0].clone());
    assert_eq!(
        code(two_queries.to_vec().unwrap()).await,
        ResponseCode::FormErr
    );
    let valid = query_message("web.d.svc.cluster.local", RecordType::A)
        .to_vec()
        .unwrap();
    assert_eq!(
        code(valid[..valid.len() - 3].to_vec()).await,
        ResponseCode::FormErr
    );
    let mut edns_v1 = query_message("web.d.svc.cluster.local", RecordType::A);
    let mut edns = Edns::new();
    edns.set_version(1);
    edns_v1.set_edns(edns);
    // BADVERS and BADSIG share one code, so compare the numbers.
    assert_eq!(
        u16::from(code(edns_v1.to_vec().unwrap()).await),
        u16::from(ResponseCode::BADVERS)
    );
    // Responses and messages shorter than a header get no reply.
    let mut response = valid;
    response[2] |= 0x80;
    assert_eq!(
        fixture
            .handler
            .handle(
                &response,
                super::handler::Transport::Udp,
                fixture.address.ip()
            )
            .await,
        None
    );
    assert_eq!(
        fixture
            .handler
            .handle(
                b"short",
                super::handler::Transport::Udp,
                fixture.address.ip()
            )
            .await,
        None
    );
    assert_eq!(fixture.metric("refused"), 5);
}

/// An upstream server that answers everything except queries in the zone `dead.example`.
async fn upstream_with_dead_zone() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = vec![0; 4_096];
        loop {
            let (size, from) = socket.recv_from(&mut buffer).await.unwrap();
            let mut message = Message::from_vec(&buffer[..size]).unwrap().into_response();
            if !message.queries[0].name.to_ascii().contains("dead.example") {
                add_a_record(&mut message);
                socket
                    .send_to(&message.to_vec().unwrap(), from)
                    .await
                    .unwrap();
            }
        }
    });
    address
}

#[tokio::test]
async fn dead_zone_does_not_fail_other_external_names() {
    let fixture = Fixture::new().await;
    fixture
        .handler
        .forwarder
        .set_servers(vec![upstream_with_dead_zone().await]);
    let names: Vec<String> = (0..20).map(|n| format!("h{n}.dead.example")).collect();
    let responses =
        futures::future::join_all(names.iter().map(|name| fixture.query(name, RecordType::A)))
            .await;
    assert!(
        responses
            .iter()
            .all(|response| response.metadata.response_code == ResponseCode::ServFail)
    );
    let both = tokio::join!(
        fixture.query("a.example.com", RecordType::A),
        fixture.query("b.example.com", RecordType::A)
    );
    assert_eq!(
        [answer_data(&both.0), answer_data(&both.1)],
        [["192.0.2.53"], ["192.0.2.53"]]
    );
}

#[tokio::test]
async fn client_that_floods_a_dead_zone_does_not_starve_others() {
    let fixture = Fixture::new().await;
    let forwarder = &fixture.handler.forwarder;
    forwarder.set_servers(vec![upstream_with_dead_zone().await]);
    let query = |name: &str| Query::query(wire::parse_name(name).unwrap(), RecordType::A);
    let dead = query("h.dead.example");
    let mut open = Vec::new();
    for _ in 0..kontiki_base::limits::MAX_DNS_FORWARDED_QUERIES {
        let mut pending = Box::pin(forwarder.forward([10, 244, 0, 2].into(), &dead, false, false));
        if futures::poll!(&mut pending).is_pending() {
            open.push(pending);
        }
    }
    assert_eq!(open.len(), super::forward::MAX_OPEN_PER_CLIENT);
    assert!(
        forwarder
            .forward(
                [10, 244, 0, 3].into(),
                &query("www.example.com"),
                false,
                false
            )
            .await
            .is_some()
    );
}

#[tokio::test]
async fn one_client_cannot_hold_all_tcp_connections() {
    let fixture = Fixture::new().await;
    let query = query_message("web.d.svc.cluster.local", RecordType::A);
    let mut connections = Vec::new();
    for _ in 0..listen::MAX_CONNECTIONS_PER_CLIENT {
        let mut stream = TcpStream::connect(fixture.address).await.unwrap();
        exchange_tcp(&mut stream, &query).await;
        connections.push(stream);
    }
    let mut excess = TcpStream::connect(fixture.address).await.unwrap();
    let bytes = query.to_vec().unwrap();
    let exchange = async {
        excess
            .write_u16(u16::try_from(bytes.len()).unwrap())
            .await?;
        excess.write_all(&bytes).await?;
        excess.read_u16().await
    };
    assert!(exchange.await.is_err());
    let other = tokio::net::TcpSocket::new_v4().unwrap();
    other.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    assert_eq!(
        answer_data(
            &exchange_tcp(&mut other.connect(fixture.address).await.unwrap(), &query).await
        )
        .len(),
        1
    );
}

#[tokio::test]
async fn connection_gets_one_more_response_after_its_server_has_stopped() {
    let fixture = Fixture::new().await;
    let query = query_message("web.d.svc.cluster.local", RecordType::A);
    let mut stream = TcpStream::connect(fixture.address).await.unwrap();
    exchange_tcp(&mut stream, &query).await;
    fixture.listeners.abort();
    fixture.listeners.await.unwrap_err();
    exchange_tcp(&mut stream, &query).await;
    let bytes = query.to_vec().unwrap();
    let framed = [&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat();
    let answered = async {
        stream.write_all(&framed).await?;
        stream.read_u16().await
    };
    answered.await.unwrap_err();
}
