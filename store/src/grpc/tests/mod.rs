//! Tests of the gRPC services over a real TCP connection. Only consensus is faked.

mod auth;
mod errors;
mod kv;
mod lease;
mod memory;
mod other_services;
mod range_stream;
mod watch;

use std::net::SocketAddr;
use std::time::Duration;

use kontiki_proto::etcd::etcdserverpb as pb;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::http::{BoundListener, ListenerHandle};
use crate::testing::{TestMember, test_member_with_token_provider, test_member_with_watch_options};
use crate::watch::hub::HubLimits;

/// A member that listens on a local port, and a channel connected to it.
struct TestServer {
    member: TestMember,
    #[allow(dead_code, reason = "keeps the port open")]
    listener: ListenerHandle,
    channel: Channel,
}

async fn start_server() -> TestServer {
    start_server_with_watch_options(HubLimits::default(), Duration::from_secs(600)).await
}

async fn start_server_with_watch_options(
    limits: HubLimits,
    progress_interval: Duration,
) -> TestServer {
    serve_member(test_member_with_watch_options(limits, progress_interval)).await
}

async fn start_server_with_token_provider(provider: crate::auth::TokenProvider) -> TestServer {
    serve_member(test_member_with_token_provider(provider)).await
}

async fn serve_member(member: TestMember) -> TestServer {
    let fast_path = super::fast_path::FastPathService::new(&member.service);
    let router = crate::http::PortHandlers::new(crate::http::router(&member.service), fast_path);
    let listen_url =
        crate::net::listen_url::ListenUrl::plain(SocketAddr::from(([127, 0, 0, 1], 0)));
    let listener = BoundListener::bind(listen_url, None).await.unwrap().start(
        router,
        &member.service.env,
        crate::config::ConnectionOptions::default(),
    );
    let channel = Endpoint::try_from(format!("http://{}", listener.addr))
        .unwrap()
        .connect()
        .await
        .unwrap();
    TestServer {
        member,
        listener,
        channel,
    }
}

impl TestServer {
    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone())
    }

    fn watch(&self) -> WatchClient<Channel> {
        WatchClient::new(self.channel.clone())
    }

    fn lease(&self) -> LeaseClient<Channel> {
        LeaseClient::new(self.channel.clone())
    }

    fn cluster(&self) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel.clone())
    }

    fn maintenance(&self) -> MaintenanceClient<Channel> {
        MaintenanceClient::new(self.channel.clone())
    }

    async fn put(&self, key: &str, value: &str) -> i64 {
        let req = pb::PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            ..Default::default()
        };
        self.kv()
            .put(req)
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision
    }

    async fn get(&self, key: &str, range_end: &str) -> pb::RangeResponse {
        self.kv()
            .range(range(key, range_end))
            .await
            .unwrap()
            .into_inner()
    }
}

fn range(key: &str, range_end: &str) -> pb::RangeRequest {
    pb::RangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..Default::default()
    }
}

/// Returns the code and message of a failed RPC, which is what clients compare.
fn code_and_message<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}
