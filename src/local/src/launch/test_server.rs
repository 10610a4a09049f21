//! A store and a standalone API server on loopback, configured as controller-runtime's envtest
//! configures them.

use std::ffi::OsString;
use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::{CommandExt as _, parent_id};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_client::kube::{KubeClient, Method, error_for_status};
use kontiki_client::kubeconfig;
use kontiki_cluster::client::select::{DEFAULT_CONTEXT, KubeArgs};
use kontiki_cluster::host::files::write_private;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_cluster::pki::profile::{MASTERS_GROUP, Subject};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::child::Child;
use super::cluster::flag;
use super::store::{LocalStore, StoreKind};
use super::wait::retry;
use crate::host::ports::free_address;

/// The user of [`TestServer::admin_kubeconfig`].
pub const ADMIN_USER: &str = "kontiki-envtest-admin";

const LAUNCHER_VARIABLE: &str = "KONTIKI_LAUNCHER_PID";
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Dropping it kills both processes, and then removes their files.
pub struct TestServer {
    api_server: Child,
    store: LocalStore,
    ca: LocalCa,
    address: SocketAddr,
}

impl TestServer {
    /// Starts the processes, and waits until they are ready. `variables` are added to the API
    /// server's environment. The processes do not outlive the calling thread.
    pub async fn start(variables: &[(&str, OsString)]) -> Result<Self> {
        let mut store = start_store()?;
        let ca = LocalCa::open(store.dir())?;
        let address = free_address()?;
        let store_address = store.members[0].client;
        let mut command = api_server_command(&ca, address, store_address)?;
        command.envs(variables.iter().cloned());
        let listening = retry(START_TIMEOUT, POLL_INTERVAL, |_| async move {
            TcpStream::connect(store_address).await?;
            anyhow::Ok(())
        });
        let started = store_process(&mut store).wait_until(listening).await;
        started.context("cannot start the store")?;
        let mut server = Self {
            api_server: Child::spawn(&mut command, store.dir().join("apiserver.log"))?,
            store,
            ca,
            address,
        };
        server.add_user("admin", ADMIN_USER)?;
        let client = &server.admin_client()?;
        let serving = retry(START_TIMEOUT, POLL_INTERVAL, |_| check_health(client));
        // The store listens before it opens its files, so it can still fail.
        let store_exit = store_process(&mut server.store).wait_until(std::future::pending());
        let ready = server.api_server.wait_until(serving);
        tokio::select! {
            outcome = store_exit => outcome.context("cannot start the store")?,
            outcome = ready => outcome.context("cannot start the API server")?,
        }
        Ok(server)
    }

    pub fn admin_kubeconfig(&self) -> PathBuf {
        self.kubeconfig_path("admin")
    }

    pub fn admin_client(&self) -> Result<KubeClient> {
        KubeArgs::local(self.admin_kubeconfig()).connect()
    }

    fn kubeconfig_path(&self, file_stem: &str) -> PathBuf {
        self.store.dir().join(format!("{file_stem}.kubeconfig"))
    }

    /// Writes the kubeconfig of a user with all permissions, and returns its path.
    pub fn add_user(&self, file_stem: &str, user: &str) -> Result<PathBuf> {
        let subject = Subject {
            user: user.into(),
            groups: vec![MASTERS_GROUP.into()],
            names: Vec::new(),
        };
        let files = self.ca.issue(file_stem, &subject)?;
        let encode = |file: PathBuf| std::fs::read(file).map(|pem| STANDARD.encode(pem));
        let cluster = json!({
            "server": format!("https://{}", self.address),
            "certificate-authority-data": encode(self.ca.ca_cert())?,
        });
        let credentials = json!({
            "client-certificate-data": encode(files.cert)?,
            "client-key-data": encode(files.key)?,
        });
        let path = self.kubeconfig_path(file_stem);
        let text = kubeconfig::render(DEFAULT_CONTEXT, &cluster, &credentials, "default");
        write_private(&path, &text)?;
        Ok(path)
    }

    /// Completes only with an error, when one of the processes exits.
    pub async fn monitor(&mut self) -> Result<()> {
        let store = store_process(&mut self.store).wait_until(std::future::pending());
        let api_server = self.api_server.wait_until(std::future::pending());
        tokio::select! {
            outcome = store => outcome.context("the store failed"),
            outcome = api_server => outcome.context("the API server failed"),
        }
    }
}

/// In a process of a [`TestServer`], asks the kernel for SIGKILL when the launcher exits. A
/// launcher that is killed cannot stop its processes itself.
pub fn exit_with_launcher() -> Result<()> {
    if let Ok(launcher) = std::env::var(LAUNCHER_VARIABLE) {
        set_pdeathsig(Signal::SIGKILL).context("cannot set the parent-death signal")?;
        ensure!(
            launcher.parse::<u32>() == Ok(parent_id()),
            "the process {launcher} in {LAUNCHER_VARIABLE} has exited"
        );
    }
    Ok(())
}

/// The API serves earlier, but `/healthz` waits for the default objects and the simulated nodes.
async fn check_health(client: &KubeClient) -> Result<()> {
    let response = client
        .request(Method::GET, "/healthz", "*/*", &Value::Null)
        .await?;
    error_for_status(response).await.map(drop)
}

fn kontiki_command() -> Result<Command> {
    let mut command = Command::new(std::env::current_exe().context("cannot find this binary")?);
    command.env(LAUNCHER_VARIABLE, std::process::id().to_string());
    // If Ctrl-C reached the process, the launcher could take its exit for a failure.
    command.process_group(0);
    Ok(command)
}

fn start_store() -> Result<LocalStore> {
    let dir = tempfile::Builder::new()
        .prefix("kontiki-envtest-")
        .permissions(Permissions::from_mode(0o700))
        .tempdir()
        .context("cannot create a temporary directory")?;
    let mut command = kontiki_command()?;
    // The store would read these as flags, but they are meant for another etcd.
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"ETCD_") {
            command.env_remove(name);
        }
    }
    let mut store = LocalStore::plan(StoreKind::Kontiki, 1, dir)?;
    store.start(0, command, &[flag("unsafe-no-fsync", true)])?;
    Ok(store)
}

fn store_process(store: &mut LocalStore) -> &mut Child {
    let process = store.members[0].process.as_mut();
    process.expect("start_store has started the member")
}

fn api_server_command(ca: &LocalCa, address: SocketAddr, store: SocketAddr) -> Result<Command> {
    let subject = Subject {
        user: "kube-apiserver".into(),
        groups: Vec::new(),
        names: vec!["localhost".into(), address.ip().to_string()],
    };
    let serving = ca.issue("apiserver", &subject)?;
    let mut command = kontiki_command()?;
    command.arg("kube-apiserver").args([
        flag("etcd-servers", format!("http://{store}")),
        flag("bind-address", address.ip()),
        flag("secure-port", address.port()),
        flag("tls-cert-file", serving.cert.display()),
        flag("tls-private-key-file", serving.key.display()),
        flag("client-ca-file", ca.ca_cert().display()),
        flag("authorization-mode", "RBAC"),
        flag("allow-privileged", true),
        flag("disable-admission-plugins", "ServiceAccount"),
        flag("service-account-issuer", format!("https://{address}/")),
        flag("service-account-key-file", serving.cert.display()),
        flag("service-account-signing-key-file", serving.key.display()),
    ]);
    Ok(command)
}
