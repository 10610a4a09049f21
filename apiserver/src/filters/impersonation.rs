//! Impersonation: the `Impersonate-*` headers, and the authorization that they need.
//!
//! The constrained modes (KEP-5284) are tried first. Each needs two permissions: `impersonate:MODE`
//! on the identity, and `impersonate-on:MODE:VERB` on what the request does. The legacy verb
//! `impersonate` on the identity allows every request.

use std::collections::BTreeMap;

use http::HeaderMap;
use kontiki_registry::authz::{self, Decision, Target, User};
use kontiki_registry::schema::uri;
use kontiki_registry::status::Status;
use kontiki_registry::validation::names;

use crate::error::Result;
use crate::request::user::NODE_NAME_EXTRA;

const AUTHENTICATION_GROUP: &str = "authentication.k8s.io";
/// The rest of the header name is the percent-encoded key of a user extra.
const EXTRA_HEADER_PREFIX: &str = "impersonate-extra-";
/// With at least this many groups or extras, a constrained mode first checks the name `*`, as
/// kube-apiserver does.
const WILDCARD_THRESHOLD: usize = 4;

/// Decides whether the caller may use a verb on a target.
pub(crate) type Authorizer<'a> = dyn Fn(&str, Target<'_>) -> Decision + Sync + 'a;

/// A constrained impersonation mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// A pod's service account impersonates the node that the pod runs on.
    AssociatedNode,
    ArbitraryNode,
    ServiceAccount,
    /// Any user that is neither a node nor a service account.
    UserInfo,
}

impl Mode {
    fn name(self) -> &'static str {
        match self {
            Self::AssociatedNode => "associated-node",
            Self::ArbitraryNode => "arbitrary-node",
            Self::ServiceAccount => "serviceaccount",
            Self::UserInfo => "user-info",
        }
    }

    fn verb(self) -> String {
        format!("impersonate:{}", self.name())
    }
}

/// The identity that a request's headers specify, without the groups that the server adds.
#[derive(Clone, Debug)]
pub(crate) struct ImpersonationRequest(User);

/// An impersonation that was allowed.
#[derive(Debug)]
pub(crate) struct ImpersonationGrant {
    pub(crate) user: User,
    /// The verb of the constrained mode that allowed it; `None` for legacy impersonation.
    pub(crate) constraint: Option<String>,
}

/// Runs authorization checks for one caller.
#[derive(Clone, Copy)]
struct PermissionChecker<'a> {
    caller: &'a User,
    authorizer: &'a Authorizer<'a>,
}

impl PermissionChecker<'_> {
    fn require(self, verb: &str, target: Target<'_>) -> Result<()> {
        match (self.authorizer)(verb, target) {
            Decision::Allow => Ok(()),
            Decision::Deny(reason) => Err(authz::forbidden(self.caller, verb, target, &reason)),
        }
    }
}

fn identity_target<'a>(group: &'a str, resource: &'a str, name: &'a str) -> Target<'a> {
    Target::Resource {
        group,
        resource,
        subresource: "",
        namespace: "",
        name,
    }
}

fn extra_target<'a>(key: &'a str, value: &'a str) -> Target<'a> {
    Target::Resource {
        group: AUTHENTICATION_GROUP,
        resource: "userextras",
        subresource: key,
        namespace: "",
        name: value,
    }
}

/// Returns the namespace and name if `user` is a service account's user name.
fn parse_service_account(user: &str) -> Option<(&str, &str)> {
    let (namespace, name) = user
        .strip_prefix("system:serviceaccount:")?
        .split_once(':')?;
    (names::is_dns1123_label(namespace) && names::is_dns1123_subdomain(name))
        .then_some((namespace, name))
}

/// Returns the node name if `user` is a node's user name.
fn parse_node_name(user: &str) -> Option<&str> {
    user.strip_prefix("system:node:")
        .filter(|name| names::is_dns1123_subdomain(name))
}

