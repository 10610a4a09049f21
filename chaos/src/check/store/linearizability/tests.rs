//! Tests the one-pass linearizability checker on hand-written histories, and compares it with the
//! WGL search on thousands of random ones.

use super::super::random_history::{HistoryShape, Rng, corrupt, linearizable_history};
use super::super::wgl::{SearchResult, search};
use super::*;
use crate::check::Verdict;
use crate::history::{KvOpResult, ObservedKv, RangeQuery};

fn op(call: u64, ret: u64, request: OpRequest, response: OpResponse) -> Op {
    Op {
        client: 0,
        member: 0,
        call,
        ret,
        request,
        response,
    }
}

fn put(value: &str) -> OpRequest {
    OpRequest::Put {
        key: "k".into(),
        value: value.into(),
    }
}

fn get() -> OpRequest {
    OpRequest::Get { key: "k".into() }
}

fn delete() -> OpRequest {
    OpRequest::Delete { key: "k".into() }
}

fn read(revision: i64, found: Option<(&str, i64)>) -> OpResponse {
    OpResponse::Read {
        revision,
        found: found.map(|(v, at)| (v.into(), at)),
    }
}

fn change(revision: i64, value: Option<&str>) -> Change {
    value.map_or_else(
        || Change::delete(revision, "k"),
        |value| Change::put(revision, "k", value),
    )
}

fn unknown() -> OpResponse {
    OpResponse::Unknown {
        reason: "timeout".into(),
    }
}

fn written(revision: i64) -> OpResponse {
    OpResponse::Written { revision }
}

fn violated_rules(ops: Vec<Op>, changes: Vec<Change>) -> Vec<&'static str> {
    find_violations(&History {
        ops,
        changes,
        ..History::default()
    })
    .into_iter()
    .map(|v| v.check)
    .collect()
}

#[test]
fn linearizable_history_passes() {
    let cas = |expect, value: &str| OpRequest::Cas {
        key: "k".into(),
        expect,
        value: value.into(),
    };
    let ops = vec![
        op(0, 10, put("a"), written(2)),
        op(5, 20, get(), read(1, None)),
        op(11, 20, get(), read(2, Some(("a", 2)))),
        op(21, 30, cas(2, "b"), written(3)),
        op(
            31,
            40,
            cas(2, "c"),
            OpResponse::CompareFailed { revision: 3 },
        ),
        op(41, 50, put("d"), unknown()),
        op(51, 60, delete(), written(5)),
        op(61, 70, delete(), OpResponse::NothingDeleted { revision: 5 }),
    ];
    let changes = vec![
        change(2, Some("a")),
        change(3, Some("b")),
        change(4, Some("d")),
        change(5, None),
    ];
    assert_eq!(violated_rules(ops, changes), [""; 0]);
}

#[test]
fn unknown_write_may_apply_late_or_never_but_not_early_or_twice() {
    let late = vec![
        op(0, 1, put("a"), unknown()),
        op(5, 6, get(), read(1, None)),
    ];
    assert_eq!(
        violated_rules(late.clone(), vec![change(2, Some("a"))]),
        [""; 0]
    );
    assert_eq!(violated_rules(late.clone(), vec![]), [""; 0]);
    assert_eq!(
        violated_rules(late, vec![change(2, Some("a")), change(3, Some("a"))]),
        ["twice"]
    );
    let early = vec![
        op(0, 1, put("b"), written(3)),
        op(5, 6, put("a"), unknown()),
    ];
    assert_eq!(
        violated_rules(early, vec![change(2, Some("a")), change(3, Some("b"))]),
        ["real-time"]
    );
}

