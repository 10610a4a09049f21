//! A choice of devices that meets all requests and constraints: the first in order, found by going back where one leads nowhere.

use k8s_openapi::api::resource::v1::{DeviceConstraint, ResourceClaim};

use super::inventory::{Offer, consumes};
use super::wishes::{Choice, Wish};

/// Devices that are tried on one node before it is given up: constraints can make the search exponential.
const TRIES: usize = 10_000;
/// Devices that one claim can have, and one pod.
const OF_CLAIM: usize = 32;
const OF_POD: usize = 512;

/// A device for a request.
#[derive(Clone, Copy)]
pub(super) struct Pick<'a> {
    pub(super) claim: &'a ResourceClaim,
    pub(super) choice: &'a Choice<'a>,
    pub(super) offer: Offer<'a>,
}

struct Search<'a> {
    picks: Vec<Pick<'a>>,
    tries: usize,
}

/// The error says why there is none.
pub(super) fn search<'a>(wishes: &'a [Wish<'a>]) -> Result<Vec<Pick<'a>>, String> {
    if let Some(why) = wishes.iter().find_map(Wish::shortage) {
        return Err(why);
    }
    let mut search = Search { picks: Vec::new(), tries: 0 };
    match search.meet(wishes) {
        true => Ok(search.picks),
        false if search.tries > TRIES => Err(format!("no devices that go together were found in {TRIES} tries: narrow the selectors")),
        false => Err(format!(
            "the free devices do not meet all requests, constraints and counters together, with at most {OF_CLAIM} for a claim"
        )),
    }
}

impl<'a> Search<'a> {
    fn meet(&mut self, wishes: &'a [Wish<'a>]) -> bool {
        let Some((wish, rest)) = wishes.split_first() else { return true };
        let has = self.picks.iter().filter(|pick| std::ptr::eq(pick.claim, wish.claim)).count();
        let room = (OF_CLAIM - has).min(OF_POD - self.picks.len());
        wish.choices
            .iter()
            .filter(|choice| choice.count <= room)
            .any(|choice| self.take(wish.claim, choice, &choice.free, choice.count, rest))
    }

    /// Takes `left` more of `among`, and goes on with the other wishes.
    fn take(&mut self, claim: &'a ResourceClaim, choice: &'a Choice<'a>, among: &[Offer<'a>], left: usize, rest: &'a [Wish<'a>]) -> bool {
        if left == 0 {
            return self.meet(rest);
        }
        for at in 0..(among.len() + 1).saturating_sub(left) {
            self.tries += 1;
            let pick = Pick { claim, choice, offer: among[at] };
            if self.tries > TRIES {
                break;
            } else if self.goes_with_the_others(pick) {
                self.picks.push(pick);
                if self.take(claim, choice, &among[at + 1..], left - 1, rest) {
                    return true;
                }
                self.picks.pop();
            }
        }
        false
    }

    fn goes_with_the_others(&self, new: Pick<'a>) -> bool {
        let clashes = |pick: &Pick<'_>| {
            pick.offer.is(new.offer) && (std::ptr::eq(pick.claim, new.claim) || !(pick.choice.way.admin || new.choice.way.admin))
        };
        let mut constraints = new.claim.spec.devices.iter().flat_map(|devices| devices.constraints.iter().flatten());
        !self.picks.iter().any(clashes)
            && constraints.all(|constraint| self.keeps(constraint, new))
            && (new.choice.way.admin || self.has_counters(new.offer))
    }

    fn keeps(&self, constraint: &DeviceConstraint, new: Pick<'a>) -> bool {
        let bound = |pick: &Pick<'_>| std::ptr::eq(pick.claim, new.claim) && pick.choice.way.is_among(constraint.requests.as_deref());
        let Some(name) = constraint.match_attribute.as_ref().or(constraint.distinct_attribute.as_ref()).filter(|_| bound(&new)) else {
            return true;
        };
        let value = |pick: &Pick<'a>| pick.offer.find(pick.offer.device().attributes.as_ref(), name);
        value(&new).is_some_and(|own| {
            self.picks.iter().filter(|pick| bound(pick)).all(|pick| (value(pick) == Some(own)) == constraint.match_attribute.is_some())
        })
    }

    /// Devices that are parts of one another draw on the same counters.
    fn has_counters(&self, offer: Offer<'a>) -> bool {
        consumes(offer.device()).all(|(counter, amount)| {
            let beside = self.picks.iter().filter(|pick| std::ptr::eq(pick.offer.pool, offer.pool) && !pick.choice.way.admin);
            let taken = beside.flat_map(|pick| consumes(pick.offer.device())).filter(|(its, _)| *its == counter);
            taken.map(|(_, amount)| amount).fold(amount, i64::saturating_add) <= offer.pool.left(counter.0, counter.1)
        })
    }
}
