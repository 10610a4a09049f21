//! The `clusterTrustBundle` source of projected volumes, like the kubelet's trust bundle manager.

use std::collections::BTreeSet;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use kontiki_base::object::ObjectKey;
use kontiki_model::{Kind, selector};
use serde_json::Value;

use crate::api::object_cache::ObjectCache;

/// Returns the distinct certificates of the selected bundles, in PEM.
///
/// # Errors
/// Fails if the bundles cannot be fetched, or if there is none and the source is not optional.
pub(super) async fn trust_anchors(
    source: &ClusterTrustBundleProjection,
    objects: &ObjectCache,
) -> anyhow::Result<Vec<u8>> {
    let is_required = source.optional != Some(true);
    if let Some(name) = &source.name {
        let key = ObjectKey::new("", name);
        let bundle = objects.get(Kind::ClusterTrustBundle, &key).await?;
        if bundle.is_none() && is_required {
            bail!("ClusterTrustBundle {name:?} not found");
        }
        return merge(bundle.as_deref());
    }
    let signer = source.signer_name.as_deref().unwrap_or_default();
    let bundles = objects.trust_bundles(signer).await?;
    // An absent selector matches nothing, and an empty one everything.
    let is_selected = |bundle: &&Value| {
        let label = |key: &str| bundle["metadata"]["labels"][key].as_str();
        let labels = source.label_selector.as_ref();
        labels.is_some_and(|labels| selector::matches_with(labels, label))
    };
    let selected: Vec<&Value> = bundles
        .as_array()
        .into_iter()
        .flatten()
        .filter(is_selected)
        .collect();
    if selected.is_empty() && is_required {
        bail!(
            "combination of signerName {signer:?} and labelSelector matched zero \
             ClusterTrustBundles; `labelSelector: {{}}` selects all bundles of the signer"
        );
    }
    merge(selected)
}

/// Joins the certificates of the bundles in a fixed order, so that the file changes only if they
/// do.
fn merge<'a>(bundles: impl IntoIterator<Item = &'a Value>) -> anyhow::Result<Vec<u8>> {
    let mut certificates = BTreeSet::new();
    for bundle in bundles {
        let text = bundle["spec"]["trustBundle"].as_str().unwrap_or_default();
        let blocks = pem::parse_many(text).with_context(|| {
            format!(
                "ClusterTrustBundle {} is not PEM",
                bundle["metadata"]["name"]
            )
        })?;
        certificates.extend(blocks.into_iter().map(pem::Pem::into_contents));
    }
    Ok(encode_pem("CERTIFICATE", certificates))
}

/// Encodes PEM blocks without headers, and with Unix line endings.
pub(super) fn encode_pem(label: &str, blocks: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    let encode = |der| pem::encode_config(&pem::Pem::new(label, der), config).into_bytes();
    blocks.into_iter().flat_map(encode).collect()
}
