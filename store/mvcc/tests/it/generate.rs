//! Generates random commands and reads from a sequence of choices.
//!
//! The choices come from a seed, for long runs, or from a tape of numbers that proptest generates
//! and shrinks. Zeros produce the simplest commands, and a shorter tape produces a shorter run.

use bytes::Bytes;
use kontiki_base::ids::{LeaseId, LogIndex, MemberId, Revision, Term};
use kontiki_base::key::{KeyRange, RangeEnd};
use kontiki_base::kv::{
    Compare, CompareOp, CompareTarget, Consistency, DeleteReq, Op, PutReq, RangeReq, SortOrder,
    SortTarget, Txn,
};
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_mvcc::auth::{Access, AuthCommand, AuthInfo, Permission};
use kontiki_mvcc::{Alarm, AlarmKind, Command};

use crate::util::TERM;

/// A source of random choices.
pub(crate) enum Choices {
    /// An endless sequence from a seed (SplitMix64).
    Seed(SplitMix64),
    /// The given numbers, followed by zeros.
    Tape(std::vec::IntoIter<u32>),
}

/// Keys whose order and encoding are easy to get wrong.
const KEYS: &[&[u8]] = &[
    b"a",
    b"a\0",
    b"a\0b",
    b"a\0\xff",
    b"a\x01",
    b"ab",
    b"\0",
    b"\0\0",
    b"b",
    b"b\xff",
    b"b\xff\xff",
    b"c",
    b"\xff",
    b"\xff\xff",
];

impl Choices {
    pub(crate) fn seeded(seed: u64) -> Self {
        Self::Seed(SplitMix64(seed))
    }

    /// Returns a number in `0..n`.
    pub(crate) fn below(&mut self, n: u32) -> u32 {
        match self {
            Self::Seed(rng) => rng.below(n.into()) as u32,
            Self::Tape(tape) => tape.next().unwrap_or(0) % n,
        }
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        matches!(self, Self::Tape(tape) if tape.as_slice().is_empty())
    }

