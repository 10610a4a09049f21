//! The distributed tracing context that is propagated in HTTP headers, gRPC metadata and the Raft
//! log.
//!
//! This module holds only the data and its two encodings: the W3C Trace Context `traceparent` text,
//! and a 25-byte binary form. `kontiki_proto::trace` connects it to spans.

use std::fmt;

/// The HTTP header and gRPC metadata key that carries a [`TraceContext`].
pub const TRACEPARENT: &str = "traceparent";

/// The names of all spans that Kontiki creates. Dashboards and tests depend on them, so a name
/// never changes its meaning.
///
/// | span | covers | fields |
/// |---|---|---|
/// | [`REQUEST`](names::REQUEST) | a REST or gRPC request to the API server | `door` (the front end), `verb`, `resource`, `namespace`, `name`, `peer`, `code` (HTTP status or gRPC code) |
/// | [`RPC`](names::RPC) | a call to the etcd API | `method`, `peer`, and `code` if the call failed immediately |
/// | [`RECONCILE`](names::RECONCILE) | one reconcile by a controller | `controller`, `key`, `outcome` |
/// | [`BIND`](names::BIND) | the scheduler binding a batch of pods | `pods` |
/// | [`PROPOSE`](names::PROPOSE) | a batch of commands, from leaving the queue until the proposing member applies it | `commands`, `bytes` |
/// | [`READ_BARRIER`](names::READ_BARRIER) | a linearizable read waiting for its read index | |
/// | [`LOG_SYNC`](names::LOG_SYNC) | on every member, the WAL write and fsync of the group that contains the entry | `index`, `entries`, `bytes` |
/// | [`RAFT_APPEND`](names::RAFT_APPEND) | on the leader, from sending an entry to a follower until the follower has fsynced it | `to`, `index`, `entries` |
/// | [`RAFT_APPLY`](names::RAFT_APPLY) | on every member, the write batch that applies the entry | `index`, resulting `revision` |
pub mod names {
    /// A request to the API server.
    pub const REQUEST: &str = "request";
    /// A call to the etcd API.
    pub const RPC: &str = "rpc";
    /// One reconcile of one key by a controller.
    pub const RECONCILE: &str = "reconcile";
    /// The binding of a batch of pods by the scheduler.
    pub const BIND: &str = "bind";
    /// A batch of commands going through Raft.
    pub const PROPOSE: &str = "propose";
    /// A linearizable read waiting for its read index.
    pub const READ_BARRIER: &str = "read.barrier";
    /// The WAL write and fsync of a group of entries.
    pub const LOG_SYNC: &str = "log.sync";
    /// The replication of an entry to a follower.
    pub const RAFT_APPEND: &str = "raft.append";
    /// The application of an entry to the state machine.
    pub const RAFT_APPLY: &str = "raft.apply";

    /// All span names.
    pub const ALL: &[&str] = &[
        REQUEST,
        RPC,
        RECONCILE,
        BIND,
        PROPOSE,
        READ_BARRIER,
        LOG_SYNC,
        RAFT_APPEND,
        RAFT_APPLY,
    ];
}

/// Identifies a span across tasks and processes. Neither ID is ever zero, because [W3C Trace
/// Context](https://www.w3.org/TR/trace-context/) forbids it.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceContext {
    trace_id: [u8; 16],
    span_id: [u8; 8],
    flags: u8,
}

/// The trace flag that marks a trace as sampled.
const SAMPLED: u8 = 1;

impl TraceContext {
    /// The length of the binary form in bytes.
    pub const BYTES: usize = 25;

    /// The length of the text form in bytes.
    pub const TEXT: usize = 55;

    /// Creates a context, or returns `None` if an ID is zero.
    pub fn new(trace_id: [u8; 16], span_id: [u8; 8], flags: u8) -> Option<Self> {
        (trace_id != [0; 16] && span_id != [0; 8]).then_some(Self {
            trace_id,
            span_id,
            flags,
        })
    }

    pub const fn trace_id(self) -> [u8; 16] {
        self.trace_id
    }

    pub const fn span_id(self) -> [u8; 8] {
        self.span_id
    }

    /// Returns the W3C trace flags. Unknown bits are preserved.
    pub const fn flags(self) -> u8 {
        self.flags
    }

    /// Returns whether the trace is sampled.
    pub const fn sampled(self) -> bool {
        self.flags & SAMPLED != 0
    }

