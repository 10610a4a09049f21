//! Keeps a controller's write in flight inside a server, with the admission webhook in gate.py.

use std::path::{Path, PathBuf};
use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_tests::Cluster;
use kontiki_wait::blocking::eventually;
use serde_json::json;

use super::greeter::Greeter;
use super::process::Background;
use crate::tidy::repo_root;

pub(super) struct Gate {
    dir: PathBuf,
    _webhook: Background,
}

impl Gate {
    pub(super) fn install(cluster: &Cluster, interpreter: &Path) -> Self {
        let dir = cluster.file("");
        let mut command = Command::new(interpreter);
        command
            .arg(repo_root().join("tests/it/sdk/gate.py"))
            .arg(&dir);
        let mut webhook = Background::start(&mut command, dir.join("gate.out"));
        eventually("the webhook listens", || !webhook.lines().is_empty());
        let ca = STANDARD.encode(std::fs::read(dir.join("pki/ca.crt")).unwrap());
        let configuration = json!({
            "apiVersion": "admissionregistration.k8s.io/v1",
            "kind": "ValidatingWebhookConfiguration",
            "metadata": {"name": "gate"},
            "webhooks": [{
                "name": "gate.example.com",
                "clientConfig": {"url": format!("https://127.0.0.1:{}", webhook.lines()[0]), "caBundle": ca},
                "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "operations": ["UPDATE"]}],
                "objectSelector": {"matchLabels": {"app": "greeter"}},
                "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
                "timeoutSeconds": 30,
            }],
        });
        let path = dir.join("gate.json").display().to_string();
        std::fs::write(&path, configuration.to_string()).unwrap();
        cluster.kubectl(&["create", "-f", &path]).expect_ok();
        Self {
            dir,
            _webhook: webhook,
        }
    }

    /// Greets "held", and returns once the leader's first write of that is in admission.
    pub(super) fn hold(&self, greeter: &Greeter) {
        std::fs::write(self.file(greeter, "armed"), "").unwrap();
        greeter.greet("held");
        eventually("a write is held", || self.file(greeter, "holding").exists());
    }

    pub(super) fn admit(&self, greeter: &Greeter) {
        std::fs::remove_file(self.file(greeter, "holding")).unwrap();
        let passed = self.file(greeter, "passed");
        eventually("the held write is admitted", || passed.exists());
        std::fs::remove_file(passed).unwrap();
    }

    fn file(&self, greeter: &Greeter, state: &str) -> PathBuf {
        self.dir.join(greeter.namespace).with_extension(state)
    }
}
