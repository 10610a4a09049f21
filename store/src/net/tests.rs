//! Tests of the peer client against the peer server: unary calls, refusals, bidirectional streams
//! and reconnection.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::BoxFuture;
use kontiki_base::ids::MemberId;
use kontiki_base::net::{NetError, PeerHandler, PeerNet as _, PeerRpc, PeerStream, Refusal};
use kontiki_proto::revocation::client_key_id;

use super::tls::{PeerTls, load_peer_client_tls, load_server_tls};
use super::{PeerFilter, RPC_TABLE, TcpPeerNet, rpc_from_id, rpc_spec, serve};

struct EchoHandler;

impl PeerHandler for EchoHandler {
    fn handle(&self, rpc: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            match rpc {
                PeerRpc::Vote => Err("I have voted".into()),
                _ => Ok([b"re: ", body.as_ref()].concat().into()),
            }
        })
    }

    fn serve(
        &self,
        _rpc: PeerRpc,
        mut stream: Box<dyn PeerStream>,
    ) -> BoxFuture<'static, Result<(), Refusal>> {
        Box::pin(async move {
            while let Some(Ok(body)) = stream.recv().await {
                if body.as_ref() == b"refuse" {
                    return Err("no more".into());
                }
                stream
                    .send(body)
                    .await
                    .map_err(|e| Refusal(e.to_string()))?;
            }
            Ok(())
        })
    }
}

const PEER: MemberId = MemberId::new(7);

#[test]
fn rpc_table_has_one_row_per_rpc() {
    use PeerRpc::{
        Admin, Append, CallBack, FetchSnapshot, Heartbeat, LastVoteTerm, PreVote, Probe, Propose,
        ReadIndex, Snapshot, TransferLeader, Vitals, Vote,
    };
    for rpc in [
        Vote,
        PreVote,
        Append,
        Heartbeat,
        Snapshot,
        TransferLeader,
        ReadIndex,
        Propose,
        Admin,
        FetchSnapshot,
        LastVoteTerm,
        CallBack,
        Vitals,
        Probe,
    ] {
        assert_eq!(rpc_from_id(rpc_spec(rpc).0), Some(rpc));
    }
    assert_eq!(RPC_TABLE.len(), 14);
    assert_eq!(rpc_from_id(0), None);
}

#[tokio::test]
async fn call_returns_response_or_refusal() {
    let server = serve(
        "127.0.0.1:0".parse().unwrap(),
        None,
        Arc::new(EchoHandler),
        None,
        PeerFilter::default(),
    )
    .await
    .unwrap();
    let net = TcpPeerNet::new(None);
    let addr = format!("http://{}", server.addr);
    assert_eq!(
        net.call(PEER, &addr, PeerRpc::Admin, "x".into())
            .await
            .unwrap(),
        "re: x"
    );
    let refused = net.call(PEER, &addr, PeerRpc::Vote, Bytes::new()).await;
    assert_eq!(
        refused,
        Err(NetError::Refused {
            to: PEER,
            reason: "I have voted".into()
        })
    );
    server.stop().await;
}

/// Returns the TLS settings of a member with a certificate from a new CA, and the ID of its key.
fn member_tls(names: &[&str]) -> (PeerTls, String) {
    member_tls_valid_in(names, 1975..4096)
}

fn member_tls_valid_in(names: &[&str], years: std::ops::Range<i32>) -> (PeerTls, String) {
    let mut ca = rcgen::CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca = rcgen::CertifiedIssuer::self_signed(ca, rcgen::KeyPair::generate().unwrap()).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params =
        rcgen::CertificateParams::new(Vec::from_iter(names.iter().map(ToString::to_string)))
            .unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "member");
    params.not_before = rcgen::date_time_ymd(years.start, 1, 1);
    params.not_after = rcgen::date_time_ymd(years.end, 1, 1);
    let cert = params.signed_by(&key, &ca).unwrap();
    let tls = PeerTls {
        group: None,
        checks_address: false,
        ca: ca.pem().into_bytes().into(),
        cert: cert.pem().into_bytes().into(),
        key: key.serialize_pem().into_bytes().into(),
    };
    (tls, client_key_id(Some(&[cert.der().clone()])).unwrap())
}

