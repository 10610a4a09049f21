//! The flags, environment variables and files that make a server use the run's dependencies.

use std::path::{Path, PathBuf};

use kontiki_experiment::fault::{Dependency, Setting};
use kontiki_local::launch::cluster::flag;
use serde_json::{Value, json};

use super::bucket::BUCKET_NAME;
use super::{Dependencies, resolver};
use crate::plan::Plan;

const CA_FILE: &str = "ca.crt";
const AUDIT_POLICY_FILE: &str = "audit-policy.json";
const AUDIT_WEBHOOK_FILE: &str = "audit-webhook.json";
const ENCRYPTION_FILE: &str = "encryption.json";
const NO_ENCRYPTION_FILE: &str = "no-encryption.json";

/// The client ID of the OIDC issuer.
pub(super) const OIDC_CLIENT_ID: &str = "chaos";

/// Makes a server log each failed TLS handshake, so that a client can make it write to its log.
const VERBOSE_LOG_FILTER: &str = "info,openraft=error,openraft::raft::api::management=off,\
    kontiki_apiserver::server::listener=debug";

impl Dependencies {
    pub(super) fn ca_file(&self) -> PathBuf {
        self.dir.join(CA_FILE)
    }

    pub(super) fn write_settings(&self) -> std::io::Result<()> {
        let write = |name: &str, text: String| std::fs::write(self.dir.join(name), text);
        let resources = json!([
            {"group": "", "resources": ["configmaps"]},
            {"group": "apps", "resources": ["deployments"]},
        ]);
        let policy = json!({
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "rules": [{"level": "Metadata", "resources": resources}],
        });
        write(AUDIT_POLICY_FILE, policy.to_string())?;
        resolver::write_resolver_files(&self.dir)?;
        if let Some(mock) = self.mocks.get(&Dependency::AuditWebhook) {
            let cluster = json!({"server": mock.url, "certificate-authority": self.ca_file()});
            let config =
                kontiki_client::kubeconfig::render("chaos", &cluster, &json!({}), "default");
            write(AUDIT_WEBHOOK_FILE, config)?;
        }
        let key = json!({"name": "chaos", "secret": format!("{}=", "A".repeat(43))});
        let provider = match self.mocks.get(&Dependency::Kms) {
            Some(kms) => json!({"kms": {"apiVersion": "v2", "name": "chaos", "endpoint": kms.url}}),
            None => json!({"aesgcm": {"keys": [key]}}),
        };
        let identity = json!({"identity": {}});
        write(NO_ENCRYPTION_FILE, encryption_config(&[&identity]))?;
        write(ENCRYPTION_FILE, encryption_config(&[&provider, &identity]))
    }

    fn file_flag(&self, name: &str, file: &str) -> String {
        flag(name, self.dir.join(file).display())
    }

    /// Returns the flags of a server that is not a witness.
    pub(crate) fn server_flags(&self, server: usize) -> Vec<String> {
        let mut flags = Vec::new();
        if self.encrypts_secrets {
            flags.push(self.file_flag("encryption-provider-config", ENCRYPTION_FILE));
        }
        if self.has(Dependency::AuditLog) || self.has(Dependency::AuditWebhook) {
            flags.push(self.file_flag("audit-policy-file", AUDIT_POLICY_FILE));
        }
        if let Some(fs) = self.file_system(Dependency::AuditLog, server) {
            flags.push(flag("audit-log-path", fs.path().join("audit").display()));
        }
        if let Some(fs) = self.file_system(Dependency::BackupDirectory, server) {
            flags.push(flag("backup-to", fs.path().join("backups").display()));
        }
        if self.has(Dependency::BackupBucket) {
            flags.push(flag("backup-to", format!("s3://{BUCKET_NAME}/backups")));
        }
        if self.has(Dependency::AuditWebhook) {
            flags.push(self.file_flag("audit-webhook-config-file", AUDIT_WEBHOOK_FILE));
        }
        if let Some(mock) = self.mocks.get(&Dependency::Oidc) {
            flags.extend([
                flag("oidc-issuer-url", &mock.url),
                flag("oidc-client-id", OIDC_CLIENT_ID),
                self.file_flag("oidc-ca-file", CA_FILE),
            ]);
        }
        if let Some(mock) = self.mocks.get(&Dependency::AutoscalerProvider) {
            flags.push(flag("node-provider", &mock.url));
        }
        flags
    }

    /// Returns the flags that bound what the servers of a soak run retain.
    pub(crate) fn soak_flags(&self, plan: &Plan) -> Vec<String> {
        if !plan.workload.soak {
            return Vec::new();
        }
        let retention = format!("{}s", plan.soak_retention().as_secs());
        let mut flags = vec![
            flag("certificate-lifetime", "5m"),
            flag("history-retention", &retention),
            flag("backup-every", &retention),
            flag("backup-keep", 2),
            // The caches are shares of the budget. Those of a large machine would fill for days.
            flag("memory", "512Mi"),
        ];
        if self.has(Dependency::AuditLog) {
            // The log is in the harness's memory.
            flags.extend([flag("audit-log-maxsize", 2), flag("audit-log-maxbackup", 1)]);
        }
        flags
    }

    /// Returns the command prefix that makes a server use the run's DNS resolver, if there is one.
    pub(crate) fn resolver_command(&self, disk: &Path) -> Vec<String> {
        if !self.has(Dependency::Dns) {
            return Vec::new();
        }
        resolver::command_prefix(&self.runs_dir, disk, &self.dir)
    }

    /// Returns the environment variables of a server's service.
    pub(crate) fn server_env(&self) -> Vec<(String, String)> {
        let bucket = self.mocks.get(&Dependency::BackupBucket);
        let collector = self.mocks.get(&Dependency::Otlp);
        let variables = [
            // This one takes precedence over any endpoint in the harness's own environment.
            bucket.map(|mock| ("AWS_ENDPOINT_URL_S3", mock.url.as_str())),
            bucket.map(|_| ("AWS_ACCESS_KEY_ID", "chaos")),
            bucket.map(|_| ("AWS_SECRET_ACCESS_KEY", "chaos")),
            collector.map(|mock| ("OTEL_EXPORTER_OTLP_ENDPOINT", mock.url.as_str())),
            (self.has(Dependency::Stderr)).then_some(("KONTIKI_LOG", VERBOSE_LOG_FILTER)),
            (self.allows_reconcile_faults).then_some(("KONTIKI_RECONCILE_FAULTS", "1")),
        ];
        let to_owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        variables.into_iter().flatten().map(to_owned).collect()
    }

    /// Returns the flag that gives a server another value of `setting` than its peers have.
    pub(crate) fn deviating_flag(&self, setting: Setting) -> String {
        match setting {
            Setting::Encryption => self.file_flag("encryption-provider-config", NO_ENCRYPTION_FILE),
            Setting::ServiceAccountIssuer => flag("service-account-issuer", "https://other.test"),
        }
    }
}

fn encryption_config(providers: &[&Value]) -> String {
    let config = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [{"resources": ["secrets"], "providers": providers}],
    });
    config.to_string()
}
