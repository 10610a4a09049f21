//! A cluster of one server, and a kubeconfig with a context for each situation that the thin
//! clients must handle.

use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_tests::run::have;
use kontiki_tests::{Cluster, python};
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

use super::process::Background;
use crate::tidy::repo_root;

pub(super) struct Fixture {
    pub(super) interpreter: PathBuf,
    /// Besides those of `kontiki up`, it has these contexts:
    /// - `lossy` goes through tests/python/lossy_proxy.py;
    /// - `token` has the `tokenFile` `token`, which the test writes, for example from `valid-token`;
    /// - `plugin` gets the administrator's certificate from a credential plugin;
    /// - `misnamed` has a `tls-server-name` that the server's certificate lacks.
    pub(super) kubeconfig: PathBuf,
    _proxy: Background,
    pub(super) cluster: Cluster,
}

impl Fixture {
    pub(super) fn start() -> Option<Self> {
        let interpreter = python::interpreter().filter(|_| have("kubectl"))?;
        let cluster = Cluster::start(1, 0);
        let server = format!("127.0.0.1:{}", cluster.server(0)["api"]);
        let mut command = Command::new(&interpreter);
        command.arg(repo_root().join("tests/python/lossy_proxy.py"));
        command.arg(&server).arg(cluster.file("pki"));
        let mut proxy = Background::start(&mut command, cluster.file("proxy.out"));
        eventually("the proxy listens", || !proxy.lines().is_empty());

        let create = |kind| cluster.kubectl(&["create", kind, "nobody"]).expect_ok();
        create("serviceaccount");
        std::fs::write(cluster.file("valid-token"), create("token")).unwrap();
        let read = |name| std::fs::read_to_string(cluster.file(name)).unwrap();
        let credential = json!({"status": {
            "clientCertificateData": read("pki/admin.crt"),
            "clientKeyData": read("pki/admin.key"),
        }});
        std::fs::write(cluster.file("credential"), credential.to_string()).unwrap();

        let mut config: Value = serde_json::from_str(&read("kubeconfig")).unwrap();
        let mut add = |kind: &str, name: &str, fields: Value| {
            let entries = config[format!("{kind}s")].as_array_mut().unwrap();
            entries.push(json!({"name": name, kind: fields}));
        };
        let lossy = format!("127.0.0.1:{}", proxy.lines()[0]);
        for (name, address, server_name) in [
            ("lossy", lossy, "kubernetes"),
            ("misnamed", server, "wrong.example"),
        ] {
            let fields = json!({
                "server": format!("https://{address}"),
                "certificate-authority": "pki/ca.crt",
                "tls-server-name": server_name,
            });
            add("cluster", name, fields);
            add("context", name, json!({"cluster": name, "user": "admin"}));
        }
        let plugin = json!({"exec": {"command": "cat", "args": [cluster.file("credential")]}});
        for (name, fields) in [("token", json!({"tokenFile": "token"})), ("plugin", plugin)] {
            add("user", name, fields);
            add("context", name, json!({"cluster": "kontiki", "user": name}));
        }
        let kubeconfig = cluster.file("contexts");
        std::fs::write(&kubeconfig, config.to_string()).unwrap();
        Some(Self {
            interpreter,
            kubeconfig,
            _proxy: proxy,
            cluster,
        })
    }
}

/// Returns a command for a Python that can import `kontiki_sdk`.
pub(super) fn python_with_sdk(interpreter: &Path) -> Command {
    let mut command = Command::new(interpreter);
    command.env("PYTHONPATH", repo_root().join("proto/clients/python"));
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    command
}
