//! Generates random etcd operations. It covers every request form and uses few keys, so that
//! clients contend.

use crate::history::{Compare, CompareOp, CompareTarget, KvOp, OpRequest, OpResponse, RangeQuery};
use crate::load::kv::KEY_PREFIX;
use crate::load::watch::KEY_PREFIX_END;
use crate::sim::runtime::rng::RngStream;

/// A key that is never written.
const MISSING_KEY: &str = "chaos/none";

/// A lease ID that is never granted.
const MISSING_LEASE: i64 = 999_999_999_999;

/// One client's operation generator, with what that client has observed so far.
pub struct OpGenerator {
    client: u16,
    rng: RngStream,
    value_bytes: u16,
    /// The last observed revision and value of each key.
    last_seen: Vec<(i64, String)>,
    /// The highest revision that the client has observed.
    revision: i64,
    value_count: u64,
}

fn key_for_slot(slot: usize) -> String {
    format!("{KEY_PREFIX}k{slot}")
}

fn put_op(key: String, value: String) -> KvOp {
    KvOp::Put {
        key,
        value,
        lease: 0,
        prev: false,
    }
}

fn all_keys() -> RangeQuery {
    RangeQuery {
        key: KEY_PREFIX.into(),
        end: KEY_PREFIX_END.into(),
        ..RangeQuery::default()
    }
}

impl OpGenerator {
    /// Creates the generator for a client that works on `keys` keys.
    pub fn new(client: u16, keys: u8, value_bytes: u16, rng: RngStream) -> Self {
        Self {
            client,
            rng,
            value_bytes,
            last_seen: vec![(0, String::new()); usize::from(keys)],
            revision: 1,
            value_count: 0,
        }
    }

    /// Returns a value that is unique across all clients.
    pub fn unique_value(&mut self) -> String {
        self.value_count += 1;
        let pad = usize::try_from(self.rng.below(u64::from(self.value_bytes) + 1)).unwrap_or(0);
        format!("c{}-{}{}", self.client, self.value_count, "_".repeat(pad))
    }

    fn random_slot(&mut self) -> usize {
        usize::try_from(self.rng.below(self.last_seen.len() as u64)).unwrap_or(0)
    }

    /// Returns the slot of a key and the next operation on it.
    pub fn next_op(&mut self) -> (usize, OpRequest) {
        let slot = self.random_slot();
        let expect = self.last_seen[slot].0;
        let request = match self.rng.below(100) {
            0..26 => OpRequest::Get {
                key: key_for_slot(slot),
            },
            26..48 => OpRequest::Put {
                key: key_for_slot(slot),
                value: self.unique_value(),
            },
            48..64 => OpRequest::Cas {
                key: key_for_slot(slot),
                expect,
                value: self.unique_value(),
            },
            64..69 => OpRequest::Delete {
                key: key_for_slot(slot),
            },
            69..82 => self.random_txn(slot),
            82..94 => OpRequest::Single(KvOp::Range(self.random_range())),
            94..96 => OpRequest::Single(KvOp::Delete {
                key: format!("{KEY_PREFIX}k"),
                end: format!("{KEY_PREFIX}k2"),
                prev: true,
            }),
            _ => OpRequest::Single(KvOp::Put {
                key: key_for_slot(slot),
                value: self.unique_value(),
                lease: 0,
                prev: true,
            }),
        };
        (slot, request)
    }

    /// Updates the observed state from an operation's response.
    pub fn observe(&mut self, slot: usize, request: &OpRequest, response: &OpResponse) {
        self.revision = self.revision.max(response.revision().unwrap_or(0));
        let last_seen = &mut self.last_seen[slot];
        match response {
            OpResponse::Written { revision } => {
                *last_seen = request
                    .value()
                    .map(|value| (*revision, value.to_owned()))
                    .unwrap_or_default()
            }
            OpResponse::Read { found, .. } => {
                *last_seen = found
                    .clone()
                    .map(|(value, revision_number)| (revision_number, value))
                    .unwrap_or_default()
            }
            OpResponse::Single { revision, .. } => {
                if let Some(value) = request.value() {
                    *last_seen = (*revision, value.to_owned());
                }
            }
            // The key may have been written. Its value does not matter for the next comparison.
            OpResponse::Txn {
                revision,
                succeeded: true,
                ..
            } => last_seen.0 = *revision,
            _ => {}
        }
    }

    /// Returns a random recent revision.
    fn recent_revision(&mut self) -> i64 {
        let age = i64::try_from(self.rng.below(40)).unwrap_or(0);
        (self.revision - age).max(1)
    }

    fn random_range(&mut self) -> RangeQuery {
        let revision_number = if self.rng.chance(350_000) {
            self.recent_revision()
        } else {
            0
        };
        let limit = i64::try_from(self.rng.below(4)).unwrap_or(0);
        let (key, end) = match self.rng.below(4) {
            0 => (format!("{KEY_PREFIX}k1"), format!("{KEY_PREFIX}k3")),
            1 => (format!("{KEY_PREFIX}k"), "\0".into()),
            _ => (KEY_PREFIX.into(), KEY_PREFIX_END.into()),
        };
        let serializable = self.rng.chance(350_000);
        let count_only = self.rng.chance(100_000);
        let keys_only = self.rng.chance(100_000);
        RangeQuery {
            key,
            end,
            revision: revision_number,
            limit,
            serializable,
            count_only,
            keys_only,
        }
    }

