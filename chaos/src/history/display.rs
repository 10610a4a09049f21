//! `Display` implementations for operations, responses and fault outcomes, used in
//! counterexamples, reports and traces.

use std::fmt::{self, Display, Formatter};

use super::ops::{
    Change, Compare, CompareOp, CompareTarget, KvOp, KvOpResult, LeaseOp, ObservedKv, OpRequest,
    OpResponse, RangeQuery,
};
use super::record::FaultOutcome;

/// Values are truncated to this many characters.
const MAX_VALUE_CHARS: usize = 48;

impl Display for FaultOutcome {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Installed { proof } => f.write_str(proof),
            Self::Skipped { reason } => write!(f, "skipped: {reason}"),
            Self::Indeterminate { reason } => write!(f, "UNPROVEN: {reason}"),
        }
    }
}

/// Displays a value without its padding. Simulated clients pad short values with underscores to
/// make them large.
struct ShortValue<'a>(&'a str);

impl Display for ShortValue<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let trimmed = self.0.trim_end_matches('_');
        let (head, tail) = trimmed
            .split_once("___")
            .map_or((trimmed, ""), |(head, rest)| {
                (head, rest.trim_start_matches('_'))
            });
        match head.char_indices().nth(MAX_VALUE_CHARS) {
            Some((end, _)) => write!(f, "{}…", &head[..end]),
            None if tail.is_empty() => f.write_str(head),
            None => write!(
                f,
                "{head}…{}",
                tail.chars().take(MAX_VALUE_CHARS).collect::<String>()
            ),
        }
    }
}

/// Displays the result of reading a key: its value and mod revision, or that it does not exist.
pub(crate) struct ReadValue<'a>(pub(crate) Option<(&'a str, i64)>);

impl Display for ReadValue<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => f.write_str("no such key"),
            Some((value, revision)) => write!(f, "{} (mod revision {revision})", ShortValue(value)),
        }
    }
}

impl Display for Change {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{} = {}", self.key, ShortValue(value)),
            None => write!(f, "{} deleted", self.key),
        }
    }
}

/// Writes `items` with `separator` between them.
fn write_joined<T: Display>(f: &mut Formatter<'_>, items: &[T], separator: &str) -> fmt::Result {
    for (n, item) in items.iter().enumerate() {
        write!(f, "{}{item}", if n > 0 { separator } else { "" })?;
    }
    Ok(())
}

/// Displays a key range given as key and range end, as in etcd.
struct KeySpan<'a>(&'a str, &'a str);

impl Display for KeySpan<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.1 {
            "" => f.write_str(self.0),
            "\0" => write!(f, "all keys from {}", self.0),
            end => write!(f, "{} to {end}", self.0),
        }
    }
}

impl Display for RangeQuery {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let verb = if self.count_only { "count" } else { "read" };
        write!(f, "{verb} {}", KeySpan(&self.key, &self.end))?;
        if self.revision != 0 {
            write!(f, " at revision {}", self.revision)?;
        }
        if self.limit != 0 {
            write!(f, ", limit {}", self.limit)?;
        }
        f.write_str(if self.keys_only { ", keys only" } else { "" })?;
        f.write_str(if self.serializable {
            ", serializable"
        } else {
            ""
        })
    }
}

impl Display for KvOp {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put {
                key,
                value,
                lease: 0,
                ..
            } => write!(f, "write {key} = {}", ShortValue(value)),
            Self::Put {
                key, value, lease, ..
            } => write!(f, "write {key} = {} with lease {lease}", ShortValue(value)),
            Self::Range(range) => range.fmt(f),
            Self::Delete { key, end, .. } => write!(f, "delete {}", KeySpan(key, end)),
        }
    }
}

impl Display for Compare {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let op = match self.op {
            CompareOp::Equal => "=",
            CompareOp::Greater => ">",
            CompareOp::Less => "<",
            CompareOp::NotEqual => "≠",
        };
        let key = &self.key;
        match &self.target {
            CompareTarget::Version(n) => write!(f, "version of {key} {op} {n}"),
            CompareTarget::Create(n) => write!(f, "create revision of {key} {op} {n}"),
            CompareTarget::Mod(n) => write!(f, "mod revision of {key} {op} {n}"),
            CompareTarget::Value(value) => write!(f, "{key} {op} {}", ShortValue(value)),
            CompareTarget::Lease(n) => write!(f, "lease of {key} {op} {n}"),
        }
    }
}

impl Display for OpRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { key, value } => write!(f, "write {key} = {}", ShortValue(value)),
            Self::Get { key } => write!(f, "read {key}"),
            Self::Cas {
                key,
                expect: 0,
                value,
            } => write!(
                f,
                "write {key} = {} if it does not exist",
                ShortValue(value)
            ),
            Self::Cas { key, expect, value } => write!(
                f,
                "write {key} = {} if its mod revision is {expect}",
                ShortValue(value)
            ),
            Self::Delete { key } => write!(f, "delete {key}"),
            Self::Single(step) => step.fmt(f),
            Self::Txn {
                compare,
                success,
                failure,
            } => {
                f.write_str("if ")?;
                write_joined(f, compare, " and ")?;
                f.write_str(": ")?;
                write_joined(f, success, ", ")?;
                f.write_str("; else: ")?;
                write_joined(f, failure, ", ")
            }
            Self::Lease(LeaseOp::Grant { id, ttl }) => {
                write!(f, "grant lease {id} with TTL {ttl} s")
            }
            Self::Lease(LeaseOp::KeepAlive { id }) => write!(f, "renew lease {id}"),
            Self::Lease(LeaseOp::Revoke { id }) => write!(f, "revoke lease {id}"),
            Self::Lease(LeaseOp::TimeToLive { id }) => write!(f, "get TTL of lease {id}"),
            Self::Compact { revision } => write!(f, "compact at revision {revision}"),
        }
    }
}

