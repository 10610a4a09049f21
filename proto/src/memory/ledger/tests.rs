//! The rules of the ledger, for a server with 512 MiB.

use super::*;

const MIB: usize = 1 << 20;
const GRANTED: Poll<Result<(), Refusal>> = Poll::Ready(Ok(()));

fn ledger() -> Ledger {
    Ledger::new(Limits::for_process(512 << 20))
}

impl Ledger {
    fn open_for(&mut self, name: &str, class: Class) -> usize {
        let name = name.into();
        self.open(&Holder { name, class })
    }

    fn tenant(&mut self, name: &str) -> usize {
        self.open_for(name, Class::Tenant)
    }

    fn ask(&mut self, account: usize, mib: usize, demand: Demand) -> Poll<Result<(), Refusal>> {
        let bytes = mib * MIB;
        self.poll_claim(
            Claim {
                account,
                bytes,
                demand,
            },
            Some(Waker::noop()),
        )
    }

    /// Opens streams of 1 MiB until one is refused, and returns how many were not.
    fn fill(&mut self, name: &str, class: Class) -> usize {
        let account = self.open_for(name, class);
        (0..1_000)
            .take_while(|_| self.try_keep(account, MIB, false).is_ok())
            .count()
    }
}

#[test]
fn late_holders_still_get_a_share() {
    let mut ledger = ledger();
    let shares = ["a", "a", "b", "c", "d"].map(|name| ledger.fill(name, Class::Tenant));
    assert_eq!(shares, [64, 0, 42, 32, 25]);
}

#[test]
fn connections_of_the_system_leave_the_shares_of_tenants_alone() {
    let mut ledger = ledger();
    assert_eq!(ledger.fill("admin", Class::Administrator), 1_000);
    assert_eq!(ledger.fill("node", Class::System), 64);
    assert_eq!(ledger.fill("a", Class::Tenant), 64);
}

#[test]
fn request_that_can_never_fit_is_refused_unless_it_must_remain_possible() {
    for (class, demand, expected) in [
        (
            Class::Tenant,
            Demand::Exact,
            Err(Refusal::TooLarge(128 * MIB)),
        ),
        (Class::Tenant, Demand::AtMost, Ok(())),
        (Class::Administrator, Demand::Exact, Ok(())),
    ] {
        let mut ledger = ledger();
        let account = ledger.open_for("a", class);
        assert_eq!(ledger.ask(account, 129, demand), Poll::Ready(expected));
    }
}

#[test]
fn holders_take_turns_at_the_overflow() {
    let mut ledger = ledger();
    let [a1, a2, a3, b] = ["a", "a", "a", "b"].map(|name| ledger.tenant(name));
    let asked = [a1, a2, a3, b].map(|account| ledger.ask(account, 100, Demand::Exact).is_ready());
    assert_eq!(asked, [true, false, false, false]);
    for account in [a1, b, a2, a3] {
        assert_eq!(ledger.usage_of(account).work, 100 * MIB);
        assert_eq!(ledger.usage.work, 100 * MIB);
        ledger.close(account);
    }
}

#[test]
fn unread_output_and_slow_bodies_stop_only_their_holder() {
    let mut ledger = ledger();
    let [unread, next, slow, slower, other] =
        ["a", "a", "b", "b", "c"].map(|name| ledger.tenant(name));
    ledger.update(unread, |usage| usage.output = 40 * MIB);
    assert_eq!(ledger.ask(next, 2, Demand::Exact), Poll::Pending);
    assert_eq!(ledger.ask(slow, 30, Demand::Body), GRANTED);
    assert_eq!(ledger.ask(slower, 2, Demand::Body), Poll::Pending);
    assert_eq!(ledger.ask(other, 100, Demand::Exact), GRANTED);
    ledger.close(unread);
    assert_eq!(ledger.usage_of(next).work, 2 * MIB);
}

#[test]
fn overflow_grants_only_memory_that_the_process_has() {
    let mut ledger = ledger();
    let limits = ledger.limits();
    let with_free = |mib| Limits {
        free: mib * MIB,
        ..limits
    };
    let account = ledger.tenant("a");
    ledger.set_limits(with_free(50));
    assert_eq!(ledger.ask(account, 60, Demand::Exact), Poll::Pending);
    ledger.set_limits(with_free(70));
    assert_eq!(ledger.usage.work, 60 * MIB);
    assert_eq!(
        ledger.ask(account, 80, Demand::Exact),
        Poll::Ready(Err(Refusal::Busy))
    );
}

#[test]
fn requests_that_grow_step_by_step_all_finish_within_the_limits() {
    let mut ledger = ledger();
    let mut requests: Vec<_> = (0..300)
        .map(|number: usize| {
            let account = ledger.tenant(&(number % 3).to_string());
            let steps = vec![
                (10 + number * 37 % 118, Demand::Exact),
                (3 + number % 7, Demand::Exact),
                (2, Demand::Body),
            ];
            (account, steps)
        })
        .collect();
    for _ in 0..1_200 {
        requests.retain_mut(|(account, steps)| {
            let Some(&(mib, demand)) = steps.last() else {
                ledger.close(*account);
                return false;
            };
            steps.pop_if(|_| ledger.ask(*account, mib, demand) == GRANTED);
            true
        });
    }
    assert_eq!(requests, []);
    assert!(ledger.peak <= (128 + 2 * 64) * MIB, "{}", ledger.peak);
    assert_eq!((ledger.usage, ledger.work_pool.used), Default::default());
    assert!(ledger.holder_ids.is_empty() && ledger.overflow.is_none());
}

#[test]
fn small_requests_pass_a_full_share_but_not_without_limit() {
    let mut ledger = ledger();
    let unread = ledger.tenant("a");
    ledger.update(unread, |usage| usage.output = 100 * MIB);
    let granted = (0..100).filter(|_| {
        let account = ledger.tenant("a");
        ledger.ask(account, 1, Demand::Exact) == GRANTED
    });
    assert_eq!(granted.count(), 48);
}

#[test]
fn many_medium_requests_leave_the_overflow_to_others() {
    let mut ledger = ledger();
    let granted = [("a", 20), ("a", 20), ("a", 20), ("b", 100)].map(|(name, mib)| {
        let account = ledger.tenant(name);
        ledger.ask(account, mib, Demand::Exact).is_ready()
    });
    assert_eq!(granted, [true, true, false, true]);
}

#[test]
fn watches_leave_memory_for_short_requests() {
    let mut ledger = ledger();
    let watches = ledger.tenant("a");
    while ledger.try_keep(watches, MIB, true).is_ok() {}
    assert_eq!(ledger.fill("a", Class::Tenant), 8);
}
