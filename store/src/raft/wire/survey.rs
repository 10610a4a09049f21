//! The messages with which members find out who could lead.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};

use super::{get_bool, get_u64};

/// The time until a voter acknowledges an entry: its fsync, and the delay of the link to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AckLatency {
    pub(crate) at_least: Duration,
    /// Whether an fsync has just completed in about that time. If not, the disk may hang.
    pub(crate) is_measured: bool,
}

/// The voters that answer one member's probe, including that member, with their latencies.
pub(crate) type View = BTreeMap<u64, AckLatency>;

/// The views of several members.
pub(crate) type Views = BTreeMap<u64, View>;

pub(crate) fn put_latency(out: &mut BytesMut, latency: AckLatency) {
    out.put_u64(u64::try_from(latency.at_least.as_micros()).unwrap_or(u64::MAX));
    out.put_u8(latency.is_measured.into());
}

pub(crate) fn get_latency(buf: &mut Bytes) -> Option<AckLatency> {
    Some(AckLatency {
        at_least: Duration::from_micros(get_u64(buf)?),
        is_measured: get_bool(buf)?,
    })
}

/// Encodes one record for each pair of a member and a voter in its view.
pub(crate) fn encode_views(views: &Views) -> Bytes {
    let mut out = BytesMut::new();
    for (member, view) in views {
        for (voter, latency) in view {
            out.put_u64(*member);
            out.put_u64(*voter);
            put_latency(&mut out, *latency);
        }
    }
    out.freeze()
}

pub(crate) fn get_views(buf: &mut Bytes) -> Option<Views> {
    let mut views = Views::new();
    while !buf.is_empty() {
        let view = views.entry(get_u64(buf)?).or_default();
        view.insert(get_u64(buf)?, get_latency(buf)?);
    }
    Some(views)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn views_round_trip() {
        let latency = |ms, is_measured| AckLatency {
            at_least: Duration::from_millis(ms),
            is_measured,
        };
        let views = Views::from([
            (1, [(1, latency(2, true)), (3, latency(900, false))].into()),
            (3, [(3, latency(0, true))].into()),
        ]);
        let encoded = encode_views(&views);
        assert_eq!(get_views(&mut encoded.slice(..30)), None);
        assert_eq!(get_views(&mut encoded.clone()), Some(views));
    }
}