    fn one_in(&mut self, n: u32) -> bool {
        self.below(n) == n - 1
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len() as u32) as usize].clone()
    }

    pub(crate) fn key(&mut self) -> Bytes {
        if self.one_in(200) {
            Bytes::new()
        } else {
            Bytes::from_static(self.pick(KEYS))
        }
    }

    fn value(&mut self) -> Bytes {
        Bytes::from_static(self.pick(&[b"".as_slice(), b"x", b"y", b"a longer value", b"\0\xff"]))
    }

    pub(crate) fn lease(&mut self) -> LeaseId {
        LeaseId(self.pick(&[1, 2, -3, i64::MAX]))
    }

    fn lease_or_none(&mut self) -> LeaseId {
        if self.one_in(3) {
            self.lease()
        } else {
            LeaseId::ZERO
        }
    }

    pub(crate) fn range(&mut self) -> KeyRange {
        let start = self.key();
        let end = match self.below(4) {
            0 => RangeEnd::Single,
            1 | 2 => RangeEnd::Before(self.key()),
            _ => RangeEnd::Unbounded,
        };
        KeyRange { start, end }
    }

    /// Returns a revision that is usually near `current`, and occasionally far from it.
    pub(crate) fn revision(&mut self, current: Revision) -> Revision {
        match self.below(16) {
            0..4 => Revision::ZERO,
            4..12 => Revision(current.get() - i64::from(self.below(12))),
            12 | 13 => Revision(current.get() - i64::from(self.below(300))),
            14 => Revision(current.get() + i64::from(self.below(3))),
            _ => Revision(-i64::from(self.below(3))),
        }
    }

    fn revision_filter(&mut self, current: Revision) -> Revision {
        if self.one_in(6) {
            self.revision(current)
        } else {
            Revision::ZERO
        }
    }

    pub(crate) fn range_req(&mut self, current: Revision) -> RangeReq {
        RangeReq {
            range: self.range(),
            at: self.revision(current),
            limit: self.pick(&[0, 0, 1, 2, 5]),
            order: self.pick(&[SortOrder::None, SortOrder::Ascend, SortOrder::Descend]),
            target: self.pick(&[
                SortTarget::Key,
                SortTarget::Key,
                SortTarget::Key,
                SortTarget::Version,
                SortTarget::Create,
                SortTarget::Mod,
                SortTarget::Value,
            ]),
            consistency: self.pick(&[Consistency::Linearizable, Consistency::Serializable]),
            keys_only: self.one_in(4),
            count_only: self.one_in(6),
            min_mod: self.revision_filter(current),
            max_mod: self.revision_filter(current),
            min_create: self.revision_filter(current),
            max_create: self.revision_filter(current),
        }
    }

    fn put(&mut self) -> PutReq {
        let ignore_value = self.one_in(10);
        let ignore_lease = self.one_in(10);
        let value = if ignore_value && !self.one_in(10) {
            Bytes::new()
        } else {
            self.value()
        };
        let lease = if ignore_lease && !self.one_in(10) {
            LeaseId::ZERO
        } else {
            self.lease_or_none()
        };
        PutReq {
            key: self.key(),
            value,
            lease,
            prev_kv: self.one_in(3),
            ignore_value,
            ignore_lease,
        }
    }

    fn delete(&mut self) -> DeleteReq {
        DeleteReq {
            range: self.range(),
            prev_kv: self.one_in(2),
        }
    }

    fn compare(&mut self, current: Revision) -> Compare {
        let range = if self.one_in(4) {
            self.range()
        } else {
            KeyRange::single(self.key())
        };
        let target = match self.below(5) {
            0 => CompareTarget::Version(i64::from(self.below(3))),
            1 => CompareTarget::Create(self.revision(current)),
            2 => CompareTarget::Mod(self.revision(current)),
            3 => CompareTarget::Value(self.value()),
            _ => CompareTarget::Lease(self.lease_or_none()),
        };
        let op = self.pick(&[
            CompareOp::Equal,
            CompareOp::Greater,
            CompareOp::Less,
            CompareOp::NotEqual,
        ]);
        Compare { range, target, op }
    }

    fn op(&mut self, current: Revision, depth: u32) -> Op {
        match self.below(if depth > 0 { 8 } else { 7 }) {
            0..3 => Op::Put(self.put()),
            3 | 4 => Op::Delete(self.delete()),
            5 | 6 => {
                // An unreadable revision fails the whole transaction, so pick an explicit revision
                // only rarely.
                let at = if self.one_in(8) {
                    self.revision(current)
                } else {
                    Revision::ZERO
                };
                Op::Range(RangeReq {
                    at,
                    ..self.range_req(current)
                })
            }
            _ => Op::Txn(self.txn(current, depth - 1)),
        }
    }

    fn txn(&mut self, current: Revision, depth: u32) -> Txn {
        let random_slots =
            |n: u32, choices: &mut Self| (0..choices.below(n)).map(|_| ()).collect::<Vec<_>>();
        Txn {
            compare: random_slots(3, self)
                .iter()
                .map(|()| self.compare(current))
                .collect(),
            success: random_slots(5, self)
                .iter()
                .map(|()| self.op(current, depth))
                .collect(),
            failure: random_slots(4, self)
                .iter()
                .map(|()| self.op(current, depth))
                .collect(),
        }
    }

    pub(crate) fn command(&mut self, current: Revision) -> Command {
        match self.below(33) {
            0..12 => Command::Put(self.put()),
            12..16 => Command::Delete(DeleteReq {
                range: if self.one_in(3) {
                    self.range()
                } else {
                    KeyRange::single(self.key())
                },
                prev_kv: self.one_in(2),
            }),
            16..26 => {
                let fence = self
                    .one_in(12)
                    .then(|| Term(TERM.get() + u64::from(self.one_in(2))));
                Command::Txn {
                    txn: self.txn(current, 3),
                    fence,
                }
            }
            26 | 27 => Command::LeaseGrant {
                id: self.lease_or_zero(),
                ttl: self.pick(&[60, 1, 0, 9_000_000_001]),
            },
            28 => Command::LeaseRevoke { id: self.lease() },
            29 => {
                let id = self.lease();
                let variant = self.below(6);
                // There are more log entries than revisions, so the lease may have been granted
                // after this index.
                let granted_up_to = LogIndex(if variant < 3 {
                    u64::MAX
                } else {
                    current.get().cast_unsigned()
                });
                Command::LeaseExpire {
                    id,
                    term: Term(TERM.get() + u64::from(variant == 5)),
                    granted_up_to,
                }
            }
            30 => Command::Compact {
                revision: self.revision(current),
            },
            32 => {
                // Alarms are rarely raised and often disarmed, so that most of a run has no active
                // alarm.
                let raise = self.one_in(60);
                let variant = self.pick(AlarmKind::ALL);
                let member = MemberId(u64::from(self.below(2)));
                let automatic = self.one_in(if raise { 2 } else { 6 });
                Command::Alarm {
                    raise,
                    alarm: Alarm {
                        kind: variant,
                        member,
                        automatic,
                    },
                }
            }
            _ => Command::Compact {
                revision: Revision(current.get() - i64::from(self.below(40))),
            },
        }
    }

    fn user_or_role_name(&mut self) -> String {
        self.pick(&["root", "alice", "bob", "", "n\u{e4}me"])
            .to_owned()
    }

    fn permission(&mut self) -> Permission {
        Permission {
            access: self.pick(&[Access::Read, Access::Write, Access::ReadWrite]),
            range: self.range(),
        }
    }

    fn password_hash(&mut self) -> Bytes {
        Bytes::from_static(self.pick(&[b"".as_slice(), b"$2b$04$abc", b"\0\xff"]))
    }

    /// Returns a command that manages auth, users or roles.
    pub(crate) fn auth_command(&mut self) -> AuthCommand {
        match self.below(14) {
            0 => AuthCommand::Enable,
            1 => AuthCommand::Disable,
            2 => AuthCommand::Authenticate {
                user: self.user_or_role_name(),
                prefix: self.user_or_role_name(),
            },
            3 => AuthCommand::UserAdd {
                name: self.user_or_role_name(),
                hash: None,
            },
            4 => AuthCommand::UserAdd {
                name: self.user_or_role_name(),
                hash: Some(self.password_hash()),
            },
            5 => AuthCommand::UserDelete {
                name: self.user_or_role_name(),
            },
            6 => AuthCommand::UserPassword {
                name: self.user_or_role_name(),
                hash: self.password_hash(),
            },
            7 | 8 => AuthCommand::UserGrant {
                name: self.user_or_role_name(),
                role: self.user_or_role_name(),
            },
            9 => AuthCommand::UserRevoke {
                name: self.user_or_role_name(),
                role: self.user_or_role_name(),
            },
            10 => AuthCommand::RoleAdd {
                name: self.user_or_role_name(),
            },
            11 => AuthCommand::RoleDelete {
                name: self.user_or_role_name(),
            },
            12 => AuthCommand::RoleGrant {
                name: self.user_or_role_name(),
                permission: self.permission(),
            },
            _ => AuthCommand::RoleRevoke {
                name: self.user_or_role_name(),
                range: self.range(),
            },
        }
    }

    /// Returns a command of any kind, which sometimes carries a random user.
    pub(crate) fn any_command(&mut self, current: Revision) -> Command {
        let command = if self.one_in(3) {
            Command::Auth(self.auth_command())
        } else {
            self.command(current)
        };
        if self.one_in(3) {
            command.with_auth(AuthInfo {
                user: self.user_or_role_name(),
                revision: self.below(9).into(),
            })
        } else {
            command
        }
    }

    fn lease_or_zero(&mut self) -> LeaseId {
        if self.one_in(20) {
            LeaseId::ZERO
        } else {
            self.lease()
        }
    }
}
