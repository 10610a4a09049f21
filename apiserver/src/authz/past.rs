//! How far into the past a user's permission to read reaches.
//!
//! A permission applies from when it was granted, which only RBAC records. Whoever gets a group or a
//! credential gains old bindings, though, so earlier contents of Secrets also need [`HISTORY_VERB`].

use kontiki_base::Revision;
use kontiki_registry::authz::{Target, User};

use super::authorizer::Authorizer;
use super::checks::Checks;

/// The verb that permits reading earlier contents of Secrets. With it, an authorizer other than RBAC
/// permits that for any resource.
pub(crate) const HISTORY_VERB: &str = "history";

pub(crate) fn is_secret(target: Target<'_>) -> bool {
    matches!(
        target,
        Target::Resource {
            group: "",
            resource: "secrets",
            ..
        }
    )
}

impl Authorizer {
    /// Returns the revision since which RBAC has allowed a request, if it does.
    pub(crate) fn granted_at(
        &self,
        user: &User,
        verb: &str,
        target: Target<'_>,
    ) -> Option<Revision> {
        if user.in_group("system:masters") {
            return Some(Revision::ZERO);
        }
        self.rbac.policy().allowed_since(user, verb, target)
    }
}

impl Checks<'_> {
    /// Returns the earliest revision at which a user who may `verb` the target now may see it, or
    /// `None` if that user may see only the present.
    pub(crate) fn readable_since(
        &self,
        user: &User,
        verb: &str,
        target: Target<'_>,
    ) -> Option<Revision> {
        let granted_at = |verb| self.authorizer.granted_at(user, verb, target);
        let read = granted_at(verb);
        if read.is_some() && !is_secret(target) {
            return read;
        }
        self.allows(user, HISTORY_VERB, target)
            .then(|| read.max(granted_at(HISTORY_VERB)).unwrap_or(Revision::ZERO))
    }
}
