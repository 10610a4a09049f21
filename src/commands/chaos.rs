//! `kontiki chaos`: runs the chaos harness.

use kontiki_chaos::HarnessConfig;
use kontiki_chaos::cli::ChaosArgs;

/// Runs the command, and returns its exit code.
pub(crate) async fn run(args: &ChaosArgs) -> u8 {
    kontiki_chaos::cli::run(args, &harness_config()).await
}

/// Returns the settings that the chaos harness needs from this binary.
fn harness_config() -> HarnessConfig {
    HarnessConfig {
        version: env!("CARGO_PKG_VERSION"),
        binary: None,
        earlier_binary: None,
        start_with_flags: false,
    }
}
