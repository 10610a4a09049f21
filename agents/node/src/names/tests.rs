//! The name server on a loopback port. Other name servers are played by the tests.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hickory_server::proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::rdata::SOA;
use hickory_server::proto::rr::{RData, Record, RecordType};
use kontiki_base::Revision;
use kontiki_base::env::Env;
use kontiki_client::api::Object;
use kontiki_control::names::Range;
use kontiki_proto::env::SystemEnv;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::Instant;

use super::address::open;
use super::book::Book;
use super::counts::Counts;
use super::desk::Desk;
use super::forward::Forwarder;
use super::{listen, wire};
use crate::follow::News;

fn objects(objects: &[Value]) -> News {
    let object = |object: &Value| Object { raw: object.to_string().into(), revision: Revision::new(1) };
    News::All(objects.iter().map(object).collect())
}

fn service(name: &str, spec: Value) -> Value {
    json!({"metadata": {"namespace": "d", "name": name}, "spec": spec})
}

struct Rig {
    book: Arc<Book>,
    desk: Arc<Desk>,
    counts: Arc<Counts>,
    at: SocketAddr,
}

impl Rig {
    /// A server that knows nothing yet.
    async fn unknowing() -> Self {
        let (env, counts): (Arc<dyn Env>, Arc<Counts>) = (Arc::new(SystemEnv::new()), Arc::default());
        let book = Arc::new(Book::new(vec![Range::parse("10.96.0.0/16").unwrap()]));
        let forwarder = Forwarder::new(Arc::clone(&env), Arc::clone(&counts));
        let desk = Arc::new(Desk::new(Arc::clone(&book), forwarder, Arc::clone(&env), Arc::clone(&counts)));
        let (udp, tcp) = open((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
        let at = udp.local_addr().unwrap();
        let served = Arc::clone(&desk);
        tokio::spawn(async move { tokio::join!(listen::udp(Arc::new(udp), &served, &env), listen::tcp(tcp, &served, &env)) });
        Self { book, desk, counts, at }
    }

    /// With a Service `web`, one with 100 endpoints, and two that lead elsewhere.
    async fn new() -> Self {
        let rig = Self::unknowing().await;
        rig.book.note_service(objects(&[
            service("web", json!({"clusterIP": "10.96.0.7", "ports": [{"name": "http", "port": 80}]})),
            service("many", json!({"clusterIP": "None"})),
            service("out", json!({"type": "ExternalName", "externalName": "www.example.com"})),
            service("again", json!({"type": "ExternalName", "externalName": "web.d.svc.cluster.local"})),
            service("round", json!({"type": "ExternalName", "externalName": "round.d.svc.cluster.local"})),
        ]));
        let endpoints: Vec<Value> = (0..100).map(|i| json!({"addresses": [format!("10.244.0.{i}")]})).collect();
        let labels = json!({"kubernetes.io/service-name": "many"});
        rig.book.note_slice(objects(&[json!({
            "metadata": {"namespace": "d", "name": "many-1", "labels": labels},
            "addressType": "IPv4",
            "endpoints": endpoints,
            "ports": [{"name": "http", "port": 80, "protocol": "TCP"}],
        })]));
        rig
    }

    async fn ask(&self, name: &str, kind: RecordType) -> Message {
        over_udp(self.at, &question(name, kind)).await
    }

    fn count(&self, word: &str) -> u64 {
        self.counts.outcomes().into_iter().chain(self.counts.elsewhere()).find(|(outcome, _)| *outcome == word).unwrap().1
    }
}

fn question(name: &str, kind: RecordType) -> Message {
    let mut message = Message::new(77, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(wire::name(name).unwrap(), kind));
    message
}

async fn raw(at: SocketAddr, message: &[u8]) -> Vec<u8> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(message, at).await.unwrap();
    let mut buffer = vec![0; 65_535];
    let size = tokio::time::timeout(Duration::from_secs(10), socket.recv(&mut buffer)).await.expect("an answer").unwrap();
    buffer.truncate(size);
    buffer
}

async fn over_udp(at: SocketAddr, message: &Message) -> Message {
    Message::from_vec(&raw(at, &message.to_vec().unwrap()).await).unwrap()
}

async fn over_tcp(stream: &mut TcpStream, message: &Message) -> Message {
    let bytes = message.to_vec().unwrap();
    stream.write_all(&[&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat()).await.unwrap();
    let mut answer = vec![0; stream.read_u16().await.unwrap().into()];
    stream.read_exact(&mut answer).await.unwrap();
    Message::from_vec(&answer).unwrap()
}

fn addresses(message: &Message) -> Vec<String> {
    message.answers.iter().map(|record| record.data.to_string()).collect()
}

/// Another name server, which knows what `answer` says. Counts what it is asked; over UDP it may be short.
async fn other(short: bool, answer: impl Fn(&mut Message) + Send + Sync + 'static) -> (SocketAddr, Arc<AtomicUsize>) {
    let (udp, tcp) = open((Ipv4Addr::LOCALHOST, 0).into()).await.unwrap();
    let (at, asked) = (udp.local_addr().unwrap(), Arc::new(AtomicUsize::new(0)));
    let (answer, count) = (Arc::new(answer), Arc::clone(&asked));
    let reply = move |bytes: &[u8]| {
        count.fetch_add(1, Ordering::SeqCst);
        let mut message = Message::from_vec(bytes).unwrap().into_response();
        answer(&mut message);
        message
    };
    let reply = Arc::new(reply);
    let over_udp = Arc::clone(&reply);
    tokio::spawn(async move {
        let mut buffer = vec![0; 4_096];
        loop {
            let (size, from) = udp.recv_from(&mut buffer).await.unwrap();
            let message = over_udp(&buffer[..size]);
            let message = if short { message.truncate() } else { message };
            udp.send_to(&message.to_vec().unwrap(), from).await.unwrap();
        }
    });
    tokio::spawn(async move {
        loop {
            let mut stream = tcp.accept().await.unwrap().0;
            let mut bytes = vec![0; stream.read_u16().await.unwrap().into()];
            stream.read_exact(&mut bytes).await.unwrap();
            let bytes = reply(&bytes).to_vec().unwrap();
            stream.write_all(&[&(bytes.len() as u16).to_be_bytes(), bytes.as_slice()].concat()).await.unwrap();
        }
    });
    (at, asked)
}

/// Every name has this address.
fn known(message: &mut Message) {
    let owner = message.queries[0].name.clone();
    message.add_answer(Record::from_rdata(owner, 60, RData::A(Ipv4Addr::new(192, 0, 2, 53).into())));
}

#[tokio::test]
async fn the_clusters_names_are_answered_over_udp_and_tcp() {
    let rig = Rig::new().await;
    let answer = rig.ask("WEB.d.svc.Cluster.local", RecordType::A).await;
    assert_eq!(addresses(&answer), ["10.96.0.7"]);
    // The question comes back as it was asked, to the letter.
    assert!(answer.queries[0].name.eq_case(&wire::name("WEB.d.svc.Cluster.local").unwrap()), "{answer}");
    assert!(answer.metadata.authoritative && answer.metadata.recursion_available && answer.metadata.id == 77, "{answer}");
    // A name that exists with other types, and one that does not: both with the zone's word for how long that is good.
    for (name, code) in [("web.d.svc.cluster.local", ResponseCode::NoError), ("web.d.d.svc.cluster.local", ResponseCode::NXDomain)] {
        let answer = rig.ask(name, RecordType::AAAA).await;
        assert_eq!((answer.metadata.response_code, answer.answers.len(), answer.authorities.len()), (code, 0, 1), "{answer}");
        assert!(matches!(&answer.authorities[0].data, RData::SOA(SOA { minimum: 5, .. })), "{answer}");
    }
    let mut stream = TcpStream::connect(rig.at).await.unwrap();
    for _ in 0..2 {
        let answer = over_tcp(&mut stream, &question("_http._tcp.web.d.svc.cluster.local", RecordType::SRV)).await;
        assert_eq!(addresses(&answer), ["0 100 80 web.d.svc.cluster.local."]);
        assert_eq!(answer.additionals[0].data.to_string(), "10.96.0.7");
    }
    assert_eq!(addresses(&rig.ask("7.0.96.10.in-addr.arpa", RecordType::PTR).await), ["web.d.svc.cluster.local."]);
    assert_eq!(addresses(&rig.ask("again.d.svc.cluster.local", RecordType::A).await), ["web.d.svc.cluster.local.", "10.96.0.7"]);
    assert_eq!(rig.ask("round.d.svc.cluster.local", RecordType::A).await.metadata.response_code, ResponseCode::ServFail);
    assert_eq!([rig.count("found"), rig.count("nothing"), rig.count("unknown"), rig.count("failed")], [5, 1, 1, 1]);
}

#[tokio::test]
async fn a_long_answer_is_cut_and_whole_over_tcp() {
    let rig = Rig::new().await;
    let mut question = question("many.d.svc.cluster.local", RecordType::A);
    let plain = over_udp(rig.at, &question).await;
    let mut edns = Edns::new();
    edns.set_max_payload(4_096);
    question.set_edns(edns);
    let wide = over_udp(rig.at, &question).await;
    // Those that never ask again over TCP use what they got.
    assert!(plain.metadata.truncation && (20..40).contains(&plain.answers.len()), "{plain}");
    assert!(wide.metadata.truncation && (60..90).contains(&wide.answers.len()) && wide.edns.is_some(), "{wide}");
    let mut stream = TcpStream::connect(rig.at).await.unwrap();
    let whole = over_tcp(&mut stream, &question).await;
    assert!(!whole.metadata.truncation && whole.answers.len() == 100);
    // Another address comes first each time.
    let mut first = std::collections::BTreeSet::new();
    for _ in 0..20 {
        first.insert(addresses(&over_tcp(&mut stream, &question).await)[0].clone());
    }
    assert!(first.len() > 1, "{first:?}");
}

#[tokio::test]
async fn nobody_is_told_that_a_name_is_missing_before_all_are_known() {
    let rig = Rig::unknowing().await;
    let code = async || rig.ask("web.d.svc.cluster.local", RecordType::A).await.metadata.response_code;
    assert_eq!(code().await, ResponseCode::ServFail);
    rig.book.note_service(objects(&[]));
    assert_eq!(code().await, ResponseCode::ServFail);
    rig.book.note_slice(objects(&[]));
    assert_eq!(code().await, ResponseCode::NXDomain);
}

#[tokio::test]
async fn other_names_are_asked_elsewhere_and_remembered() {
    let rig = Rig::new().await;
    // Without anybody to ask there is an answer at once.
    let begun = Instant::now();
    assert_eq!(rig.ask("www.example.com", RecordType::A).await.metadata.response_code, ResponseCode::ServFail);
    assert!(begun.elapsed() < Duration::from_secs(1));
    // Nobody listens on the first server's port, the second refuses, the third knows.
    let closed = UdpSocket::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let (refusing, _) = other(false, |message| message.metadata.response_code = ResponseCode::Refused).await;
    let (knowing, asked) = other(false, known).await;
    rig.desk.forwarder.set_servers(vec![closed, refusing, knowing]);
    for _ in 0..3 {
        assert_eq!(addresses(&rig.ask("www.example.com", RecordType::A).await), ["192.0.2.53"]);
        assert_eq!(addresses(&rig.ask("out.d.svc.cluster.local", RecordType::A).await), ["www.example.com.", "192.0.2.53"]);
    }
    assert_eq!((asked.load(Ordering::SeqCst), rig.count("server"), rig.count("cache")), (1, 1, 5));
    // What is only refused is told as it is.
    rig.desk.forwarder.set_servers(vec![refusing]);
    assert_eq!(rig.ask("other.example.com", RecordType::A).await.metadata.response_code, ResponseCode::Refused);
}

#[tokio::test]
async fn what_is_cut_elsewhere_is_asked_for_again_over_tcp() {
    let rig = Rig::new().await;
    let (server, asked) = other(true, known).await;
    rig.desk.forwarder.set_servers(vec![server]);
    assert_eq!(addresses(&rig.ask("www.example.com", RecordType::A).await), ["192.0.2.53"]);
    assert_eq!(asked.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn what_many_ask_is_asked_once() {
    let rig = Rig::new().await;
    // An answer that nobody may keep.
    let (server, asked) = other(false, |message| {
        known(message);
        message.answers[0].ttl = 0;
    })
    .await;
    rig.desk.forwarder.set_servers(vec![server]);
    let answers = futures::future::join_all((0..20).map(|_| rig.ask("www.example.com", RecordType::A))).await;
    assert!(answers.iter().all(|answer| addresses(answer) == ["192.0.2.53"]));
    assert_eq!(asked.load(Ordering::SeqCst), 1);
    rig.ask("www.example.com", RecordType::A).await;
    assert_eq!(asked.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn what_is_no_good_question_is_answered_so() {
    let rig = Rig::new().await;
    let code = async |bytes: Vec<u8>| Message::from_vec(&raw(rig.at, &bytes).await).unwrap().metadata.response_code;
    let mut status = question("web.d.svc.cluster.local", RecordType::A);
    status.metadata.op_code = OpCode::Status;
    assert_eq!(code(status.to_vec().unwrap()).await, ResponseCode::NotImp);
    assert_eq!(code(question("cluster.local", RecordType::AXFR).to_vec().unwrap()).await, ResponseCode::Refused);
    let mut two = question("web.d.svc.cluster.local", RecordType::A);
    two.add_query(two.queries[0].clone());
    assert_eq!(code(two.to_vec().unwrap()).await, ResponseCode::FormErr);
    let whole = question("web.d.svc.cluster.local", RecordType::A).to_vec().unwrap();
    assert_eq!(code(whole[..whole.len() - 3].to_vec()).await, ResponseCode::FormErr);
    let mut newer = question("web.d.svc.cluster.local", RecordType::A);
    let mut edns = Edns::new();
    edns.set_version(1);
    newer.set_edns(edns);
    // The number has two names.
    assert_eq!(u16::from(code(newer.to_vec().unwrap()).await), u16::from(ResponseCode::BADVERS));
    // Answers, and what is too short, get none.
    let mut answer = whole;
    answer[2] |= 0x80;
    assert_eq!(rig.desk.answer(&answer, super::desk::Over::Udp, rig.at.ip()).await, None);
    assert_eq!(rig.desk.answer(b"short", super::desk::Over::Udp, rig.at.ip()).await, None);
    assert_eq!(rig.count("refused"), 5);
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
                known(&mut message);
                socket.send_to(&message.to_vec().unwrap(), from).await.unwrap();
            }
        }
    });
    address
}

#[tokio::test]
async fn dead_zone_does_not_fail_other_external_names() {
    let rig = Rig::new().await;
    rig.desk.forwarder.set_servers(vec![upstream_with_dead_zone().await]);
    let names: Vec<String> = (0..20).map(|n| format!("h{n}.dead.example")).collect();
    let answers = futures::future::join_all(names.iter().map(|name| rig.ask(name, RecordType::A))).await;
    assert!(answers.iter().all(|answer| answer.metadata.response_code == ResponseCode::ServFail));
    let both = tokio::join!(rig.ask("a.example.com", RecordType::A), rig.ask("b.example.com", RecordType::A));
    assert_eq!([addresses(&both.0), addresses(&both.1)], [["192.0.2.53"], ["192.0.2.53"]]);
}

#[tokio::test]
async fn client_that_floods_a_dead_zone_leaves_room_for_others() {
    let rig = Rig::new().await;
    let forwarder = &rig.desk.forwarder;
    forwarder.set_servers(vec![upstream_with_dead_zone().await]);
    let query = |name: &str| Query::query(wire::name(name).unwrap(), RecordType::A);
    let dead = query("h.dead.example");
    let mut open = Vec::new();
    for _ in 0..kontiki_base::limits::NAMES_FORWARDED {
        let mut asking = Box::pin(forwarder.ask([10, 244, 0, 2].into(), &dead, false, false));
        if futures::poll!(&mut asking).is_pending() {
            open.push(asking);
        }
    }
    assert_eq!(open.len(), super::forward::MAX_OPEN_PER_CLIENT);
    assert!(forwarder.ask([10, 244, 0, 3].into(), &query("www.example.com"), false, false).await.is_some());
}

#[tokio::test]
async fn one_client_cannot_hold_all_tcp_connections() {
    let rig = Rig::new().await;
    let query = question("web.d.svc.cluster.local", RecordType::A);
    let mut held = Vec::new();
    for _ in 0..listen::MAX_CONNECTIONS_PER_CLIENT {
        let mut stream = TcpStream::connect(rig.at).await.unwrap();
        over_tcp(&mut stream, &query).await;
        held.push(stream);
    }
    let mut excess = TcpStream::connect(rig.at).await.unwrap();
    let bytes = query.to_vec().unwrap();
    let exchange = async {
        excess.write_u16(u16::try_from(bytes.len()).unwrap()).await?;
        excess.write_all(&bytes).await?;
        excess.read_u16().await
    };
    assert!(exchange.await.is_err());
    let other = tokio::net::TcpSocket::new_v4().unwrap();
    other.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    assert_eq!(addresses(&over_tcp(&mut other.connect(rig.at).await.unwrap(), &query).await).len(), 1);
}
