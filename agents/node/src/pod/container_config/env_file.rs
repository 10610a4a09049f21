//! `env[].valueFrom.fileKeyRef`: the value of a variable comes from a file that another container
//! wrote into an emptyDir volume.

use std::io::{self, Read as _};
use std::path::Path;

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{FileKeySelector, Pod};

use crate::host::blocking;
use crate::host::paths::RootDir;
use crate::pod_spec::spec;
use crate::volumes;

/// Maximum size of an env file. A container writes it, and the agent reads it into memory.
const MAX_FILE_BYTES: u64 = 1 << 20;
const BLANKS: [char; 2] = [' ', '\t'];

/// Returns the value of the variable, or `None` if it is optional and missing. As in the kubelet,
/// an empty value counts as missing.
///
/// # Errors
/// Fails if the file cannot be read or parsed, or a required key is missing. The message never
/// quotes the file's content.
pub(crate) async fn resolve(
    pod: &Pod,
    selector: &FileKeySelector,
    root_dir: &RootDir,
) -> anyhow::Result<Option<String>> {
    let FileKeySelector {
        key,
        optional,
        path,
        volume_name,
    } = selector;
    let optional = *optional == Some(true);
    let volume = spec(pod)
        .volumes
        .iter()
        .flatten()
        .find(|volume| volume.name == *volume_name && volume.empty_dir.is_some());
    let volume = volume.with_context(|| {
        format!("cannot find the emptyDir volume {volume_name:?} referenced by fileKeyRef")
    })?;
    let file = volumes::clean_relative_path(path.trim_start_matches('/'))?;
    let text =
        match blocking::probe_volume(&volumes::volume_dir(root_dir, pod, volume), move |dir| {
            read_file(dir, &file)
        })
        .await
        {
            Err(e) if e.kind() == io::ErrorKind::NotFound && optional => return Ok(None),
            text => text.with_context(|| {
                format!("cannot read env file {path:?} in volume {volume_name:?}")
            })?,
        };
    let found = find_value(&text, key)
        .with_context(|| format!("cannot parse env file {path:?} in volume {volume_name:?}"))?;
    match found.filter(|value| !value.is_empty()) {
        None if !optional => Err(anyhow!(
            "environment variable key {key:?} not found in file {path:?} of volume {volume_name:?}"
        )),
        found => Ok(found),
    }
}

fn read_file(volume: &Path, file: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let size = volumes::open_beneath(volume, file)?
        .take(MAX_FILE_BYTES + 1)
        .read_to_end(&mut bytes)?;
    if size as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!(
            "the file is larger than {MAX_FILE_BYTES} bytes"
        )));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the first value of `key`. The format is a subset of the POSIX shell: `NAME='value'`,
/// where the value is literal and can span lines.
fn find_value(text: &str, key: &str) -> anyhow::Result<Option<String>> {
    let mut lines = text.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let invalid = |reason: &str| anyhow!("line {number}: {reason}");
        let line = line.trim_start_matches(BLANKS);
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, assigned) = line.split_once('=').ok_or_else(|| invalid("missing '='"))?;
        if name.is_empty() || name.ends_with(BLANKS) {
            return Err(invalid("expected a variable name directly before '='"));
        }
        let mut value = String::new();
        // The shell reads `NAME= word` as an empty assignment.
        if !assigned.starts_with(BLANKS) {
            let mut rest = assigned
                .strip_prefix('\'')
                .ok_or_else(|| invalid("the value must be enclosed in single quotes"))?;
            let (last, after) = loop {
                if let Some(end) = rest.split_once('\'') {
                    break end;
                }
                value.extend([rest, "\n"]);
                rest = lines
                    .next()
                    .ok_or_else(|| invalid("unclosed single quote"))?
                    .0;
            };
            value.push_str(last);
            if after
                .trim_start_matches(BLANKS)
                .chars()
                .next()
                .is_some_and(|c| c != '#')
            {
                return Err(invalid("unexpected content after the closing quote"));
            }
        }
        if name == key {
            return Ok(Some(value));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn env_file_syntax_follows_the_kubelet() {
        let table = [
            ("# note\n\n  K='a $b \\n' # note\n", Ok(Some("a $b \\n"))),
            ("A='1\nK=2'\nK='x\r\n\ny'\nK='second'", Ok(Some("x\n\ny"))),
            ("K= 'x'", Ok(Some(""))),
            ("K='x'\nbroken", Ok(Some("x"))),
            ("A='1'", Ok(None)),
            ("broken\nK='x'", Err("line 1: missing")),
            ("K ='x'", Err("directly before")),
            ("='x'", Err("directly before")),
            ("A='1'\nK=x", Err("line 2: the value must be enclosed")),
            ("K='x", Err("unclosed")),
            ("K='x'y", Err("unexpected content")),
        ];
        for (text, expected) in table {
            match (find_value(text, "K"), expected) {
                (Ok(value), Ok(expected)) => assert_eq!(value.as_deref(), expected, "{text}"),
                (Err(reason), Err(part)) => {
                    assert!(reason.to_string().contains(part), "{text}: {reason}")
                }
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
