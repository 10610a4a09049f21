//! Who runs, who waits, who is refused. The seats of a server are shared out among the levels; within a level the queues take turns, by the seats
//! that each has had (start-time fair queuing). A flow may use a few of the queues, so one that floods fills only those (shuffle sharding).
//!
//! Idle seats are lent at once, but only to requests that need a single one. So small requests pass a large one that waits for its level's own
//! seats, without making it wait longer; and large ones never spread over the whole server.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use serde_json::Value;

use crate::val::str_at;

/// However large requests are, so many of them fit into a level at once.
const LARGE_AT_ONCE: u64 = 4;
/// No flow has more queues, whatever `handSize` says.
const LARGEST_HAND: u64 = 64;

/// A request that runs or waits. Later ones have higher numbers.
pub type Ticket = u64;

/// What becomes of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arrival {
    /// Its level has no limit.
    Exempt,
    /// It has its seats.
    Runs(Ticket),
    /// It is in a queue.
    Waits(Ticket),
    /// There is no room; the reason as metrics have it.
    Refused(&'static str),
}

/// The numbers of a level.
#[derive(Clone, Copy, Debug, Default)]
struct Limits {
    exempt: bool,
    nominal: u64,
    lendable: u64,
    borrowable: u64,
    /// Zero: nobody waits.
    queues: u64,
    hand: u64,
    length: u64,
}

#[derive(Debug)]
struct Queue {
    /// The lowest goes first. It grows by the seats of every request that leaves.
    turn: u64,
    /// Never empty. With the seats that each wants.
    waiting: VecDeque<(Ticket, u64)>,
}

#[derive(Debug, Default)]
struct Level {
    limits: Limits,
    /// Seats in use.
    own: u64,
    borrowed: u64,
    /// The turn that was served last.
    turn: u64,
    queues: BTreeMap<u64, Queue>,
}

#[derive(Clone, Copy, Debug)]
enum Place {
    Queue(u64),
    Own(u64),
    Borrowed,
}

impl Level {
    /// Takes seats if there are any. `first`: nobody has a better right to the level's own. `spare`: another level has one to lend.
    fn take(&mut self, wanted: u64, first: bool, spare: bool) -> Option<Place> {
        let seats = wanted.min(self.limits.nominal / LARGE_AT_ONCE).max(1);
        // A level without shares is slow, not shut.
        if first && self.own + seats <= self.limits.nominal.max(1) {
            self.own += seats;
            Some(Place::Own(seats))
        } else if wanted == 1 && spare && self.borrowed < self.limits.borrowable {
            self.borrowed += 1;
            Some(Place::Borrowed)
        } else {
            None
        }
    }

    fn enqueue(&mut self, ticket: Ticket, flow: u64, wanted: u64) -> Result<Place, &'static str> {
        let Limits { queues, hand, length, .. } = self.limits;
        let dealt = (0..hand.min(queues)).map(|card| {
            let mut hasher = DefaultHasher::new();
            (flow, card).hash(&mut hasher);
            // One card from each part of the deck: no two are the same.
            card + hand * (hasher.finish() % (queues / hand).max(1))
        });
        let waiting = |number: &u64| self.queues.get(number).map_or(0, |queue| queue.waiting.len() as u64);
        let number = dealt.min_by_key(waiting).ok_or("concurrency-limit")?;
        if waiting(&number) >= length {
            return Err("queue-full");
        }
        // Behind the turn that is served, or newcomers could keep it from ever passing.
        let fresh = Queue { turn: self.turn + 1, waiting: VecDeque::new() };
        self.queues.entry(number).or_insert(fresh).waiting.push_back((ticket, wanted));
        Ok(Place::Queue(number))
    }

    fn dequeue(&mut self, number: u64, ticket: Ticket, seats: u64) {
        let Some(queue) = self.queues.get_mut(&number) else { return };
        queue.turn += seats;
        queue.waiting.retain(|(other, _)| *other != ticket);
        if queue.waiting.is_empty() {
            self.queues.remove(&number);
        }
    }

    /// Seats the request whose turn it is, or else the first that can borrow.
    fn next(&mut self, spare: bool) -> Option<(Ticket, Place)> {
        let heads = self.queues.iter().filter_map(|(number, queue)| Some((queue.turn, *queue.waiting.front()?, *number)));
        let (first, small) = (heads.clone().min()?, heads.filter(|(_, (_, wanted), _)| *wanted == 1).min());
        self.turn = self.turn.max(first.0);
        [Some(first), small].into_iter().flatten().find_map(|head| {
            let (_, (ticket, wanted), number) = head;
            let place = self.take(wanted, head == first, spare)?;
            self.dequeue(number, ticket, if let Place::Own(seats) = place { seats } else { 1 });
            Some((ticket, place))
        })
    }
}