    fn random_compare(&mut self, slot: usize) -> Compare {
        let (modified, value) = self.last_seen[slot].clone();
        // Some comparisons use a key that does not exist.
        let key = if self.rng.chance(200_000) {
            MISSING_KEY.into()
        } else {
            key_for_slot(slot)
        };
        let target = match self.rng.below(8) {
            0 => CompareTarget::Value(if self.rng.chance(500_000) {
                value
            } else {
                format!("c{}", self.rng.below(9))
            }),
            1 => CompareTarget::Version(i64::try_from(self.rng.below(4)).unwrap_or(0)),
            2 => CompareTarget::Create(if self.rng.chance(500_000) {
                0
            } else {
                self.recent_revision()
            }),
            3 => CompareTarget::Lease(0),
            _ => CompareTarget::Mod(modified),
        };
        let op = *self.rng.pick(&[
            CompareOp::Equal,
            CompareOp::Equal,
            CompareOp::NotEqual,
            CompareOp::Greater,
            CompareOp::Less,
        ]);
        Compare { key, target, op }
    }

    /// Returns a transaction that writes several keys if its comparisons succeed, and otherwise
    /// reads all keys or deletes one.
    fn random_txn(&mut self, slot: usize) -> OpRequest {
        let mut compare = vec![self.random_compare(slot)];
        if self.rng.chance(300_000) {
            compare.push(self.random_compare(slot));
        }
        let value = self.unique_value();
        let mut success = vec![
            put_op(key_for_slot(slot), format!("{value}.1")),
            put_op(format!("{KEY_PREFIX}pair"), format!("{value}.2")),
        ];
        match self.rng.below(8) {
            0 => success.push(KvOp::Range(all_keys())),
            // If that revision was compacted in the meantime, the whole transaction fails.
            1 => success.push(KvOp::Range(RangeQuery {
                revision: self.recent_revision(),
                ..all_keys()
            })),
            2 => success.push(KvOp::Put {
                key: format!("{KEY_PREFIX}late"),
                value: format!("{value}.3"),
                lease: MISSING_LEASE,
                prev: false,
            }),
            3 => success.insert(
                0,
                KvOp::Delete {
                    key: format!("{KEY_PREFIX}other"),
                    end: String::new(),
                    prev: true,
                },
            ),
            4 => success.push(put_op(format!("{KEY_PREFIX}other"), format!("{value}.3"))),
            _ => {}
        }
        let failure = match self.rng.below(3) {
            0 => vec![KvOp::Delete {
                key: format!("{KEY_PREFIX}other"),
                end: String::new(),
                prev: true,
            }],
            1 => vec![KvOp::Range(RangeQuery {
                keys_only: true,
                ..all_keys()
            })],
            _ => vec![KvOp::Range(all_keys())],
        };
        OpRequest::Txn {
            compare,
            success,
            failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn generator_covers_all_forms_with_unique_values() {
        let mut generator = OpGenerator::new(3, 2, 4, RngStream::new(1, "client", 3));
        let mut forms = BTreeSet::new();
        let mut values = BTreeSet::new();
        for _ in 0..3_000 {
            let (slot, request) = generator.next_op();
            if let Some(value) = request.value() {
                assert!(
                    values.insert(value.to_owned()),
                    "{value} was generated twice"
                );
            }
            generator.observe(
                slot,
                &request,
                &OpResponse::Read {
                    revision: 100,
                    found: None,
                },
            );
            match request {
                OpRequest::Txn {
                    compare, success, ..
                } => {
                    forms.extend(compare.iter().map(|c| {
                        format!("{:?}", c.target)
                            .split('(')
                            .next()
                            .unwrap_or_default()
                            .to_owned()
                    }));
                    forms.extend(success.iter().map(|s| {
                        format!(
                            "in a transaction: {}",
                            format!("{s:?}").split([' ', '(']).next().unwrap()
                        )
                    }));
                }
                OpRequest::Single(KvOp::Range(range)) => {
                    forms.insert(format!(
                        "old {}, serializable {}",
                        range.revision != 0,
                        range.serializable
                    ));
                }
                request => {
                    forms.insert(
                        format!("{request:?}")
                            .split([' ', '('])
                            .next()
                            .unwrap()
                            .to_owned(),
                    );
                }
            }
        }
        let expected = [
            "Cas",
            "Create",
            "Delete",
            "Single",
            "Get",
            "Lease",
            "Mod",
            "Put",
            "Value",
            "Version",
            "in a transaction: Delete",
            "in a transaction: Put",
            "in a transaction: Range",
            "old false, serializable false",
            "old false, serializable true",
            "old true, serializable false",
            "old true, serializable true",
        ];
        assert_eq!(forms, expected.map(str::to_owned).into());
    }
}