#[tokio::test]
async fn certificate_outside_its_validity_is_told_apart_from_other_tls_failures() {
    for (name, years, is_about_time) in [
        ("127.0.0.1", 1975..1976, true),
        ("127.0.0.1", 4000..4096, true),
        ("expired.example", 1975..4096, false),
    ] {
        let (tls, _) = member_tls_valid_in(&[name], years);
        let server = serve(
            "127.0.0.1:0".parse().unwrap(),
            Some(load_server_tls(&tls.server_options(), &[]).unwrap()),
            Arc::new(EchoHandler),
            None,
            PeerFilter::default(),
        );
        let server = server.await.unwrap();
        let net = TcpPeerNet::new(Some(load_peer_client_tls(&tls).unwrap()));
        let url = format!("https://{}", server.addr);
        let response = net.call(PEER, &url, PeerRpc::Vitals, Bytes::new()).await;
        match response.unwrap_err() {
            NetError::CertificateTime { .. } if is_about_time => {}
            NetError::Unreachable { .. } if !is_about_time => {}
            error => panic!("{name}: {error:?}"),
        }
        server.stop().await;
    }
}

#[tokio::test]
async fn revoked_key_is_refused_on_its_open_connection_except_for_exempt_calls() {
    let (tls, key_id) = member_tls(&["127.0.0.1"]);
    let filter = PeerFilter {
        is_exempt: |_, body| body == "exempt",
        ..PeerFilter::default()
    };
    let server = serve(
        "127.0.0.1:0".parse().unwrap(),
        Some(load_server_tls(&tls.server_options(), &[]).unwrap()),
        Arc::new(EchoHandler),
        None,
        filter.clone(),
    )
    .await
    .unwrap();
    let net = TcpPeerNet::new(Some(load_peer_client_tls(&tls).unwrap()));
    let addr = format!("https://{}", server.addr);
    let call = |body: &'static str| net.call(PEER, &addr, PeerRpc::Admin, body.into());
    assert_eq!(call("x").await.unwrap(), "re: x");

    filter.revoked_keys.set([key_id].into());
    let error = call("x").await.unwrap_err().to_string();
    assert!(error.contains("revoked"), "{error}");
    assert_eq!(call("exempt").await.unwrap(), "re: exempt");
    server.stop().await;
}

/// A member that has taken over the address of a removed member.
struct ReplacementMember;

impl PeerHandler for ReplacementMember {
    fn is_member(&self, to: MemberId) -> bool {
        to == MemberId::new(8)
    }

    fn handle(&self, _rpc: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move { Ok(body) })
    }

    fn serve(
        &self,
        rpc: PeerRpc,
        stream: Box<dyn PeerStream>,
    ) -> BoxFuture<'static, Result<(), Refusal>> {
        EchoHandler.serve(rpc, stream)
    }
}

#[tokio::test]
async fn rpcs_addressed_to_another_member_are_refused() {
    let server = serve(
        "127.0.0.1:0".parse().unwrap(),
        None,
        Arc::new(ReplacementMember),
        None,
        PeerFilter::default(),
    )
    .await
    .unwrap();
    let net = TcpPeerNet::new(None);
    let addr = format!("http://{}", server.addr);
    for rpc in [
        PeerRpc::Vote,
        PeerRpc::PreVote,
        PeerRpc::Heartbeat,
        PeerRpc::TransferLeader,
    ] {
        let refused = net.call(PEER, &addr, rpc, Bytes::new()).await.unwrap_err();
        assert!(
            matches!(
                &refused,
                NetError::Refused { reason, .. } if reason.contains("is not here any more")
            ),
            "{refused}"
        );
        net.call(MemberId::new(8), &addr, rpc, Bytes::new())
            .await
            .unwrap();
    }
    for rpc in [PeerRpc::Append, PeerRpc::Snapshot, PeerRpc::FetchSnapshot] {
        let refused = net.open(PEER, &addr, rpc).await.err().unwrap();
        assert!(matches!(&refused, NetError::Refused { .. }), "{refused}");
        net.open(MemberId::new(8), &addr, rpc)
            .await
            .map(drop)
            .unwrap();
    }
    // This RPC is allowed, because its caller may not yet know which member is at the address.
    net.call(PEER, &addr, PeerRpc::Admin, Bytes::new())
        .await
        .unwrap();
    server.stop().await;
}

#[tokio::test]
async fn stream_is_bidirectional_until_refused() {
    let server = serve(
        "127.0.0.1:0".parse().unwrap(),
        None,
        Arc::new(EchoHandler),
        None,
        PeerFilter::default(),
    )
    .await
    .unwrap();
    let net = TcpPeerNet::new(None);
    let addr = format!("http://{}", server.addr);
    let stream = net.open(PEER, &addr, PeerRpc::Append).await.unwrap();
    let (mut sender, mut receiver) = stream.split();
    let large = Bytes::from(vec![7; 5 << 20]);
    for body in [Bytes::from("a"), large, Bytes::from("c")] {
        sender.send(body.clone()).await.unwrap();
        assert_eq!(receiver.recv().await.unwrap().unwrap(), body);
    }
    sender.send("refuse".into()).await.unwrap();
    let end = receiver.recv().await.unwrap();
    assert_eq!(
        end,
        Err(NetError::Refused {
            to: PEER,
            reason: "no more".into()
        })
    );
    server.stop().await;
}

