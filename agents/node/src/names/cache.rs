//! What other name servers said, for as long as they said it is good.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hickory_server::proto::op::{Message, Query, ResponseCode};
use hickory_server::proto::rr::RData;
use kontiki_base::env::Mono;

/// Nothing is kept longer, in seconds: names change, and nobody tells.
const LONGEST: u32 = 300;
/// A longer answer is not kept.
const LARGEST: usize = 4_096;

/// What an answer is the answer to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Asked {
    name: String,
    kind: u16,
    /// Whether signatures are wanted, and whether unchecked ones will do.
    pub(super) signed: bool,
    pub(super) unchecked: bool,
}

impl Asked {
    pub(super) fn of(query: &Query, signed: bool, unchecked: bool) -> Self {
        Self { name: query.name.to_ascii().to_ascii_lowercase(), kind: query.query_type.into(), signed, unchecked }
    }
}

struct Kept {
    since: Mono,
    until: Mono,
    answer: Message,
}

/// At most so many answers: the one that would end first makes room.
pub(super) struct Cache {
    room: usize,
    answers: BTreeMap<Asked, Kept>,
    ends: BTreeSet<(Mono, Asked)>,
}

impl Cache {
    pub(super) fn new(room: usize) -> Self {
        Self { room, answers: BTreeMap::new(), ends: BTreeSet::new() }
    }

    /// An answer that is still good. Its records are as much older as it is.
    pub(super) fn get(&self, asked: &Asked, now: Mono) -> Option<Message> {
        let kept = self.answers.get(asked).filter(|kept| now < kept.until)?;
        let age = u32::try_from(now.since(kept.since).as_secs()).unwrap_or(u32::MAX);
        let mut answer = kept.answer.clone();
        for record in [&mut answer.answers, &mut answer.authorities, &mut answer.additionals].into_iter().flatten() {
            record.ttl = record.ttl.saturating_sub(age);
        }
        Some(answer)
    }

    /// Keeps an answer of `size` bytes.
    pub(super) fn put(&mut self, asked: Asked, answer: &Message, size: usize, now: Mono) {
        let good_for = good_for(answer).min(LONGEST);
        if good_for == 0 || size > LARGEST {
            return;
        }
        let until = now.plus(Duration::from_secs(good_for.into()));
        if let Some(old) = self.answers.insert(asked.clone(), Kept { since: now, until, answer: answer.clone() }) {
            self.ends.remove(&(old.until, asked.clone()));
        }
        self.ends.insert((until, asked));
        while self.answers.len() > self.room {
            let Some((_, first)) = self.ends.pop_first() else { return };
            self.answers.remove(&first);
        }
    }
}

/// Seconds.
fn good_for(answer: &Message) -> u32 {
    let records = answer.answers.iter().map(|record| record.ttl).min();
    // That there is nothing is good for as long as the zone says; without its word it is not kept.
    let nothing = answer.authorities.iter().find_map(|record| match &record.data {
        RData::SOA(soa) => Some(soa.minimum.min(record.ttl)),
        _ => None,
    });
    match answer.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => records.into_iter().chain(nothing).min().unwrap_or(0),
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

    fn at(second: u64) -> Mono {
        Mono(Duration::from_secs(second))
    }

    fn query(name: &str) -> Query {
        Query::query(Name::from_ascii(name).unwrap(), RecordType::A)
    }

    fn asked(name: &str) -> Asked {
        Asked::of(&query(name), false, false)
    }

    fn answer(ttls: &[u32]) -> Message {
        let mut message = Message::response(0, OpCode::Query);
        let record = |ttl: &u32| Record::from_rdata(Name::root(), *ttl, RData::A(Ipv4Addr::LOCALHOST.into()));
        message.add_answers(ttls.iter().map(record).collect::<Vec<_>>());
        message
    }

    #[test]
    fn an_answer_grows_old_and_goes() {
        let mut cache = Cache::new(9);
        cache.put(asked("A.example."), &answer(&[30, 10]), 100, at(5));
        let ttls = |second| cache.get(&asked("a.EXAMPLE."), at(second)).map(|m| m.answers.iter().map(|r| r.ttl).collect::<Vec<_>>());
        assert_eq!([ttls(5), ttls(14), ttls(15)], [Some(vec![30, 10]), Some(vec![21, 1]), None]);
        assert!(cache.get(&Asked::of(&query("a.example."), true, false), at(5)).is_none(), "signatures were not asked for");
        // What is good for ever is asked again all the same; what is good for no time, or is long, is not kept.
        cache.put(asked("b."), &answer(&[u32::MAX]), 100, at(0));
        assert!(cache.get(&asked("b."), at(299)).is_some() && cache.get(&asked("b."), at(300)).is_none());
        cache.put(asked("c."), &answer(&[0]), 100, at(0));
        cache.put(asked("d."), &answer(&[60]), LARGEST + 1, at(0));
        assert!(cache.get(&asked("c."), at(0)).is_none() && cache.get(&asked("d."), at(0)).is_none());
    }

    #[test]
    fn that_there_is_nothing_is_kept_as_long_as_the_zone_says() {
        let mut cache = Cache::new(9);
        let mut nothing = answer(&[]);
        nothing.metadata.response_code = ResponseCode::NXDomain;
        cache.put(asked("a."), &nothing, 100, at(0));
        assert!(cache.get(&asked("a."), at(0)).is_none(), "nobody said for how long");
        nothing.add_authorities(wire::start("example"));
        cache.put(asked("a."), &nothing, 100, at(0));
        assert!(cache.get(&asked("a."), at(4)).is_some() && cache.get(&asked("a."), at(5)).is_none());
        nothing.metadata.response_code = ResponseCode::ServFail;
        cache.put(asked("b."), &nothing, 100, at(0));
        assert!(cache.get(&asked("b."), at(0)).is_none(), "a failure is no answer");
    }

    #[test]
    fn what_ends_first_makes_room() {
        let mut cache = Cache::new(2);
        for (name, ttl) in [("a.", 60), ("b.", 10), ("a.", 70), ("c.", 40), ("d.", 50)] {
            cache.put(asked(name), &answer(&[ttl]), 100, at(0));
        }
        let kept = ["a.", "b.", "c.", "d."].map(|name| cache.get(&asked(name), at(0)).is_some());
        assert_eq!((kept, cache.ends.len()), ([true, false, false, true], 2));
    }
}