    /// Parses a `traceparent` value. Returns `None` for values that the specification says to
    /// ignore; the caller then continues without a parent.
    ///
    /// A later version is parsed as version 00 if it starts with the same fields.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.as_bytes();
        let (head, rest) = text.split_at_checked(Self::TEXT)?;
        let [version] = decode_hex(&head[..2])?;
        let has_valid_suffix = if version == 0 {
            rest.is_empty()
        } else {
            rest.first().is_none_or(|b| *b == b'-')
        };
        if version == 0xff
            || !has_valid_suffix
            || [2, 35, 52].iter().any(|dash| head[*dash] != b'-')
        {
            return None;
        }
        let [flags] = decode_hex(&head[53..])?;
        Self::new(decode_hex(&head[3..35])?, decode_hex(&head[36..52])?, flags)
    }

    /// Encodes the context as a `traceparent` value.
    pub fn to_text(self) -> [u8; Self::TEXT] {
        let mut text = *b"00-00000000000000000000000000000000-0000000000000000-00";
        hex::encode_to_slice(self.trace_id, &mut text[3..35])
            .and_then(|()| hex::encode_to_slice(self.span_id, &mut text[36..52]))
            .and_then(|()| hex::encode_to_slice([self.flags], &mut text[53..]))
            .expect("each field has two digits for each byte");
        text
    }

    /// Encodes the binary form: trace ID, span ID, flags.
    pub fn encode(self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.trace_id);
        bytes[16..24].copy_from_slice(&self.span_id);
        bytes[24] = self.flags;
        bytes
    }

    /// Decodes the binary form. Returns `None` if an ID is zero.
    pub fn decode(bytes: &[u8; Self::BYTES]) -> Option<Self> {
        let mut trace_id = [0; 16];
        let mut span_id = [0; 8];
        trace_id.copy_from_slice(&bytes[..16]);
        span_id.copy_from_slice(&bytes[16..24]);
        Self::new(trace_id, span_id, bytes[24])
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_text()
            .iter()
            .try_for_each(|b| fmt::Write::write_char(f, char::from(*b)))
    }
}

impl fmt::Debug for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Decodes exactly two hexadecimal digits per byte. W3C Trace Context allows only lowercase digits.
fn decode_hex<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (!text.iter().any(u8::is_ascii_uppercase)).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example from the specification.
    const EXAMPLE: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn text_form_follows_w3c_trace_context() {
        let context = TraceContext::parse(EXAMPLE).unwrap();
        assert_eq!(context.trace_id()[..4], [0x4b, 0xf9, 0x2f, 0x35]);
        assert_eq!(
            context.span_id(),
            [0x00, 0xf0, 0x67, 0xaa, 0x0b, 0xa9, 0x02, 0xb7]
        );
        assert!(context.sampled());
        assert_eq!(context.to_string(), EXAMPLE);
        let unsampled = TraceContext::parse(&EXAMPLE.replace("-01", "-00")).unwrap();
        assert!(!unsampled.sampled());
        let future_version = format!("cc{}-what-the-future-will-be-like", &EXAMPLE[2..]);
        assert_eq!(
            TraceContext::parse(&future_version),
            Some(context),
            "a later version with the same leading fields must parse"
        );
    }

    #[test]
    fn invalid_traceparent_is_ignored() {
        let invalid = [
            "",
            "00",
            &EXAMPLE[..54],
            &format!("{EXAMPLE}-more"),
            &format!("cc{}.more", &EXAMPLE[2..]),
            &format!("ff{}", &EXAMPLE[2..]),
            &EXAMPLE.to_uppercase(),
            &EXAMPLE.replace('-', "_"),
            &EXAMPLE.replace("4bf9", "4bg9"),
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4bf92f3577b34da6a3ce929d0e0e473\u{e9}-0f067aa0ba902b7-01",
        ];
        for text in invalid {
            assert_eq!(TraceContext::parse(text), None, "{text:?}");
        }
    }

    #[test]
    fn binary_form_round_trips_and_rejects_zero_ids() {
        let context = TraceContext::parse(EXAMPLE).unwrap();
        assert_eq!(TraceContext::decode(&context.encode()), Some(context));
        for cleared in [0..16, 16..24] {
            let mut bytes = context.encode();
            bytes[cleared].fill(0);
            assert_eq!(TraceContext::decode(&bytes), None);
        }
    }

    #[test]
    fn span_names_are_distinct() {
        let distinct: std::collections::BTreeSet<_> = names::ALL.iter().collect();
        assert_eq!(distinct.len(), names::ALL.len());
    }
}
