//! Tests of the command encoding: round trips, and decoding of malformed log entries.

use bytes::Bytes;
use kontiki_base::Revision;
use kontiki_base::ids::{LeaseId, LogIndex, Term};
use kontiki_base::kv::{Op, PutReq, Txn};
use kontiki_mvcc::auth::AuthInfo;
use kontiki_mvcc::{Command, DecodeError};
use proptest::prelude::*;

use crate::generate::Choices;
use crate::util::{put, txn_of};

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 512,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn commands_round_trip(
        tape in prop::collection::vec(any::<u32>(), 0..200),
        revision in any::<i32>()
    ) {
        let mut choices = Choices::Tape(tape.into_iter());
        let mut commands = Vec::new();
        while !choices.is_exhausted() {
            commands.push(choices.any_command(Revision(i64::from(revision))));
        }
        let bytes = Command::encode_batch(&commands);
        prop_assert_eq!(Command::decode_batch(bytes.clone()), Ok(commands.clone()));
        for command in &commands {
            prop_assert_eq!(&Command::decode(command.encode()).unwrap(), command);
        }
        // Neither a proper prefix of the batch nor the batch with a trailing byte may decode.
        for len in 0..bytes.len() {
            prop_assert!(
                Command::decode_batch(bytes.slice(..len)).is_err(),
                "truncated to {len} bytes"
            );
        }
        let extended = Bytes::from([&bytes[..], &[0]].concat());
        prop_assert_eq!(
            Command::decode_batch(extended),
            Err(DecodeError::TrailingBytes(1))
        );
    }

    #[test]
    fn random_bytes_are_rejected_or_canonical(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
        let mut bytes = bytes;
        bytes.insert(0, 1);
        let bytes = Bytes::from(bytes);
        if let Ok(command) = Command::decode(bytes.clone()) {
            prop_assert_eq!(command.encode(), bytes.clone());
        }
        if let Ok(commands) = Command::decode_batch(bytes.clone()) {
            prop_assert_eq!(Command::encode_batch(&commands), bytes);
        }
    }

    #[test]
    fn bit_flip_is_rejected_or_decodes_to_different_command(
        tape in prop::collection::vec(any::<u32>(), 0..60),
        byte_index in any::<prop::sample::Index>(),
        bit in 0..8
    ) {
        let command = Choices::Tape(tape.into_iter()).any_command(Revision(40));
        let mut bytes = command.encode().to_vec();
        let byte_index = byte_index.index(bytes.len());
        bytes[byte_index] ^= 1_u8 << bit;
        if let Ok(other) = Command::decode(bytes.clone().into()) {
            prop_assert_ne!(&other, &command);
            prop_assert_eq!(other.encode(), bytes);
        }
    }
}

#[test]
fn extreme_values_round_trip() {
    let empty_txn = Txn::default();
    for command in [
        Command::LeaseGrant {
            id: LeaseId(i64::MIN),
            ttl: i64::MAX,
        },
        Command::LeaseRevoke {
            id: LeaseId(i64::MAX),
        },
        Command::LeaseExpire {
            id: LeaseId(i64::MIN),
            term: Term(u64::MAX),
            granted_up_to: LogIndex(u64::MAX),
        },
        Command::Compact {
            revision: Revision(-1),
        },
        Command::Txn {
            txn: empty_txn.clone(),
            fence: Some(Term(u64::MAX)),
        },
        Command::Txn {
            txn: empty_txn,
            fence: None,
        },
        Command::Put(PutReq {
            value: vec![0xab; 1 << 20].into(),
            ..put("k", "")
        }),
    ] {
        assert_eq!(Command::decode(command.encode()), Ok(command));
    }
    assert_eq!(
        Command::decode_batch(Command::encode_batch(&[])),
        Ok(vec![])
    );
}

#[test]
fn decode_does_not_copy_key_or_value() {
    let bytes = Command::Put(put("key", "value")).encode();
    let is_in_buffer = |part: &Bytes| bytes.as_ptr_range().contains(&part.as_ptr());
    let Ok(Command::Put(req)) = Command::decode(bytes.clone()) else {
        panic!()
    };
    assert!(is_in_buffer(&req.key) && is_in_buffer(&req.value));
}

#[test]
fn decode_errors_identify_the_cause() {
    let table: &[(&[u8], DecodeError)] = &[
        (&[], DecodeError::Truncated),
        (&[9], DecodeError::UnknownFormat(9)),
        (&[1], DecodeError::Truncated),
        (
            &[1, 99],
            DecodeError::UnknownTag {
                kind: "command",
                tag: 99,
            },
        ),
        (
            &[1, 1, 0x80],
            DecodeError::UnknownTag {
                kind: "flags",
                tag: 0x80,
            },
        ),
        (&[1, 6, 0x80, 0x00], DecodeError::InvalidNumber),
        (
            &[
                1, 6, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02,
            ],
            DecodeError::InvalidNumber,
        ),
        // A length that exceeds the input, and an element count that would exhaust memory.
        (&[1, 1, 0, 0, 5, b'k'], DecodeError::Truncated),
        (
            &[1, 3, 0, 0xff, 0xff, 0xff, 0xff, 0x0f],
            DecodeError::Truncated,
        ),
    ];
    for (bytes, error) in table {
        assert_eq!(
            Command::decode(Bytes::copy_from_slice(bytes)),
            Err(error.clone()),
            "{bytes:?}"
        );
    }
}

#[test]
fn nesting_is_bounded() {
    let nested_txn = |levels| (1..levels).fold(txn_of(vec![]), |txn, _| txn_of(vec![Op::Txn(txn)]));
    let command = |levels| Command::Txn {
        txn: nested_txn(levels),
        fence: None,
    };
    assert!(Command::decode(command(128).encode()).is_ok());
    assert_eq!(
        Command::decode(command(129).encode()),
        Err(DecodeError::TooDeep)
    );
    // Malicious input, nested deeply enough to overflow any stack.
    let mut bytes = vec![1, 3];
    bytes.extend([0, 1, 3].repeat(1_000_000));
    assert_eq!(Command::decode(bytes.into()), Err(DecodeError::TooDeep));
}

#[test]
fn decode_rejects_nested_auth_and_invalid_user_name() {
    let double_auth = Command::LeaseRevoke { id: LeaseId(1) }
        .with_auth(AuthInfo::anonymous())
        .with_auth(AuthInfo {
            user: "root".into(),
            revision: 1,
        });
    assert_eq!(
        Command::decode(double_auth.encode()),
        Err(DecodeError::UnknownTag {
            kind: "command",
            tag: 33
        })
    );
    let mut bytes = Command::LeaseRevoke { id: LeaseId(1) }
        .with_auth(AuthInfo {
            user: "a".into(),
            revision: 1,
        })
        .encode()
        .to_vec();
    let name_offset = bytes.iter().position(|byte| *byte == b'a').unwrap();
    bytes[name_offset] = 0xff;
    assert_eq!(Command::decode(bytes.into()), Err(DecodeError::InvalidUtf8));
}
