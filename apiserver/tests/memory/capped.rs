//! Real servers, each in a memory cgroup of its own.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use kontiki_proto::client::{ClientTls, endpoint};
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use kontiki_proto::etcd::etcdserverpb::{StatusRequest, StatusResponse};
use kontiki_tree::Value;
use procfs::process::Process;

use crate::client::Endpoint;

/// Each token is also its user's name.
const TOKENS: &str = "root,root,1,system:masters\nviewer,viewer,2\nowner,owner,3\nother,other,4\n";

/// A server in a memory cgroup of its own.
pub(crate) struct CappedServer {
    process: Child,
    cgroup: PathBuf,
    /// Its entry in the state file of `kontiki up`.
    state: Value,
    admin: ClientTls,
}

/// A server of a cluster that is down.
pub(crate) struct StoppedServer {
    state: Value,
    command_line: String,
}

impl StoppedServer {
    pub(crate) fn start(&self, dir: &Path, memory_mib: u64) -> CappedServer {
        let Self {
            state,
            command_line,
        } = self;
        let (root, limit) = match Path::new("/sys/fs/cgroup/memory").exists() {
            true => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
            false => ("/sys/fs/cgroup", "memory.max"),
        };
        let cgroup = Path::new(root).join(format!("kontiki-capped-{}", state["pid"]));
        std::fs::create_dir(&cgroup).unwrap();
        std::fs::write(cgroup.join(limit), (memory_mib << 20).to_string()).unwrap();
        let mut command = Command::new("sh");
        command
            .args(["-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#])
            .arg(&cgroup);
        command.args(command_line.split_terminator('\0')).args([
            "--memory",
            &format!("{memory_mib}Mi"),
            "--token-auth-file",
        ]);
        let process = command.arg(dir.join("tokens.csv")).spawn().unwrap();
        let read = |name| std::fs::read(dir.join("pki").join(name)).unwrap();
        CappedServer {
            process,
            cgroup,
            state: state.clone(),
            admin: ClientTls {
                ca_pem: read("ca.crt"),
                identity: Some((read("admin.crt"), read("admin.key"))),
            },
        }
    }
}

impl CappedServer {
    pub(crate) fn endpoint(&self, dir: &Path) -> Endpoint {
        Endpoint {
            addr: format!("127.0.0.1:{}", self.state["api"]).parse().unwrap(),
            ca_pem: std::fs::read_to_string(dir.join("pki/ca.crt")).unwrap(),
        }
    }

    pub(crate) async fn status(&self) -> Option<StatusResponse> {
        let url = format!("https://127.0.0.1:{}", self.state["client"]);
        let store = endpoint(&url, Some(&self.admin)).unwrap();
        let mut client = MaintenanceClient::new(store.connect().await.ok()?);
        Some(client.status(StatusRequest {}).await.ok()?.into_inner())
    }

    /// Returns its anonymous memory. Panics if it has died.
    pub(crate) fn memory_mib(&self) -> u64 {
        let process = Process::new(self.process.id().cast_signed()).unwrap();
        process
            .status()
            .unwrap()
            .rssanon
            .expect("the server is alive")
            >> 10
    }
}

impl Drop for CappedServer {
    fn drop(&mut self) {
        let ended = self.process.kill().and_then(|()| self.process.wait());
        if let Err(error) = ended.and_then(|_| std::fs::remove_dir(&self.cgroup)) {
            eprintln!("cannot remove {}: {error}", self.cgroup.display());
        }
    }
}

/// Creates a cluster with `kontiki up`, and stops it, so that its servers can start under a cap.
pub(crate) fn create_cluster(dir: &Path, servers: usize) -> Vec<StoppedServer> {
    let binary = std::env::current_exe()
        .unwrap()
        .ancestors()
        .nth(2)
        .unwrap()
        .join("kontiki");
    let run = |args: &str| {
        let output = Command::new(&binary)
            .args(args.split(' '))
            .arg("--data-dir")
            .arg(dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    run(&format!(
        "up --detach --servers {servers} --nodes 0 --runtime hollow --any-ports"
    ));
    let state: Value =
        serde_json::from_slice(&std::fs::read(dir.join("up.json")).unwrap()).unwrap();
    let with_command = |server: &Value| {
        (
            server.clone(),
            std::fs::read_to_string(format!("/proc/{}/cmdline", server["pid"])),
        )
    };
    let servers = Vec::from_iter(
        state["servers"]
            .as_array()
            .unwrap()
            .iter()
            .map(with_command),
    );
    run("down");
    std::fs::write(dir.join("tokens.csv"), TOKENS).unwrap();
    servers
        .into_iter()
        .map(|(state, command)| StoppedServer {
            state,
            command_line: command.unwrap(),
        })
        .collect()
}
