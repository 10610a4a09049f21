//! Finds and reads the pages of the manual.

use std::path::{Path, PathBuf};

pub(crate) fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

pub(crate) fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

pub(crate) fn pages() -> Vec<PathBuf> {
    pages_in(&[
        "",
        "docs",
        "docs/start",
        "docs/how-to",
        "docs/concepts",
        "docs/reference",
    ])
}

pub(crate) fn pages_in(dirs: &[&str]) -> Vec<PathBuf> {
    dirs.iter()
        .flat_map(|dir| {
            repo_root()
                .join(dir)
                .read_dir()
                .expect("the directory should be readable")
        })
        .map(|entry| entry.expect("its entries should be readable").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect()
}
