//! Runs an API server on an in-memory store, for testing clients: `cargo run -p kontiki-apiserver
//! --example memory -- DIRECTORY [PORT]`.
//!
//! Writes `DIRECTORY/kubeconfig` and accepts the bearer tokens `admintoken` and `bobtoken`. All
//! data is lost on exit.

use std::sync::Arc;

use kontiki_apiserver::{ApiConfig, ApiServer, ServiceNetwork, StaticToken, TlsConfig};
use kontiki_mvcc::LocalKv;
use kontiki_proto::env::SystemEnv;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

type Error = Box<dyn std::error::Error>;

fn static_token(token: &str, user: &str, group: &str) -> StaticToken {
    StaticToken {
        token: token.into(),
        user: user.into(),
        uid: String::new(),
        groups: vec![group.into()],
    }
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    tracing_subscriber::fmt()
        .with_env_filter(tracing_subscriber::EnvFilter::from_default_env())
        .init();
    let mut args = std::env::args().skip(1);
    let directory = std::path::PathBuf::from(args.next().ok_or("missing argument: DIRECTORY")?);
    let port = args.next().map_or(Ok(0), |p| p.parse::<u16>())?;

    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
        .distinguished_name
        .push(DnType::CommonName, "memory-ca");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    let key = KeyPair::generate()?;
    let cert = CertificateParams::new(vec!["localhost".to_owned(), "127.0.0.1".to_owned()])?
        .signed_by(&key, &ca)?;

    let handle = ApiServer::start(ApiConfig {
        kv: Arc::new(LocalKv::new()),
        env: Arc::new(SystemEnv::new()),
        listen: ([127, 0, 0, 1], port).into(),
        tls: TlsConfig {
            cert_pem: cert.pem().into(),
            key_pem: key.serialize_pem().into(),
            client_ca_pem: ca.pem().into(),
        },
        node_client: None,
        service_network: ServiceNetwork::default().known(),
        node_ports: Default::default(),
        advertise: Vec::new(),
        tokens: vec![
            static_token("admintoken", "admin", "system:masters"),
            static_token("bobtoken", "bob", "devs"),
        ],
        issuers: Vec::new(),
        security: Default::default(),
        history: None,
        extra_routes: None,
        extra_metrics: None,
        extra_checks: Vec::new(),
        client_memory: Default::default(),
        server_name: "memory".into(),
    })
    .await?;

    std::fs::create_dir_all(&directory)?;
    std::fs::write(directory.join("ca.crt"), ca.pem())?;
    let kubeconfig = kontiki_tree::json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "memory",
        "contexts": [{ "name": "memory", "context": { "cluster": "memory", "user": "admin" } }],
        "clusters": [{
            "name": "memory",
            "cluster": {
                "server": format!("https://{}", handle.addr()),
                "certificate-authority": "ca.crt",
            },
        }],
        "users": [{ "name": "admin", "user": { "token": "admintoken" } }],
    });
    std::fs::write(directory.join("kubeconfig"), kubeconfig.to_string())?;
    println!("https://{}", handle.addr());
    tokio::signal::ctrl_c().await?;
    handle.shutdown().await;
    Ok(())
}