/// All levels of one server.
#[derive(Debug, Default)]
pub struct Seats {
    levels: BTreeMap<Arc<str>, Level>,
    places: BTreeMap<Ticket, (Arc<str>, Place)>,
    last: Ticket,
}

impl Seats {
    /// Shares `total` seats out among these levels. Returns who may run now: those of a level that is gone, too.
    pub fn configure(&mut self, total: u64, levels: &[Value]) -> Vec<Ticket> {
        let number = |level: &Value, field: &str| ["limited", "exempt"].iter().find_map(|part| level["spec"][part][field].as_u64());
        let shares = |level: &Value| number(level, "nominalConcurrencyShares").unwrap_or(0);
        let all = levels.iter().map(shares).sum::<u64>().max(1);
        let mut before = std::mem::take(&mut self.levels);
        for level in levels {
            let nominal = total.saturating_mul(shares(level)).div_ceil(all);
            let part = |field| number(level, field).map(|percent| nominal.saturating_mul(percent) / 100);
            let queuing = |field: &str| level["spec"]["limited"]["limitResponse"]["queuing"][field].as_u64().unwrap_or(0);
            let limits = Limits {
                exempt: level["spec"]["type"] == "Exempt",
                nominal,
                lendable: part("lendablePercent").unwrap_or(0),
                // Shares of zero are how a client is put in its place.
                borrowable: part("borrowingLimitPercent").unwrap_or(if nominal == 0 { 0 } else { total }),
                queues: queuing("queues"),
                hand: queuing("handSize").min(LARGEST_HAND),
                length: queuing("queueLengthLimit"),
            };
            let name = str_at(level, &["metadata", "name"]);
            self.levels.insert(name.into(), Level { limits, ..before.remove(name).unwrap_or_default() });
        }
        self.places.retain(|_, (level, _)| !before.contains_key(level));
        let orphans = before.into_values().flat_map(|level| level.queues.into_values()).flat_map(|queue| queue.waiting);
        orphans.map(|(ticket, _)| ticket).chain(self.dispatch()).collect()
    }

    /// Seats that can be borrowed now. Who has requests waiting lends none.
    fn spare(&self) -> u64 {
        let idle = |level: &Level| level.limits.nominal.saturating_sub(level.own).min(level.limits.lendable);
        let offered: u64 = self.levels.values().filter(|level| level.queues.is_empty()).map(idle).sum();
        offered.saturating_sub(self.levels.values().map(|level| level.borrowed).sum())
    }

    /// A request of a flow asks for seats, at least one. Whoever gets a ticket must [`Seats::leave`].
    pub fn arrive(&mut self, level: &str, flow: u64, wanted: u64) -> Arrival {
        let spare = self.spare() > 0;
        let Some((name, level)) = self.levels.iter_mut().find(|(name, one)| ***name == *level && !one.limits.exempt) else {
            return Arrival::Exempt;
        };
        self.last += 1;
        let (ticket, first) = (self.last, level.queues.is_empty());
        match level.take(wanted, first, spare).map_or_else(|| level.enqueue(ticket, flow, wanted), Ok) {
            Ok(place) => {
                self.places.insert(ticket, (name.clone(), place));
                if matches!(place, Place::Queue(_)) { Arrival::Waits(ticket) } else { Arrival::Runs(ticket) }
            }
            Err(reason) => Arrival::Refused(reason),
        }
    }

    /// A request has ended, or waits no longer. Returns who may run now.
    pub fn leave(&mut self, ticket: Ticket) -> Vec<Ticket> {
        if let Some((name, place)) = self.places.remove(&ticket)
            && let Some(level) = self.levels.get_mut(&name)
        {
            match place {
                Place::Own(seats) => level.own -= seats,
                Place::Borrowed => level.borrowed -= 1,
                Place::Queue(number) => level.dequeue(number, ticket, 0),
            }
        }
        self.dispatch()
    }

