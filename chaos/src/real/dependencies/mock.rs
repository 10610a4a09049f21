//! A mock server in the clients' network namespace that can fail the calls of chosen servers.

use std::collections::BTreeMap;
use std::net::{IpAddr, UdpSocket};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse as _, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use kontiki_cluster::pki::leaf::CertFiles;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_cluster::pki::profile::Subject;
use kontiki_experiment::fault::{Dependency, Failure};
use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use super::bucket::Bucket;
use super::dns;
use super::responses::{self, SLOW_RESPONSE_DELAY, WEB_PAGE};
use crate::real::net::{self, CLIENTS_IP};
use crate::real::system::run_scope::RunScope;

const MAX_REQUEST_BYTES: usize = 16 << 20;

/// A running mock. It stops when it is dropped.
pub(super) struct Mock {
    pub(super) url: String,
    shared: Arc<Shared>,
    _listener: JoinSet<()>,
}

struct Shared {
    which: Dependency,
    url: String,
    /// How the mock fails for each caller.
    failures: watch::Sender<BTreeMap<IpAddr, Failure>>,
    failed_calls: Mutex<BTreeMap<IpAddr, u64>>,
    /// Whether callers must look the mock up for every call, because it keeps no connection open.
    has_name: bool,
    /// Empty unless this is the mock of the backup bucket.
    bucket: Mutex<Bucket>,
}

impl Mock {
    /// Starts the mock of a dependency, with its socket or its certificates in `dir`. With
    /// `has_name`, its URL has a DNS name in place of an address.
    pub(super) fn start(
        which: Dependency,
        has_name: bool,
        dir: &Path,
        scope: &RunScope,
    ) -> Result<Self> {
        let mut tasks = JoinSet::new();
        let shared = if which == Dependency::Kms {
            let path = dir.join("kms.sock");
            let shared = Shared::new(which, format!("unix://{}", path.display()), false);
            let listener = UnixListener::bind(&path)?;
            tasks.spawn(accept_unix(listener, shared.clone(), scope.clone()));
            shared
        } else if which == Dependency::Dns {
            let socket = UdpSocket::bind((CLIENTS_IP, dns::DNS_PORT))?;
            socket.set_nonblocking(true)?;
            let shared = Shared::new(which, format!("dns://{CLIENTS_IP}"), false);
            let mock = shared.clone();
            tasks.spawn(dns::serve(socket.try_into()?, move |ip| mock.fail_call(ip)));
            shared
        } else {
            let host = match has_name {
                true => format!("{}.chaos.test", which.name()),
                false => CLIENTS_IP.to_string(),
            };
            let listener = std::net::TcpListener::bind((CLIENTS_IP, 0))?;
            listener.set_nonblocking(true)?;
            let tls = responses::has_tls(which).then(|| tls_acceptor(&host, dir));
            let tls = tls.transpose()?;
            let scheme = if tls.is_some() { "https" } else { "http" };
            let url = format!("{scheme}://{host}:{}", listener.local_addr()?.port());
            let shared = Shared::new(which, url, has_name);
            let listener = TcpListener::from_std(listener)?;
            tasks.spawn(accept_tcp(listener, shared.clone(), tls));
            shared
        };
        Ok(Self {
            url: shared.url.clone(),
            shared,
            _listener: tasks,
        })
    }

    pub(super) fn set_failure(&self, caller: IpAddr, how: Option<Failure>) {
        self.shared.failures.send_modify(|failures| {
            failures.remove(&caller);
            failures.extend(how.map(|how| (caller, how)));
        });
    }

    pub(super) fn failed_calls(&self, caller: IpAddr) -> u64 {
        let calls = self.shared.failed_calls.lock();
        calls.get(&caller).copied().unwrap_or(0)
    }
}

fn tls_acceptor(host: &str, dir: &Path) -> Result<TlsAcceptor> {
    let subject = Subject {
        user: "mock".into(),
        groups: vec!["mocks".into()],
        names: vec![host.to_owned()],
    };
    let CertFiles { cert, key } = LocalCa::open(dir)?.issue("mock", &subject)?;
    let chain = CertificateDer::pem_file_iter(cert)?.collect::<Result<_, _>>()?;
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_file(key)?)?;
    Ok(Arc::new(config).into())
}

