//! The systemd unit of a server or an agent.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// A path where systemd reads `%` as the beginning of a specifier.
fn literal(path: &Path) -> String {
    path.display().to_string().replace('%', "%%")
}

/// The same as one word of a command.
fn quoted(path: &Path) -> String {
    format!("\"{}\"", literal(path).replace('\\', "\\\\").replace('"', "\\\""))
}

/// The unit that runs `kontiki SECTION`.
pub(super) fn text(section: &str, program: &Path, config: &Path) -> String {
    let runtimes = if section == "agent" { " containerd.service crio.service" } else { "" };
    let variables = literal(&config.with_file_name(format!("{section}.env")));
    let (program, config) = (quoted(program), quoted(config).replace('$', "$$"));
    format!(
        "[Unit]
Description=Kontiki {section}
Wants=network-online.target
After=network-online.target{runtimes}
StartLimitIntervalSec=0

[Service]
ExecStart={program} {section} --config {config}
EnvironmentFile=-{variables}
Restart=always
RestartSec=2
# The watchdog of fenced pods outlives a restart of the agent.
KillMode=process
LimitNOFILE=1048576
OOMScoreAdjust=-999

[Install]
WantedBy=multi-user.target
"
    )
}

pub(super) fn systemctl(words: &[&str]) -> Result<()> {
    let output = Command::new("systemctl").arg("--no-ask-password").args(words).output().context("cannot run systemctl")?;
    ensure!(output.status.success(), "systemctl {}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_what_they_are() {
        let unit = text("agent", Path::new("/my tools/kontiki"), Path::new("/100%/$x/\"c\".yaml"));
        assert!(unit.contains(r#"ExecStart="/my tools/kontiki" agent --config "/100%%/$$x/\"c\".yaml""#), "{unit}");
    }
}