    fn dispatch(&mut self) -> Vec<Ticket> {
        let mut seated = Vec::new();
        loop {
            let spare = self.spare() > 0;
            let mut waiting: Vec<_> = self.levels.iter_mut().filter(|(_, level)| !level.queues.is_empty()).collect();
            waiting.sort_by_key(|(_, level)| level.borrowed);
            let next = waiting.into_iter().find_map(|(name, level)| Some((name, level.next(spare)?)));
            let Some((name, (ticket, place))) = next else { return seated };
            self.places.insert(ticket, (name.clone(), place));
            seated.push(ticket);
        }
    }

    /// Every level with its own seats, the seats that it uses, and its requests that wait.
    pub fn load(&self) -> impl Iterator<Item = (&str, [u64; 3])> {
        self.levels.iter().map(|(name, level)| {
            let waiting = level.queues.values().map(|queue| queue.waiting.len() as u64).sum();
            (&**name, [level.limits.nominal, level.own + level.borrowed, waiting])
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::flow::defaults;

    const PEOPLE: &str = "global-default";

    fn seats(total: u64, alone: bool) -> Seats {
        let levels: Vec<Value> = defaults::levels().into_iter().filter(|level| !alone || level["metadata"]["name"] == PEOPLE).collect();
        let mut seats = Seats::default();
        seats.configure(total, &levels);
        seats
    }

    #[test]
    fn a_flood_fills_its_own_queues_and_another_flow_has_the_next_turn() {
        let mut seats = seats(1, true);
        let taken = (0..1_000).filter(|_| seats.arrive(PEOPLE, 1, 1) != Arrival::Refused("queue-full")).count();
        assert_eq!(taken, 1 + 6 * 50);
        let Arrival::Waits(mouse) = seats.arrive(PEOPLE, 2, 1) else { panic!("the seat is taken") };
        let order: Vec<Ticket> = std::iter::successors(Some(1), |running| seats.leave(*running).pop()).collect();
        assert_eq!((order.len(), order.iter().position(|ticket| *ticket == mouse)), (taken + 1, Some(7)));
    }

    #[test]
    fn small_requests_pass_large_ones_on_borrowed_seats() {
        let mut seats = seats(600, false);
        assert_eq!((0..64).filter(|_| matches!(seats.arrive(PEOPLE, 1, 1_000), Arrival::Runs(_))).count(), 4);
        assert!((0..100).all(|_| matches!(seats.arrive(PEOPLE, 2, 1), Arrival::Runs(_))));
        assert_eq!(seats.leave(1), [5], "they have taken nothing from the large ones");
        while matches!(seats.arrive(PEOPLE, 2, 1), Arrival::Runs(_)) {}
        assert!((0..74).all(|_| matches!(seats.arrive("system", 3, 1), Arrival::Runs(_))), "who lends has its seats all the same");
    }

    #[test]
    fn nobody_waits_for_a_level_that_is_gone() {
        let mut seats = seats(1, true);
        assert_eq!([(); 2].map(|()| seats.arrive(PEOPLE, 1, 1)), [Arrival::Runs(1), Arrival::Waits(2)]);
        assert_eq!(seats.configure(1, &[]), [2]);
        seats.configure(1, &defaults::levels());
        seats.leave(1);
        assert!(seats.load().all(|(_, [_, used, _])| used == 0));
    }

    proptest! {
        #[test]
        fn whoever_waits_runs_in_the_end_and_all_seats_come_back(steps in prop::collection::vec((0..5usize, 0..4u64, 1..4u64), 0..120)) {
            let mut seats = seats(20, false);
            let (mut running, mut waiting) = (VecDeque::new(), Vec::new());
            for (what, flow, wanted) in steps {
                match [PEOPLE, "workload-low", "catch-all"].get(what).map(|level| seats.arrive(level, flow, wanted)) {
                    Some(Arrival::Runs(ticket)) => running.push_back(ticket),
                    Some(Arrival::Waits(ticket)) => waiting.push(ticket),
                    Some(_) => {}
                    None => {
                        let gone = if what == 3 { running.pop_front() } else { waiting.pop() };
                        running.extend(gone.map(|ticket| seats.leave(ticket)).unwrap_or_default());
                        waiting.retain(|ticket| !running.contains(ticket));
                    }
                }
                prop_assert!(seats.levels.values().all(|level| level.own <= level.limits.nominal));
            }
            while let Some(ticket) = running.pop_front() {
                running.extend(seats.leave(ticket));
            }
            prop_assert!(seats.places.is_empty() && seats.load().all(|(_, [_, used, waiting])| used + waiting == 0));
        }
    }
}
