//! Starts and kills the operator under test, which is a command on this machine or a workload in
//! the test cluster.

use std::fs::{File, OpenOptions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use kontiki_agents::experiment::leases::kill_containers;
use kontiki_client::Client;
use kontiki_client::rest::{Method, Request};
use kontiki_experiment::status::PodRef;
use kontiki_local::local_cluster::ephemeral::EphemeralCluster;
use nix::errno::Errno;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::pod::LocalPod;
use super::scenario::{Scenario, ServiceAccount};
use crate::check::kube::str_at;
use crate::manifests;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_LOG_BYTES: u64 = 64 * 1024;
const SIGKILL_EXIT_CODE: i64 = 137;
/// Runs a command, and kills its process group when the pipe on standard input is closed. That
/// happens even if this process is killed.
const GUARD_SCRIPT: &str =
    r#"exec 3<&0 </dev/null; (read -r _ <&3; kill -KILL 0) & exec "$@" 3<&-"#;

/// A process group that is killed when this is dropped.
pub(super) struct ProcessGroup {
    child: Child,
    id: Pid,
}

impl ProcessGroup {
    /// Runs `words` in `dir`, with its output appended to `log`.
    pub(super) fn spawn(words: &[&str], dir: &Path, env: &CommandEnv, log: &Path) -> Result<Self> {
        let log = OpenOptions::new().create(true).append(true).open(log)?;
        let child = Command::new("sh")
            .args(["-c", GUARD_SCRIPT, "sh"])
            .args(words)
            .current_dir(dir)
            .env("KUBECONFIG", &env.kubeconfig)
            .env(
                "HOME",
                env.home().context("cannot create a home directory")?,
            )
            .env("KONTIKI_RUN_DIR", &env.run_dir)
            // Clients would prefer the cluster that this process may be running in.
            .env_remove("KUBERNETES_SERVICE_HOST")
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0)
            .spawn()
            .context("cannot start sh")?;
        let id = child.id().context("the new process has no ID")?;
        Ok(Self {
            child,
            id: Pid::from_raw(id.cast_signed()),
        })
    }

    pub(super) async fn wait(&mut self) -> Result<ExitStatus> {
        // `Child::wait` would close the pipe.
        let _pipe = self.child.stdin.take();
        Ok(self.child.wait().await?)
    }

    async fn kill(mut self) -> Result<()> {
        match killpg(self.id, Signal::SIGKILL) {
            Ok(()) | Err(Errno::ESRCH) => tokio::time::timeout(KILL_TIMEOUT, self.wait())
                .await
                .context("the operator does not exit after SIGKILL")?
                .map(drop),
            Err(error) => Err(error).context("cannot kill the operator"),
        }
    }
}

/// What a command is told about its run.
#[derive(Clone)]
pub(super) struct CommandEnv {
    pub(super) kubeconfig: PathBuf,
    /// An empty directory for state outside the cluster.
    pub(super) run_dir: PathBuf,
}

impl CommandEnv {
    /// Returns a home directory that links to everything in the user's, except for `.kube`. A command
    /// that ignores `KUBECONFIG` would otherwise act on the user's own cluster.
    fn home(&self) -> std::io::Result<PathBuf> {
        let home = self.kubeconfig.with_added_extension("home");
        if !home.exists() {
            std::fs::create_dir_all(home.join(".kube"))?;
            symlink(&self.kubeconfig, home.join(".kube/config"))?;
            let own = std::env::home_dir().filter(|own| own.is_dir());
            for entry in own
                .map(std::fs::read_dir)
                .transpose()?
                .into_iter()
                .flatten()
            {
                let entry = entry?;
                if entry.file_name() != ".kube" {
                    symlink(entry.path(), home.join(entry.file_name()))?;
                }
            }
        }
        Ok(home)
    }
}

/// Returns the end of a log file, or nothing if it does not exist.
pub(super) fn read_log(path: &Path) -> String {
    let read = || {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(
            file.metadata()?.len().saturating_sub(MAX_LOG_BYTES),
        ))?;
        let mut bytes = Vec::new();
        file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
        std::io::Result::Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().unwrap_or_default()
}

