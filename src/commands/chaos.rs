//! `kontiki chaos`: gives the chaos harness the parts of this binary that it does not import.

use std::path::{Path, PathBuf};

use kontiki_chaos::HarnessConfig;
use kontiki_chaos::cli::ChaosArgs;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_cluster::pki::profile::Subject;
use kontiki_local::local_cluster::load_balancer;

/// Runs the command, and returns its exit code.
pub(crate) async fn run(args: &ChaosArgs) -> u8 {
    kontiki_chaos::cli::run(args, &harness_config()).await
}

/// Returns the functions and settings that the chaos harness needs from this binary.
fn harness_config() -> HarnessConfig {
    HarnessConfig {
        issue_cert: issue_certificate,
        run_load_balancer: |listen, servers| Box::pin(load_balancer::run(listen, servers)),
        version: env!("CARGO_PKG_VERSION"),
        binary: None,
        earlier_binary: None,
        start_with_flags: false,
    }
}

fn issue_certificate(
    dir: &Path,
    name: &str,
    user: &str,
    group: &str,
    names: &[String],
) -> anyhow::Result<(PathBuf, PathBuf)> {
    let subject = Subject {
        user: user.to_owned(),
        groups: vec![group.to_owned()],
        names: names.to_vec(),
    };
    let files = LocalCa::open(dir)?.issue(name, &subject)?;
    Ok((files.cert, files.key))
}
