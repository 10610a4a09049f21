//! Publishes the CAs that verify the API servers as the only ClusterTrustBundle of the signer
//! `kubernetes.io/kube-apiserver-serving`.
//!
//! The CAs come from `kube-root-ca.crt` in `kube-system`, which the leader writes. All servers then
//! agree on one bundle, even while they load a rotated CA at different times.

use std::collections::BTreeSet;

use kontiki_base::{Code, Revision};
use kontiki_registry::csr::GROUP;
use kontiki_registry::json::str_at;
use kontiki_registry::strategy::trust_bundle::RESOURCE;
use kontiki_tree::{Value, json};
use ring::digest::{SHA256, digest};

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::certificates::signer::certificate_to_pem;
use crate::certificates::trust_bundle::find_problem;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::verbs::create::NewObject;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";
/// The names of a signer's bundles start with its name.
const NAME_PREFIX: &str = "kubernetes.io:kube-apiserver-serving:";

/// Runs the publisher until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    let kinds = [("", "configmaps"), (GROUP, RESOURCE)];
    let name = "kube-apiserver-serving-clustertrustbundle-publisher";
    reconcile_loop::run_controller(&ctx, name, &kinds, || reconcile(&ctx)).await;
}

async fn reconcile(ctx: &ControllerContext) -> Result<()> {
    reconcile_loop::defer_to_leader(ctx).await;
    let anchors = trust_anchors(&root_ca(ctx).await?);
    if anchors.is_empty() {
        return Ok(());
    }
    let name = bundle_name(&anchors);
    let resource_type = ctx.storage.builtin_type(GROUP, "v1", RESOURCE);
    let bundles = ctx
        .storage
        .list_cached_objects(GROUP, RESOURCE, None)
        .await?;
    let (current, outdated): (Vec<Value>, Vec<Value>) = bundles
        .iter()
        .filter(|bundle| bundle.field(0) == Some(SIGNER))
        .map(|bundle| bundle.value())
        .partition(|bundle| bundle["metadata"]["name"] == name.as_str());

    // The current bundle comes first, so that pods always find one.
    let target = Target::new(&resource_type, "", &name);
    match current.first() {
        None => create(ctx, target, &anchors).await?,
        Some(bundle) if bundle["spec"]["trustBundle"] == anchors.as_str() => {}
        Some(_) => {
            let restore = |bundle: &mut Value| bundle["spec"]["trustBundle"] = json!(anchors);
            ctx.update_object(&target, restore).await?;
        }
    }
    for bundle in &outdated {
        let target = Target::new(&resource_type, "", str_at(bundle, &["metadata", "name"]));
        ctx.delete_object(&target, bundle).await?;
    }
    Ok(())
}

/// Returns a name that depends on the content, as in Kubernetes.
fn bundle_name(anchors: &str) -> String {
    let hash = digest(&SHA256, anchors.as_bytes());
    format!("{NAME_PREFIX}{}", hex::encode(&hash.as_ref()[..12]))
}

/// Returns the PEM in `kube-root-ca.crt`, which is empty until that has been published.
async fn root_ca(ctx: &ControllerContext) -> Result<String> {
    let config_maps = ctx.storage.builtin_type("", "v1", "configmaps");
    let target = Target::new(&config_maps, "kube-system", "kube-root-ca.crt");
    let config_map = match ctx.storage.get(&target, Some(Revision::ZERO)).await {
        Err(status) if status.code == Code::NotFound => return Ok(String::new()),
        found => found?,
    };
    Ok(str_at(&config_map.value(), &["data", "ca.crt"]).to_owned())
}

/// Returns the distinct CA certificates in `text`, in PEM.
fn trust_anchors(text: &str) -> String {
    let mut seen = BTreeSet::new();
    pem::parse_many(text)
        .iter()
        .flatten()
        .filter(|block| find_problem(block).is_none() && seen.insert(block.contents().to_vec()))
        .map(|block| certificate_to_pem(block.contents()))
        .collect()
}

async fn create(ctx: &ControllerContext, target: Target, anchors: &str) -> Result<()> {
    let body = json!({
        "apiVersion": target.resource_type.api_version(),
        "kind": target.resource_type.kind,
        "metadata": { "name": target.name },
        "spec": { "signerName": SIGNER, "trustBundle": anchors },
    });
    let new = NewObject {
        target,
        body,
        is_apply: false,
    };
    match ctx
        .verbs
        .create(&server_user(), &new, &server_write_options())
        .await
    {
        Err(status) if status.code != Code::AlreadyExists => Err(status),
        _ => Ok(()),
    }
}
