//! The PKI of a cluster: CAs, certificates and join tokens.
//!
//! - `profile`: the subject, key usages and validity of certificates.
//! - `certificate`: keys, CSRs, and when a certificate is due for renewal.
//! - `rotation_step`: the progress of CA rotations.
//! - `ca`: the four CAs of an installed cluster, their rotation, and certificate signing.
//! - `foreign_key`, `key_files`: private keys in the formats of kubeadm and k3s.
//! - `ca_pin`: verifies a server by the hash of its CA certificate.
//! - `sealing`, `recovery_key`: public-key encryption, and the private key that the operator keeps.
//! - `cluster_key`: the key that encrypts the secrets in the store.
//! - `token`: join tokens.
//! - `epoch`: tells a recovered or restored cluster from the one that it supersedes.
//! - `leaf`: the files of a machine's leaf certificates.
//! - `local_ca`: a single CA in a directory, for clusters that are not installed.

pub mod ca;
pub mod ca_pin;
pub mod certificate;
pub mod cluster_key;
pub mod epoch;
pub mod foreign_key;
pub mod key_files;
pub mod leaf;
pub mod local_ca;
pub mod profile;
pub mod recovery_key;
pub mod rotation_step;
pub(crate) mod sealing;
pub mod token;
