//! The Kubernetes version that the server reports.

use kontiki_base::build_info::BuildInfo;
use kontiki_tree::{Value, json};

/// The Kubernetes version that clients and dashboards compare, with Kontiki's version as build
/// metadata.
pub(crate) const GIT_VERSION: &str = concat!("v1.37.0+kontiki-", env!("CARGO_PKG_VERSION"));

/// The platform, in Go's `GOOS/GOARCH` notation.
pub(crate) const PLATFORM: &str = if cfg!(target_arch = "x86_64") {
    "linux/amd64"
} else {
    "linux/arm64"
};

/// Returns the body of `/version`.
pub(crate) fn version_info() -> Value {
    let build = BuildInfo::current();
    json!({
        "major": "1",
        "minor": "37",
        "emulationMajor": "1",
        "emulationMinor": "37",
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": "36",
        "gitVersion": GIT_VERSION,
        "gitCommit": build.commit,
        "gitTreeState": "",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        // The profile has no field of its own, because strict clients reject unknown fields.
        "compiler": format!("rustc ({})", build.profile),
        "platform": PLATFORM,
    })
}
