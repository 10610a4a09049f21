//! [`Writer`]: who made a write, and when. The store's revisions have neither, so each transaction
//! also puts them into one key, from whose versions the object history reads them.

use bytes::Bytes;
use kontiki_base::env::WallMs;
use kontiki_base::kv::{Op, PutReq};
use kontiki_registry::resource_type::ResourceType;

use super::keys::HISTORY_WRITER_KEY;

/// A longer user name is truncated.
const MAX_USER_BYTES: usize = 512;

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