async fn accept_tcp(listener: TcpListener, shared: Arc<Shared>, tls: Option<TlsAcceptor>) {
    let mut connections = JoinSet::new();
    while let Ok((stream, peer)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let shared = shared.clone();
        let tls = tls.clone();
        connections.spawn(async move {
            match tls {
                None => shared.serve(stream, peer.ip()).await,
                Some(tls) => {
                    if let Ok(stream) = tls.accept(stream).await {
                        shared.serve(stream, peer.ip()).await;
                    }
                }
            }
        });
    }
}

async fn accept_unix(listener: UnixListener, shared: Arc<Shared>, scope: RunScope) {
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let caller = address_of_peer(&stream, &scope).unwrap_or(CLIENTS_IP.into());
        connections.spawn(shared.clone().serve(stream, caller));
    }
}

/// Returns the address of the server in whose network namespace the socket's peer runs.
fn address_of_peer(stream: &UnixStream, scope: &RunScope) -> Option<IpAddr> {
    let inode = |path: &Path| std::fs::metadata(path).ok().map(|file| file.ino());
    let pid = stream.peer_cred().ok()?.pid()?;
    let namespace = inode(format!("/proc/{pid}/ns/net").as_ref())?;
    (1..=9)
        .map(|number| format!("s{number}"))
        .find(|name| inode(&scope.netns_file(name)) == Some(namespace))
        .map(|name| net::address(&name).into())
}

impl Shared {
    fn new(which: Dependency, url: String, has_name: bool) -> Arc<Self> {
        Arc::new(Self {
            which,
            url,
            failures: watch::Sender::default(),
            failed_calls: Mutex::default(),
            has_name,
            bucket: Mutex::default(),
        })
    }

    /// Returns how a call fails, and counts it if it does.
    fn fail_call(&self, caller: IpAddr) -> Option<Failure> {
        let how = *self.failures.borrow().get(&caller)?;
        let mut calls = self.failed_calls.lock();
        *calls.entry(caller).or_default() += 1;
        Some(how)
    }

    async fn wait_until(&self, caller: IpAddr, how: Option<Failure>) {
        let mut failures = self.failures.subscribe();
        // The sender is a part of `self`, so the channel stays open.
        let _ = (failures.wait_for(|all| all.get(&caller).copied() == how)).await;
    }

    /// Serves one connection until the caller closes it or the mock refuses the caller.
    async fn serve(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        caller: IpAddr,
    ) {
        if self.failures.borrow().get(&caller) == Some(&Failure::Refuse) {
            self.fail_call(caller);
            return;
        }
        let shared = self.clone();
        let router = axum::Router::new().fallback(move |request| shared.respond(caller, request));
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().keep_alive(!self.has_name);
        let service = TowerToHyperService::new(router);
        tokio::select! {
            // A caller that gives up breaks the connection, which is not an error of the mock.
            _ = builder.serve_connection(TokioIo::new(stream), service) => {}
            () = self.wait_until(caller, Some(Failure::Refuse)) => {}
        }
    }

    async fn respond(self: Arc<Self>, caller: IpAddr, request: Request) -> Response {
        let (request, body) = request.into_parts();
        let Ok(body) = axum::body::to_bytes(body, MAX_REQUEST_BYTES).await else {
            return StatusCode::BAD_REQUEST.into_response();
        };
        match self.fail_call(caller) {
            Some(Failure::Hang | Failure::Refuse) => self.wait_until(caller, None).await,
            Some(Failure::Slow) => tokio::time::sleep(SLOW_RESPONSE_DELAY).await,
            Some(Failure::Nonsense) => return Html(WEB_PAGE).into_response(),
            None => {}
        }
        if self.which == Dependency::BackupBucket {
            let mut bucket = self.bucket.lock();
            return bucket.respond(&request, body);
        }
        responses::respond(self.which, &self.url, request.uri.path(), &body)
    }
}
