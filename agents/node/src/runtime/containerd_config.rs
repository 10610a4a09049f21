//! Finds the registry configuration directory of containerd 2, which its CRI status omits.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::host::command::run;

/// Returns the `config_path` in the configuration of the containerd that listens on `socket`.
pub(super) async fn registry_config_dir(socket: &Path) -> anyhow::Result<Option<PathBuf>> {
    let stream = tokio::net::UnixStream::connect(socket).await?;
    let pid = stream
        .peer_cred()?
        .pid()
        .context("the socket has no process")?;
    let command_line = tokio::fs::read_to_string(format!("/proc/{pid}/cmdline"))
        .await
        .context("cannot read containerd's command line")?;
    let config = config_argument(&command_line).map(|file| ["--config", file]);
    let args = Vec::from_iter(config.into_iter().flatten().chain(["config", "dump"]));
    Ok(parse_config_path(&run("containerd", &args, "").await?))
}

fn config_argument(command_line: &str) -> Option<&str> {
    let mut args = command_line.split('\0');
    while let Some(arg) = args.next() {
        match arg.split_once('=') {
            Some(("--config" | "-config" | "-c", file)) => return Some(file),
            None if ["--config", "-config", "-c"].contains(&arg) => return args.next(),
            _ => {}
        }
    }
    None
}

/// A list of directories counts as none, because containerd 2.1 takes it for one name.
fn parse_config_path(dump: &str) -> Option<PathBuf> {
    let table = dump
        .lines()
        .map(str::trim)
        .skip_while(|line| !line.ends_with(".registry]"));
    let mut keys = table.skip(1).take_while(|line| !line.starts_with('['));
    let value = keys.find_map(|line| line.strip_prefix("config_path = "))?;
    let dir = value.trim_matches(['\'', '"']);
    (!dir.is_empty() && !dir.contains(':')).then(|| dir.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_path_is_read_from_the_registry_table() {
        let dump = |value: &str| {
            parse_config_path(&format!(
                "[plugins.'io.containerd.cri.v1.images'.registry]\n  config_path = '{value}'\n\n\
                 [plugins.'io.containerd.transfer.v1.local']\n  config_path = '/other'\n"
            ))
        };
        assert_eq!(
            [dump("/a"), dump(""), dump("/a:/b")],
            [Some("/a".into()), None, None]
        );
        assert_eq!(
            [
                "containerd\0-c\0/a\0",
                "containerd\0--config=/a\0",
                "containerd\0"
            ]
            .map(config_argument),
            [Some("/a"), Some("/a"), None]
        );
    }
}
