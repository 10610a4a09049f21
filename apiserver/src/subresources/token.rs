//! The TokenRequest API (`serviceaccounts/token`): issues a service account token, usually bound to
//! a pod.

use kontiki_base::Code;
use kontiki_registry::authz::User;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::json::{go_quote, str_at};
use kontiki_registry::status::{Details, Status};
use kontiki_tree::{Value, json};

use super::state::Subresources;
use crate::authn::service_account::claims::{Claims, KubernetesClaims, ObjectRef};
use crate::authn::service_account::signing_keys::MAX_TOKEN_TTL_SECS;
use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::storage::Target;
use crate::util::env::{EnvExt as _, rfc3339};

/// The default, minimum and maximum of `expirationSeconds`.
const DEFAULT_EXPIRATION_SECS: i64 = 3_600;
const MIN_EXPIRATION_SECS: i64 = 600;
const MAX_EXPIRATION_SECS: i64 = 1 << 32;
/// The default projected token volume of every pod requests exactly this lifetime. Such a token is
/// extended to a year, for applications that read their token only once.
const EXTENDABLE_EXPIRATION_SECS: i64 = 3_607;

/// The parsed `spec` of a TokenRequest.
struct TokenSpec {
    audiences: Vec<String>,
    expiration_secs: i64,
    /// The `boundObjectRef` as the client sent it. Its UID may be empty.
    bound: Option<BoundObjectRef>,
}

struct BoundObjectRef {
    api_version: String,
    kind: String,
    object: ObjectRef,
}

impl BoundObjectRef {
    fn has_kind(&self, kind: &str) -> bool {
        self.kind == kind && matches!(self.api_version.as_str(), "v1" | "")
    }
}

