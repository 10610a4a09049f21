//! The API Priority and Fairness dispatcher: decides whether a request executes, is queued or is
//! rejected.
//!
//! The server's seats are divided among the priority levels. Within a level, the queues are served
//! in turn, according to the seats that each has consumed (start-time fair queuing). Each flow can
//! use only a few of the queues, so a flooding flow fills only those (shuffle sharding).
//!
//! Idle seats are lent to other levels immediately, but only to requests that need a single seat.
//! Small requests can therefore overtake a wide request that waits for its level's own seats,
//! without delaying it, and wide requests never take over the whole server.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use kontiki_tree::Value;

use crate::json::str_at;

/// The seats of one request are capped so that this many requests fit into a priority level at
/// once.
const MIN_CONCURRENT_REQUESTS: u64 = 4;
/// The maximum number of queues per flow, even if `handSize` is larger.
const MAX_HAND_SIZE: u64 = 64;

/// Identifies an executing or queued request. Tickets increase in order of arrival.
pub type Ticket = u64;

/// The decision about a newly arrived request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DispatchDecision {
    /// The priority level is exempt or unknown, so the request executes without seats.
    Exempt,
    /// The request holds its seats.
    Executing(Ticket),
    /// The request waits in a queue.
    Queued(Ticket),
    /// The request can neither execute nor be queued. Holds the `reason` label for the metrics.
    Rejected(&'static str),
}

/// The configuration of a priority level. `nominal`, `lendable` and `borrowable` are in seats.
#[derive(Clone, Copy, Debug, Default)]
struct LevelConfig {
    exempt: bool,
    nominal: u64,
    lendable: u64,
    borrowable: u64,
    /// Zero means that requests are rejected instead of queued.
    queues: u64,
    hand_size: u64,
    queue_length_limit: u64,
}

#[derive(Debug)]
struct Queue {
    /// The queue with the lowest value is served first. The value grows by the seats of every
    /// request that is dispatched from the queue.
    virtual_start: u64,
    /// The queued requests, each with the number of seats that it needs. Never empty.
    waiting: VecDeque<(Ticket, u64)>,
}

#[derive(Debug, Default)]
struct PriorityLevel {
    config: LevelConfig,
    /// The number of the level's own seats in use.
    own_seats: u64,
    borrowed_seats: u64,
    /// The virtual start time of the queue that was served last.
    virtual_time: u64,
    queues: BTreeMap<u64, Queue>,
}

/// Where a request is: in the queue with this index, on this many of its level's own seats, or on
/// one borrowed seat.
#[derive(Clone, Copy, Debug)]
enum RequestState {
    Queued(u64),
    OwnSeats(u64),
    BorrowedSeat,
}

impl PriorityLevel {
    /// Acquires seats for a request if any are available. `is_next` means that no other request is
    /// ahead of it for the level's own seats. `can_borrow` means that another level has a seat to
    /// lend.
    fn try_acquire(&mut self, width: u64, is_next: bool, can_borrow: bool) -> Option<RequestState> {
        let seats = width
            .min(self.config.nominal / MIN_CONCURRENT_REQUESTS)
            .max(1);
        // A level with zero shares still executes one request at a time.
        if is_next && self.own_seats + seats <= self.config.nominal.max(1) {
            self.own_seats += seats;
            Some(RequestState::OwnSeats(seats))
        } else if width == 1 && can_borrow && self.borrowed_seats < self.config.borrowable {
            self.borrowed_seats += 1;
            Some(RequestState::BorrowedSeat)
        } else {
            None
        }
    }

