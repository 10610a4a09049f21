//! The generated regions of a page, from `<!-- figures: NAME -->` to `<!-- /figures -->`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};

const START: &str = "<!-- figures: ";
const END: &str = "<!-- /figures -->";

/// Replaces every region, so that no figure of another commit remains.
pub(crate) fn fill(page: &str, mut regions: BTreeMap<&str, String>) -> Result<String> {
    let mut parts = page.split(START);
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, rest) = part.split_once(" -->").context("a marker is not closed")?;
        let (_, prose) = rest
            .split_once(END)
            .with_context(|| format!("the region {name} does not end"))?;
        let text = regions
            .remove(name)
            .with_context(|| format!("nothing measures the region {name}"))?;
        filled += &format!("{START}{name} -->\n{text}\n{END}{prose}");
    }
    ensure!(
        regions.is_empty(),
        "the page lacks the regions {:?}",
        regions.keys()
    );
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regions_change_and_all_must_match() {
        let page = "Before\n<!-- figures: a -->\nold\n<!-- /figures -->\nAfter\n";
        let new = |name| (name, "new".to_owned());
        assert_eq!(
            fill(page, [new("a")].into()).unwrap(),
            page.replace("old", "new")
        );
        assert!(fill(page, [].into()).is_err());
        assert!(fill(page, [new("a"), new("b")].into()).is_err());
        assert!(fill(&page.replace(END, ""), [new("a")].into()).is_err());
    }
}