#[test]
fn checker_reports_each_violated_rule() {
    let put_a = || vec![change(2, Some("a"))];
    let cases: Vec<(&str, Vec<Op>, Vec<Change>)> = vec![
        (
            "lost-write",
            vec![
                op(0, 1, put("a"), written(2)),
                op(2, 3, put("b"), written(3)),
            ],
            put_a(),
        ),
        (
            "stale-read",
            vec![
                op(0, 1, put("a"), written(2)),
                op(2, 3, get(), read(2, None)),
            ],
            put_a(),
        ),
        (
            "real-time",
            vec![
                op(0, 1, put("a"), written(2)),
                op(2, 3, get(), read(1, None)),
            ],
            put_a(),
        ),
        ("phantom", vec![], put_a()),
        (
            "phantom",
            vec![op(
                0,
                1,
                put("a"),
                OpResponse::Refused {
                    reason: "no".into(),
                },
            )],
            put_a(),
        ),
        (
            "phantom",
            vec![op(0, 1, put("a"), written(2))],
            vec![change(2, Some("a")), change(3, None)],
        ),
        (
            "twice",
            vec![op(0, 1, put("a"), written(2))],
            vec![change(2, Some("a")), change(3, Some("a"))],
        ),
        (
            "revision-order",
            vec![
                op(0, 1, put("a"), written(2)),
                op(0, 1, put("b"), written(2)),
            ],
            vec![change(2, Some("a")), change(2, Some("b"))],
        ),
    ];
    for (rule, ops, changes) in cases {
        let rules = violated_rules(ops.clone(), changes.clone());
        assert!(
            rules.contains(&rule),
            "{rule} is not among {rules:?} of {ops:?} {changes:?}"
        );
    }
}

#[test]
fn wrong_compare_result_is_a_violation() {
    let ops = vec![
        op(0, 1, put("a"), written(2)),
        op(
            2,
            3,
            OpRequest::Cas {
                key: "k".into(),
                expect: 2,
                value: "b".into(),
            },
            OpResponse::CompareFailed { revision: 2 },
        ),
    ];
    assert_eq!(
        violated_rules(ops, vec![change(2, Some("a"))]),
        ["wrong-compare"]
    );
    let ops = vec![
        op(0, 1, put("a"), written(2)),
        op(
            2,
            3,
            OpRequest::Cas {
                key: "k".into(),
                expect: 0,
                value: "b".into(),
            },
            written(3),
        ),
    ];
    assert_eq!(
        violated_rules(ops, vec![change(2, Some("a")), change(3, Some("b"))]),
        ["wrong-compare"]
    );
}

#[test]
fn unacknowledged_deletions_are_matched_once_each() {
    let acked_put = |call, value: &str, revision| op(call, call + 1, put(value), written(revision));
    let log = || {
        vec![
            change(2, Some("a")),
            change(3, None),
            change(4, Some("b")),
            change(5, None),
        ]
    };
    // Two unknown deletes explain two deletions. The later delete cannot have caused the earlier
    // deletion.
    let two_deletes = vec![
        acked_put(0, "a", 2),
        op(2, 3, delete(), unknown()),
        acked_put(10, "b", 4),
        op(20, 21, delete(), unknown()),
    ];
    assert_eq!(violated_rules(two_deletes, log()), [""; 0]);
    let one_delete = vec![
        acked_put(0, "a", 2),
        op(2, 3, delete(), unknown()),
        acked_put(10, "b", 4),
    ];
    assert_eq!(violated_rules(one_delete, log()), ["phantom"]);
    let late = vec![
        acked_put(0, "a", 2),
        acked_put(10, "b", 4),
        op(20, 21, delete(), unknown()),
        op(20, 21, delete(), unknown()),
    ];
    assert_eq!(
        violated_rules(late, log()),
        ["phantom"],
        "both were invoked after revision 4 had been observed"
    );
    // The first delete could have caused either deletion, and the second only the later one, so a
    // matching exists.
    let range = OpRequest::Single(KvOp::Delete {
        key: "a".into(),
        end: "\0".into(),
        prev: false,
    });
    let either = vec![
        acked_put(0, "a", 2),
        op(2, 3, range, unknown()),
        acked_put(10, "b", 4),
        op(11, 12, delete(), unknown()),
    ];
    assert_eq!(violated_rules(either, log()), [""; 0]);
}