    /// Adds a request to the shortest queue in its flow's hand. The error is the reason for the
    /// rejection.
    fn enqueue(
        &mut self,
        ticket: Ticket,
        flow: u64,
        width: u64,
    ) -> Result<RequestState, &'static str> {
        let LevelConfig {
            queues,
            hand_size,
            queue_length_limit,
            ..
        } = self.config;
        let dealt = (0..hand_size.min(queues)).map(|card| {
            let mut hasher = DefaultHasher::new();
            (flow, card).hash(&mut hasher);
            // Each card comes from a different residue class modulo the hand size, so the hand has
            // no duplicates.
            card + hand_size * (hasher.finish() % (queues / hand_size).max(1))
        });
        let queue_len = |queue_index: &u64| {
            self.queues
                .get(queue_index)
                .map_or(0, |queue| queue.waiting.len() as u64)
        };
        let queue_index = dealt.min_by_key(queue_len).ok_or("concurrency-limit")?;
        if queue_len(&queue_index) >= queue_length_limit {
            return Err("queue-full");
        }
        // A new queue starts after the current virtual time. Otherwise a stream of new queues could
        // keep the virtual time from advancing.
        let new_queue = Queue {
            virtual_start: self.virtual_time + 1,
            waiting: VecDeque::new(),
        };
        self.queues
            .entry(queue_index)
            .or_insert(new_queue)
            .waiting
            .push_back((ticket, width));
        Ok(RequestState::Queued(queue_index))
    }

    fn dequeue(&mut self, queue_index: u64, ticket: Ticket, seats: u64) {
        let Some(queue) = self.queues.get_mut(&queue_index) else {
            return;
        };
        queue.virtual_start += seats;
        queue.waiting.retain(|(other, _)| *other != ticket);
        if queue.waiting.is_empty() {
            self.queues.remove(&queue_index);
        }
    }

    /// Dispatches the next request in fair order, or else the first single-seat request that can
    /// borrow a seat.
    fn dispatch_next(&mut self, can_borrow: bool) -> Option<(Ticket, RequestState)> {
        let heads = self.queues.iter().filter_map(|(queue_index, queue)| {
            Some((queue.virtual_start, *queue.waiting.front()?, *queue_index))
        });
        let first = heads.clone().min()?;
        let first_single_seat = heads.filter(|(_, (_, width), _)| *width == 1).min();
        self.virtual_time = self.virtual_time.max(first.0);
        [Some(first), first_single_seat]
            .into_iter()
            .flatten()
            .find_map(|head| {
                let (_, (ticket, width), queue_index) = head;
                let state = self.try_acquire(width, head == first, can_borrow)?;
                self.dequeue(
                    queue_index,
                    ticket,
                    if let RequestState::OwnSeats(seats) = state {
                        seats
                    } else {
                        1
                    },
                );
                Some((ticket, state))
            })
    }
}

/// The seats and queues of all priority levels of one API server.
#[derive(Debug, Default)]
pub struct Dispatcher {
    levels: BTreeMap<Arc<str>, PriorityLevel>,
    requests: BTreeMap<Ticket, (Arc<str>, RequestState)>,
    last_ticket: Ticket,
}

impl Dispatcher {
    /// Divides `total` seats among the given PriorityLevelConfigurations. Returns the queued
    /// requests that may now execute, including those of deleted levels.
    pub fn configure(&mut self, total: u64, levels: &[Value]) -> Vec<Ticket> {
        let spec_field = |level: &Value, field: &str| {
            ["limited", "exempt"]
                .iter()
                .find_map(|part| level["spec"][part][field].as_u64())
        };
        let shares = |level: &Value| spec_field(level, "nominalConcurrencyShares").unwrap_or(0);
        let total_shares = levels.iter().map(shares).sum::<u64>().max(1);
        let mut old_levels = std::mem::take(&mut self.levels);
        for level in levels {
            let nominal = total.saturating_mul(shares(level)).div_ceil(total_shares);
            let part = |field| {
                spec_field(level, field).map(|percent| nominal.saturating_mul(percent) / 100)
            };
            let queuing = |field: &str| {
                level["spec"]["limited"]["limitResponse"]["queuing"][field]
                    .as_u64()
                    .unwrap_or(0)
            };
            let config = LevelConfig {
                exempt: level["spec"]["type"] == "Exempt",
                nominal,
                lendable: part("lendablePercent").unwrap_or(0),
                // Administrators set zero shares to throttle a client, so such a level does not
                // borrow by default.
                borrowable: part("borrowingLimitPercent").unwrap_or(if nominal == 0 {
                    0
                } else {
                    total
                }),
                queues: queuing("queues"),
                hand_size: queuing("handSize").min(MAX_HAND_SIZE),
                queue_length_limit: queuing("queueLengthLimit"),
            };
            let name = str_at(level, &["metadata", "name"]);
            self.levels.insert(
                name.into(),
                PriorityLevel {
                    config,
                    ..old_levels.remove(name).unwrap_or_default()
                },
            );
        }
        self.requests
            .retain(|_, (level, _)| !old_levels.contains_key(level));
        let orphans = old_levels
            .into_values()
            .flat_map(|level| level.queues.into_values())
            .flat_map(|queue| queue.waiting);
        orphans
            .map(|(ticket, _)| ticket)
            .chain(self.dispatch())
            .collect()
    }

