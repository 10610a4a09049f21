//! Generates the systemd unit of a server or an agent.

use std::path::Path;

pub(super) use kontiki_cluster::host::systemctl::systemctl;
use kontiki_cluster::host::systemctl::{escape_specifiers, quote_arg};

/// Returns the unit file that runs `kontiki SECTION`.
pub(super) fn render_unit(section: &str, binary: &Path, config: &Path) -> String {
    // systemd stops units in the reverse order. The agent needs a server to hand over its addresses.
    let earlier = if section == "agent" {
        " containerd.service crio.service kontiki-server.service"
    } else {
        ""
    };
    let env_file = escape_specifiers(&config.with_file_name(format!("{section}.env")));
    let binary = quote_arg(binary);
    let config = quote_arg(config).replace('$', "$$");
    format!(
        "[Unit]
Description=Kontiki {section}
Wants=network-online.target
After=network-online.target{earlier}
StartLimitIntervalSec=0

[Service]
ExecStart={binary} {section} --config {config}
EnvironmentFile=-{env_file}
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_stops_before_the_server_of_its_machine() {
        let unit = render_unit("agent", Path::new("/kontiki"), Path::new("/c.yaml"));
        let after = unit.lines().find(|line| line.starts_with("After="));
        assert!(after.unwrap().contains(" kontiki-server.service"), "{unit}");
    }

    #[test]
    fn unit_escapes_special_characters_in_paths() {
        let unit = render_unit(
            "agent",
            Path::new("/my tools/kontiki"),
            Path::new("/100%/$x/\"c\".yaml"),
        );
        assert!(
            unit.contains(
                r#"ExecStart="/my tools/kontiki" agent --config "/100%%/$$x/\"c\".yaml""#
            ),
            "{unit}"
        );
    }
}
