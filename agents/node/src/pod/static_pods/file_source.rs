//! Reads static pods from the manifest directory, like the kubelet's file source.
//!
//! If a file becomes invalid, its last valid pod is kept, so that an editing mistake does not stop
//! the pod.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use anyhow::bail;
use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;

use super::manifest;

const MAX_MANIFEST_BYTES: u64 = 1 << 20;
/// Files with other extensions, such as editor backups, are ignored.
const MANIFEST_EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// What a read of a manifest file returned. An unchanged result is not reported again.
#[derive(PartialEq, Eq)]
enum FileContent {
    Text(String),
    /// The message of the read error.
    Unreadable(String),
}

impl FileContent {
    fn read(file: &Path) -> Self {
        read_manifest(file).map_or_else(|e| Self::Unreadable(e.to_string()), Self::Text)
    }

    fn parse(&self, node_name: &str) -> anyhow::Result<Pod> {
        match self {
            Self::Text(text) => manifest::parse(text, node_name),
            Self::Unreadable(message) => bail!("{message}"),
        }
    }
}

/// The result of the last read of a file, and the last valid pod that it defined.
#[derive(Default)]
struct CachedManifest {
    content: Option<FileContent>,
    pod: Option<Pod>,
}

/// A directory of static pod manifests, or a single manifest file.
pub(crate) struct FileSource {
    path: PathBuf,
    node_name: String,
    files: BTreeMap<PathBuf, CachedManifest>,
}

fn read_manifest(file: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    let size = std::fs::File::open(file)?
        .take(MAX_MANIFEST_BYTES + 1)
        .read_to_end(&mut bytes)?;
    if size as u64 > MAX_MANIFEST_BYTES {
        Err(io::ErrorKind::FileTooLarge.into())
    } else {
        kontiki_proto::settings_file::decode(&bytes)
    }
}

impl FileSource {
    pub(crate) fn new(path: PathBuf, node_name: String) -> Self {
        Self {
            path,
            node_name,
            files: BTreeMap::new(),
        }
    }

    fn list_manifests(&self) -> io::Result<Vec<PathBuf>> {
        let mut files: Vec<PathBuf> = match self.path.read_dir() {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(e) if e.kind() == io::ErrorKind::NotADirectory => {
                return Ok(vec![self.path.clone()]);
            }
            entries => entries?
                .map(|entry| Ok(entry?.path()))
                .collect::<io::Result<_>>()?,
        };
        let is_hidden = |file: &Path| {
            file.file_name()
                .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
        };
        files.retain(|file| {
            !is_hidden(file)
                && file
                    .extension()
                    .is_some_and(|extension| MANIFEST_EXTENSIONS.iter().any(|e| extension == *e))
                && file.is_file()
        });
        Ok(files)
    }

    /// Returns all static pods, and the manifest errors that are new since the last call.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed. The caller must not treat any pod as removed in
    /// that case.
    pub(crate) fn read_pods(&mut self) -> io::Result<(Vec<Pod>, Vec<String>)> {
        let present = self.list_manifests()?;
        let mut errors = Vec::new();
        let mut changed = false;
        self.files.retain(|file, _| present.contains(file));
        for file in present {
            let content = FileContent::read(&file);
            let cached = self.files.entry(file.clone()).or_default();
            if cached.content.as_ref() == Some(&content) {
                continue;
            }
            changed = true;
            match cached.content.insert(content).parse(&self.node_name) {
                Ok(pod) => cached.pod = Some(pod),
                Err(error) => errors.push(format!("{}: {error:#}", file.display())),
            }
        }
        let mut pods: Vec<Pod> = Vec::new();
        for (file, pod) in self
            .files
            .iter()
            .filter_map(|(file, cached)| Some((file, cached.pod.as_ref()?)))
        {
            let key = meta::key(&pod.metadata);
            if !pods.iter().any(|other| meta::key(&other.metadata) == key) {
                pods.push(pod.clone());
            } else if changed {
                errors.push(format!(
                    "{}: pod {key} is already defined in another file",
                    file.display()
                ));
            }
        }
        Ok((pods, errors))
    }
}
