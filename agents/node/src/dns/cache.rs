//! Caches the responses of upstream DNS servers until their TTL expires.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hickory_server::proto::op::{Message, Query, ResponseCode};
use hickory_server::proto::rr::RData;
use kontiki_base::env::MonoTime;

/// Upper bound on how long a response is cached, because records can change without notice.
const MAX_TTL_SECS: u32 = 300;
/// Larger responses are not cached.
const MAX_RESPONSE_BYTES: usize = 4_096;

/// Identifies a query: its lowercase name, record type and DNSSEC flags.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct QueryKey {
    name: String,
    query_type: u16,
    /// The DO bit: the client wants DNSSEC signatures.
    pub(super) dnssec_ok: bool,
    /// The CD bit: the client accepts data that has not been validated.
    pub(super) checking_disabled: bool,
}

impl QueryKey {
    pub(super) fn new(query: &Query, dnssec_ok: bool, checking_disabled: bool) -> Self {
        Self {
            name: query.name.to_ascii().to_ascii_lowercase(),
            query_type: query.query_type.into(),
            dnssec_ok,
            checking_disabled,
        }
    }
}

struct CacheEntry {
    stored_at: MonoTime,
    expires_at: MonoTime,
    response: Message,
}

/// A bounded cache. When it is full, the entry that expires first is evicted.
pub(super) struct ResponseCache {
    capacity: usize,
    entries: BTreeMap<QueryKey, CacheEntry>,
    by_expiry: BTreeSet<(MonoTime, QueryKey)>,
}

impl ResponseCache {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            capacity,
            entries: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
        }
    }

    /// Returns an unexpired response, with its TTLs reduced by the time that it has spent in the
    /// cache.
    pub(super) fn get(&self, key: &QueryKey, now: MonoTime) -> Option<Message> {
        let entry = self
            .entries
            .get(key)
            .filter(|entry| now < entry.expires_at)?;
        let age = u32::try_from(now.since(entry.stored_at).as_secs()).unwrap_or(u32::MAX);
        let mut response = entry.response.clone();
        for record in [
            &mut response.answers,
            &mut response.authorities,
            &mut response.additionals,
        ]
        .into_iter()
        .flatten()
        {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(response)
    }

    /// Caches a response whose encoded length is `size` bytes, if it is cacheable.
    pub(super) fn insert(&mut self, key: QueryKey, response: &Message, size: usize, now: MonoTime) {
        let ttl = response_ttl(response).min(MAX_TTL_SECS);
        if ttl == 0 || size > MAX_RESPONSE_BYTES {
            return;
        }
        let expires_at = now.plus(Duration::from_secs(ttl.into()));
        if let Some(old) = self.entries.insert(
            key.clone(),
            CacheEntry {
                stored_at: now,
                expires_at,
                response: response.clone(),
            },
        ) {
            self.by_expiry.remove(&(old.expires_at, key.clone()));
        }
        self.by_expiry.insert((expires_at, key));
        while self.entries.len() > self.capacity {
            let Some((_, evicted)) = self.by_expiry.pop_first() else {
                return;
            };
            self.entries.remove(&evicted);
        }
    }
}

/// Returns how many seconds a response may be cached.
fn response_ttl(response: &Message) -> u32 {
    let min_record_ttl = response.answers.iter().map(|record| record.ttl).min();
    // A negative response is valid for as long as the zone's SOA record says. Without an SOA record
    // it is not cached.
    let negative_ttl = response
        .authorities
        .iter()
        .find_map(|record| match &record.data {
            RData::SOA(soa) => Some(soa.minimum.min(record.ttl)),
            _ => None,
        });
    match response.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => min_record_ttl
            .into_iter()
            .chain(negative_ttl)
            .min()
            .unwrap_or(0),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_server::proto::op::OpCode;
    use hickory_server::proto::rr::{Name, Record, RecordType};

    use super::super::wire;
    use super::*;

    fn at(second: u64) -> MonoTime {
        MonoTime(Duration::from_secs(second))
    }

    fn query(name: &str) -> Query {
        Query::query(Name::from_ascii(name).unwrap(), RecordType::A)
    }

    fn key(name: &str) -> QueryKey {
        QueryKey::new(&query(name), false, false)
    }

    fn response_with_ttls(ttls: &[u32]) -> Message {
        let mut message = Message::response(0, OpCode::Query);
        let record = |ttl: &u32| {
            Record::from_rdata(Name::root(), *ttl, RData::A(Ipv4Addr::LOCALHOST.into()))
        };
        message.add_answers(ttls.iter().map(record).collect::<Vec<_>>());
        message
    }

    #[test]
    fn cached_response_ages_and_expires() {
        let mut cache = ResponseCache::new(9);
        cache.insert(
            key("A.example."),
            &response_with_ttls(&[30, 10]),
            100,
            at(5),
        );
        let ttls = |second| {
            cache
                .get(&key("a.EXAMPLE."), at(second))
                .map(|m| m.answers.iter().map(|r| r.ttl).collect::<Vec<_>>())
        };
        assert_eq!(
            [ttls(5), ttls(14), ttls(15)],
            [Some(vec![30, 10]), Some(vec![21, 1]), None]
        );
        assert!(
            cache
                .get(&QueryKey::new(&query("a.example."), true, false), at(5))
                .is_none(),
            "the cached query had no DO bit"
        );
        // A very long TTL is capped. Oversized responses and those with a TTL of zero are not
        // cached.
        cache.insert(key("b."), &response_with_ttls(&[u32::MAX]), 100, at(0));
        assert!(
            cache.get(&key("b."), at(299)).is_some() && cache.get(&key("b."), at(300)).is_none()
        );
        cache.insert(key("c."), &response_with_ttls(&[0]), 100, at(0));
        cache.insert(
            key("d."),
            &response_with_ttls(&[60]),
            MAX_RESPONSE_BYTES + 1,
            at(0),
        );
        assert!(cache.get(&key("c."), at(0)).is_none() && cache.get(&key("d."), at(0)).is_none());
    }

    #[test]
    fn negative_response_is_cached_for_the_soa_ttl() {
        let mut cache = ResponseCache::new(9);
        let mut negative = response_with_ttls(&[]);
        negative.metadata.response_code = ResponseCode::NXDomain;
        cache.insert(key("a."), &negative, 100, at(0));
        assert!(
            cache.get(&key("a."), at(0)).is_none(),
            "a negative response without an SOA record is not cached"
        );
        negative.add_authorities(wire::soa_record("example", "example"));
        cache.insert(key("a."), &negative, 100, at(0));
        assert!(cache.get(&key("a."), at(4)).is_some() && cache.get(&key("a."), at(5)).is_none());
        negative.metadata.response_code = ResponseCode::ServFail;
        cache.insert(key("b."), &negative, 100, at(0));
        assert!(
            cache.get(&key("b."), at(0)).is_none(),
            "SERVFAIL is not cached"
        );
    }

    #[test]
    fn full_cache_evicts_the_entry_that_expires_first() {
        let mut cache = ResponseCache::new(2);
        for (name, ttl) in [("a.", 60), ("b.", 10), ("a.", 70), ("c.", 40), ("d.", 50)] {
            cache.insert(key(name), &response_with_ttls(&[ttl]), 100, at(0));
        }
        let is_cached = ["a.", "b.", "c.", "d."].map(|name| cache.get(&key(name), at(0)).is_some());
        assert_eq!(
            (is_cached, cache.by_expiry.len()),
            ([true, false, false, true], 2)
        );
    }
}
