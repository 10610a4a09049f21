//! What is mounted where, as the kernel tells it.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

/// One mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    /// Where.
    pub point: PathBuf,
    /// The type of the file system: `tmpfs`, `cgroup2`…
    pub kind: String,
    /// Options of the file system; those of cgroup v1 name its controllers.
    pub options: String,
}

/// All mounts that this process sees, in the order in which they were made.
///
/// # Errors
/// If the kernel's list cannot be read: then nobody may act as if nothing were mounted.
pub fn read() -> io::Result<Vec<Mount>> {
    Ok(parse(&std::fs::read("/proc/thread-self/mountinfo")?))
}

/// Reads the lines of a `mountinfo`: the fifth word is the mount point; type, source and options follow the lone dash.
pub fn parse(text: &[u8]) -> Vec<Mount> {
    let mount = |line: &[u8]| {
        let words: Vec<&[u8]> = line.split(|b| *b == b' ').collect();
        let dash = words.iter().skip(6).position(|word| *word == b"-")? + 6;
        let text = |at: usize| words.get(at).map(|word| String::from_utf8_lossy(word).into_owned());
        Some(Mount { point: PathBuf::from(unescaped(words.get(4)?)), kind: text(dash + 1)?, options: text(dash + 3).unwrap_or_default() })
    };
    text.split(|b| *b == b'\n').filter_map(mount).collect()
}

/// Spaces, tabs, line ends and backslashes are written as a backslash and three octal digits.
fn unescaped(word: &[u8]) -> OsString {
    let mut plain = Vec::with_capacity(word.len());
    let mut rest = word;
    while let Some((&first, after)) = rest.split_first() {
        let digits = after.get(..3).filter(|d| first == b'\\' && d.iter().all(|b| (b'0'..b'8').contains(b)));
        let code = digits.map(|d| d.iter().fold(0_u32, |code, digit| code * 8 + u32::from(digit - b'0')));
        match code.and_then(|code| u8::try_from(code).ok()) {
            Some(byte) => {
                plain.push(byte);
                rest = &after[3..];
            }
            None => {
                plain.push(first);
                rest = after;
            }
        }
    }
    OsString::from_vec(plain)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    #[test]
    fn mounts_are_read_with_whatever_is_in_their_names() {
        let text = b"30 24 0:26 / /sys/fs/cgroup/cpu rw,relatime shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
            31 24 0:27 / /a\\040b\\134c rw - tmpfs tmpfs rw,size=1k\n\
            32 24 0:28 / / rw master:1 propagate_from:2 - ext4 /dev/vda rw\n\nbroken line\n";
        let all = parse(text);
        assert_eq!(all.len(), 3);
        assert_eq!((all[0].kind.as_str(), all[0].options.as_str()), ("cgroup", "rw,cpu,cpuacct"));
        assert_eq!(all[1].point, Path::new("/a b\\c"));
        assert_eq!((all[2].point.as_path(), all[2].kind.as_str()), (Path::new("/"), "ext4"));
        assert!(!read().unwrap().is_empty());
    }
}