pub(super) struct Operator<'a> {
    client: Client,
    scenario: &'a Scenario,
    /// Empty if the operator runs in the cluster.
    command: &'a [String],
    account: ServiceAccount,
    env: CommandEnv,
    log: PathBuf,
    process: Option<ProcessGroup>,
    pub(super) pod: Option<LocalPod<'a>>,
    kills: u32,
}

impl<'a> Operator<'a> {
    /// Applies the scenario's setup, and prepares the operator's identity.
    pub(super) async fn prepare(
        cluster: &EphemeralCluster,
        client: &Client,
        scenario: &'a Scenario,
        command: &'a [String],
        run_dir: &Path,
    ) -> Result<Self> {
        let mut setup = scenario.setup.clone();
        let dir = cluster.dir();
        let new_pod =
            |template| LocalPod::new(template, client.clone(), cluster.api, dir, &mut setup);
        let mut pod = scenario.pod.as_ref().map(new_pod).transpose()?;
        manifests::apply(client, &setup).await?;
        let account = match &scenario.service_account {
            Some(account) => account.clone(),
            None => create_admin_account(client).await?,
        };
        let kubeconfig = cluster.dir().join("operator.kubeconfig");
        if !command.is_empty() {
            let token = request_token(client, &account).await?;
            std::fs::write(&kubeconfig, render_kubeconfig(cluster, &account, &token))?;
            if let Some(pod) = &mut pod {
                pod.mount_credentials(&token, &cluster.ca_pem)?;
            }
        }
        Ok(Self {
            client: client.clone(),
            scenario,
            command,
            account,
            env: CommandEnv {
                kubeconfig,
                run_dir: run_dir.to_owned(),
            },
            log: cluster.dir().join("operator.log"),
            process: None,
            pod,
            kills: 0,
        })
    }

    pub(super) fn user_name(&self) -> String {
        self.account.user_name()
    }

    pub(super) async fn start(&mut self) -> Result<()> {
        if self.command.is_empty() {
            return manifests::apply(&self.client, &self.scenario.workloads).await;
        }
        let command = match &mut self.pod {
            Some(pod) => Box::pin(pod.wrap(self.command)).await?,
            None => self.command.to_vec(),
        };
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        self.process = Some(ProcessGroup::spawn(
            &words,
            Path::new("."),
            &self.env,
            &self.log,
        )?);
        Ok(())
    }

    /// Kills the operator, and keeps it from running until [`Self::start`].
    pub(super) async fn stop(&mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            return process.kill().await;
        }
        manifests::delete(&self.client, &self.scenario.workloads).await?;
        let stopped = async {
            while !self.pods().await?.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        tokio::time::timeout(2 * REQUEST_TIMEOUT, stopped)
            .await
            .context("the operator's pods do not end")?
    }

