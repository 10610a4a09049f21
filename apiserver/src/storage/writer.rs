//! [`Writer`]: who made a write, and when. The store's revisions have neither, so each transaction
//! also puts them into one key, from whose versions the object history reads them.

use std::borrow::Cow;

use bytes::Bytes;
use kontiki_base::env::WallMs;
use kontiki_base::kv::{Op, PutReq};
use kontiki_registry::resource_type::ResourceType;

use super::keys::HISTORY_WRITER_KEY;

/// A longer user name is truncated.
const MAX_USER_BYTES: usize = 512;

/// The user names of servers have this prefix.
pub(crate) const SERVER_PREFIX: &str = "kontiki:";

/// Returns the name under which a write is recorded. All controllers of a server share its user, so
/// their field manager is appended: `kontiki:server-1 (job-controller)`. Servers that do not know
/// this form take it for a user name.
pub(crate) fn recorded_name<'a>(user: &'a str, field_manager: &str) -> Cow<'a, str> {
    if user.starts_with(SERVER_PREFIX) && !field_manager.is_empty() {
        format!("{user} ({field_manager})").into()
    } else {
        user.into()
    }
}

/// Splits a [`recorded_name`] into the user and the controller, which can be empty.
pub(crate) fn user_and_controller(recorded: &str) -> (&str, &str) {
    let of_server = recorded
        .strip_suffix(')')
        .filter(|name| name.starts_with(SERVER_PREFIX));
    of_server
        .and_then(|name| name.split_once(" ("))
        .unwrap_or((recorded, ""))
}

/// Returns whether the changes of a resource are recorded. Events are a history themselves, and
/// Leases change every few seconds.
pub(crate) fn has_history(resource_type: &ResourceType) -> bool {
    resource_type.is_stored()
        && resource_type.group != "coordination.k8s.io"
        && resource_type.key_prefix != "/registry/events"
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Writer<'a> {
    pub(crate) user: &'a str,
    pub(crate) time_ms: i64,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(user: &'a str, now: WallMs) -> Self {
        Self {
            user: &user[..user.floor_char_boundary(MAX_USER_BYTES)],
            time_ms: now.0,
        }
    }

    pub(crate) fn parse(value: &'a [u8]) -> Option<Self> {
        let (time_ms, user) = str::from_utf8(value).ok()?.split_once(' ')?;
        Some(Self {
            user,
            time_ms: time_ms.parse().ok()?,
        })
    }

    pub(crate) fn to_op(self) -> Op {
        Op::Put(PutReq {
            key: Bytes::from_static(HISTORY_WRITER_KEY.as_bytes()),
            value: format!("{} {}", self.time_ms, self.user).into(),
            ..PutReq::default()
        })
    }
}