#[test]
fn transaction_is_atomic_and_reads_its_own_writes() {
    let kv = |value: &str, at| ObservedKv {
        key: "k".into(),
        value: value.into(),
        create_revision: at,
        mod_revision: at,
        version: 1,
        lease: 0,
    };
    let range = KvOp::Range(RangeQuery {
        key: "k".into(),
        ..RangeQuery::default()
    });
    let put_op = |key: &str| KvOp::Put {
        key: key.into(),
        value: format!("{key}!"),
        lease: 0,
        prev: false,
    };
    let request = OpRequest::Txn {
        compare: vec![],
        success: vec![put_op("k"), range, put_op("l")],
        failure: vec![],
    };
    let kvs = vec![kv("k!", 2)];
    let results = |kvs: Vec<ObservedKv>| {
        let count = kvs.len() as i64;
        vec![
            KvOpResult::Put { prev: None },
            KvOpResult::Range {
                kvs,
                more: false,
                count,
            },
            KvOpResult::Put { prev: None },
        ]
    };
    let response = |kvs| OpResponse::Txn {
        revision: 2,
        succeeded: true,
        steps: results(kvs),
    };
    let all_writes = || vec![Change::put(2, "k", "k!"), Change::put(2, "l", "l!")];
    assert_eq!(
        violated_rules(
            vec![op(0, 1, request.clone(), response(kvs.clone()))],
            all_writes()
        ),
        [""; 0]
    );
    assert_eq!(
        violated_rules(
            vec![op(0, 1, request.clone(), response(vec![]))],
            all_writes()
        ),
        ["stale-read"]
    );
    let half_writes = || vec![Change::put(2, "k", "k!")];
    assert_eq!(
        violated_rules(
            vec![op(0, 1, request.clone(), response(kvs))],
            half_writes()
        ),
        ["phantom"]
    );
    assert_eq!(
        violated_rules(vec![op(0, 1, request.clone(), unknown())], half_writes()),
        ["phantom"],
        "a transaction with an unknown outcome must also be atomic"
    );
    assert_eq!(
        violated_rules(vec![op(0, 1, request, unknown())], all_writes()),
        [""; 0]
    );
}

#[test]
fn empty_history_is_vacuous() {
    assert_eq!(
        check(&History::default()).verdict,
        Verdict::Vacuous(vec!["writes", "reads"])
    );
}

/// Both checkers must reach the same verdict on small random histories, before and after
/// corruption.
#[test]
fn one_pass_checker_agrees_with_wgl_search() {
    let mut still_valid = 0;
    let mut invalid = 0;
    let mut gave_up = 0;
    for seed in 0..3_000 {
        let mut rng = Rng::new(seed);
        let shape = HistoryShape {
            ops: 6 + rng.below(14) as usize,
            clients: 2 + rng.below(3),
            keys: 1 + rng.below(3),
            unknown_percent: rng.below(3) * 12,
        };
        let mut history = linearizable_history(&mut rng, &shape);
        let violations = find_violations(&history);
        assert_eq!(
            violations,
            [],
            "seed {seed}: the checker rejects a linearizable history"
        );
        assert!(
            !matches!(search(&history, 200_000), SearchResult::NoOrder),
            "seed {seed}: the search finds no order for a linearizable history"
        );
        if !corrupt(&mut history, &mut rng) {
            continue;
        }
        let violations = find_violations(&history);
        match search(&history, 200_000) {
            SearchResult::Order(order) => {
                assert_eq!(
                    violations,
                    [],
                    "seed {seed}: the checker rejects a history for which the search found the \
                     order {order:?}: {:#?}",
                    history.ops
                );
                still_valid += 1;
            }
            SearchResult::NoOrder => {
                assert!(
                    !violations.is_empty(),
                    "seed {seed}: the checker accepts a history that the search rejects: \
                     {history:#?}"
                );
                invalid += 1;
            }
            SearchResult::GaveUp(_) => gave_up += 1,
        }
    }
    println!(
        "corrupted histories: {invalid} invalid, {still_valid} still linearizable, {gave_up} too \
         hard for the search"
    );
    assert!(
        invalid > 1_000 && still_valid > 50 && gave_up < 100,
        "{invalid} {still_valid} {gave_up}"
    );
}

#[test]
fn checker_handles_100k_operations() {
    let shape = HistoryShape {
        ops: 100_000,
        clients: 32,
        keys: 50,
        unknown_percent: 1,
    };
    let history = linearizable_history(&mut Rng::new(7), &shape);
    let outcome = check(&history);
    assert_eq!(
        outcome.verdict,
        Verdict::Pass,
        "{:?}",
        outcome.violations().first()
    );
    assert!(
        outcome.counts["writes"] > 10_000
            && outcome.counts["unacknowledged writes that were applied"] > 100,
        "{:?}",
        outcome.counts
    );
}
