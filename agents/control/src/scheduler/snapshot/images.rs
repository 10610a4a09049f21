//! The container images that nodes report, by image name.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;

use super::slab::Id;

/// For each image name, the nodes that have the image and its size on each.
#[derive(Clone, Debug, Default)]
pub(super) struct ImageIndex(BTreeMap<String, BTreeMap<Id, i64>>);

/// Normalizes an image name. Runtimes add the default registry and tag, whereas users omit them.
fn normalize_image_name(name: &str) -> String {
    let name = name.strip_prefix("docker.io/").unwrap_or(name);
    let name = name.strip_prefix("library/").unwrap_or(name);
    if name
        .rsplit('/')
        .next()
        .is_some_and(|last| last.contains(':'))
    {
        name.to_owned()
    } else {
        format!("{name}:latest")
    }
}

fn node_images(node: &Node) -> impl Iterator<Item = (String, i64)> {
    let images = node.status.iter().flat_map(|s| s.images.iter().flatten());
    images.flat_map(|image| {
        image
            .names
            .iter()
            .flatten()
            .map(|name| (normalize_image_name(name), image.size_bytes.unwrap_or(0)))
    })
}

impl ImageIndex {
    pub(super) fn add(&mut self, id: Id, node: &Node) {
        for (name, size) in node_images(node) {
            self.0.entry(name).or_default().insert(id, size);
        }
    }

    pub(super) fn remove(&mut self, id: Id, node: &Node) {
        for (name, _) in node_images(node) {
            let Some(nodes) = self.0.get_mut(&name) else {
                continue;
            };
            nodes.remove(&id);
            if nodes.is_empty() {
                self.0.remove(&name);
            }
        }
    }

    pub(super) fn sizes(&self, image: &str) -> Option<&BTreeMap<Id, i64>> {
        self.0.get(&normalize_image_name(image))
    }
}
