//! Reads Kubernetes objects from YAML and JSON files.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::settings_file;
use serde::Deserialize as _;
use serde_json::Value;

/// Returns the objects in these files, and in the YAML and JSON files of these directories.
pub fn read(paths: &[PathBuf]) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for path in paths {
        let mut files = vec![path.clone()];
        if path.is_dir() {
            files = std::fs::read_dir(path)?
                .map(|entry| Ok(entry?.path()))
                .collect::<Result<_>>()?;
            files.retain(|file| {
                file.extension()
                    .is_some_and(|e| e == "yaml" || e == "yml" || e == "json")
            });
            files.sort();
        }
        for file in files {
            objects.extend(
                read_file(&file).with_context(|| format!("cannot read {}", file.display()))?,
            );
        }
    }
    Ok(objects)
}

fn read_file(file: &Path) -> Result<Vec<Value>> {
    let text = settings_file::read(file)?;
    let mut objects = Vec::new();
    for document in yaml_serde::Deserializer::from_str(&text) {
        let mut document = yaml_serde::Value::deserialize(document)?;
        document.apply_merge()?;
        match serde_json::to_value(document)? {
            Value::Null => {}
            Value::Object(mut list) if list.get("kind").is_some_and(|kind| kind == "List") => {
                objects.extend(Vec::deserialize(list.remove("items").unwrap_or_default())?);
            }
            object => objects.push(object),
        }
    }
    for object in &objects {
        for field in ["/apiVersion", "/kind", "/metadata/name"] {
            ensure!(
                object
                    .pointer(field)
                    .and_then(Value::as_str)
                    .is_some_and(|text| !text.is_empty()),
                "an object has no {}",
                field[1..].replace('/', ".")
            );
        }
    }
    Ok(objects)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_people_save_them() {
        let dir = tempfile::tempdir().unwrap();
        let object =
            |name| format!("apiVersion: v1\r\nkind: Pod\r\nmetadata: {{name: {name}}}\r\n");
        let text = format!(
            "\u{feff}# a comment\r\n---\r\n{}---\r\n{}---\r\n",
            object("a"),
            object("b")
        );
        let list = r#"{"kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "c"}}]}"#;
        for (name, content) in [
            ("1.yaml", text.as_str()),
            ("2.json", list),
            ("README.md", "# no"),
        ] {
            std::fs::write(dir.path().join(name), content).unwrap();
        }
        let objects = read(&[dir.path().to_owned()]).unwrap();
        let names: Vec<_> = objects.iter().map(|o| &o["metadata"]["name"]).collect();
        assert_eq!(names, ["a", "b", "c"]);

        std::fs::write(dir.path().join("3.yaml"), "apiVersion: v1\nkind: Pod").unwrap();
        let error = format!("{:#}", read(&[dir.path().to_owned()]).unwrap_err());
        assert!(
            error.ends_with("3.yaml: an object has no metadata.name"),
            "{error}"
        );
    }
}