    /// Kills the operator as a crash would. Its node restarts it, or else [`Self::start`].
    pub(super) async fn kill(&mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            return process.kill().await;
        }
        self.kills += 1;
        for pod in self.pods().await? {
            let id = format!("operator-{}-{}", self.kills, pod.uid);
            kill_containers(&self.client, &id, &pod, None).await?;
        }
        Ok(())
    }

    /// Releases a Lease that the operator held when it ended, as if it had expired. That saves its
    /// successor the wait.
    pub(super) async fn release_lease(&self, namespace: &str, name: &str) -> Result<()> {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases/{name}");
        let mut response = self
            .client
            .send(&Request::get(&path), REQUEST_TIMEOUT)
            .await?;
        if response.is_success() {
            let mut lease: Value = serde_json::from_slice(&response.body)?;
            lease["spec"]["holderIdentity"] = Value::Null;
            let update = Request::new(Method::PUT, path, lease);
            response = self.client.send(&update, REQUEST_TIMEOUT).await?;
        }
        ensure!(
            matches!(response.status, 200 | 404 | 409),
            "cannot release the operator's Lease: {}",
            response.message()
        );
        Ok(())
    }

    /// Returns the exit status if the command has ended by itself since it was started.
    pub(super) fn take_exit(&mut self) -> Result<Option<ExitStatus>> {
        let status = self
            .process
            .as_mut()
            .map(|process| process.child.try_wait())
            .transpose()?
            .flatten();
        self.process.take_if(|_| status.is_some());
        Ok(status)
    }

    /// Returns the exit code of a container that has ended by itself, and that its node restarted.
    pub(super) async fn container_exit_code(&self) -> Result<Option<i64>> {
        if !self.command.is_empty() {
            return Ok(None);
        }
        let pods = self.pod_objects().await?;
        Ok(pods
            .iter()
            .filter_map(|pod| pod["status"]["containerStatuses"].as_array())
            .flatten()
            .filter_map(|status| status["lastState"]["terminated"]["exitCode"].as_i64())
            .find(|code| self.kills == 0 || *code != SIGKILL_EXIT_CODE))
    }

    async fn pods(&self) -> Result<Vec<PodRef>> {
        let to_ref = |pod: &Value| PodRef {
            namespace: self.account.namespace.clone(),
            name: str_at(pod, "/metadata/name").to_owned(),
            uid: str_at(pod, "/metadata/uid").to_owned(),
            node: str_at(pod, "/spec/nodeName").to_owned(),
        };
        Ok(self.pod_objects().await?.iter().map(to_ref).collect())
    }

    /// Returns the pods that run as the operator's ServiceAccount and belong to its workloads.
    async fn pod_objects(&self) -> Result<Vec<Value>> {
        let namespace = &self.account.namespace;
        let list = self
            .client
            .get_path(&format!("/api/v1/namespaces/{namespace}/pods"))
            .await?;
        let is_own = |pod: &&Value| {
            self.scenario.workloads.iter().any(|workload| {
                let labels = workload
                    .pointer("/spec/template/metadata/labels")
                    .and_then(Value::as_object);
                labels.is_some_and(|labels| {
                    labels
                        .iter()
                        .all(|(key, value)| pod["metadata"]["labels"][key] == *value)
                })
            })
        };
        Ok(list["items"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(is_own)
            .cloned()
            .collect())
    }

    /// Returns the end of the operator's output, or why it cannot be read.
    pub(super) async fn log(&self) -> String {
        if !self.command.is_empty() {
            return read_log(&self.log);
        }
        let read = async {
            let pods = self.pods().await?;
            let PodRef {
                namespace, name, ..
            } = pods.first().context("it has no pod")?;
            let path = format!("/api/v1/namespaces/{namespace}/pods/{name}/log?tailLines=200");
            let response = self
                .client
                .send(
                    &Request::new(Method::GET, path, Value::Null),
                    REQUEST_TIMEOUT,
                )
                .await?;
            ensure!(response.is_success(), "{}", response.message());
            Ok(String::from_utf8_lossy(&response.body).into_owned())
        };
        read.await
            .unwrap_or_else(|error| format!("cannot read the operator's log: {error:#}"))
    }
}

async fn create_admin_account(client: &Client) -> Result<ServiceAccount> {
    let account = ServiceAccount {
        namespace: "default".to_owned(),
        name: "kontiki-chaos-operator".to_owned(),
    };
    let metadata = json!({"name": account.name});
    let binding = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRoleBinding",
        "metadata": metadata,
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [
            {"kind": "ServiceAccount", "namespace": account.namespace, "name": account.name},
        ],
    });
    let object = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata});
    manifests::apply(client, &[object, binding]).await?;
    Ok(account)
}

async fn request_token(client: &Client, account: &ServiceAccount) -> Result<String> {
    let ServiceAccount { namespace, name } = account;
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token");
    let body = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {"expirationSeconds": 24 * 3600},
    });
    let response = client
        .send(&Request::new(Method::POST, path, body), REQUEST_TIMEOUT)
        .await?;
    ensure!(
        response.is_success(),
        "cannot get a token for ServiceAccount {namespace}/{name}, which `setup` must create: {}",
        response.message()
    );
    Ok(str_at(&serde_json::from_slice(&response.body)?, "/status/token").to_owned())
}

fn render_kubeconfig(cluster: &EphemeralCluster, account: &ServiceAccount, token: &str) -> String {
    let ca = base64::engine::general_purpose::STANDARD.encode(&cluster.ca_pem);
    let server =
        json!({"server": format!("https://{}", cluster.api), "certificate-authority-data": ca});
    kontiki_client::kubeconfig::render(
        "chaos",
        &server,
        &json!({"token": token}),
        &account.namespace,
    )
}
