//! The Kubernetes version that the server reports.

use serde_json::{Value, json};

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
    json!({
        "major": "1",
        "minor": "37",
        "emulationMajor": "1",
        "emulationMinor": "37",
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": "36",
        "gitVersion": GIT_VERSION,
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": PLATFORM,
    })
}