#[tokio::test]
async fn client_reconnects_to_restarted_peer() {
    let server = serve(
        "127.0.0.1:0".parse().unwrap(),
        None,
        Arc::new(EchoHandler),
        None,
        PeerFilter::default(),
    )
    .await
    .unwrap();
    let net = TcpPeerNet::new(None);
    let listen = server.addr;
    let addr = format!("http://{listen}");
    net.call(PEER, &addr, PeerRpc::Admin, Bytes::new())
        .await
        .unwrap();
    server.stop().await;
    let error = loop {
        match net.call(PEER, &addr, PeerRpc::Admin, Bytes::new()).await {
            // A call on the old connection may first report that the connection broke.
            Ok(_) | Err(NetError::Unreachable { .. }) => tokio::task::yield_now().await,
            Err(e) => break e,
        }
    };
    assert_eq!(error, NetError::Closed { to: PEER });
    let server = loop {
        match serve(
            listen,
            None,
            Arc::new(EchoHandler),
            None,
            PeerFilter::default(),
        )
        .await
        {
            Ok(server) => break server,
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(10)).await,
        }
    };
    assert_eq!(
        net.call(PEER, &addr, PeerRpc::Admin, "y".into())
            .await
            .unwrap(),
        "re: y"
    );
    server.stop().await;
}

/// Responds after a delay: 5 ms for an empty request, otherwise 2 s.
struct SlowHandler;

impl PeerHandler for SlowHandler {
    fn handle(&self, _rpc: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        Box::pin(async move {
            tokio::time::sleep(std::time::Duration::from_millis(if body.is_empty() {
                5
            } else {
                2_000
            }))
            .await;
            Ok(body)
        })
    }

    fn serve(
        &self,
        _rpc: PeerRpc,
        _stream: Box<dyn PeerStream>,
    ) -> BoxFuture<'static, Result<(), Refusal>> {
        Box::pin(async { Err("no streams".into()) })
    }
}

/// Followers often cancel calls, because a proposal can be applied before its response arrives.
/// That must not affect the calls that are still pending.
#[tokio::test]
async fn cancelled_calls_do_not_close_connection() {
    let server = serve(
        "127.0.0.1:0".parse().unwrap(),
        None,
        Arc::new(SlowHandler),
        None,
        PeerFilter::default(),
    )
    .await
    .unwrap();
    let net = TcpPeerNet::new(None);
    let addr = format!("http://{}", server.addr);
    net.call(PEER, &addr, PeerRpc::Propose, Bytes::new())
        .await
        .unwrap();
    let slow_call = tokio::spawn(net.call(PEER, &addr, PeerRpc::Propose, "long".into()));
    for _ in 0..30 {
        let cancelled = (0..100).map(|_| {
            tokio::time::timeout(
                std::time::Duration::from_millis(1),
                net.call(PEER, &addr, PeerRpc::Propose, Bytes::new()),
            )
        });
        futures::future::join_all(cancelled).await;
        tokio::time::sleep(std::time::Duration::from_millis(8)).await;
    }
    assert_eq!(slow_call.await.unwrap(), Ok("long".into()));
    server.stop().await;
}

#[tokio::test]
async fn peer_with_a_certificate_for_another_address_is_refused() {
    // A connection to 127.0.0.2 comes from 127.0.0.1.
    for (names, checks_address, is_served) in [
        (&["127.0.0.2"][..], true, false),
        (&["127.0.0.2"], false, true),
        (&["127.0.0.2", "127.0.0.1"], true, true),
        (&["127.0.0.2", "localhost"], true, true),
    ] {
        let (tls, _) = member_tls(names);
        let server = serve(
            "127.0.0.2:0".parse().unwrap(),
            Some(load_server_tls(&tls.server_options(), &[]).unwrap()),
            Arc::new(EchoHandler),
            None,
            PeerFilter {
                checks_address,
                ..PeerFilter::default()
            },
        );
        let server = server.await.unwrap();
        let net = TcpPeerNet::new(Some(load_peer_client_tls(&tls).unwrap()));
        let url = format!("https://{}", server.addr);
        let response = net.call(PEER, &url, PeerRpc::Admin, "x".into()).await;
        assert_eq!(response.is_ok(), is_served, "{names:?}");
    }
}