impl Display for ObservedKv {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} = {} (mod revision {}",
            self.key,
            ShortValue(&self.value),
            self.mod_revision
        )?;
        if self.lease != 0 {
            write!(f, ", lease {}", self.lease)?;
        }
        f.write_str(")")
    }
}

impl Display for KvOpResult {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put { prev: None } => f.write_str("written"),
            Self::Put { prev: Some(prev) } => write!(f, "written, replacing {prev}"),
            Self::Range { kvs, count, .. } if kvs.is_empty() => write!(f, "{count} keys"),
            Self::Range { kvs, more, count } => {
                write_joined(f, kvs, ", ")?;
                if *more {
                    write!(f, ", {count} in total")
                } else {
                    Ok(())
                }
            }
            Self::Delete { deleted, prevs } if prevs.is_empty() => write!(f, "{deleted} deleted"),
            Self::Delete { prevs, .. } => {
                f.write_str("deleted ")?;
                write_joined(f, prevs, ", ")
            }
        }
    }
}

impl Display for OpResponse {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if let Some(revision) = self.revision() {
            write!(f, "at revision {revision}: ")?;
        }
        match self {
            Self::Written { .. } => f.write_str("done"),
            Self::Read { found, .. } => ReadValue(
                found
                    .as_ref()
                    .map(|(value, mod_revision)| (value.as_str(), *mod_revision)),
            )
            .fmt(f),
            Self::CompareFailed { .. } => f.write_str("not written, the comparison failed"),
            Self::NothingDeleted { .. } => f.write_str("nothing to delete"),
            Self::Single { step, .. } => step.fmt(f),
            Self::Txn {
                succeeded, steps, ..
            } => {
                f.write_str(if *succeeded {
                    "comparison succeeded: "
                } else {
                    "comparison failed: "
                })?;
                write_joined(f, steps, ", ")
            }
            Self::Lease { ttl, .. } if *ttl > 0 => write!(f, "TTL {ttl} s"),
            Self::Lease { .. } => f.write_str("the lease no longer exists"),
            Self::Compacted { .. } => f.write_str("done"),
            Self::Unknown { reason } => write!(f, "outcome unknown: {reason}"),
            Self::Refused { reason } => write!(f, "refused: {reason}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn observed_kv(key: &str, value: &str) -> ObservedKv {
        ObservedKv {
            key: key.into(),
            value: value.into(),
            mod_revision: 7,
            ..ObservedKv::default()
        }
    }

    #[test]
    fn requests_and_responses_display_readably() {
        let put = |value: &str| KvOp::Put {
            key: "k".into(),
            value: value.into(),
            lease: 0,
            prev: true,
        };
        let range = RangeQuery {
            key: "a".into(),
            end: "c".into(),
            revision: 5,
            limit: 2,
            serializable: true,
            ..RangeQuery::default()
        };
        let compare = Compare {
            key: "k".into(),
            target: CompareTarget::Mod(4),
            op: CompareOp::Less,
        };
        let txn = OpRequest::Txn {
            compare: vec![compare],
            success: vec![put("v1____")],
            failure: vec![KvOp::Range(range)],
        };
        let expected = "if mod revision of k < 4: write k = v1; else: read a to c at revision 5, \
            limit 2, serializable";
        assert_eq!(txn.to_string(), expected);
        let steps = vec![
            KvOpResult::Put {
                prev: Some(observed_kv("k", "old")),
            },
            KvOpResult::Range {
                kvs: vec![],
                more: false,
                count: 3,
            },
        ];
        let response = OpResponse::Txn {
            revision: 9,
            succeeded: true,
            steps,
        };
        assert_eq!(
            response.to_string(),
            "at revision 9: comparison succeeded: written, replacing k = old (mod revision 7), 3 \
             keys"
        );
        assert_eq!(
            OpResponse::Unknown {
                reason: "timeout".into()
            }
            .to_string(),
            "outcome unknown: timeout"
        );
        assert_eq!(
            OpRequest::Put {
                key: "k".into(),
                value: "c2-15_______.1".into()
            }
            .to_string(),
            "write k = c2-15….1"
        );
        assert_eq!(
            OpRequest::Put {
                key: "k".into(),
                value: "é".repeat(60)
            }
            .to_string(),
            format!("write k = {}…", "é".repeat(48))
        );
    }

    #[test]
    fn leases_and_missing_keys_display_readably() {
        assert_eq!(
            OpRequest::Lease(LeaseOp::TimeToLive { id: 5 }).to_string(),
            "get TTL of lease 5"
        );
        assert_eq!(
            OpResponse::Lease {
                revision: 3,
                ttl: 0
            }
            .to_string(),
            "at revision 3: the lease no longer exists"
        );
        assert_eq!(
            OpResponse::Read {
                revision: 3,
                found: None
            }
            .to_string(),
            "at revision 3: no such key"
        );
    }
}
