//! The JWT claims of service account tokens, in Kubernetes' format.

use std::collections::BTreeMap;

use kontiki_registry::authz::User;
use serde::{Deserialize, Serialize};

/// The tolerated clock skew. A token also stays valid for this long after the deletion timestamp of
/// an object that it depends on.
pub(crate) const LEEWAY_SECS: i64 = 60;

/// The claims of a bound service account token. All times are in seconds since the epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    /// The audiences.
    pub(crate) aud: Vec<String>,
    /// The expiration time.
    pub(crate) exp: i64,
    /// The time of issue.
    pub(crate) iat: i64,
    /// The issuer.
    pub(crate) iss: String,
    /// The token's unique ID.
    /// Empty in a token that kube-apiserver issued before 1.30.
    #[serde(default)]
    pub(crate) jti: String,
    /// Kubernetes' private claims.
    #[serde(rename = "kubernetes.io")]
    pub(crate) kubernetes: KubernetesClaims,
    /// The time before which the token is not valid.
    pub(crate) nbf: i64,
    /// The subject: the ServiceAccount's user name.
    pub(crate) sub: String,
}

/// The `kubernetes.io` claim: the token's ServiceAccount and the object that the token is bound to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KubernetesClaims {
    pub(crate) namespace: String,
    /// The pod's node or, without a pod, the node that the token is bound to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<ObjectRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<ObjectRef>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<ObjectRef>,
    pub(crate) serviceaccount: ObjectRef,
    /// When the client should have refreshed the token. Set if the token's lifetime was extended
    /// beyond the requested one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warnafter: Option<i64>,
}

/// A reference to an object by name and UID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ObjectRef {
    pub(crate) name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) uid: String,
}

impl KubernetesClaims {
    /// Returns the ServiceAccount's user name.
    pub(crate) fn user_name(&self) -> String {
        user_name(&self.namespace, &self.serviceaccount.name)
    }
}

/// The period in which a token is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Validity {
    not_before: i64,
    expires_at: i64,
}

impl Validity {
    /// The validity of a token that never expires.
    pub(crate) const UNLIMITED: Self = Self {
        not_before: 0,
        expires_at: i64::MAX,
    };

    /// Checks that `now` is within the period, allowing for clock skew.
    ///
    /// # Errors
    /// Fails if the token has expired or is not valid yet.
    pub(crate) fn check(self, now: i64) -> Result<(), &'static str> {
        if now - LEEWAY_SECS > self.expires_at {
            return Err("service account token has expired");
        }
        if now + LEEWAY_SECS < self.not_before {
            Err("service account token is not valid yet")
        } else {
            Ok(())
        }
    }
}

fn user_name(namespace: &str, account: &str) -> String {
    format!("system:serviceaccount:{namespace}:{account}")
}

fn service_account_groups(namespace: &str) -> Vec<String> {
    vec![
        "system:serviceaccounts".into(),
        format!("system:serviceaccounts:{namespace}"),
        "system:authenticated".into(),
    ]
}

/// The issuer of legacy tokens, which are stored in Secrets.
pub(crate) const LEGACY_ISSUER: &str = "kubernetes/serviceaccount";

/// The claims of a legacy token, which is valid as long as its Secret exists.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LegacyClaims {
    iss: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub(crate) namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub(crate) secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub(crate) account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub(crate) uid: String,
    sub: String,
}

impl LegacyClaims {
    pub(crate) fn new(namespace: &str, secret: &str, account: ObjectRef) -> Self {
        let ObjectRef { name, uid } = account;
        let sub = user_name(namespace, &name);
        Self {
            iss: LEGACY_ISSUER.into(),
            namespace: namespace.into(),
            secret: secret.into(),
            account: name,
            uid,
            sub,
        }
    }

    /// Returns the user that the token authenticates.
    pub(crate) fn user(&self) -> User {
        let name = user_name(&self.namespace, &self.account);
        User {
            name,
            groups: service_account_groups(&self.namespace),
            uid: self.uid.clone(),
            extra: BTreeMap::new(),
        }
    }
}

impl Claims {
    pub(crate) fn validity(&self) -> Validity {
        Validity {
            not_before: self.nbf.max(self.iat),
            expires_at: self.exp,
        }
    }

