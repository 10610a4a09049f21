//! Reads Kubernetes objects from YAML and JSON files.

use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::settings_file;
use serde::Deserialize as _;
use serde_json::Value;

/// The path that stands for standard input.
const STDIN: &str = "-";

/// Returns the objects in these files, and in the YAML and JSON files of these directories.
pub fn read(paths: &[PathBuf]) -> Result<Vec<Value>> {
    read_matching(paths, |_| true)
}

/// Like [`read`], but skips the documents that are not wanted, which need not be objects.
pub fn read_matching(paths: &[PathBuf], is_wanted: fn(&Value) -> bool) -> Result<Vec<Value>> {
    read_with(paths, &|document| is_wanted(document))
}

/// Like [`read_matching`], but `prepare` can also change a document before it is checked.
pub fn read_with(paths: &[PathBuf], prepare: &dyn Fn(&mut Value) -> bool) -> Result<Vec<Value>> {
    let mut objects = Vec::new();
    for path in paths {
        let mut files = vec![path.clone()];
        if path.is_dir() {
            files = entries(path)?;
            files.retain(|file| {
                file.extension()
                    .is_some_and(|e| e == "yaml" || e == "yml" || e == "json")
            });
        }
        for file in files {
            objects.extend(
                read_file(&file, prepare)
                    .with_context(|| format!("cannot read {}", file.display()))?,
            );
        }
    }
    Ok(objects)
}

/// Returns all directories below these paths, except hidden ones and symbolic links.
pub fn subdirectories(paths: &[PathBuf]) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for dir in paths.iter().filter(|path| path.is_dir()) {
        let mut children = entries(dir)?;
        children.retain(|child| {
            let name = child.file_name().unwrap_or_default().as_encoded_bytes();
            child.is_dir() && !child.is_symlink() && !name.starts_with(b".")
        });
        let descendants = subdirectories(&children)?;
        found.extend(children.into_iter().chain(descendants));
    }
    Ok(found)
}

fn entries(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut paths: Vec<PathBuf> = std::fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .with_context(|| format!("cannot read {}", dir.display()))?;
    paths.sort();
    Ok(paths)
}

fn read_text(file: &Path) -> std::io::Result<String> {
    if file != Path::new(STDIN) {
        return settings_file::read(file);
    }
    let mut bytes = Vec::new();
    std::io::stdin().read_to_end(&mut bytes)?;
    settings_file::decode(&bytes)
}

/// Returns the items of a `List` or of a list of one kind, or else the document itself.
fn objects_in(mut document: Value) -> Vec<Value> {
    let item_kind = document["kind"]
        .as_str()
        .and_then(|kind| kind.strip_suffix("List"));
    let Some(item_kind) = item_kind.map(str::to_owned) else {
        return vec![document];
    };
    let mut items = match document.get_mut("items") {
        Some(Value::Array(items)) => std::mem::take(items),
        Some(Value::Null) => Vec::new(),
        // The name of a custom resource's kind can end with `List` too.
        _ => return vec![document],
    };
    // The API server omits the type of the items in a list of one kind.
    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        item.entry("kind").or_insert(item_kind.as_str().into());
        item.entry("apiVersion")
            .or_insert(document["apiVersion"].clone());
    }
    items
}

fn read_file(file: &Path, prepare: &dyn Fn(&mut Value) -> bool) -> Result<Vec<Value>> {
    let text = read_text(file)?;
    let text = kontiki_base::yaml::resolve_yaml_1_1(&text);
    let mut objects = Vec::new();
    for document in yaml_serde::Deserializer::from_str(&text) {
        let mut document = yaml_serde::Value::deserialize(document)?;
        document.apply_merge()?;
        match serde_json::to_value(document)? {
            Value::Null => {}
            document => objects.extend(objects_in(document)),
        }
    }
    objects.retain_mut(prepare);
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

    #[test]
    fn typed_lists_and_yaml_1_1_are_read_as_kubectl_reads_them() {
        let dir = tempfile::tempdir().unwrap();
        let nested = dir.path().join("a/b");
        std::fs::create_dir_all(&nested).unwrap();
        std::fs::create_dir(dir.path().join(".git")).unwrap();
        let list = "apiVersion: v1\nkind: PodList\nitems: [{metadata: {name: p}, mode: 0400}]";
        std::fs::write(nested.join("list.yaml"), list).unwrap();
        let dirs = subdirectories(&[dir.path().to_owned()]).unwrap();
        assert_eq!(dirs, [dir.path().join("a"), nested]);
        let pod = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p"},
            "mode": 256,
        });
        assert_eq!(read(&dirs).unwrap(), [pod]);
    }
}