/// Returns all values of a header. An invalid value is an error, because ignoring it would run the
/// request as a different user than intended.
fn header_values(headers: &HeaderMap, name: &str) -> Result<Vec<String>> {
    let values = headers
        .get_all(name)
        .iter()
        .map(|value| String::from_utf8(value.as_bytes().to_vec()));
    values
        .collect::<std::result::Result<_, _>>()
        .map_err(|_| Status::bad_request(format!("the header {name} is not UTF-8")))
}

impl ImpersonationRequest {
    /// Parses the `Impersonate-*` headers. Returns `None` if there is no impersonation.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Result<Option<Self>> {
        let first = |name: &str| {
            header_values(headers, name).map(|values| values.into_iter().next().unwrap_or_default())
        };
        let mut extra = BTreeMap::<String, Vec<String>>::new();
        for header in headers.keys().map(http::HeaderName::as_str) {
            let Some(key) = header.strip_prefix(EXTRA_HEADER_PREFIX) else {
                continue;
            };
            let decoded = uri::unescape(key).and_then(|key| String::from_utf8(key).ok());
            extra
                .entry(decoded.unwrap_or_else(|| key.to_owned()).to_lowercase())
                .or_default()
                .extend(header_values(headers, header)?);
        }
        let groups = header_values(headers, "impersonate-group")?;
        let requested = Self(User {
            name: first("impersonate-user")?,
            uid: first("impersonate-uid")?,
            groups,
            extra,
        });
        match (requested.0.name.is_empty(), requested.is_name_only()) {
            (false, _) => Ok(Some(requested)),
            (true, true) => Ok(None),
            (true, false) => Err(Status::bad_request(
                "requested impersonation of groups, uid or extra without impersonating a user",
            )),
        }
    }

    /// Returns whether a constrained mode would allow the caller this identity for some request. If
    /// not, [`ImpersonationRequest::authorize`] gives the same decision for all actions.
    pub(crate) fn has_constrained_mode(&self, caller: &User, authorizer: &Authorizer<'_>) -> bool {
        self.modes(caller).into_iter().any(|mode| {
            self.check_identity(Some(mode), PermissionChecker { caller, authorizer })
                .is_ok()
        })
    }

    /// Authorizes the impersonation for a request that performs all of `actions`. The error reports
    /// the first check that failed.
    pub(crate) fn authorize(
        self,
        caller: &User,
        actions: &[(&str, Target<'_>)],
        authorizer: &Authorizer<'_>,
    ) -> Result<ImpersonationGrant> {
        let checker = PermissionChecker { caller, authorizer };
        let mut first_denial = None;
        for mode in self.modes(caller) {
            let check_action = |(verb, target): &(&str, Target<'_>)| {
                checker.require(&format!("impersonate-on:{}:{verb}", mode.name()), *target)
            };
            match actions
                .iter()
                .try_for_each(check_action)
                .and_then(|()| self.check_identity(Some(mode), checker))
            {
                Ok(()) => return Ok(self.grant(Some(mode))),
                Err(denial) => first_denial = first_denial.or(Some(denial)),
            }
        }
        self.check_identity(None, checker)
            .map_err(|denial| first_denial.unwrap_or(denial))?;
        Ok(self.grant(None))
    }

    fn is_name_only(&self) -> bool {
        self.0.uid.is_empty() && self.0.groups.is_empty() && self.0.extra.is_empty()
    }

    /// Returns the constrained modes that apply, in the order in which they are tried.
    fn modes(&self, caller: &User) -> Vec<Mode> {
        let runs_on = |node: &str| {
            parse_service_account(&caller.name).is_some()
                && caller
                    .extra
                    .get(NODE_NAME_EXTRA)
                    .is_some_and(|nodes| *nodes == [node])
        };
        match (
            parse_node_name(&self.0.name),
            parse_service_account(&self.0.name),
        ) {
            (None, None) => vec![Mode::UserInfo],
            _ if !self.is_name_only() => Vec::new(),
            (Some(node), _) if runs_on(node) => vec![Mode::AssociatedNode, Mode::ArbitraryNode],
            (Some(_), _) => vec![Mode::ArbitraryNode],
            (None, Some(_)) => vec![Mode::ServiceAccount],
        }
    }

    /// Checks every part of the identity. `mode` is `None` for legacy impersonation.
    fn check_identity(&self, mode: Option<Mode>, checker: PermissionChecker<'_>) -> Result<()> {
        let user = &self.0;
        let verb = mode.map_or_else(|| "impersonate".to_owned(), Mode::verb);
        let group = if mode.is_some() {
            AUTHENTICATION_GROUP
        } else {
            ""
        };
        let user_target = match (
            mode,
            parse_node_name(&user.name),
            parse_service_account(&user.name),
        ) {
            // The permission must hold on every node that the service account's pods run on.
            (Some(Mode::AssociatedNode), ..) => identity_target(group, "nodes", "*"),
            (Some(_), Some(node), _) => identity_target(group, "nodes", node),
            (_, _, Some((namespace, name))) => Target::Resource {
                group,
                resource: "serviceaccounts",
                subresource: "",
                namespace,
                name,
            },
            _ => identity_target(group, "users", &user.name),
        };
        checker.require(&verb, user_target)?;
        if !user.uid.is_empty() {
            checker.require(
                &verb,
                identity_target(AUTHENTICATION_GROUP, "uids", &user.uid),
            )?;
        }
        if mode.is_some() {
            self.check_constrained_values()
                .map_err(|(target, reason)| {
                    authz::forbidden(checker.caller, &verb, target, &reason)
                })?;
        }
        let require_all = |targets: &[Target<'_>], wildcard: Target<'_>| {
            if mode.is_some()
                && targets.len() >= WILDCARD_THRESHOLD
                && checker.require(&verb, wildcard).is_ok()
            {
                return Ok(());
            }
            targets
                .iter()
                .try_for_each(|target| checker.require(&verb, *target))
        };
        let groups: Vec<_> = user
            .groups
            .iter()
            .map(|name| identity_target(group, "groups", name))
            .collect();
        require_all(&groups, identity_target(group, "groups", "*"))?;
        let extras: Vec<_> = user
            .extra
            .iter()
            .flat_map(|(key, values)| values.iter().map(move |value| extra_target(key, value)))
            .collect();
        require_all(&extras, extra_target("*", "*"))
    }

    /// Fails with the target and the reason if the identity has a group or extra that no
    /// constrained mode allows.
    fn check_constrained_values(&self) -> std::result::Result<(), (Target<'_>, String)> {
        for (group, description) in [
            ("", "the empty string group"),
            ("system:masters", "the system:masters group"),
        ] {
            if self.0.in_group(group) {
                return Err((
                    identity_target(AUTHENTICATION_GROUP, "groups", group),
                    format!("impersonating {description} is not allowed"),
                ));
            }
        }
        for (key, values) in &self.0.extra {
            if key.is_empty() || !names::domain_prefixed_path(key).is_empty() {
                return Err((
                    extra_target("", ""),
                    format!(
                        "impersonating an invalid key in extra is not allowed: {key:?} has no \
                         domain prefix"
                    ),
                ));
            }
            if values.iter().any(String::is_empty) {
                return Err((
                    extra_target("", ""),
                    "impersonating the empty string value in extra is not allowed".into(),
                ));
            }
        }
        Ok(())
    }

    /// Adds the groups that the identity has by definition.
    fn grant(self, mode: Option<Mode>) -> ImpersonationGrant {
        let mut user = self.0;
        if matches!(mode, Some(Mode::AssociatedNode | Mode::ArbitraryNode)) {
            user.groups = vec!["system:nodes".into()];
        } else if let Some((namespace, _)) =
            parse_service_account(&user.name).filter(|_| user.groups.is_empty())
        {
            user.groups = vec![
                "system:serviceaccounts".into(),
                format!("system:serviceaccounts:{namespace}"),
            ];
        }
        let is_anonymous =
            user.name == User::anonymous().name || user.in_group("system:unauthenticated");
        let implied = if is_anonymous {
            "system:unauthenticated"
        } else {
            "system:authenticated"
        };
        if !user.in_group(implied) {
            user.groups.push(implied.into());
        }
        ImpersonationGrant {
            user,
            constraint: mode.map(Mode::verb),
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{HeaderName, HeaderValue};

    use super::*;

    const ROBOT: &str = "system:serviceaccount:ns:robot";

    fn parse_headers(headers: &[(&str, &str)]) -> Result<Option<ImpersonationRequest>> {
        let header = |(name, value): &(&str, &str)| {
            (
                HeaderName::try_from(format!("impersonate-{name}")).unwrap(),
                HeaderValue::from_bytes(value.as_bytes()).unwrap(),
            )
        };
        ImpersonationRequest::from_headers(&headers.iter().map(header).collect())
    }

    /// A pod's service account on node n1 lists pods, and has exactly these permissions, each as
    /// `verb group/resource/sub/namespace/name`.
    fn list_pods(headers: &[(&str, &str)], permissions: &[&str]) -> Result<ImpersonationGrant> {
        let extra = [(NODE_NAME_EXTRA.to_owned(), vec!["n1".to_owned()])].into();
        let caller = User {
            name: "system:serviceaccount:ns:agent".into(),
            extra,
            ..User::default()
        };
        let authorizer = |verb: &str, target: Target<'_>| {
            let Target::Resource {
                group,
                resource,
                subresource,
                namespace,
                name,
            } = target
            else {
                panic!("{target:?}")
            };
            let permission = format!("{verb} {group}/{resource}/{subresource}/{namespace}/{name}")
                .replace(AUTHENTICATION_GROUP, "authn");
            if permissions.contains(&permission.as_str()) {
                Decision::Allow
            } else {
                Decision::Deny(String::new())
            }
        };
        parse_headers(headers)?.unwrap().authorize(
            &caller,
            &[("list", identity_target("", "pods", ""))],
            &authorizer,
        )
    }

    /// Asserts that the impersonation succeeds with these permissions, and fails if any one of them
    /// is missing.
    #[track_caller]
    fn assert_requires_exactly(
        headers: &[(&str, &str)],
        permissions: &[&str],
    ) -> ImpersonationGrant {
        for missing in permissions {
            let rest: Vec<&str> = permissions
                .iter()
                .copied()
                .filter(|permission| permission != missing)
                .collect();
            assert_eq!(
                list_pods(headers, &rest).unwrap_err().http_code,
                403,
                "without {missing}"
            );
        }
        list_pods(headers, permissions).unwrap()
    }

    #[test]
    fn headers_must_name_a_user_in_utf8() {
        assert!(parse_headers(&[]).unwrap().is_none());
        for header in ["group", "uid", "extra-scopes"] {
            assert_eq!(
                parse_headers(&[(header, "x")]).unwrap_err().http_code,
                400,
                "{header}"
            );
        }
        assert_eq!(
            parse_headers(&[("user", "José")]).unwrap().unwrap().0.name,
            "José"
        );
        let latin1 = [(
            HeaderName::from_static("impersonate-user"),
            HeaderValue::from_bytes(b"Jos\xe9").unwrap(),
        )];
        assert_eq!(
            ImpersonationRequest::from_headers(&latin1.into_iter().collect())
                .unwrap_err()
                .http_code,
            400
        );
    }

    #[test]
    fn legacy_impersonation_needs_every_part_of_the_identity() {
        let headers = [
            ("user", "carol"),
            ("group", "system:masters"),
            ("uid", "7"),
            ("extra-example.com%2fscopes", "view"),
        ];
        let permissions = [
            "impersonate /users///carol",
            "impersonate /groups///system:masters",
            "impersonate authn/uids///7",
            "impersonate authn/userextras/example.com/scopes//view",
        ];
        let ImpersonationGrant { user, constraint } =
            assert_requires_exactly(&headers, &permissions);
        assert_eq!(constraint, None);
        assert_eq!(user.groups, ["system:masters", "system:authenticated"]);
        assert_eq!(user.uid, "7");
        assert_eq!(user.extra["example.com/scopes"], ["view"]);
    }

    #[test]
    fn legacy_impersonation_adds_implied_groups() {
        let account = "impersonate /serviceaccounts//ns/robot";
        let robot = assert_requires_exactly(&[("user", ROBOT)], &[account]).user;
        assert_eq!(
            robot.groups,
            [
                "system:serviceaccounts",
                "system:serviceaccounts:ns",
                "system:authenticated"
            ]
        );
        let in_group = assert_requires_exactly(
            &[("user", ROBOT), ("group", "g")],
            &[account, "impersonate /groups///g"],
        )
        .user;
        assert_eq!(in_group.groups, ["g", "system:authenticated"]);
        assert_eq!(
            assert_requires_exactly(
                &[("user", "system:anonymous")],
                &["impersonate /users///system:anonymous"]
            )
            .user,
            User::anonymous()
        );
        assert_eq!(
            assert_requires_exactly(
                &[("user", "system:node:n2")],
                &["impersonate /users///system:node:n2"]
            )
            .user
            .node_name(),
            None
        );
    }

    #[test]
    fn constrained_modes_need_the_identity_and_the_action() {
        for (name, mode, identity, first_group) in [
            (
                "system:node:n1",
                "associated-node",
                "nodes///*",
                "system:nodes",
            ),
            (
                "system:node:n2",
                "arbitrary-node",
                "nodes///n2",
                "system:nodes",
            ),
            (
                ROBOT,
                "serviceaccount",
                "serviceaccounts//ns/robot",
                "system:serviceaccounts",
            ),
            (
                "carol",
                "user-info",
                "users///carol",
                "system:authenticated",
            ),
        ] {
            let on_identity = format!("impersonate:{mode} authn/{identity}");
            let granted = assert_requires_exactly(
                &[("user", name)],
                &[
                    &on_identity,
                    &format!("impersonate-on:{mode}:list /pods///"),
                ],
            );
            assert_eq!(granted.constraint, Some(format!("impersonate:{mode}")));
            assert_eq!(granted.user.groups[0], first_group);
            let other_verb = format!("impersonate-on:{mode}:get /pods///");
            let denial = list_pods(&[("user", name)], &[&on_identity, &other_verb]).unwrap_err();
            assert!(
                denial.message.contains(&format!(
                    "cannot impersonate-on:{mode}:list resource \"pods\""
                )),
                "{}",
                denial.message
            );
        }
    }

    #[test]
    fn constrained_modes_apply_only_to_their_kind_of_identity() {
        let associated = [
            "impersonate:associated-node authn/nodes///*",
            "impersonate-on:associated-node:list /pods///",
        ];
        assert!(
            list_pods(&[("user", "system:node:n2")], &associated).is_err(),
            "the pod runs on another node"
        );
        assert!(
            list_pods(&[("user", "system:node:n1"), ("uid", "7")], &associated).is_err(),
            "only the name may be given"
        );
        for name in ["system:node:n1", ROBOT] {
            let as_user = format!("impersonate:user-info authn/users///{name}");
            assert!(
                list_pods(
                    &[("user", name)],
                    &[&as_user, "impersonate-on:user-info:list /pods///"]
                )
                .is_err(),
                "{name}"
            );
        }
    }

    #[test]
    fn user_info_mode_checks_groups_and_extras() {
        let base = [
            "impersonate:user-info authn/users///carol",
            "impersonate-on:user-info:list /pods///",
        ];
        for (header, value, target, allowed) in [
            ("group", "devs", "groups///devs", true),
            ("group", "system:masters", "groups///system:masters", false),
            ("group", "", "groups///", false),
            (
                "extra-example.com%2fscopes",
                "view",
                "userextras/example.com/scopes//view",
                true,
            ),
            (
                "extra-example.com%2fscopes",
                "",
                "userextras/example.com/scopes//",
                false,
            ),
            ("extra-scopes", "view", "userextras/scopes//view", false),
        ] {
            let headers = [("user", "carol"), (header, value)];
            let permission = format!("impersonate:user-info authn/{target}");
            assert_eq!(
                list_pods(&headers, &[base[0], base[1], &permission]).is_ok(),
                allowed,
                "{header}: {value}"
            );
            assert!(list_pods(&headers, &base).is_err(), "{header}: {value}");
        }
        let many = [
            ("user", "carol"),
            ("group", "a"),
            ("group", "b"),
            ("group", "c"),
            ("group", "d"),
        ];
        assert_requires_exactly(
            &many,
            &[base[0], base[1], "impersonate:user-info authn/groups///*"],
        );
    }
}
