//! `kontiki doctor`: prints the findings of the host checks.

use anyhow::Result;
use kontiki_cluster::config::file::ConfigFile;
use kontiki_cluster::host::paths::default_config_path;
use kontiki_install::doctor::command::{self, DoctorArgs};
use kontiki_install::doctor::report::Severity;

use super::parse;

/// Runs the command. Returns whether the machine has no problem.
pub(crate) async fn run(args: &DoctorArgs) -> Result<bool> {
    let is_new_machine = args.config == default_config_path() && !args.config.exists();
    let file = (!is_new_machine)
        .then(|| ConfigFile::read(&args.config))
        .transpose()?;
    let section = |name| Some((file.as_ref()?.section(name)?, &file.as_ref()?.path));
    let server = section("server")
        .map(|(settings, path)| parse::server_args(settings, path))
        .transpose()?;
    let agent = section("agent")
        .map(|(settings, path)| parse::agent_args(settings, path))
        .transpose()?;
    let findings = command::run(args, server.as_deref(), agent.as_deref()).await?;
    args.output.print(&findings, || {
        findings
            .iter()
            .map(|finding| format!("{finding}\n"))
            .collect()
    })?;
    Ok(findings
        .iter()
        .all(|finding| finding.severity != Severity::Problem))
}
