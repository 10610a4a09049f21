//! Runs the lease among members whose reports are delayed, reordered and lost, and whose processes
//! freeze and restart. Each kernel keeps the address for as long as a real one can.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_machinery::hash::fnv64;
use kontiki_node::host::floating::EXPIRY_DELAY;
use kontiki_proto::store::{AddressLease, Candidacy};

use super::interface::ADDRESS_LIFETIME;
use super::lease::{Action, GRANT_DURATION, Lease};

const STEP: Duration = Duration::from_millis(10);
const EXCHANGE_INTERVAL_MS: u128 = 500;

struct Member {
    lease: Lease,
    boot_id: u64,
    candidacy: Candidacy,
    is_frozen: bool,
    /// The kernel has the address until then.
    address_expiry: MonoTime,
}

struct Message {
    from: usize,
    to: usize,
    boot_id: u64,
    report: AddressLease,
    is_request: bool,
}

struct World {
    now: MonoTime,
    members: Vec<Member>,
    in_flight: BTreeMap<(MonoTime, u64), Message>,
    cut_links: BTreeSet<(usize, usize)>,
    max_delay_ms: u64,
    random_state: u64,
    /// The owners so far, without repetitions.
    owners: Vec<usize>,
}

fn id(index: usize) -> MemberId {
    MemberId::new(index as u64 + 1)
}

impl World {
    fn new(size: usize, seed: u64) -> Self {
        let now = MonoTime::default();
        let member = |boot_id| Member {
            lease: Lease::new(now, boot_id, "192.0.2.1".into()),
            boot_id,
            candidacy: Candidacy::Fit,
            is_frozen: false,
            address_expiry: now,
        };
        Self {
            now,
            members: (0..size as u64).map(member).collect(),
            in_flight: BTreeMap::new(),
            cut_links: BTreeSet::new(),
            max_delay_ms: 1,
            random_state: seed << 32,
            owners: Vec::new(),
        }
    }

    fn random(&mut self, bound: u64) -> u64 {
        self.random_state += 1;
        let hash = fnv64(&fnv64(&self.random_state.to_le_bytes()).to_le_bytes());
        (hash >> 16) % bound
    }

    fn send(&mut self, from: usize, to: usize, is_request: bool) {
        if from == to || self.cut_links.contains(&(from, to)) {
            return;
        }
        let delay = Duration::from_millis(self.random(self.max_delay_ms));
        let message = Message {
            from,
            to,
            boot_id: self.members[from].boot_id,
            report: self.members[from].lease.report(),
            is_request,
        };
        self.in_flight
            .insert((self.now.plus(delay), self.random_state), message);
    }

    fn exchange(&mut self, from: usize) {
        (0..self.members.len()).for_each(|to| self.send(from, to, true));
    }

    fn act(&mut self, index: usize) {
        let voters = Vec::from_iter((0..self.members.len()).map(id));
        loop {
            let member = &mut self.members[index];
            match member
                .lease
                .advance(self.now, id(index), &voters, member.candidacy)
            {
                Action::Exchange => self.exchange(index),
                Action::Renew { deadline } => {
                    member.address_expiry = deadline.plus(ADDRESS_LIFETIME + EXPIRY_DELAY);
                }
                Action::Release => {
                    // What an earlier process has left behind stays until it expires.
                    if member.lease.holds() {
                        member.address_expiry = self.now;
                    }
                    member.lease.withdraw(self.now, id(index));
                    self.exchange(index);
                }
                Action::Wait(_) => return,
            }
        }
    }

    /// Returns the member that has the address, and fails if two have it.
    fn owner(&self) -> Option<usize> {
        let has_address = |index: &usize| self.members[*index].address_expiry > self.now;
        let owners = Vec::from_iter((0..self.members.len()).filter(has_address));
        assert!(
            owners.len() < 2,
            "{owners:?} have the address at {:?}",
            self.now
        );
        owners.first().copied()
    }

    fn step(&mut self) {
        self.now = self.now.plus(STEP);
        let (now, members) = (self.now, &self.members);
        let due = self
            .in_flight
            .extract_if(..(now, 0), |_, m| !members[m.to].is_frozen);
        for (_, message) in Vec::from_iter(due) {
            let lease = &mut self.members[message.to].lease;
            lease.receive(now, id(message.from), message.boot_id, message.report);
            if message.is_request {
                self.send(message.to, message.from, false);
            }
        }
        for index in 0..self.members.len() {
            if !self.members[index].is_frozen {
                if now.0.as_millis().is_multiple_of(EXCHANGE_INTERVAL_MS) {
                    self.exchange(index);
                }
                self.act(index);
            }
        }
        self.owners.extend(self.owner());
        self.owners.dedup();
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.now.plus(duration);
        while self.now < end {
            self.step();
        }
    }

    fn restart(&mut self, index: usize) {
        let boot_id = self.random(u64::MAX);
        let member = &mut self.members[index];
        member.lease = Lease::new(self.now, boot_id, "192.0.2.1".into());
        member.boot_id = boot_id;
    }

    fn isolate(&mut self, index: usize) {
        for other in 0..self.members.len() {
            self.cut_links.extend([(index, other), (other, index)]);
        }
    }

    fn heal(&mut self) {
        self.cut_links.clear();
        self.max_delay_ms = 1;
        for member in &mut self.members {
            member.is_frozen = false;
            member.candidacy = Candidacy::Fit;
        }
    }

