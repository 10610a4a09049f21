//! Tests the links of the manual: an index links to every page, and every link and anchor
//! resolves.

use std::path::{Path, PathBuf};

use crate::files::{pages, read, repo_root};

/// Returns a page's text without its code blocks.
fn prose(page: &Path) -> String {
    read(page).split("```").step_by(2).collect()
}

/// Returns the target file and the anchor of each link that stays within the repository.
fn local_links(page: &Path) -> Vec<(PathBuf, Option<String>)> {
    let link = regex::Regex::new(r"\]\(([^):#\s]*)(?:#([^)]*))?\)").expect("a valid pattern");
    link.captures_iter(&prose(page))
        .map(|found| {
            let target = match &found[1] {
                "" => page.to_owned(),
                path => page.with_file_name("").join(path),
            };
            (
                target,
                found.get(2).map(|anchor| anchor.as_str().to_owned()),
            )
        })
        .collect()
}

/// Returns the anchors that GitHub generates for a page's headings.
fn anchors(page: &Path) -> Vec<String> {
    let anchor = |heading: &str| {
        let title = heading
            .trim_start_matches(['#', ' '])
            .to_lowercase()
            .replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && c != '-', "")
    };
    prose(page)
        .lines()
        .filter(|line| line.starts_with('#'))
        .map(anchor)
        .collect()
}

#[test]
fn every_page_is_in_an_index() {
    let readme = repo_root().join("README.md");
    let mut links = local_links(&readme);
    links.extend(local_links(&repo_root().join("docs/reference/README.md")));
    let mut unlinked = pages();
    unlinked.retain(|page| *page != readme && !links.iter().any(|(target, _)| target == page));
    assert!(unlinked.is_empty(), "no README.md links to {unlinked:#?}");
}

#[test]
fn links_and_anchors_resolve() {
    let mut broken = Vec::new();
    for page in pages() {
        for (target, anchor) in local_links(&page) {
            if !target.exists()
                || anchor
                    .as_ref()
                    .is_some_and(|a| !anchors(&target).contains(a))
            {
                broken.push(format!(
                    "{}: {} {anchor:?}",
                    page.display(),
                    target.display()
                ));
            }
        }
    }
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}
