//! How long a write is prepared again after conflicts.

use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_registry::status::Status;

use crate::request::request_info::REQUEST_TIMEOUT;
use crate::storage::Target;

/// Yields once for each attempt of a write. As in Kubernetes, only the request's time limits them,
/// because each conflict means that another write has succeeded.
pub(crate) fn attempts(env: &dyn Env) -> impl Iterator<Item = ()> + Send {
    let start = env.now_mono();
    std::iter::from_fn(move || (env.now_mono().since(start) < REQUEST_TIMEOUT).then_some(()))
}

/// Returns the error for a write that conflicted on every attempt.
pub(crate) fn contention_error(target: &Target) -> Status {
    let object_name = format!(
        "{} {:?}",
        target.resource_type.group_resource(),
        target.name
    );
    Status::new(
        Code::Conflict,
        format!("cannot write {object_name}: too many concurrent writes; please try again"),
    )
}
