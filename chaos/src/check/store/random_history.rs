//! Generates random linearizable histories, and corrupts them, to test the checkers.

use kontiki_machinery::splitmix::SplitMix64;

use super::model::Model;
use crate::history::{
    Change, Compare, CompareOp, CompareTarget, Header, History, KvOp, KvOpResult, Op, OpRequest,
    OpResponse, RangeQuery,
};

pub(super) struct Rng(SplitMix64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64(seed))
    }

    pub(super) fn below(&mut self, n: u64) -> u64 {
        self.0.next_u53() % n.max(1)
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// The parameters of a generated history.
pub(super) struct HistoryShape {
    pub(super) ops: usize,
    pub(super) clients: u64,
    pub(super) keys: u64,
    /// The percentage of operations whose outcome the client does not learn.
    pub(super) unknown_percent: u64,
}

fn random_key(rng: &mut Rng, shape: &HistoryShape) -> String {
    format!("k{}", rng.below(shape.keys))
}

fn random_range(rng: &mut Rng, shape: &HistoryShape) -> (String, String) {
    let start = random_key(rng, shape);
    match rng.below(3) {
        0 => (start, String::new()),
        1 => (start, random_key(rng, shape)),
        _ => (start, "\0".into()),
    }
}

fn random_kv_op(rng: &mut Rng, shape: &HistoryShape, value: String) -> KvOp {
    match rng.below(4) {
        0 | 1 => KvOp::Put {
            key: random_key(rng, shape),
            value,
            lease: 0,
            prev: rng.chance(50),
        },
        2 => {
            let (key, end) = random_range(rng, shape);
            let limit = rng.below(3) as i64;
            let count_only = rng.chance(20);
            let keys_only = rng.chance(20);
            KvOp::Range(RangeQuery {
                key,
                end,
                limit,
                count_only,
                keys_only,
                ..RangeQuery::default()
            })
        }
        _ => {
            let (key, end) = random_range(rng, shape);
            KvOp::Delete {
                key,
                end,
                prev: rng.chance(50),
            }
        }
    }
}

fn random_compare(rng: &mut Rng, shape: &HistoryShape, model: &Model) -> Compare {
    let target = match rng.below(4) {
        0 => CompareTarget::Mod(rng.below(model.revision as u64 + 1) as i64),
        1 => CompareTarget::Version(rng.below(3) as i64),
        2 => CompareTarget::Create(rng.below(model.revision as u64 + 1) as i64),
        _ => CompareTarget::Value(format!("v{}", rng.below(20))),
    };
    let op = [
        CompareOp::Equal,
        CompareOp::Greater,
        CompareOp::Less,
        CompareOp::NotEqual,
    ][rng.below(4) as usize];
    Compare {
        key: random_key(rng, shape),
        target,
        op,
    }
}

fn random_request(rng: &mut Rng, shape: &HistoryShape, n: usize, model: &Model) -> OpRequest {
    let value = format!("v{n}");
    match rng.below(10) {
        0..=2 => OpRequest::Put {
            key: random_key(rng, shape),
            value,
        },
        3 | 4 => OpRequest::Get {
            key: random_key(rng, shape),
        },
        5 => OpRequest::Cas {
            key: random_key(rng, shape),
            expect: rng.below(model.revision as u64 + 1) as i64,
            value,
        },
        6 => OpRequest::Delete {
            key: random_key(rng, shape),
        },
        7 => OpRequest::Single(random_kv_op(rng, shape, value)),
        _ => {
            // The store requires that the puts of a transaction have distinct keys, which no other
            // write in the transaction touches.
            let read = |rng: &mut Rng| {
                let (key, end) = random_range(rng, shape);
                KvOp::Range(RangeQuery {
                    key,
                    end,
                    ..RangeQuery::default()
                })
            };
            let puts: Vec<KvOp> = (0..rng.below(3))
                .map(|i| KvOp::Put {
                    key: format!("k{i}"),
                    value: format!("v{n}.{i}"),
                    lease: 0,
                    prev: rng.chance(30),
                })
                .collect();
            let mut success = vec![read(rng)];
            success.extend(puts);
            success.push(read(rng));
            let failure = vec![random_kv_op(rng, shape, format!("v{n}.f"))];
            OpRequest::Txn {
                compare: (0..rng.below(3))
                    .map(|_| random_compare(rng, shape, model))
                    .collect(),
                success,
                failure,
            }
        }
    }
}

/// Generates a linearizable history.
///
/// Each client sends one request at a time. An operation takes effect at some point between its
/// invocation and its response. An operation with an unknown outcome takes effect at any time after
/// its invocation, or never.
pub(super) fn linearizable_history(rng: &mut Rng, shape: &HistoryShape) -> History {
    let mut history = History {
        header: Header {
            observes_all: true,
            ..Header::default()
        },
        ..History::default()
    };
    let mut model = Model::default();
    let mut idle_since = vec![0; shape.clients as usize];
    let mut pending: Vec<(u64, Op, bool)> = Vec::new();
    for n in 0..shape.ops {
        // The client that has been idle longest sends the next request.
        let client = (0..idle_since.len())
            .min_by_key(|c| idle_since[*c])
            .expect("there are clients");
        let call = idle_since[client] + 1 + rng.below(5);
        // Apply all operations that take effect before this call, because the next request may
        // depend on them.
        pending.sort_by_key(|(at, ..)| *at);
        while pending.first().is_some_and(|(at, ..)| *at < call) {
            let (_, op, is_unknown) = pending.remove(0);
            apply_op(&mut history, &mut model, op, is_unknown);
        }
        let is_unknown = rng.chance(shape.unknown_percent);
        let effect_time = call + 1 + rng.below(30);
        let ret = effect_time + 1 + rng.below(30);
        idle_since[client] = ret;
        let request = random_request(rng, shape, n, &model);
        let op = Op {
            client: client as u16,
            member: client % 3,
            call,
            ret,
            request,
            response: OpResponse::Unknown {
                reason: "lost".into(),
            },
        };
        if is_unknown && rng.chance(40) {
            history.ops.push(op);
        } else {
            let effect_time = if is_unknown {
                call + 1 + rng.below(120)
            } else {
                effect_time
            };
            pending.push((effect_time, op, is_unknown));
        }
    }
    pending.sort_by_key(|(at, ..)| *at);
    for (_, op, is_unknown) in pending {
        apply_op(&mut history, &mut model, op, is_unknown);
    }
    history.ops.sort_by_key(|op| op.call);
    history
}

fn apply_op(history: &mut History, model: &mut Model, mut op: Op, is_unknown: bool) {
    let (response, changes) = model.apply(&op.request);
    history.changes.extend(changes);
    if !is_unknown {
        op.response = response;
    }
    history.ops.push(op);
}

/// Applies one random corruption. Returns `false` if the history contains nothing to which the
/// chosen corruption applies.
pub(super) fn corrupt(history: &mut History, rng: &mut Rng) -> bool {
    let ops = &mut history.ops;
    let changes = &mut history.changes;
    let i = rng.below(ops.len() as u64) as usize;
    let j = rng.below(changes.len().max(1) as u64) as usize;
    match rng.below(9) {
        // Change the revision of a response.
        0 => {
            let revision = rng.below(changes.last().map_or(1, |c| c.revision) as u64) as i64 + 1;
            if let OpResponse::Read { revision: r, .. }
            | OpResponse::Single { revision: r, .. }
            | OpResponse::Written { revision: r } = &mut ops[i].response
            {
                *r = revision;
                return true;
            }
            false
        }
        // Change the content of a response.
        1 => match &mut ops[i].response {
            OpResponse::Read {
                found: Some((value, _)),
                ..
            } => {
                value.push('x');
                true
            }
            OpResponse::Txn { succeeded, .. } => {
                *succeeded = !*succeeded;
                true
            }
            OpResponse::Single {
                step: KvOpResult::Range { count, .. },
                ..
            } => {
                *count += 1;
                true
            }
            _ => false,
        },
        // Remove a key-value pair from a response.
        2 => match &mut ops[i].response {
            OpResponse::Read { found, .. } => found.take().is_some(),
            OpResponse::Single {
                step: KvOpResult::Range { kvs, .. },
                ..
            } => kvs.pop().is_some(),
            OpResponse::Single {
                step: KvOpResult::Put { prev },
                ..
            } => prev.take().is_some(),
            _ => false,
        },
        // Lose a change.
        3 if !changes.is_empty() => {
            changes.remove(j);
            true
        }
        // Store a different value than was requested.
        4 if !changes.is_empty() => match &mut changes[j].value {
            Some(value) => {
                value.push('y');
                true
            }
            None => false,
        },
        // Apply a change twice.
        5 if !changes.is_empty() => {
            let last = changes.last().map_or(1, |c| c.revision);
            let duplicate = Change {
                revision: last + 1,
                ..changes[j].clone()
            };
            changes.push(duplicate);
            true
        }
        // Move an operation to a later time.
        6 => {
            let duration = ops[i].ret - ops[i].call;
            ops[i].call += 200;
            ops[i].ret = ops[i].call + duration;
            true
        }
        // Move an operation to an earlier time.
        7 => {
            let duration = ops[i].ret - ops[i].call;
            ops[i].call = ops[i].call.saturating_sub(200);
            ops[i].ret = ops[i].call + duration;
            true
        }
        // Report an operation as rejected.
        8 => {
            ops[i].response = OpResponse::Refused {
                reason: "no".into(),
            };
            true
        }
        _ => false,
    }
}
