//! Reads and writes `config.yaml`, which has a section for each command and a key for each flag.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use yaml_serde::{Mapping, Value};

use crate::host::files::{read_text, write_private};
use crate::migrations::without_old_config_header;

/// The commands that have a section.
pub const SECTIONS: [&str; 2] = ["server", "agent"];

/// First line of a generated file. `write` matches this text to tell it from the user's comments.
const HEADER: &str = "# This file accepts every flag of `kontiki server` and `kontiki agent`. \
    `kontiki config check --all` lists them.\n";

/// Setting values, keyed by long flag name.
pub type Settings = Mapping;

pub struct ConfigFile {
    pub path: PathBuf,
    text: String,
    sections: Mapping,
}

fn parse_sections(text: &str) -> Result<Mapping> {
    let mut sections: Mapping = kontiki_proto::settings_file::parse_yaml(text)?.unwrap_or_default();
    for (name, section) in &mut sections {
        // A setting without a value, such as a list whose items are commented out, is not set.
        if let Some(settings) = section.as_mapping_mut() {
            settings.retain(|_, value| !value.is_null());
        }
        let name = name.as_str().unwrap_or_default();
        if !SECTIONS.contains(&name) || !(section.is_mapping() || section.is_null()) {
            bail!(
                "invalid section {name:?}: settings must be indented under `server:` or `agent:`"
            );
        }
    }
    Ok(sections)
}

impl ConfigFile {
    pub fn read(path: &Path) -> Result<Self> {
        let path = &kontiki_proto::settings_file::expand_home(path);
        let text = read_text(path)?;
        Ok(Self {
            path: std::path::absolute(path)?,
            sections: parse_sections(&text).with_context(|| path.display().to_string())?,
            text,
        })
    }

    /// Reads the file, or returns an empty configuration if it does not exist.
    pub fn read_or_new(path: &Path) -> Result<Self> {
        if path.exists() {
            Self::read(path)
        } else {
            Ok(Self {
                path: path.into(),
                text: HEADER.into(),
                sections: Mapping::new(),
            })
        }
    }

    pub fn section(&self, name: &str) -> Option<&Settings> {
        self.sections.get(name).and_then(Value::as_mapping)
    }

    /// Writes one section. A new section is appended. Changing an existing section rewrites the
    /// file; if the file had comments, the original is saved as `config.yaml.before`.
    pub fn write(&self, name: &str, settings: &Settings) -> Result<()> {
        if self.section(name) == Some(settings) {
            return Ok(());
        }
        let new_section = Mapping::from_iter([(name.into(), settings.clone().into())]);
        let merged: Mapping = self
            .sections
            .clone()
            .into_iter()
            .chain(new_section.clone())
            .collect();
        let mut text = format!(
            "{}\n{}",
            self.text.trim_end(),
            kontiki_base::yaml::to_string(&new_section)?
        );
        if !parse_sections(&text).is_ok_and(|parsed| parsed == merged) {
            text = format!("{HEADER}{}", kontiki_base::yaml::to_string(&merged)?);
            if without_old_config_header(self.text.trim_start_matches(HEADER)).contains('#') {
                let backup = self.path.with_extension("yaml.before");
                write_private(&backup, &self.text)?;
                eprintln!(
                    "rewriting {} without its comments; the previous version is saved as {}",
                    self.path.display(),
                    backup.display()
                );
            }
        }
        let dir = self.path.with_file_name("");
        std::fs::create_dir_all(&dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        write_private(&self.path, &text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_from_powershell_with_empty_values_is_read_and_extended() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let text = "\u{feff}---\r\nserver:\r\n  name: a\r\n  tls-san:\r\n  # - b\r\n---\r\n";
        std::fs::write(
            &path,
            Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes)),
        )
        .unwrap();
        let settings = Settings::from_iter([("name".into(), "a".into())]);

        ConfigFile::read(&path)
            .unwrap()
            .write("agent", &settings)
            .unwrap();

        let file = ConfigFile::read(&path).unwrap();
        assert_eq!(
            SECTIONS.map(|name| file.section(name)),
            [Some(&settings); 2]
        );
    }

    #[test]
    fn write_preserves_user_comments() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        std::fs::write(&path, "server:\n    name: a # mine").unwrap();
        let with_name = |name: &str| Settings::from_iter([("name".into(), name.into())]);
        for (section, file_with_comments) in
            [("agent", "config.yaml"), ("server", "config.yaml.before")]
        {
            ConfigFile::read(&path)
                .unwrap()
                .write(section, &with_name("007"))
                .unwrap();
            assert!(
                std::fs::read_to_string(dir.path().join(file_with_comments))
                    .unwrap()
                    .contains("# mine")
            );
        }
        let file = ConfigFile::read(&path).unwrap();
        assert_eq!(
            SECTIONS.map(|name| file.section(name).cloned()),
            [Some(with_name("007")), Some(with_name("007"))]
        );
    }

    #[test]
    fn header_of_0_2_0_is_not_a_user_comment() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let text = "# Every flag of `kontiki server` and `kontiki agent` can stand here: \
            `kontiki config check --all` lists them.\nserver:\n  name: a\n";
        std::fs::write(&path, text).unwrap();
        let settings = Settings::from_iter([("name".into(), "b".into())]);

        ConfigFile::read(&path)
            .unwrap()
            .write("server", &settings)
            .unwrap();

        assert!(std::fs::read_to_string(&path).unwrap().starts_with(HEADER));
        assert!(!dir.path().join("config.yaml.before").exists());
    }
}