    /// Returns the user that the token authenticates.
    pub(crate) fn user(&self) -> User {
        let KubernetesClaims {
            namespace,
            node,
            pod,
            serviceaccount,
            ..
        } = &self.kubernetes;
        let mut extra = BTreeMap::new();
        let mut add = |key: &str, value: &str| {
            if !value.is_empty() {
                extra.insert(
                    format!("authentication.kubernetes.io/{key}"),
                    vec![value.to_owned()],
                );
            }
        };
        if !self.jti.is_empty() {
            add("credential-id", &format!("JTI={}", self.jti));
        }
        for (object, name, uid) in [
            (node, "node-name", "node-uid"),
            (pod, "pod-name", "pod-uid"),
        ] {
            if let Some(object) = object {
                add(name, &object.name);
                add(uid, &object.uid);
            }
        }
        User {
            name: self.kubernetes.user_name(),
            groups: service_account_groups(namespace),
            uid: serviceaccount.uid.clone(),
            extra,
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn object_ref(name: &str) -> ObjectRef {
        ObjectRef {
            name: name.into(),
            uid: format!("{name}-uid"),
        }
    }

    fn test_claims() -> Claims {
        let kubernetes = KubernetesClaims {
            namespace: "ns".into(),
            node: Some(ObjectRef {
                name: "n1".into(),
                uid: String::new(),
            }),
            pod: Some(object_ref("p")),
            serviceaccount: object_ref("robot"),
            ..KubernetesClaims::default()
        };
        let aud = vec!["api".into()];
        let sub = kubernetes.user_name();
        Claims {
            aud,
            exp: 2_000,
            iat: 1_000,
            iss: "i".into(),
            jti: "j".into(),
            kubernetes,
            nbf: 1_000,
            sub,
        }
    }

    #[test]
    fn token_of_an_older_kubernetes_needs_no_id() {
        let kubernetes = json!({"namespace": "ns", "serviceaccount": {"name": "robot"}});
        let claims = json!({
            "aud": [], "exp": 2, "iat": 1, "iss": "i", "nbf": 1, "sub": "s",
            "kubernetes.io": kubernetes,
        });
        assert!(
            Claims::deserialize(&claims)
                .unwrap()
                .user()
                .extra
                .is_empty()
        );
    }

    #[test]
    fn claims_serialize_as_in_kubernetes() {
        let expected = json!({
            "aud": ["api"],
            "exp": 2_000,
            "iat": 1_000,
            "iss": "i",
            "jti": "j",
            "nbf": 1_000,
            "sub": "system:serviceaccount:ns:robot",
            "kubernetes.io": {
                "namespace": "ns",
                "node": { "name": "n1" },
                "pod": { "name": "p", "uid": "p-uid" },
                "serviceaccount": { "name": "robot", "uid": "robot-uid" },
            },
        });
        assert_eq!(kontiki_tree::to_value(test_claims()).unwrap(), expected);
        assert_eq!(
            kontiki_tree::from_value::<Claims>(expected).unwrap(),
            test_claims()
        );
    }

    #[test]
    fn validity_tolerates_clock_skew() {
        for (now, is_valid) in [(939, false), (940, true), (2_060, true), (2_061, false)] {
            assert_eq!(
                test_claims().validity().check(now).is_ok(),
                is_valid,
                "{now}"
            );
        }
        assert_eq!(Validity::UNLIMITED.check(i64::MAX / 2), Ok(()));
    }

    #[test]
    fn user_has_account_identity_and_pod_extras() {
        let user = test_claims().user();
        assert_eq!(
            user.groups,
            [
                "system:serviceaccounts",
                "system:serviceaccounts:ns",
                "system:authenticated"
            ]
        );
        let extra = [
            ("credential-id", "JTI=j"),
            ("node-name", "n1"),
            ("pod-name", "p"),
            ("pod-uid", "p-uid"),
        ];
        let extra = extra.map(|(key, value)| {
            (
                format!("authentication.kubernetes.io/{key}"),
                vec![value.to_owned()],
            )
        });
        assert_eq!(
            (user.name.as_str(), user.uid.as_str()),
            ("system:serviceaccount:ns:robot", "robot-uid")
        );
        assert_eq!(user.extra, BTreeMap::from(extra));
    }
}
