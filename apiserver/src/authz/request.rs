//! What an authorizer is asked, and what it answers.

use kontiki_registry::authz::{Decision, Target, User};
use kontiki_registry::json::str_at;
use kontiki_registry::selector;
use kontiki_tree::{Value, json};

use crate::request::path::Path;
use crate::request::request_info::RequestInfo;

/// The attributes of a resource request that RBAC does not look at. Any of them can be empty.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AccessDetails<'a> {
    pub(crate) version: &'a str,
    /// The selectors, as the client sent them.
    pub(crate) labels: &'a str,
    pub(crate) fields: &'a str,
}

impl<'a> AccessDetails<'a> {
    pub(crate) fn of(info: &'a RequestInfo) -> Self {
        let Path::Resource(path) = &info.path else {
            return Self::default();
        };
        Self {
            version: &path.version,
            labels: info.query.get("labelSelector"),
            // A name in the path replaces the field selector.
            fields: if path.name.is_empty() {
                info.query.get("fieldSelector")
            } else {
                ""
            },
        }
    }

    pub(crate) fn version(version: &'a str) -> Self {
        Self {
            version,
            ..Self::default()
        }
    }
}

/// Upstream's `authorizer.Attributes`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AccessRequest<'a> {
    pub(super) user: &'a User,
    pub(super) verb: &'a str,
    pub(super) target: Target<'a>,
    pub(super) details: AccessDetails<'a>,
}

impl<'a> AccessRequest<'a> {
    pub(crate) fn new(user: &'a User, verb: &'a str, target: Target<'a>) -> Self {
        Self {
            user,
            verb,
            target,
            details: AccessDetails::default(),
        }
    }

    /// Drops the selectors for verbs that ignore them, because they would not narrow the request.
    pub(crate) fn with(self, details: AccessDetails<'a>) -> Self {
        let details = match self.verb {
            "list" | "watch" | "deletecollection" => details,
            _ => AccessDetails::version(details.version),
        };
        Self { details, ..self }
    }

    /// Reads the spec of a SubjectAccessReview, except for its user and its selectors.
    pub(crate) fn from_review(user: &'a User, spec: &'a Value) -> Self {
        if !spec["resourceAttributes"].is_object() {
            let text = |field| str_at(spec, &["nonResourceAttributes", field]);
            return Self::new(user, text("verb"), Target::Path(text("path")));
        }
        let text = |field| str_at(spec, &["resourceAttributes", field]);
        let target = Target::Resource {
            group: text("group"),
            resource: text("resource"),
            subresource: text("subresource"),
            namespace: text("namespace"),
            name: text("name"),
        };
        Self::new(user, text("verb"), target)
    }

    /// Returns the spec of a SubjectAccessReview. It has the empty fields too, as CEL expects.
    pub(super) fn to_review(self) -> Value {
        let Self {
            user,
            verb,
            target,
            details,
        } = self;
        let mut spec =
            json!({"user": user.name, "groups": user.groups, "uid": user.uid, "extra": user.extra});
        match target {
            Target::Path(path) => {
                spec["nonResourceAttributes"] = json!({"verb": verb, "path": path})
            }
            Target::Resource {
                group,
                resource,
                subresource,
                namespace,
                name,
            } => {
                spec["resourceAttributes"] = json!({
                    "verb": verb,
                    "group": group,
                    "version": if details.version.is_empty() { "*" } else { details.version },
                    "resource": resource,
                    "subresource": subresource,
                    "namespace": namespace,
                    "name": name,
                });
            }
        }
        for (field, requirements) in [
            (
                "labelSelector",
                selector::review::label_requirements(details.labels),
            ),
            (
                "fieldSelector",
                selector::review::field_requirements(details.fields),
            ),
        ] {
            if !requirements.is_empty() && spec["resourceAttributes"].is_object() {
                spec["resourceAttributes"][field] = json!({"requirements": requirements});
            }
        }
        spec
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Opinion {
    Allow,
    /// No later authorizer is asked.
    Deny,
    #[default]
    None,
}

/// The answer of one authorizer, or of all.
#[derive(Clone, Debug, Default)]
pub(crate) struct Verdict {
    pub(crate) opinion: Opinion,
    pub(crate) reason: String,
    /// Why a webhook gave no answer.
    pub(crate) error: Option<String>,
    /// The node authorizer had its turn, and could allow the request with fresher caches.
    pub(super) has_asked_nodes: bool,
}

impl Verdict {
    pub(super) fn new(opinion: Opinion, reason: impl Into<String>) -> Self {
        Self {
            opinion,
            reason: reason.into(),
            ..Self::default()
        }
    }

    /// Combines a verdict without an opinion with that of the next authorizer.
    pub(super) fn followed_by(self, mut next: Self) -> Self {
        next.has_asked_nodes |= self.has_asked_nodes;
        if next.opinion == Opinion::None {
            next.reason = [self.reason, next.reason].join("\n").trim().into();
            next.error = self.error.or(next.error);
        }
        next
    }

    pub(super) fn into_decision(self) -> Decision {
        match self.opinion {
            Opinion::Allow => Decision::Allow,
            Opinion::Deny | Opinion::None => Decision::Deny(self.error.unwrap_or(self.reason)),
        }
    }
}
