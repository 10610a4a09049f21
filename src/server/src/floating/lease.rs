//! The lease on the floating address, as one member sees it.
//!
//! A server claims the lease in numbered rounds. A member grants a round unless it has a grant for
//! another server that has not expired, and it grants nothing at first, because it has forgotten the
//! grants of its previous process. A server that has a majority for a recent round renews the address.
//!
//! Two majorities share a member. That member granted the old holder's last round after the round
//! began, and waited [`GRANT_DURATION`] before it granted another. The old holder renewed the address
//! within [`MAX_ROUND_AGE`] of the round's beginning, and the rest of the wait is the time in which
//! its kernel removes the address. Only durations are compared, so clocks need not agree.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_node::host::floating::EXPIRY_DELAY;
use kontiki_proto::store::{AddressGrant, AddressLease, Candidacy};

use super::interface::ADDRESS_LIFETIME;

/// A round permits a renewal until this long after it began. It limits the round trip to a majority.
const MAX_ROUND_AGE: Duration = Duration::from_millis(500);
pub(super) const GRANT_DURATION: Duration = MAX_ROUND_AGE
    .saturating_add(ADDRESS_LIFETIME)
    .saturating_add(EXPIRY_DELAY);
/// The time between the rounds of the holder, and of a server that wants to become the holder.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(200);
const CLAIM_INTERVAL: Duration = Duration::from_millis(50);
/// A member that has been silent for longer is not waited for. Shorter than a grant, so that the
/// successor is already claiming when the grants expire.
const MAX_REPORT_AGE: Duration = Duration::from_millis(2_300);
/// A grant that has been renewed within this time is for a server that still claims the lease.
const MAX_RENEWAL_AGE: Duration = Duration::from_secs(1);
/// For how long a server takes the address from no holder, after a claim has failed on its own links.
const DEMOTION: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(60));

/// What a server must do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Send the report to all members.
    Exchange,
    /// Add or renew the address, but not after `deadline`.
    Renew { deadline: MonoTime },
    /// Make sure that the host does not have the address, and then call [`Lease::withdraw`].
    Release,
    /// Nothing, until this time or the next report.
    Wait(MonoTime),
}

/// This server's request for the lease.
#[derive(Debug)]
struct Claim {
    /// The sequence numbers of the rounds that can still lead to a renewal, and when they began.
    rounds: VecDeque<(u64, MonoTime)>,
    next_round: MonoTime,
    /// The latest round that each member has granted.
    granted: BTreeMap<MemberId, u64>,
    /// When the claim began, or last had a majority.
    progress: MonoTime,
    holds: bool,
}

/// The latest report of another member.
#[derive(Debug)]
struct Peer {
    received: MonoTime,
    boot_id: u64,
    report: AddressLease,
    /// When its grant was last seen to change.
    granted: Option<MonoTime>,
}

#[derive(Debug)]
pub(super) struct Lease {
    address: String,
    boot_id: u64,
    sequence: u64,
    candidacy: Candidacy,
    claim: Option<Claim>,
    /// A server whose claim found no majority leaves the lease to others until then.
    rests_until: MonoTime,
    /// It counts as unfit until then, so that a holder does not keep yielding to it in vain.
    demoted_until: MonoTime,
    demotion: Backoff,
    grant: Option<AddressGrant>,
    /// No other server gets a grant until then.
    grant_expiry: MonoTime,
    peers: BTreeMap<MemberId, Peer>,
}

impl Lease {
    /// `address` is empty on a member that only grants the lease.
    pub(super) fn new(now: MonoTime, boot_id: u64, address: String) -> Self {
        Self {
            address,
            boot_id,
            sequence: 0,
            candidacy: Candidacy::None,
            claim: None,
            rests_until: now,
            demoted_until: now,
            demotion: DEMOTION,
            grant: None,
            grant_expiry: now.plus(GRANT_DURATION),
            peers: BTreeMap::new(),
        }
    }

    pub(super) fn report(&self) -> AddressLease {
        AddressLease {
            address: self.address.clone(),
            sequence: self.sequence,
            candidacy: self.candidacy.into(),
            claims: self.claim.is_some(),
            holds: self.holds(),
            grant: self.grant,
        }
    }

    pub(super) fn holds(&self) -> bool {
        self.claim.as_ref().is_some_and(|claim| claim.holds)
    }

