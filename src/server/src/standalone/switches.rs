//! Checks `--feature-gates` and `--runtime-config`. Kontiki has no such switches, so these flags can
//! only state what holds anyway.

use anyhow::{Result, bail, ensure};

/// The registry's tests check this page's tables against the server's behavior.
const GATES_PAGE: &str = include_str!("../../../../docs/reference/feature-gates.md");

fn status_of(gate: &str) -> Option<&'static str> {
    let start = format!("| `{gate}` |");
    let cells = GATES_PAGE
        .lines()
        .find_map(|row| row.strip_prefix(&start))?;
    cells.split('|').next().map(str::trim)
}

/// Parses `NAME=BOOL` pairs. A name by itself is turned on.
fn parse<'a>(flag: &str, pairs: &'a [String]) -> Result<Vec<(&'a str, bool)>> {
    let mut switches = Vec::new();
    for pair in pairs.iter().filter(|pair| !pair.trim().is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, "true"));
        let is_on = match value.trim().to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => true,
            "false" | "f" | "0" => false,
            _ => bail!("invalid {flag}={pair}: the value must be true or false"),
        };
        switches.push((name.trim(), is_on));
    }
    Ok(switches)
}

pub(super) fn check_feature_gates(pairs: &[String]) -> Result<()> {
    for (gate, is_on) in parse("--feature-gates", pairs)? {
        let reason = match (status_of(gate), is_on) {
            (None, _) => "Kontiki does not know this gate",
            (Some("built" | "warned"), false) => "the feature cannot be turned off",
            (Some("missing" | "dropped" | "refused"), true) => "Kontiki lacks the feature",
            (Some(_), _) => continue,
        };
        bail!("--feature-gates={gate}={is_on} is not supported: {reason}");
    }
    Ok(())
}

pub(super) fn check_runtime_config(pairs: &[String]) -> Result<()> {
    for (api, is_on) in parse("--runtime-config", pairs)? {
        let version = api.split('/').nth(1).unwrap_or_default();
        let is_prerelease = version.contains("alpha") || version.contains("beta");
        ensure!(
            is_on || is_prerelease,
            "--runtime-config={api}=false is not supported: stable APIs cannot be turned off"
        );
        // Suites keep this flag after they have moved to the stable version. One that still uses
        // the old version fails anyway.
        if is_on && (is_prerelease || api == "api/all") {
            tracing::warn!(
                "--runtime-config={api}=true has no effect: alpha and beta APIs are not served"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gates_that_agree_with_the_server_are_accepted() {
        for (pair, is_accepted) in [
            ("DynamicResourceAllocation=true", true),
            (" DynamicResourceAllocation = True", true),
            ("DynamicResourceAllocation=false", false),
            ("DynamicResourceAllocation=yes", false),
            ("DRAPartitionableDevicesType=false", true),
            ("DRAPartitionableDevicesType=true", false),
            ("DynamicResource=true", false),
            ("", true),
        ] {
            assert_eq!(
                check_feature_gates(&[pair.into()]).is_ok(),
                is_accepted,
                "{pair}"
            );
        }
    }

    #[test]
    fn stable_apis_cannot_be_turned_off() {
        for (pair, is_accepted) in [
            ("resource.k8s.io/v1beta2=true", true),
            ("api/alpha=false", true),
            ("batch/v1", true),
            ("batch/v1=false", false),
            ("api/all=false", false),
        ] {
            assert_eq!(
                check_runtime_config(&[pair.into()]).is_ok(),
                is_accepted,
                "{pair}"
            );
        }
    }
}
