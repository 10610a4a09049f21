//! Signs the ConfigMap `kube-public/cluster-info` with each bootstrap token, and deletes expired
//! tokens, like kube-controller-manager's bootstrap signer and token cleaner. `kubeadm join`
//! verifies the cluster's CA with that signature.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kontiki_base::{Code, Revision};
use kontiki_registry::delete::DeleteOptions;
use kontiki_registry::json::{ensure_map, str_at};
use kontiki_tree::Value;
use ring::hmac;

use super::context::ControllerContext;
use super::reconcile_loop;
use crate::authn::bootstrap_token::{BootstrapToken, NAME_PREFIX, NAMESPACE};
use crate::error::Result;
use crate::request::options::controller_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::util::env::EnvExt as _;
use crate::verbs::update::Update;

/// Followed by a token's ID, this is the key of its signature in the ConfigMap.
const SIGNATURE_PREFIX: &str = "jws-kubeconfig-";

/// Runs the controller until the server stops.
pub(crate) async fn run(ctx: ControllerContext) {
    let watched = [("", "secrets"), ("", "configmaps")];
    reconcile_loop::run_controller(&ctx, "bootstrap_signer_queue", &watched, || reconcile(&ctx))
        .await;
}

async fn reconcile(ctx: &ControllerContext) -> Result<()> {
    reconcile_loop::defer_to_leader(ctx).await;
    ctx.verbs.ensure_clock_is_right()?;
    let secrets = ctx.storage.builtin_type("", "v1", "secrets");
    let mut signers = Vec::new();
    for cached in ctx
        .storage
        .list_cached_objects("", "secrets", Some(NAMESPACE))
        .await?
        .iter()
        .filter(|cached| cached.name_and_parent().0.starts_with(NAME_PREFIX))
    {
        match BootstrapToken::from_secret(&cached.value(), ctx.env.now_seconds()) {
            Some(token) if token.is_expired => {
                let unchanged = DeleteOptions {
                    resource_version: Some(cached.revision.to_resource_version()),
                    ..DeleteOptions::default()
                };
                let target = Target::new(&secrets, NAMESPACE, cached.name_and_parent().0);
                ctx.verbs
                    .delete(
                        &server_user(),
                        &target,
                        &unchanged,
                        &controller_write_options(),
                    )
                    .await?;
            }
            Some(token) if token.may_sign => signers.push(token),
            _ => {}
        }
    }
    let config_maps = ctx.storage.builtin_type("", "v1", "configmaps");
    let target = Target::new(&config_maps, "kube-public", "cluster-info");
    let cluster_info = match ctx.storage.get(&target, Some(Revision::ZERO)).await {
        Err(status) if status.code == Code::NotFound => return Ok(()),
        found => found?.value(),
    };
    if with_signatures(&cluster_info, &signers) != cluster_info {
        let update = Update::internal(target, |live| Ok(with_signatures(live, &signers)));
        ctx.update_with_admission(update).await?;
    }
    Ok(())
}

/// Returns the ConfigMap with the signatures of exactly these tokens.
fn with_signatures(cluster_info: &Value, signers: &[BootstrapToken]) -> Value {
    let mut signed = cluster_info.clone();
    let kubeconfig = str_at(cluster_info, &["data", "kubeconfig"]);
    if !kubeconfig.is_empty() {
        let data = ensure_map(&mut signed, &["data"]);
        data.retain(|key, _| !key.starts_with(SIGNATURE_PREFIX));
        data.extend(signers.iter().map(|token| {
            let signature = detached_signature(kubeconfig, &token.id, &token.secret);
            (format!("{SIGNATURE_PREFIX}{}", token.id), signature.into())
        }));
    }
    signed
}

/// Returns a JWS without its payload (RFC 7515, appendix F). kubeadm compares it with its own as
/// text, so the header must be exactly this one.
fn detached_signature(content: &str, id: &str, secret: &str) -> String {
    let header = URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{id}"}}"#));
    let message = format!("{header}.{}", URL_SAFE_NO_PAD.encode(content));
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let tag = hmac::sign(&key, message.as_bytes());
    format!("{header}..{}", URL_SAFE_NO_PAD.encode(tag))
}

#[cfg(test)]
mod tests {
    #[test]
    fn signature_matches_upstream() {
        // The values are those of the tests of `k8s.io/cluster-bootstrap/token/jws`.
        assert_eq!(
            super::detached_signature(
                "Hello from the other side. I must have called a thousand times.",
                "joshua",
                "my voice is my passcode"
            ),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }
}