    /// Returns the address of the server that holds the lease, as far as this member knows.
    pub(super) fn held_address(&self, now: MonoTime) -> Option<&str> {
        if self.holds() {
            return Some(&self.address);
        }
        let mut reports = self.recent_reports(now).map(|(_, report)| report);
        Some(&reports.find(|report| report.holds)?.address)
    }

    pub(super) fn has_other_candidate(&self, now: MonoTime) -> bool {
        let mut reports = self.recent_reports(now);
        reports.any(|(_, report)| report.candidacy() != Candidacy::None)
    }

    fn recent_reports(&self, now: MonoTime) -> impl Iterator<Item = (MemberId, &AddressLease)> {
        let peers = self.peers.iter();
        let recent = peers.filter(move |(_, peer)| now.since(peer.received) <= MAX_REPORT_AGE);
        recent.map(|(id, peer)| (*id, &peer.report))
    }

    /// Takes in a report of the process `boot_id` of another member. Reports can arrive late, twice
    /// and in any order.
    pub(super) fn receive(
        &mut self,
        now: MonoTime,
        from: MemberId,
        boot_id: u64,
        report: AddressLease,
    ) {
        let round = AddressGrant {
            member_id: from.get(),
            boot_id,
            sequence: report.sequence,
        };
        // The claimant may be unable to hear the server that it should yield to.
        let is_fitter =
            |(id, other): (_, &AddressLease)| id != from && other.candidacy > report.candidacy;
        if !report.claims || !self.recent_reports(now).any(is_fitter) {
            self.consider(now, round, report.claims);
        }
        if let Some(grant) = report.grant {
            self.count_grant(from, grant);
        }
        self.peers
            .retain(|_, peer| now.since(peer.received) <= MAX_REPORT_AGE);
        let is_newer =
            |known: &Peer| known.boot_id == boot_id && known.report.sequence > report.sequence;
        let known = self.peers.get(&from);
        if !known.is_some_and(is_newer) {
            let granted = known.and_then(|known| match known.report.grant == report.grant {
                true => known.granted,
                false => Some(now),
            });
            let peer = Peer {
                received: now,
                boot_id,
                report,
                granted,
            };
            self.peers.insert(from, peer);
        }
    }

    /// Grants a round if it is a claim and may be granted. Ends the grant of a process that has
    /// withdrawn.
    fn consider(&mut self, now: MonoTime, round: AddressGrant, is_claim: bool) {
        let process = |grant: &AddressGrant| (grant.member_id, grant.boot_id);
        let previous = self.grant.filter(|grant| process(grant) == process(&round));
        let may_change = match previous {
            Some(previous) => round.sequence > previous.sequence,
            None => is_claim && now >= self.grant_expiry,
        };
        if may_change {
            self.grant = is_claim.then_some(round);
            self.grant_expiry = if is_claim {
                now.plus(GRANT_DURATION)
            } else {
                now
            };
        }
    }

    fn count_grant(&mut self, from: MemberId, grant: AddressGrant) {
        if let Some(claim) = self
            .claim
            .as_mut()
            .filter(|_| grant.boot_id == self.boot_id)
        {
            let granted = claim.granted.entry(from).or_default();
            *granted = grant.sequence.max(*granted);
        }
    }

    /// Changes the report's sequence number, and lets this member react to its own report.
    fn next_sequence(&mut self, now: MonoTime, own_id: MemberId) {
        self.sequence += 1;
        let round = AddressGrant {
            member_id: own_id.get(),
            boot_id: self.boot_id,
            sequence: self.sequence,
        };
        self.consider(now, round, self.claim.is_some());
        if let Some(grant) = self.grant {
            self.count_grant(own_id, grant);
        }
    }

    /// Gives up the claim, so that another server need not wait for the grants to expire.
    pub(super) fn withdraw(&mut self, now: MonoTime, own_id: MemberId) {
        self.claim = None;
        self.next_sequence(now, own_id);
    }