    /// Returns the number of seats that can be borrowed now. A level with queued requests lends
    /// none.
    fn borrowable_seats(&self) -> u64 {
        let idle = |level: &PriorityLevel| {
            level
                .config
                .nominal
                .saturating_sub(level.own_seats)
                .min(level.config.lendable)
        };
        let offered: u64 = self
            .levels
            .values()
            .filter(|level| level.queues.is_empty())
            .map(idle)
            .sum();
        offered.saturating_sub(self.levels.values().map(|level| level.borrowed_seats).sum())
    }

    /// Handles a new request that needs `width` seats (at least one). If the decision has a ticket,
    /// the caller must later call [`Dispatcher::finish_request`].
    pub fn start_request(&mut self, level: &str, flow: u64, width: u64) -> DispatchDecision {
        let can_borrow = self.borrowable_seats() > 0;
        let Some((name, level)) = self
            .levels
            .iter_mut()
            .find(|(name, candidate)| ***name == *level && !candidate.config.exempt)
        else {
            return DispatchDecision::Exempt;
        };
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        let is_next = level.queues.is_empty();
        match level
            .try_acquire(width, is_next, can_borrow)
            .map_or_else(|| level.enqueue(ticket, flow, width), Ok)
        {
            Ok(state) => {
                self.requests.insert(ticket, (name.clone(), state));
                if matches!(state, RequestState::Queued(_)) {
                    DispatchDecision::Queued(ticket)
                } else {
                    DispatchDecision::Executing(ticket)
                }
            }
            Err(reason) => DispatchDecision::Rejected(reason),
        }
    }

    /// Releases the seats of a finished request, or removes a cancelled one from its queue. Returns
    /// the queued requests that may now execute.
    pub fn finish_request(&mut self, ticket: Ticket) -> Vec<Ticket> {
        if let Some((name, state)) = self.requests.remove(&ticket)
            && let Some(level) = self.levels.get_mut(&name)
        {
            match state {
                RequestState::OwnSeats(seats) => level.own_seats -= seats,
                RequestState::BorrowedSeat => level.borrowed_seats -= 1,
                RequestState::Queued(queue_index) => level.dequeue(queue_index, ticket, 0),
            }
        }
        self.dispatch()
    }

    fn dispatch(&mut self) -> Vec<Ticket> {
        let mut dispatched = Vec::new();
        loop {
            let can_borrow = self.borrowable_seats() > 0;
            let mut waiting: Vec<_> = self
                .levels
                .iter_mut()
                .filter(|(_, level)| !level.queues.is_empty())
                .collect();
            waiting.sort_by_key(|(_, level)| level.borrowed_seats);
            let next = waiting
                .into_iter()
                .find_map(|(name, level)| Some((name, level.dispatch_next(can_borrow)?)));
            let Some((name, (ticket, state))) = next else {
                return dispatched;
            };
            self.requests.insert(ticket, (name.clone(), state));
            dispatched.push(ticket);
        }
    }

