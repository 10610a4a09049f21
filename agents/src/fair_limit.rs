//! A limit on concurrent operations that no group of callers can use up.
//!
//! A group gets another permit only while it holds fewer than are free. Groups whose operations
//! wait for a slow webhook therefore leave a share for the next group, unless there are as many of
//! them as permits. Waiting groups take turns.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// The permits, shared between groups of type `G`.
pub(crate) struct FairLimit<G: Ord + Clone>(Arc<Mutex<State<G>>>);

/// Counts as one operation of its group until it is dropped.
pub(crate) struct Permit<G: Ord + Clone> {
    limit: FairLimit<G>,
    group: G,
}

type Waiter<G> = oneshot::Sender<Permit<G>>;

struct State<G: Ord + Clone> {
    free: usize,
    /// Only groups with at least one permit.
    held: BTreeMap<G, usize>,
    /// Only groups with at least one waiter. None of them may take a permit.
    waiters: BTreeMap<G, VecDeque<Waiter<G>>>,
    /// The keys of `waiters`, in the order of their turns.
    turns: VecDeque<G>,
}

impl<G: Ord + Clone> State<G> {
    fn may_take(&self, group: &G) -> bool {
        self.held.get(group).copied().unwrap_or(0) < self.free
    }

    fn take(&mut self, group: &G) {
        self.free -= 1;
        *self.held.entry(group.clone()).or_default() += 1;
    }

    fn give_back(&mut self, group: &G) {
        self.free += 1;
        match self.held.get_mut(group) {
            Some(held) if *held > 1 => *held -= 1,
            _ => drop(self.held.remove(group)),
        }
    }

    /// Takes a permit for the next waiter that may have one.
    fn take_for_waiter(&mut self) -> Option<(G, Waiter<G>)> {
        while self.free > 0 {
            let turn = self.turns.iter().position(|group| self.may_take(group))?;
            let group = self.turns.remove(turn)?;
            let waiters = self.waiters.get_mut(&group)?;
            let waiter = waiters.pop_front()?;
            if waiters.is_empty() {
                self.waiters.remove(&group);
            } else {
                self.turns.push_back(group.clone());
            }
            if !waiter.is_closed() {
                self.take(&group);
                return Some((group, waiter));
            }
        }
        None
    }
}

impl<G: Ord + Clone> FairLimit<G> {
    pub(crate) fn new(permits: usize) -> Self {
        Self(Arc::new(Mutex::new(State {
            free: permits,
            held: BTreeMap::new(),
            waiters: BTreeMap::new(),
            turns: VecDeque::new(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, State<G>> {
        self.0.lock()
    }

    fn permit(&self, group: G) -> Permit<G> {
        Permit {
            limit: Self(self.0.clone()),
            group,
        }
    }

    /// Takes a permit now, or else joins the group's waiters and returns the channel that delivers
    /// it.
    pub(crate) fn request(&self, group: G) -> Result<Permit<G>, oneshot::Receiver<Permit<G>>> {
        let mut state = self.lock();
        if state.may_take(&group) {
            state.take(&group);
            return Ok(self.permit(group));
        }
        if !state.waiters.contains_key(&group) {
            state.turns.push_back(group.clone());
        }
        let (waiter, permit) = oneshot::channel();
        state.waiters.entry(group).or_default().push_back(waiter);
        Err(permit)
    }

    /// Takes a free permit for an operation that is already in progress, unless the group holds
    /// `max_held`. A group's share depends on the order of requests, so it does not apply here.
    pub(crate) fn reclaim(&self, group: G, max_held: usize) -> Option<Permit<G>> {
        let mut state = self.lock();
        if state.free == 0 || state.held.get(&group).is_some_and(|held| *held >= max_held) {
            return None;
        }
        state.take(&group);
        Some(self.permit(group))
    }

    /// Runs an operation once its group has a permit.
    pub(crate) async fn run<T>(&self, group: G, operation: impl Future<Output = T>) -> T {
        let _permit = match self.request(group) {
            Ok(permit) => Ok(permit),
            // The sender lives as long as `self`, so the wait cannot fail.
            Err(permit) => permit.await,
        };
        operation.await
    }
}

impl<G: Ord + Clone> Drop for Permit<G> {
    fn drop(&mut self) {
        let mut state = self.limit.lock();
        state.give_back(&self.group);
        let granted: Vec<_> = std::iter::from_fn(|| state.take_for_waiter()).collect();
        drop(state);
        for (group, waiter) in granted {
            // If the waiter has just left, dropping its permit passes that on.
            let _ = waiter.send(self.limit.permit(group));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(limit: &FairLimit<char>, group: char) -> Vec<Permit<char>> {
        std::iter::from_fn(|| limit.request(group).ok()).collect()
    }

    #[test]
    fn each_group_leaves_a_share_for_the_next() {
        let limit = FairLimit::new(8);
        // The second round checks that the waiters that have left were given nothing.
        for _ in 0..2 {
            let held = ['a', 'b', 'c', 'd', 'e'].map(|group| take_all(&limit, group));
            assert_eq!(held.each_ref().map(Vec::len), [4, 2, 1, 1, 0]);
        }
        let state = limit.lock();
        assert!(state.free == 8 && state.held.is_empty() && state.waiters.is_empty());
    }

    #[test]
    fn new_group_overtakes_the_waiters_of_one_that_has_its_share() {
        let limit = FairLimit::new(3);
        let mut busy = take_all(&limit, 'a');
        let other = take_all(&limit, 'b');
        let [mut same_group, mut new_group] =
            ['a', 'c'].map(|group| limit.request(group).err().unwrap());
        busy.pop();
        assert!(same_group.try_recv().is_err());
        drop((new_group.try_recv().unwrap(), other));
        assert!(same_group.try_recv().is_ok());
    }
}