    fn inject_random_fault(&mut self) {
        let size = self.members.len() as u64;
        let any = self.random(size) as usize;
        let target = self.owner().filter(|_| self.random(2) == 0).unwrap_or(any);
        match self.random(9) {
            0 => self.members[target].is_frozen ^= true,
            1 => self.restart(target),
            2 => self.isolate(target),
            3 => self.cut_links.extend([(target, any)]),
            4 => self.members[target].candidacy = Candidacy::Unfit,
            5 => self.members[target].candidacy = Candidacy::None,
            6 => self.max_delay_ms = 1 + self.random(1_500),
            _ => self.heal(),
        }
    }
}

/// Returns three members, of which the first holds the address.
fn settled() -> World {
    let mut world = World::new(3, 0);
    world.run_for(GRANT_DURATION + Duration::from_secs(1));
    assert_eq!(world.owners, [0]);
    world
}

#[test]
fn address_never_has_two_owners_and_has_one_after_the_faults() {
    let mut moves = 0;
    for seed in 0..40 {
        let mut world = World::new([2, 3, 3, 5][seed as usize % 4], seed);
        for _ in 0..40 {
            world.inject_random_fault();
            let pause = Duration::from_millis(world.random(3_000));
            world.run_for(pause);
        }
        world.heal();
        world.run_for(3 * GRANT_DURATION);
        assert!(world.owner().is_some(), "seed {seed}");
        moves += world.owners.len();
    }
    assert!(moves > 150, "only {moves} moves");
}

#[test]
fn address_leaves_a_silent_holder_within_three_seconds_and_does_not_return() {
    let faults: [fn(&mut World); 2] = [|w| w.members[0].is_frozen = true, |w| w.isolate(0)];
    for fault in faults {
        let mut world = settled();
        fault(&mut world);
        world.run_for(Duration::from_millis(2_800));
        assert_eq!(world.owner(), Some(1));
        world.heal();
        world.run_for(4 * GRANT_DURATION);
        assert_eq!(world.owners, [0, 1]);
    }
}

#[test]
fn holder_hands_over_at_once_when_it_stops_or_another_is_fitter() {
    for (size, candidacy) in [
        (3, Candidacy::None),
        (3, Candidacy::Unfit),
        (5, Candidacy::None),
    ] {
        let mut world = World::new(size, 0);
        world.run_for(GRANT_DURATION + Duration::from_millis(1_100));
        world.members[0].candidacy = candidacy;
        world.run_for(Duration::from_millis(100));
        assert_eq!(world.owner(), Some(1));
    }
}

#[test]
fn holder_keeps_the_address_while_a_minority_fails_or_all_are_unfit() {
    let mut world = settled();
    world.isolate(1);
    world.max_delay_ms = 150;
    world.members[0].candidacy = Candidacy::Unfit;
    world.members[2].candidacy = Candidacy::None;
    world.members[1].candidacy = Candidacy::Unfit;
    world.exchange(1);
    world.run_for(4 * GRANT_DURATION);
    assert_eq!(world.owner(), Some(0));
}

#[test]
fn restarted_member_does_not_grant_what_it_may_have_promised() {
    let mut world = settled();
    // Only the third member still hears the holder, and then forgets its grant.
    world.cut_links.extend([(0, 1), (1, 0)]);
    world.members[2].candidacy = Candidacy::None;
    world.run_for(2 * GRANT_DURATION);
    world.isolate(0);
    world.restart(2);
    world.run_for(2 * GRANT_DURATION);
    assert_eq!(world.owners, [0, 1]);
}

#[test]
fn address_stays_with_the_only_server_that_hears_a_majority() {
    let hub = 4;
    let mut world = World::new(5, 0);
    for from in 0..hub {
        world.cut_links.extend((0..hub).map(|to| (from, to)));
    }
    world.run_for(GRANT_DURATION + Duration::from_secs(1));
    assert_eq!(world.owner(), Some(hub));
    world.members[hub].candidacy = Candidacy::Unfit;
    for _ in 0..4 {
        world.run_for(GRANT_DURATION);
        assert_eq!(world.owner(), Some(hub));
    }
}

#[test]
fn servers_that_cannot_hear_each_other_do_not_split_the_grants() {
    for seed in 0..20 {
        let mut world = World::new(5, seed);
        world.max_delay_ms = 100;
        world.cut_links.extend([(0, 1), (1, 0)]);
        world.members[4].is_frozen = true;
        world.run_for(GRANT_DURATION + Duration::from_secs(1));
        assert!(world.owner().is_some(), "seed {seed}");
    }
}

#[test]
fn address_leaves_an_unfit_holder_that_cannot_hear_the_fit_server() {
    let mut world = settled();
    world.cut_links.extend([(0, 1), (1, 0)]);
    world.members[0].candidacy = Candidacy::Unfit;
    world.members[2].candidacy = Candidacy::None;
    world.run_for(3 * GRANT_DURATION);
    assert_eq!(world.owners, [0, 1]);
}

#[test]
fn unfit_holder_does_not_keep_yielding_to_a_server_that_gets_no_majority() {
    let mut world = World::new(5, 0);
    world.run_for(GRANT_DURATION + Duration::from_secs(1));
    world.members[0].candidacy = Candidacy::Unfit;
    // Only the holder hears the fit server, which hears everybody.
    world.cut_links.extend([(1, 2), (1, 3), (1, 4)]);
    world.members[2..]
        .iter_mut()
        .for_each(|member| member.candidacy = Candidacy::None);
    let mut unheld = Duration::ZERO;
    for _ in 0..12_000 {
        world.step();
        unheld += STEP * u32::from(world.owner().is_none());
    }
    assert!(unheld < Duration::from_secs(25), "{unheld:?} of 120 s");
}
