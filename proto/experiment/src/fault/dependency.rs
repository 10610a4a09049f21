//! The parameters of the fault `dependency`: what a server depends on, and how that can fail.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::parameters::name_in_plans;

/// Something outside the cluster that a server calls or writes to.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Dependency {
    /// A validating webhook for the pods of two namespaces, one for each `failurePolicy`.
    #[default]
    AdmissionWebhook,
    /// The conversion webhook of a CRD.
    ConversionWebhook,
    /// The server behind an APIService.
    AggregatedApi,
    /// The KMS plugin that encrypts Secrets.
    Kms,
    /// The issuer in `--oidc-issuer-url`.
    Oidc,
    /// The file in `--audit-log-path`.
    AuditLog,
    /// The webhook in `--audit-webhook-config-file`.
    AuditWebhook,
    /// The server's standard error.
    Stderr,
    /// The collector in `--otlp-endpoint`.
    Otlp,
    /// The shared directory in `--backup-to`.
    BackupDirectory,
    /// The cloud provider in `--node-provider`.
    AutoscalerProvider,
    /// The S3 bucket in `--backup-to`.
    BackupBucket,
    /// The resolver in `/etc/resolv.conf`. The servers then reach an admission webhook, an OIDC
    /// issuer, an audit webhook and a backup bucket by name.
    Dns,
}

/// How a dependency fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Failure {
    /// It accepts calls and does not answer them.
    #[default]
    Hang,
    /// It answers after 6 s. A write to a file takes 500 ms.
    Slow,
    /// It closes every connection. A write to a file fails with ENOSPC, and DNS answers REFUSED.
    Refuse,
    /// It answers with a web page. A file cannot fail in this way.
    Nonsense,
}

impl Dependency {
    pub const ALL: [Self; 13] = [
        Self::AdmissionWebhook,
        Self::ConversionWebhook,
        Self::AggregatedApi,
        Self::Kms,
        Self::Oidc,
        Self::AuditLog,
        Self::AuditWebhook,
        Self::Stderr,
        Self::Otlp,
        Self::BackupDirectory,
        Self::AutoscalerProvider,
        Self::BackupBucket,
        Self::Dns,
    ];

    /// The dependencies that the servers reach by name in a plan that breaks DNS.
    pub const REACHED_BY_NAME: [Self; 4] = [
        Self::AdmissionWebhook,
        Self::Oidc,
        Self::AuditWebhook,
        Self::BackupBucket,
    ];

    pub fn name(self) -> String {
        name_in_plans(self)
    }

    pub const fn is_file(self) -> bool {
        matches!(self, Self::AuditLog | Self::Stderr | Self::BackupDirectory)
    }

    pub const fn can_fail(self, how: Failure) -> bool {
        !(self.is_file() && matches!(how, Failure::Nonsense))
    }
}

impl Failure {
    pub const ALL: [Self; 4] = [Self::Hang, Self::Slow, Self::Refuse, Self::Nonsense];
}
