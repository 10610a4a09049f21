//! Selects images for garbage collection: least recently used first, and only images that can be
//! pulled again. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_base::env::MonoTime;

use crate::runtime::wire::Image;

/// The event from which the minimum age of an image counts.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AgeSince {
    FirstDetection,
    LastUse,
}

#[derive(Clone, Copy, Debug)]
struct ImageRecord {
    first_detected: MonoTime,
    /// Equals `first_detected` until the image is seen in use.
    last_used: MonoTime,
}

/// The record of each image, by ID.
#[derive(Debug, Default)]
pub(crate) struct ImageRecords(BTreeMap<String, ImageRecord>);

/// Returns whether the image came from a registry. A pull records a digest in the image's own
/// repository. An imported image has none, and may be the only copy.
fn was_pulled(image: &Image) -> bool {
    let repositories: Vec<&str> = image
        .repo_digests
        .iter()
        .filter_map(|digest| Some(digest.split_once('@')?.0))
        .collect();
    let has_digest = |tag: &String| {
        tag.rsplit_once(':')
            .is_some_and(|(repository, _)| repositories.contains(&repository))
    };
    !repositories.is_empty() && image.repo_tags.iter().all(has_digest)
}

impl ImageRecords {
    /// Updates the records and returns the images that may be removed, least recently used first.
    /// `used` holds image IDs or digests.
    pub(crate) fn removable_images(
        &mut self,
        mut images: Vec<Image>,
        used: &BTreeSet<String>,
        minimum_age: Duration,
        since: AgeSince,
        now: MonoTime,
    ) -> Vec<Image> {
        let in_use = |image: &Image| {
            used.contains(&image.id)
                || image
                    .repo_digests
                    .iter()
                    .any(|digest| used.contains(digest))
        };
        let record = |image: &Image| {
            let known = self.0.get(&image.id);
            ImageRecord {
                first_detected: known.map_or(now, |r| r.first_detected),
                last_used: known
                    .filter(|_| !in_use(image))
                    .map_or(now, |r| r.last_used),
            }
        };
        self.0 = images
            .iter()
            .map(|image| (image.id.clone(), record(image)))
            .collect();
        images.retain(|image| {
            let age = now.since(match since {
                AgeSince::FirstDetection => self.0[&image.id].first_detected,
                AgeSince::LastUse => self.0[&image.id].last_used,
            });
            !image.pinned && !in_use(image) && was_pulled(image) && age >= minimum_age
        });
        images.sort_by_key(|image| self.0[&image.id].last_used);
        images
    }
}

#[cfg(test)]
mod tests {
    use super::AgeSince::{FirstDetection, LastUse};
    use super::*;

    #[test]
    fn image_gc_selects_only_pulled_images_least_recently_used_first() {
        let pulled = |id: &str| Image {
            id: id.into(),
            repo_tags: vec![format!("r.example:5000/{id}:1")],
            repo_digests: vec![format!("r.example:5000/{id}@sha256:1")],
            ..Image::default()
        };
        let images = vec![
            pulled("recent"),
            pulled("old"),
            pulled("busy"),
            Image {
                pinned: true,
                ..pulled("pinned")
            },
            Image {
                repo_digests: Vec::new(),
                ..pulled("imported")
            },
            Image {
                repo_digests: vec!["import-1@sha256:1".into()],
                ..pulled("loaded")
            },
        ];
        let mut records = ImageRecords::default();
        let mut removable_at = |second, since, used: &[&str]| {
            let used = used.iter().map(|id| (*id).to_owned()).collect();
            let now = MonoTime::default().plus(Duration::from_secs(second));
            records
                .removable_images(images.clone(), &used, Duration::from_secs(100), since, now)
                .into_iter()
                .map(|image| image.id)
                .collect::<Vec<_>>()
        };
        assert!(removable_at(0, LastUse, &[]).is_empty());
        assert_eq!(removable_at(100, LastUse, &["busy", "recent"]), ["old"]);
        assert_eq!(removable_at(101, LastUse, &["busy"]), ["old"]);
        assert_eq!(
            removable_at(101, FirstDetection, &["busy"]),
            ["old", "recent"]
        );
        assert_eq!(
            removable_at(200, LastUse, &["r.example:5000/busy@sha256:1"]),
            ["old", "recent"]
        );
    }
}
