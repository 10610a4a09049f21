//! Creates the PodCertificateRequest for one source, and reads the signer's answer.

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestStatus};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection};
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_model::{Kind, meta};
use serde_json::{Value, json};

use super::key;
use crate::api::object_cache::ObjectCache;
use crate::host::blocking;
use crate::pod_spec::spec;
use crate::volumes::trust_bundle::encode_pem;

/// A private key and its certificate chain, in PEM.
#[derive(Clone)]
pub(crate) struct Credential {
    pub(crate) key: Vec<u8>,
    pub(crate) chain: Vec<u8>,
}

/// When a certificate should be refreshed and when it expires, in milliseconds since the epoch.
#[derive(Clone, Copy)]
pub(super) struct Deadlines {
    pub(super) refresh_at_ms: i64,
    pub(super) expires_at_ms: i64,
}

impl Deadlines {
    /// Returns the deadlines for files from before the agent started, which are refreshed at once.
    /// If they hold only a key, the expiry is unknown.
    pub(super) fn of_mounted(text: &[u8], now_ms: i64) -> Self {
        let not_after = pem::parse_many(text).iter().flatten().find_map(|block| {
            let (_, leaf) = x509_parser::parse_x509_certificate(block.contents()).ok()?;
            Some(leaf.validity().not_after.timestamp())
        });
        Self {
            refresh_at_ms: now_ms,
            expires_at_ms: not_after.map_or(i64::MAX, |seconds| seconds * 1_000),
        }
    }
}

/// The state of a request.
pub(super) enum Answer {
    Pending,
    Issued(Credential, Deadlines),
    /// The signer's final refusal. `condition` is `Denied` or `Failed`.
    Refused {
        condition: String,
        message: String,
    },
    /// The request was deleted before its answer was read.
    Deleted,
}

/// A request that has been created. Its key exists only here until the certificate is issued.
pub(super) struct PendingRequest {
    pub(super) name: ObjectKey,
    key_pem: Vec<u8>,
}

impl PendingRequest {
    /// Generates a key and requests a certificate for it.
    pub(super) async fn create(
        pod: &Pod,
        source: &PodCertificateProjection,
        objects: &ObjectCache,
    ) -> anyhow::Result<Self> {
        let namespace = meta::namespace(&pod.metadata);
        let node = meta::node_name(pod);
        let account = spec(pod)
            .service_account_name
            .as_deref()
            .unwrap_or("default");
        let node_uid = uid_of(Kind::Node, ObjectKey::new("", node), objects).await?;
        let account_key = ObjectKey::new(namespace, account);
        let account_uid = uid_of(Kind::ServiceAccount, account_key, objects).await?;
        let key = generate_key(source.key_type.clone(), objects).await?;
        let request = json!({
            "apiVersion": Kind::PodCertificateRequest.api_version(),
            "kind": Kind::PodCertificateRequest.name(),
            "metadata": {
                "generateName": "req-",
                "namespace": namespace,
                "ownerReferences": [{
                    "apiVersion": "v1",
                    "kind": "Pod",
                    "name": pod.metadata.name,
                    "uid": pod.metadata.uid,
                }],
            },
            "spec": {
                "signerName": source.signer_name,
                "podName": pod.metadata.name,
                "podUID": pod.metadata.uid,
                "serviceAccountName": account,
                "serviceAccountUID": account_uid,
                "nodeName": node,
                "nodeUID": node_uid,
                "maxExpirationSeconds": source.max_expiration_seconds,
                "stubPKCS10Request": STANDARD.encode(&key.stub_request),
                "unverifiedUserAnnotations": source.user_annotations,
            },
        });
        let created: PodCertificateRequest = objects
            .client()
            .create(Kind::PodCertificateRequest, &request)
            .await
            .context("cannot create a PodCertificateRequest")?
            .parse()?;
        Ok(Self {
            name: meta::key(&created.metadata),
            key_pem: encode_pem("PRIVATE KEY", [key.pkcs8]),
        })
    }

    /// Reads the request from the API.
    pub(super) async fn poll(&self, objects: &ObjectCache) -> anyhow::Result<Answer> {
        let request: PodCertificateRequest = match objects
            .client()
            .get(Kind::PodCertificateRequest, &self.name)
            .await
        {
            Err(error) if error.code == Code::NotFound => return Ok(Answer::Deleted),
            response => response?.parse()?,
        };
        let status = request.status.unwrap_or_default();
        let Some(condition) = status.conditions.iter().flatten().next() else {
            return Ok(Answer::Pending);
        };
        if condition.type_ == "Issued" {
            return self.issued(&status);
        }
        let outcome = if condition.type_ == "Denied" {
            "was denied"
        } else {
            "failed"
        };
        Ok(Answer::Refused {
            condition: condition.type_.clone(),
            message: format!(
                "PodCertificateRequest {} {outcome}, reason={:?}, message={:?}",
                self.name, condition.reason, condition.message
            ),
        })
    }

    fn issued(&self, status: &PodCertificateRequestStatus) -> anyhow::Result<Answer> {
        let blocks = pem::parse_many(status.certificate_chain.as_deref().unwrap_or_default())
            .context("the issued certificate chain is not PEM")?;
        let times = status
            .begin_refresh_at
            .as_ref()
            .zip(status.not_after.as_ref());
        let (refresh_at, expires_at) = times.context("the issued certificate has no times")?;
        let credential = Credential {
            key: self.key_pem.clone(),
            chain: encode_pem(
                "CERTIFICATE",
                blocks.into_iter().map(pem::Pem::into_contents),
            ),
        };
        let deadlines = Deadlines {
            refresh_at_ms: meta::millis(refresh_at),
            expires_at_ms: meta::millis(expires_at),
        };
        Ok(Answer::Issued(credential, deadlines))
    }
}

async fn generate_key(key_type: String, objects: &ObjectCache) -> anyhow::Result<key::NewKey> {
    let is_simulated = kontiki_proto::process::current().is_some();
    if is_simulated && key_type == "ED25519" {
        let seed = std::array::from_fn(|_| objects.env().random_u64() as u8);
        return key::ed25519_from_seed(seed);
    }
    blocking::run_unless_simulated(is_simulated, move || Ok(key::generate(&key_type))).await?
}

async fn uid_of(kind: Kind, key: ObjectKey, objects: &ObjectCache) -> anyhow::Result<Value> {
    let object = objects.get(kind, &key).await?;
    Ok(object.with_context(|| format!("{kind} {key} not found"))?["metadata"]["uid"].clone())
}