    /// Returns the next action of the member `own_id`. The caller repeats this until it is told to
    /// wait.
    pub(super) fn advance(
        &mut self,
        now: MonoTime,
        own_id: MemberId,
        voters: &[MemberId],
        candidacy: Candidacy,
    ) -> Action {
        let rival = self.rival(now, own_id, voters);
        if let Some(claim) = &mut self.claim {
            claim.holds &= now.since(claim.progress) < GRANT_DURATION;
            // Its grants from a minority could keep all other servers from a majority.
            if now.since(claim.progress) >= 2 * GRANT_DURATION {
                self.rests_until = now.plus(GRANT_DURATION);
                if rival.is_none() {
                    self.demoted_until = self.rests_until.plus(self.demotion.next_delay());
                }
            }
        }
        let is_resting = now < self.rests_until;
        // A server that cannot get a majority must not outrank one that can.
        let is_heard = |id: MemberId| id == own_id || self.recent_reports(now).any(|r| r.0 == id);
        let hears_majority = voters.iter().filter(|id| is_heard(**id)).count() * 2 > voters.len();
        let candidacy = if is_resting || !hears_majority {
            Candidacy::None
        } else if now < self.demoted_until {
            candidacy.min(Candidacy::Unfit)
        } else {
            candidacy
        };
        // Servers that cannot hear each other would otherwise split the grants for ever.
        let gives_way = !self.holds() && rival.is_some_and(|id| id < own_id.get());
        let wants_lease = self.wants_lease(now, own_id, candidacy) && !gives_way;
        if self.claim.is_some() && !wants_lease {
            self.candidacy = candidacy;
            return Action::Release;
        }
        if std::mem::replace(&mut self.candidacy, candidacy) != candidacy {
            self.next_sequence(now, own_id);
            return Action::Exchange;
        }
        if wants_lease {
            self.pursue_claim(now, own_id, voters)
        } else {
            Action::Wait(now.plus(RENEWAL_INTERVAL))
        }
    }

    /// A move breaks the clients' connections, so the holder yields only to a fitter server. Without
    /// a holder, only the best candidate claims, so that the grants are not split.
    fn wants_lease(&self, now: MonoTime, own_id: MemberId, candidacy: Candidacy) -> bool {
        let mut peers = self.recent_reports(now);
        if candidacy == Candidacy::None {
            false
        } else if self.holds() {
            peers.all(|(_, peer)| peer.candidacy() <= candidacy)
        } else {
            let own_rank = (candidacy, Reverse(own_id));
            peers.all(|(id, peer)| !peer.holds && (peer.candidacy(), Reverse(id)) < own_rank)
        }
    }

    /// If grants to servers that this one does not hear leave it no majority, returns the lowest ID
    /// of those.
    fn rival(&self, now: MonoTime, own_id: MemberId, voters: &[MemberId]) -> Option<u64> {
        let heard = self
            .recent_reports(now)
            .filter(|(id, _)| voters.contains(id));
        let rivals = Vec::from_iter(heard.map(|(id, report)| {
            let is_renewed = |at| now.since(at) <= MAX_RENEWAL_AGE;
            // A server that this one hears says itself whether it claims the lease.
            let is_heard = |id| id == own_id || self.recent_reports(now).any(|it| it.0 == id);
            let grant = report
                .grant
                .filter(|it| !is_heard(MemberId::new(it.member_id)))?;
            self.peers[&id]
                .granted
                .is_some_and(is_renewed)
                .then_some(grant.member_id)
        }));
        let free = rivals.iter().filter(|rival| rival.is_none()).count();
        let is_blocked = (free + usize::from(voters.contains(&own_id))) * 2 <= voters.len();
        rivals.into_iter().flatten().min().filter(|_| is_blocked)
    }

    fn pursue_claim(&mut self, now: MonoTime, own_id: MemberId, voters: &[MemberId]) -> Action {
        let claim = self.claim.get_or_insert_with(|| Claim {
            rounds: VecDeque::new(),
            next_round: now,
            granted: BTreeMap::new(),
            progress: now,
            holds: false,
        });
        claim
            .rounds
            .retain(|(_, began)| now.since(*began) < MAX_ROUND_AGE);
        let has_majority = |(sequence, _): &(u64, MonoTime)| {
            let granted = voters.iter().filter_map(|id| claim.granted.get(id));
            granted.filter(|granted| *granted >= sequence).count() * 2 > voters.len()
        };
        if let Some(index) = claim.rounds.iter().rposition(has_majority) {
            let deadline = claim.rounds[index].1.plus(MAX_ROUND_AGE);
            claim.rounds.drain(..=index);
            claim.progress = now;
            claim.holds = true;
            self.demoted_until = now;
            self.demotion.reset();
            return Action::Renew { deadline };
        }
        if now < claim.next_round {
            return Action::Wait(claim.next_round);
        }
        claim.next_round = now.plus(if claim.holds {
            RENEWAL_INTERVAL
        } else {
            CLAIM_INTERVAL
        });
        claim.rounds.push_back((self.sequence + 1, now));
        self.next_sequence(now, own_id);
        Action::Exchange
    }
}