    /// Returns each level's name with its nominal seats, its seats in use and its number of queued
    /// requests.
    pub fn level_stats(&self) -> impl Iterator<Item = (&str, [u64; 3])> {
        self.levels.iter().map(|(name, level)| {
            let waiting = level
                .queues
                .values()
                .map(|queue| queue.waiting.len() as u64)
                .sum();
            (
                &**name,
                [
                    level.config.nominal,
                    level.own_seats + level.borrowed_seats,
                    waiting,
                ],
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::flow_control::defaults;

    const LEVEL: &str = "global-default";

    fn new_dispatcher(total: u64, single_level: bool) -> Dispatcher {
        let levels: Vec<Value> = defaults::priority_levels()
            .into_iter()
            .filter(|level| !single_level || level["metadata"]["name"] == LEVEL)
            .collect();
        let mut dispatcher = Dispatcher::default();
        dispatcher.configure(total, &levels);
        dispatcher
    }

    #[test]
    fn flooding_flow_fills_only_its_own_queues() {
        let mut dispatcher = new_dispatcher(1, true);
        let accepted = (0..1_000)
            .filter(|_| {
                dispatcher.start_request(LEVEL, 1, 1) != DispatchDecision::Rejected("queue-full")
            })
            .count();
        assert_eq!(accepted, 1 + 6 * 50);
        let DispatchDecision::Queued(light_flow_ticket) = dispatcher.start_request(LEVEL, 2, 1)
        else {
            panic!("the only seat is in use, so the request must be queued")
        };
        let order: Vec<Ticket> =
            std::iter::successors(Some(1), |running| dispatcher.finish_request(*running).pop())
                .collect();
        assert_eq!(
            (
                order.len(),
                order.iter().position(|ticket| *ticket == light_flow_ticket)
            ),
            (accepted + 1, Some(7))
        );
    }

    #[test]
    fn single_seat_requests_overtake_wide_ones_on_borrowed_seats() {
        let mut dispatcher = new_dispatcher(600, false);
        assert_eq!(
            (0..64)
                .filter(|_| matches!(
                    dispatcher.start_request(LEVEL, 1, 1_000),
                    DispatchDecision::Executing(_)
                ))
                .count(),
            4
        );
        assert!((0..100).all(|_| matches!(
            dispatcher.start_request(LEVEL, 2, 1),
            DispatchDecision::Executing(_)
        )));
        assert_eq!(
            dispatcher.finish_request(1),
            [5],
            "small requests took no seats from the wide ones"
        );
        while matches!(
            dispatcher.start_request(LEVEL, 2, 1),
            DispatchDecision::Executing(_)
        ) {}
        assert!(
            (0..74).all(|_| matches!(
                dispatcher.start_request("system", 3, 1),
                DispatchDecision::Executing(_)
            )),
            "a lending level can still use all its own seats"
        );
    }

    #[test]
    fn deleting_a_level_releases_its_queued_requests() {
        let mut dispatcher = new_dispatcher(1, true);
        assert_eq!(
            [(); 2].map(|()| dispatcher.start_request(LEVEL, 1, 1)),
            [DispatchDecision::Executing(1), DispatchDecision::Queued(2)]
        );
        assert_eq!(dispatcher.configure(1, &[]), [2]);
        dispatcher.configure(1, &defaults::priority_levels());
        dispatcher.finish_request(1);
        assert!(dispatcher.level_stats().all(|(_, [_, used, _])| used == 0));
    }

    proptest! {
        #[test]
        fn queued_requests_eventually_run_and_all_seats_are_released(
            steps in prop::collection::vec((0..5usize, 0..4u64, 1..4u64), 0..120)
        ) {
            let mut dispatcher = new_dispatcher(20, false);
            let mut running = VecDeque::new();
            let mut waiting = Vec::new();
            for (action, flow, width) in steps {
                match [LEVEL, "workload-low", "catch-all"]
                    .get(action)
                    .map(|level| dispatcher.start_request(level, flow, width))
                {
                    Some(DispatchDecision::Executing(ticket)) => running.push_back(ticket),
                    Some(DispatchDecision::Queued(ticket)) => waiting.push(ticket),
                    Some(_) => {}
                    None => {
                        let finished = if action == 3 {
                            running.pop_front()
                        } else {
                            waiting.pop()
                        };
                        running.extend(
                            finished
                                .map(|ticket| dispatcher.finish_request(ticket))
                                .unwrap_or_default(),
                        );
                        waiting.retain(|ticket| !running.contains(ticket));
                    }
                }
                prop_assert!(
                    dispatcher
                        .levels
                        .values()
                        .all(|level| level.own_seats <= level.config.nominal)
                );
            }
            while let Some(ticket) = running.pop_front() {
                running.extend(dispatcher.finish_request(ticket));
            }
            prop_assert!(
                dispatcher.requests.is_empty()
                    && dispatcher
                        .level_stats()
                        .all(|(_, [_, used, waiting])| used + waiting == 0)
            );
        }
    }
}
