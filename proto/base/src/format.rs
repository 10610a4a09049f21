//! Storage format versions. A cluster has one format version, which never decreases and is raised
//! only when every member can read the new format.
//!
//! | format | since release | change |
//! |---|---|---|
//! | 1 | 0.1.0 | |
//! | 2 | 0.2.0 | objects may be encrypted at rest |
//! | 3 | 0.4.0 | the CA keys may be encrypted |
//! | 4 | 0.5.0 | values may be encrypted with the cluster key |

/// The format of a cluster that has never raised its format. Also assumed for a member that does
/// not report which format it supports.
pub const INITIAL_FORMAT: u32 = 1;
/// The format that encryption at rest requires.
pub const ENCRYPTION_FORMAT: u32 = 2;
/// The format that `--encrypt-ca-keys` requires.
pub const ENCRYPTED_CA_KEYS_FORMAT: u32 = 3;
/// The format that the cluster key requires.
pub const CLUSTER_KEY_FORMAT: u32 = 4;
/// The newest format that this binary can read.
pub const MAX_SUPPORTED_FORMAT: u32 = CLUSTER_KEY_FORMAT;

/// The store key that holds the cluster's format as a decimal number.
pub const FORMAT_KEY: &str = "/kontiki/format";
