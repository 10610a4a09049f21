//! Parses the kernel's mount table, `/proc/thread-self/mountinfo`.
//!
//! `procfs` does not decode escapes in paths, and fails on the whole table if one path is not UTF-8.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

/// One entry of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// The file system's device, as `MAJOR:MINOR`.
    pub device: String,
    /// The directory of the file system that is mounted: `/`, unless this is a bind mount.
    pub root: PathBuf,
    pub mount_point: PathBuf,
    /// File system type, such as `tmpfs` or `cgroup2`.
    pub fs_type: String,
    /// Superblock options. For cgroup v1 they list the controllers.
    pub options: String,
    /// Whether mounts below it propagate to its peers in other mount namespaces.
    pub is_shared: bool,
}

/// Returns all mounts that are visible to this process, in the order in which they were mounted.
///
/// # Errors
/// Fails if the mount table cannot be read. Callers must not treat that as an empty table.
pub fn read() -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read("/proc/thread-self/mountinfo")?))
}

/// Parses `mountinfo` text. The fifth field is the mount point; type, source and options follow the
/// `-` separator.
pub fn parse(text: &[u8]) -> Vec<Mount> {
    let parse_line = |line: &[u8]| {
        let fields: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
        let separator = fields.iter().skip(6).position(|field| *field == b"-")? + 6;
        let text = |index: usize| {
            fields
                .get(index)
                .map(|field| String::from_utf8_lossy(field).into_owned())
        };
        Some(Mount {
            device: text(2)?,
            root: PathBuf::from(unescape(fields.get(3)?)),
            mount_point: PathBuf::from(unescape(fields.get(4)?)),
            fs_type: text(separator + 1)?,
            options: text(separator + 3).unwrap_or_default(),
            is_shared: fields[6..separator]
                .iter()
                .any(|tag| tag.starts_with(b"shared:")),
        })
    };
    text.split(|b| *b == b'\n').filter_map(parse_line).collect()
}

/// Decodes the kernel's escapes: a space, tab, newline or backslash is written as a backslash and
/// three octal digits.
fn unescape(field: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&first, after)) = rest.split_first() {
        let digits = after
            .get(..3)
            .filter(|d| first == b'\\' && d.iter().all(|b| (b'0'..b'8').contains(b)));
        let code = digits.map(|d| {
            d.iter()
                .fold(0_u32, |code, digit| code * 8 + u32::from(digit - b'0'))
        });
        match code.and_then(|code| u8::try_from(code).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &after[3..];
            }
            None => {
                bytes.push(first);
                rest = after;
            }
        }
    }
    OsString::from_vec(bytes)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn parse_handles_escapes_and_optional_fields() {
        let text = b"30 24 0:26 / /sys/fs/cgroup/cpu rw,relatime shared:9 - cgroup cgroup \
            rw,cpu,cpuacct\n\
            31 24 0:27 / /a\\040b\\134c rw - tmpfs tmpfs rw,size=1k\n\
            32 24 0:28 / / rw master:1 propagate_from:2 - ext4 /dev/vda rw\n\nbroken line\n";
        let mounts = parse(text);
        assert_eq!(mounts.len(), 3);
        assert_eq!(
            (mounts[0].fs_type.as_str(), mounts[0].options.as_str()),
            ("cgroup", "rw,cpu,cpuacct")
        );
        assert_eq!(mounts[1].mount_point, Path::new("/a b\\c"));
        assert_eq!(
            (mounts[2].mount_point.as_path(), mounts[2].fs_type.as_str()),
            (Path::new("/"), "ext4")
        );
        assert!(!read().unwrap().is_empty());
    }
}
