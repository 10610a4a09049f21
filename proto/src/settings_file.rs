//! Reads the text files that people write by hand, such as configuration files, kubeconfigs and
//! certificates, in whichever form an editor or a shell saved them.
//!
//! Notepad adds a byte order mark and CRLF line endings, PowerShell's `>` writes UTF-16, and
//! templates leave a final `---`. None of these changes the meaning of a file.

use std::io;
use std::path::{Path, PathBuf};

use serde::de::{DeserializeOwned, Error as _};

/// Reads a text file. See [`decode`].
///
/// # Errors
/// Fails if the file cannot be read or is not text. The error does not include the path.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&std::fs::read(path)?)
}

/// Reads a PEM file. Unlike [`read`], this accepts text in any encoding between the PEM blocks.
///
/// # Errors
/// Fails if the file cannot be read. The error does not include the path.
pub fn read_pem(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let bytes = std::fs::read(path)?;
    Ok(decode(&bytes).map_or(bytes, String::into_bytes))
}

/// Decodes UTF-8 or UTF-16, removes byte order marks, and converts line endings to `\n`.
///
/// # Errors
/// Fails with [`io::ErrorKind::InvalidData`] for any other encoding, and names the line.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    // Without a byte order mark, YAML recognizes UTF-16 by the zero byte of the first character.
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => std::str::from_utf8(bytes)
            .map_err(|error| not_text(&String::from_utf8_lossy(&bytes[..error.valid_up_to()])))?
            .to_owned(),
    };
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    // A file that was concatenated from several has a byte order mark where each of them begins.
    Ok(text
        .split_inclusive('\n')
        .map(|line| line.trim_start_matches('\u{feff}'))
        .collect())
}

fn decode_utf16(bytes: &[u8], to_unit: fn([u8; 2]) -> u16) -> io::Result<String> {
    let (pairs, rest) = bytes.as_chunks();
    let mut text = String::new();
    for character in char::decode_utf16(pairs.iter().copied().map(to_unit)) {
        text.push(character.map_err(|_| not_text(&text))?);
    }
    if rest.is_empty() {
        Ok(text)
    } else {
        Err(not_text(&text))
    }
}

fn not_text(valid_start: &str) -> io::Error {
    let line = valid_start.matches('\n').count() + 1;
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("line {line} is neither UTF-8 nor UTF-16 text: save the file as UTF-8"),
    )
}

/// Parses the one YAML or JSON document in `text`. Empty documents, such as the one after a final
/// `---`, do not count. Returns `None` if there is no other.
///
/// # Errors
/// Fails if the text is invalid, or has several documents.
pub fn parse_yaml<T: DeserializeOwned>(text: &str) -> Result<Option<T>, yaml_serde::Error> {
    let mut found = None;
    for document in yaml_serde::Deserializer::from_str(text.trim_start_matches('\u{feff}')) {
        if let Some(value) = serde::Deserialize::deserialize(document)?
            && found.replace(value).is_some()
        {
            return Err(yaml_serde::Error::custom(
                "the file has several YAML documents, separated by `---`: merge them into one",
            ));
        }
    }
    Ok(found)
}

/// Replaces a leading `~` or `~USER` with that user's home directory, as a shell does. Like a
/// shell, it leaves the path unchanged if there is no such user.
pub fn expand_home(path: impl AsRef<Path>) -> PathBuf {
    let path = path.as_ref();
    let mut components = path.components();
    let user = components
        .next()
        .and_then(|first| first.as_os_str().to_str()?.strip_prefix('~'));
    let home = match user {
        None => None,
        Some("") => std::env::home_dir(),
        Some(name) => nix::unistd::User::from_name(name)
            .ok()
            .flatten()
            .map(|user| user.dir),
    };
    home.map_or_else(|| path.to_owned(), |home| home.join(components.as_path()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn decode_gives_same_text_for_every_encoding() {
        let clean = "a: é\nb: 😀\n";
        let windows = clean.replace('\n', "\r\n");
        let utf16 = |text: &str, to_bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            text.encode_utf16().flat_map(to_bytes).collect()
        };
        for text in [windows.clone(), format!("\u{feff}{windows}")] {
            for bytes in [
                text.clone().into_bytes(),
                utf16(&text, u16::to_le_bytes),
                utf16(&text, u16::to_be_bytes),
            ] {
                assert_eq!(decode(&bytes).unwrap(), clean, "{bytes:?}");
            }
        }
        assert_eq!(decode("a\r\u{feff}b".as_bytes()).unwrap(), "a\nb");
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn decode_names_line_that_is_not_text() {
        for bytes in [&b"a\n# caf\xe9\n"[..], b"\xff\xfea\0\n\0b"] {
            let message = decode(bytes).unwrap_err().to_string();
            assert!(message.starts_with("line 2 is neither"), "{message}");
        }
    }

    #[test]
    fn parse_yaml_skips_empty_documents() {
        let parse = parse_yaml::<BTreeMap<String, u8>>;
        for text in [
            "a: 1",
            "---\na: 1\n---\n",
            "# one\n---\n---\na: 1\n---\n# two\n...\n",
        ] {
            assert_eq!(parse(text).unwrap().unwrap()["a"], 1, "{text}");
        }
        for text in ["", "# nothing\n", "---\n"] {
            assert_eq!(parse(text).unwrap(), None, "{text}");
        }
        let error = |text| parse(text).unwrap_err().to_string();
        assert!(error("a: 1\n---\nb: 2").contains("several YAML documents"));
        assert!(error("a: 1\nb: [").contains("line"));
    }

    #[test]
    fn expand_home_changes_only_leading_tilde() {
        let home = std::env::home_dir().unwrap();
        assert_eq!(expand_home("~"), home);
        assert_eq!(expand_home("~/a/b"), home.join("a/b"));
        assert_eq!(expand_home("~root/a"), Path::new("/root/a"));
        for unchanged in ["a/~/b", "./~", "/~", "~no-such-user/a", ""] {
            assert_eq!(expand_home(unchanged), Path::new(unchanged));
        }
    }
}
