//! A problem that a component has noticed in itself or in something that it depends on.

use std::fmt;

macro_rules! causes {
    ($($variant:ident = $name:literal,)*) => {
        /// The kind of a problem. Its name appears in `kontiki status -o json`, in metric labels and
        /// in the reports that servers exchange, so it never changes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Cause {
            $($variant,)*
        }

        impl Cause {
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns `None` for a cause that only a newer version knows.
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

causes! {
    AggregatedApi = "aggregated-api",
    ApiUnreachable = "api-unreachable",
    AuditLog = "audit-log",
    AuditWebhook = "audit-webhook",
    AuthorizationWebhook = "authorization-webhook",
    AutoscalerProvider = "autoscaler-provider",
    Backup = "backup",
    Behind = "behind",
    CannotReachPeers = "cannot-reach-peers",
    Certificate = "certificate",
    Clock = "clock",
    ClusterKey = "cluster-key",
    ConfigFile = "config-file",
    Controllers = "controllers",
    DiskFull = "disk-full",
    Dns = "dns",
    DuplicateMember = "duplicate-member",
    FileDescriptors = "file-descriptors",
    FloatingAddress = "floating-address",
    Kms = "kms",
    Log = "log",
    Memory = "memory",
    NoAddressHolder = "no-address-holder",
    NoLeader = "no-leader",
    NoQuorum = "no-quorum",
    Node = "node",
    NotReady = "not-ready",
    Oidc = "oidc",
    Otlp = "otlp",
    Quarantine = "quarantine",
    RolledBack = "rolled-back",
    Settings = "settings",
    SlowDisk = "slow-disk",
    Store = "store",
    StoredData = "stored-data",
    TaskPanic = "task-panic",
    TokenWebhook = "token-webhook",
    Unreachable = "unreachable",
    Webhook = "webhook",
}

impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A report holds the name of a cause, so that it can pass on one that this version does not know.
impl PartialEq<Cause> for String {
    fn eq(&self, cause: &Cause) -> bool {
        self == cause.name()
    }
}

/// A current problem of one server. `kontiki status` prints it with the server's name, and the
/// metric `kontiki_problems` counts it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub cause: Cause,
    /// What is wrong, phrased to follow the server's name: "cannot write its audit log: …".
    pub description: String,
    /// What the operator should do.
    pub remedy: String,
}

impl Problem {
    pub fn new(cause: Cause, description: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            cause,
            description: description.into(),
            remedy: remedy.into(),
        }
    }
}
