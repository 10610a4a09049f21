//! Keeps track of which changes the history lacks.
//!
//! [`State::complete_since_ms`] and [`State::routine_since_ms`] hold for all objects, which is all
//! that 0.4.0 knows. [`Evictions`] lets a reader go further back if it selects none of the
//! collections that have lost their changes early.

use super::layout::{Class, Collection, Eviction, Evictions, Horizon, State};

/// The collections that have lost changes longest ago then move the horizon of all others.
const MAX_EVICTIONS: usize = 64;

impl State {
    fn horizon(&self, class: Class) -> Horizon {
        let (time_ms, elapsed_ms) = match class {
            Class::Regular => (self.complete_since_ms, self.complete_elapsed_ms),
            Class::Routine => (self.routine_since_ms, self.routine_elapsed_ms),
        };
        Horizon {
            time_ms,
            elapsed_ms,
        }
    }

    fn set_horizon(&mut self, class: Class, horizon: Horizon) {
        let (time_ms, elapsed_ms) = match class {
            Class::Regular => (&mut self.complete_since_ms, &mut self.complete_elapsed_ms),
            Class::Routine => (&mut self.routine_since_ms, &mut self.routine_elapsed_ms),
        };
        *time_ms = horizon.time_ms;
        *elapsed_ms = horizon.elapsed_ms;
    }

    /// Either time can be from the future. A correction is never stored, because it relies on the
    /// leader's wall clock.
    fn later(&self, a: Horizon, b: Horizon) -> Horizon {
        let corrected = |horizon: Horizon| self.corrected(horizon.time_ms, horizon.elapsed_ms);
        if corrected(b) > corrected(a) { b } else { a }
    }

    /// Notes that all changes of a class up to `horizon` can be missing.
    pub(super) fn drop_until(&mut self, class: Class, horizon: Horizon) {
        self.set_horizon(class, self.later(self.horizon(class), horizon));
        let Some(mut evictions) = self.evictions.take() else {
            return;
        };
        let others = self.later(*evictions.others(class), horizon);
        *evictions.others(class) = others;
        evictions.collections.retain(|eviction| {
            eviction.class() != class || self.later(others, eviction.horizon) != others
        });
        self.evictions = Some(evictions).filter(|evictions| !evictions.collections.is_empty());
    }

    /// Notes that one collection's changes can be missing, up to `horizon` and `revision`.
    pub(super) fn evict(
        &mut self,
        class: Class,
        collection: Collection,
        horizon: Horizon,
        revision: i64,
    ) {
        let mut evictions = self.evictions.take().unwrap_or_else(|| Evictions {
            regular: self.horizon(Class::Regular),
            routine: self.horizon(Class::Routine),
            collections: Vec::new(),
        });
        self.set_horizon(class, self.later(self.horizon(class), horizon));
        let mut new = Eviction {
            collection,
            is_routine: class == Class::Routine,
            horizon,
            revision,
        };
        let all = &mut evictions.collections;
        let is_same = |old: &Eviction| old.class() == class && old.collection == new.collection;
        if let Some(index) = all.iter().position(is_same) {
            let old = all.remove(index);
            new.horizon = self.later(old.horizon, horizon);
            new.revision = old.revision.max(revision);
        }
        all.push(new);
        let oldest = (all.len() > MAX_EVICTIONS).then(|| all.remove(0));
        self.evictions = Some(evictions);
        if let Some(oldest) = oldest {
            self.drop_until(oldest.class(), oldest.horizon);
        }
    }

    /// Returns the state for a reader whom only some evictions affect.
    pub(super) fn narrowed(mut self, is_affected: impl Fn(&Eviction) -> bool) -> Self {
        let Some(mut evictions) = self.evictions.take() else {
            return self;
        };
        evictions.collections.retain(is_affected);
        for class in Class::ALL {
            self.set_horizon(class, *evictions.others(class));
        }
        for eviction in &evictions.collections {
            let class = eviction.class();
            self.set_horizon(class, self.later(self.horizon(class), eviction.horizon));
        }
        self.evictions = Some(evictions);
        self
    }
}

impl Evictions {
    const fn others(&mut self, class: Class) -> &mut Horizon {
        match class {
            Class::Regular => &mut self.regular,
            Class::Routine => &mut self.routine,
        }
    }
}

impl Eviction {
    pub(super) const fn class(&self) -> Class {
        if self.is_routine {
            Class::Routine
        } else {
            Class::Regular
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(time_ms: i64) -> Horizon {
        Horizon {
            time_ms,
            elapsed_ms: 0,
        }
    }

    fn evict(state: &mut State, namespace: &str, time_ms: i64) {
        let collection = Collection {
            namespace: namespace.into(),
            ..Collection::default()
        };
        state.evict(Class::Regular, collection, at(time_ms), time_ms);
    }

    fn complete_since(state: &State, namespace: &str) -> i64 {
        let is_affected = |eviction: &Eviction| eviction.collection.namespace == namespace;
        state.clone().narrowed(is_affected).complete_since_ms
    }

    #[test]
    fn eviction_moves_the_horizon_of_its_collection_and_of_an_earlier_release() {
        let mut state = State::default();
        state.drop_until(Class::Regular, at(10));
        evict(&mut state, "a", 50);
        evict(&mut state, "a", 40);
        state.drop_until(Class::Regular, at(20));
        assert_eq!(
            ["a", "b"].map(|name| complete_since(&state, name)),
            [50, 20]
        );
        assert_eq!(state.complete_since_ms, 50);
        state.drop_until(Class::Regular, at(60));
        assert!(state.evictions.is_none() && state.complete_since_ms == 60);
    }

    #[test]
    fn eviction_that_is_no_longer_listed_holds_for_everybody() {
        let mut state = State::default();
        for time_ms in 1..=MAX_EVICTIONS as i64 + 3 {
            evict(&mut state, &time_ms.to_string(), time_ms);
        }
        assert_eq!(["1", "9"].map(|name| complete_since(&state, name)), [3, 9]);
    }
}