fn parse_spec(request: &Value, default_audiences: &[String]) -> Result<TokenSpec> {
    let spec = &request["spec"];
    let audiences = spec["audiences"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect::<Vec<_>>();
    let expiration_secs = spec["expirationSeconds"]
        .as_i64()
        .unwrap_or(DEFAULT_EXPIRATION_SECS);
    let mut errors = Errors::default();
    let path = Path::new("spec.expirationSeconds");
    if expiration_secs < MIN_EXPIRATION_SECS {
        errors.invalid(
            &path,
            expiration_secs,
            "may not specify a duration less than 10 minutes",
        );
    }
    if expiration_secs > MAX_EXPIRATION_SECS {
        errors.invalid(
            &path,
            expiration_secs,
            "may not specify a duration larger than 2^32 seconds",
        );
    }
    if spec["attestations"]
        .as_object()
        .is_some_and(|map| !map.is_empty())
    {
        let detail = "the feature gate APIServerWebhookAuthenticationToken is off";
        errors.forbidden(&Path::new("spec.attestations"), detail);
    }
    if !errors.is_empty() {
        return Err(Status::invalid_kind(
            "authentication.k8s.io",
            "TokenRequest",
            "",
            &errors,
        ));
    }
    let reference = &spec["boundObjectRef"];
    let text = |field: &str| str_at(reference, &[field]).to_owned();
    let bound = reference.is_object().then(|| BoundObjectRef {
        api_version: text("apiVersion"),
        kind: text("kind"),
        object: ObjectRef {
            name: text("name"),
            uid: text("uid"),
        },
    });
    Ok(TokenSpec {
        audiences: if audiences.is_empty() {
            default_audiences.to_vec()
        } else {
            audiences
        },
        expiration_secs,
        bound,
    })
}

fn object_ref(object: &Value) -> ObjectRef {
    ObjectRef {
        name: str_at(object, &["metadata", "name"]).into(),
        uid: str_at(object, &["metadata", "uid"]).into(),
    }
}

impl Subresources {
    /// Admits a TokenRequest and returns it with the new token in its status. Appends any warnings
    /// to `warnings`.
    pub(crate) async fn create_token(
        &self,
        user: &User,
        account: &Target,
        mut request: Value,
        options: &WriteOptions,
        warnings: &mut Vec<String>,
    ) -> Result<Value> {
        self.verbs.ensure_clock_is_right()?;
        self.admission
            .admit_request(user, account, "token", &mut request, options)
            .await?;
        warnings.extend(options.warnings.take());
        let service_account = self.storage.get(account, None).await?.parse().await?;
        for (field, expected) in [("name", &account.name), ("namespace", &account.namespace)] {
            let given = str_at(&request, &["metadata", field]);
            if !given.is_empty() && given != expected {
                let mut errors = Errors::default();
                errors.invalid(
                    &Path::new("metadata").child(field),
                    given,
                    format!("must match the service account {field} if specified"),
                );
                return Err(Status::invalid_kind(
                    "authentication.k8s.io",
                    "TokenRequest",
                    &account.name,
                    &errors,
                ));
            }
        }
        check_account_uid(&request, &service_account)?;
        let mut spec = parse_spec(&request, self.issuer.audiences())?;
        if spec.expiration_secs > MAX_TOKEN_TTL_SECS {
            warnings.push(format!(
                "requested expiration of {} seconds shortened to {MAX_TOKEN_TTL_SECS} seconds",
                spec.expiration_secs
            ));
            spec.expiration_secs = MAX_TOKEN_TTL_SECS;
        }
        let mut kubernetes = KubernetesClaims {
            namespace: account.namespace.clone(),
            serviceaccount: object_ref(&service_account),
            ..KubernetesClaims::default()
        };
        let pod = self.bind_token(&spec, &mut kubernetes).await?;
        if let Some(node) = user.node_name() {
            let forbidden =
                |reason: &str| Status::forbidden(&account.resource_type, &account.name, reason);
            let pod = check_node_binding(node, &spec, pod.as_ref()).map_err(forbidden)?;
            self.check_node_audience(user, account, pod, &request)
                .await?;
        }
        let now = self.env.now_seconds();
        let is_extended = spec.expiration_secs == EXTENDABLE_EXPIRATION_SECS
            && pod.is_some()
            && spec
                .audiences
                .iter()
                .all(|audience| self.issuer.audiences().contains(audience));
        kubernetes.warnafter = is_extended.then_some(now + spec.expiration_secs);
        let claims = Claims {
            exp: now
                + if is_extended {
                    MAX_TOKEN_TTL_SECS
                } else {
                    spec.expiration_secs
                },
            iat: now,
            nbf: now,
            iss: self.issuer.name().into(),
            jti: self.env.random_uid(),
            sub: kubernetes.user_name(),
            aud: spec.audiences,
            kubernetes,
        };
        let key_set = self.issuer.signing_keys().await?;
        let token = key_set.sign(&claims, now)?;
        request["metadata"] = json!({
            "name": account.name,
            "namespace": account.namespace,
            "creationTimestamp": rfc3339(now),
        });
        request["spec"]["audiences"] = json!(claims.aud);
        request["spec"]["expirationSeconds"] = json!(spec.expiration_secs);
        request["status"] =
            json!({"token": token, "expirationTimestamp": rfc3339(now + spec.expiration_secs)});
        Ok(request)
    }

    /// Looks up the bound object and records it in the claims. Returns the object if it is a pod.
    async fn bind_token(
        &self,
        spec: &TokenSpec,
        kubernetes: &mut KubernetesClaims,
    ) -> Result<Option<Value>> {
        let Some(bound) = &spec.bound else {
            return Ok(None);
        };
        let kinds = [("Pod", "pods"), ("Secret", "secrets"), ("Node", "nodes")];
        let Some((kind, plural)) = kinds.into_iter().find(|(kind, _)| bound.has_kind(kind)) else {
            let (group, version) = bound
                .api_version
                .split_once('/')
                .unwrap_or(("", &bound.api_version));
            return Err(Status::bad_request(format!(
                "cannot bind token to object of type {group}/{version}, Kind={}",
                bound.kind
            )));
        };
        let object = self
            .get_core_object(plural, &kubernetes.namespace, &bound.object.name)
            .await?;
        let actual = object_ref(&object);
        if !bound.object.uid.is_empty() && bound.object.uid != actual.uid {
            return Err(uid_mismatch_error(kind, &bound.object));
        }
        match kind {
            "Secret" => kubernetes.secret = Some(actual),
            "Node" => kubernetes.node = Some(actual),
            _ => {
                if str_at(&object, &["spec", "serviceAccountName"])
                    != kubernetes.serviceaccount.name
                {
                    let account = go_quote(&kubernetes.serviceaccount.name);
                    let reason = format!(
                        "cannot bind token for serviceaccount {account} to pod running with \
                         different serviceaccount name."
                    );
                    return Err(Status::bad_request(reason));
                }
                kubernetes.pod = Some(actual);
                kubernetes.node = self.node_ref_of_pod(&object).await?;
                return Ok(Some(object));
            }
        }
        Ok(None)
    }

    /// Returns a reference to the pod's node. If the Node object does not exist, the reference has
    /// only a name.
    async fn node_ref_of_pod(&self, pod: &Value) -> Result<Option<ObjectRef>> {
        let name = str_at(pod, &["spec", "nodeName"]);
        if name.is_empty() {
            return Ok(None);
        }
        let node = self
            .storage
            .read_for_write(&Target::new(
                &self.storage.builtin_type("", "v1", "nodes"),
                "",
                name,
            ))
            .await?;
        Ok(Some(node.value.as_ref().map_or_else(
            || ObjectRef {
                name: name.into(),
                uid: String::new(),
            },
            object_ref,
        )))
    }

    async fn get_core_object(&self, plural: &str, namespace: &str, name: &str) -> Result<Value> {
        let target = Target::new(
            &self.storage.builtin_type("", "v1", plural),
            namespace,
            name,
        );
        self.storage.get(&target, None).await?.parse().await
    }
}

/// Rejects a request that has the UID of another ServiceAccount, such as a deleted one with the
/// same name.
fn check_account_uid(request: &Value, account: &Value) -> Result<()> {
    let requested = str_at(request, &["metadata", "uid"]);
    let ObjectRef { name, uid } = object_ref(account);
    if requested.is_empty() || requested == uid {
        return Ok(());
    }
    let reason = format!(
        "the UID in the token request ({requested}) does not match the UID of the service account \
         ({uid})"
    );
    let message = format!(
        "Operation cannot be fulfilled on TokenRequest.authentication.k8s.io {}: {reason}",
        go_quote(&name)
    );
    Err(Status::new(Code::Conflict, message).with_details(Details {
        name,
        kind: "TokenRequest".into(),
        ..Details::default()
    }))
}

const UID_MISMATCH_DETAIL: &str =
    "does not match the UID in record. The object might have been deleted and then recreated";

fn uid_mismatch_error(kind: &str, requested: &ObjectRef) -> Status {
    let ObjectRef { name, uid } = requested;
    let message = format!(
        "Operation cannot be fulfilled on {kind} {}: the UID in the bound object reference \
         ({uid}) {UID_MISMATCH_DETAIL}",
        go_quote(name)
    );
    Status::new(Code::Conflict, message).with_details(Details {
        name: name.clone(),
        kind: kind.into(),
        ..Details::default()
    })
}

/// Checks that a node requests a token for one of its own pods, and returns that pod.
fn check_node_binding<'a>(
    node: &str,
    spec: &TokenSpec,
    pod: Option<&'a Value>,
) -> std::result::Result<&'a Value, &'static str> {
    let (Some(bound), Some(pod)) = (&spec.bound, pod) else {
        return Err("node requested token not bound to a pod");
    };
    if bound.object.uid.is_empty() {
        return Err("node requested token with a pod binding without a uid");
    }
    if str_at(pod, &["spec", "nodeName"]) == node {
        Ok(pod)
    } else {
        Err("node requested token bound to a pod scheduled on a different node")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiration_seconds_is_validated() {
        let seconds = |seconds: Value| {
            parse_spec(
                &json!({"spec": {"expirationSeconds": seconds}}),
                &["api".into()],
            )
        };
        let Ok(default_spec) = seconds(json!(null)) else {
            panic!("an empty spec should be valid")
        };
        assert_eq!(
            (default_spec.expiration_secs, default_spec.audiences),
            (DEFAULT_EXPIRATION_SECS, vec!["api".to_owned()])
        );
        for (given, is_valid) in [
            (599, false),
            (600, true),
            (MAX_EXPIRATION_SECS, true),
            (MAX_EXPIRATION_SECS + 1, false),
            (-1, false),
        ] {
            let error_code = seconds(json!(given)).err().map(|status| status.http_code);
            assert_eq!(error_code, (!is_valid).then_some(422), "{given}");
        }
    }

    #[test]
    fn node_can_request_tokens_only_for_its_own_pods() {
        let spec_with_uid = |uid: &str| {
            let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": uid});
            parse_spec(&json!({"spec": {"boundObjectRef": reference}}), &[])
                .ok()
                .unwrap()
        };
        let pod = json!({"spec": {"nodeName": "n1"}});
        assert_eq!(
            check_node_binding("n1", &spec_with_uid("u"), Some(&pod)),
            Ok(&pod)
        );
        assert!(
            check_node_binding("n2", &spec_with_uid("u"), Some(&pod))
                .unwrap_err()
                .contains("a different node")
        );
        assert!(
            check_node_binding("n1", &spec_with_uid(""), Some(&pod))
                .unwrap_err()
                .contains("without a uid")
        );
        assert!(
            check_node_binding("n1", &spec_with_uid("u"), None)
                .unwrap_err()
                .contains("not bound to a pod")
        );
    }
}
