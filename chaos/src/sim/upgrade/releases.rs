//! The simulated releases, and their real signatures.

use anyhow::Result;
use kontiki_proto::machine::UpgradeSpec;
use rcgen::{KeyPair, SigningKey as _};

pub(super) const PLATFORM: &str = "linux-x86_64";

/// Why a binary must not pass its trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Defect {
    DoesNotStart,
    /// It is healthy at first, but for less than the trial asks.
    ExitsSoon,
    Unhealthy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Build {
    pub(super) version: &'static str,
    /// The newest data format that it reads.
    pub(super) max_format: u32,
    pub(super) defect: Option<Defect>,
}

const fn build(version: &'static str, max_format: u32, defect: Option<Defect>) -> Build {
    Build {
        version,
        max_format,
        defect,
    }
}

// Every build runs the steps of this source tree, so none has the version of a real release.
pub(super) const OLD: Build = build("100.0.0", 3, None);
pub(super) const NEW: Build = build("100.1.0", 4, None);
pub(super) const BUILDS: [Build; 5] = [
    OLD,
    NEW,
    build("100.1.1", 4, Some(Defect::DoesNotStart)),
    build("100.1.2", 4, Some(Defect::ExitsSoon)),
    build("100.1.3", 4, Some(Defect::Unhealthy)),
];

impl Build {
    pub(super) fn archive_name(self) -> String {
        format!("kontiki-{}-{PLATFORM}.tar.gz", self.version)
    }
}

/// The key that all machines trust, and the signed release of each build. The key is random, which
/// has no effect on a run.
pub struct Releases {
    pub(super) public_key: String,
    pub(super) specs: Vec<(Build, UpgradeSpec)>,
}

impl Releases {
    /// # Errors
    /// Fails if the host provides no randomness for a key.
    pub fn sign() -> Result<Self> {
        let key = KeyPair::generate()?;
        let mut specs = Vec::new();
        for build in BUILDS {
            let checksums = format!("{:064}  {}\n", specs.len(), build.archive_name());
            let spec = UpgradeSpec {
                signature: key.sign(checksums.as_bytes())?.into(),
                checksums,
                allow_downgrade: build == OLD,
                skip: Vec::new(),
                timeout_seconds: 30,
                min_ready_seconds: 10,
            };
            specs.push((build, spec));
        }
        Ok(Self {
            public_key: key.public_key_pem(),
            specs,
        })
    }
}
