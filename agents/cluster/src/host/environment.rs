//! The environment variables of this process, and those that systemd gives an installed server.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use kontiki_proto::settings_file;

pub(crate) type Variables = BTreeMap<String, String>;

/// Returns this process's variables, except those that are not UTF-8.
pub fn process_variables() -> Variables {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}

/// Returns the path of the environment file of the server that has this configuration file.
pub fn server_env_file(config_file: &Path) -> PathBuf {
    config_file.with_file_name("server.env")
}

/// Reads the `NAME=VALUE` lines of a systemd environment file, which need not exist.
pub fn read_env_file(path: &Path) -> Result<Variables> {
    let text = match settings_file::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    Ok(parse_env_file(&text))
}

fn parse_env_file(text: &str) -> Variables {
    let variable = |line: &str| {
        let (name, value) = line.split_once('=')?;
        let value = value.trim().trim_matches(['"', '\'']);
        Some((name.trim().to_owned(), value.to_owned()))
    };
    text.lines().filter_map(variable).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_values_lose_their_quotes() {
        let variables = parse_env_file("# keys\nAWS_A = \"x=y\"\n\nAWS_B=z\n");
        assert_eq!([&variables["AWS_A"], &variables["AWS_B"]], ["x=y", "z"]);
    }
}
