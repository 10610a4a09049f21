//! Conditions that have stopped the store, and a few drawn ones.

use std::time::Duration;

use super::conditions::{Conditions, LinkFault, Process};
use super::phase::{hold, settle};
use super::run::{run, simulate};
use super::testbed::{Layout, Testbed};
use crate::check::Violation;

type Settled = Result<Duration, Box<Violation>>;

/// Asserts that `scenario` violates nothing, and returns its time without a write.
fn outage(
    members: u8,
    scenario: impl AsyncFnOnce(&mut Testbed) -> Settled + Send + 'static,
) -> Duration {
    outage_in(Layout::Stores, members, scenario)
}

fn outage_in(
    layout: Layout,
    members: u8,
    scenario: impl AsyncFnOnce(&mut Testbed) -> Settled + Send + 'static,
) -> Duration {
    let (outcome, outage) = simulate(1, members, layout, scenario).unwrap();
    assert_eq!(outcome.violation, None, "{}", outcome.trace.join("\n"));
    outage.unwrap()
}

/// Returns the members in an order that begins with the leader.
fn roles<const N: usize>(testbed: &Testbed) -> [usize; N] {
    std::array::from_fn(|n| (testbed.leader.0 + n) % N)
}

fn with_slow_disks(members: usize, slow: &[usize], fsync_ms: u64) -> Conditions {
    let mut conditions = Conditions::healthy(members);
    for member in slow {
        conditions.machines[*member].fsync = Some(Duration::from_millis(fsync_ms));
    }
    conditions
}

/// Returns five members, of which only `hub` has working links.
fn star(hub: usize) -> Conditions {
    let mut conditions = Conditions::healthy(5);
    for (a, b) in (0..5).flat_map(|a| (0..a).map(move |b| (a, b))) {
        if a != hub && b != hub {
            conditions.set_link(a, b, LinkFault::Cut);
        }
    }
    conditions
}

#[test]
fn leader_stays_if_no_majority_has_faster_disks() {
    for (slow, fsync_ms) in [(3, 400), (3, 600), (2, 600), (3, 3_000)] {
        outage(3, async move |testbed| {
            let conditions = with_slow_disks(3, &roles::<3>(testbed)[..slow], fsync_ms);
            settle(testbed, conditions, true).await
        });
    }
}

#[test]
fn slow_disks_elect_a_leader_in_one_term() {
    for (fsync_ms, process) in [(600, Process::Killed), (3_000, Process::PoweredOff)] {
        outage(3, async move |testbed| {
            let (leader, term) = testbed.leader;
            let mut conditions = with_slow_disks(3, &[0, 1, 2], fsync_ms);
            conditions.machines[leader].process = process;
            let outage = settle(testbed, conditions, true).await?;
            assert_eq!(testbed.leader.1, term + 1);
            Ok(outage)
        });
    }
}

#[test]
fn candidates_that_need_a_slow_voter_do_not_outrun_it() {
    outage(7, async |testbed| {
        let [leader, _, slow_ahead, slow, rest @ ..] = roles::<7>(testbed);
        let mut lagging = Conditions::healthy(7);
        for member in rest.into_iter().chain([slow]) {
            lagging.set_link(leader, member, LinkFault::Cut);
        }
        let mut conditions = with_slow_disks(7, &[slow_ahead, slow], 2_000);
        conditions.machines[leader].process = Process::PoweredOff;
        hold(testbed, lagging, Duration::from_millis(400)).await;
        let outage = settle(testbed, conditions, false).await?;
        assert!(outage < Duration::from_secs(10), "{outage:?}");
        Ok(outage)
    });
}

#[test]
fn long_stall_during_an_election_is_forgotten() {
    outage(3, async |testbed| {
        let [leader, first, second] = roles(testbed);
        let mut stalled = Conditions::healthy(3);
        stalled.machines[leader].process = Process::Killed;
        let mut recovered = stalled.clone();
        stalled.machines[first].fsync = None;
        stalled.machines[second].fsync = Some(Duration::from_secs(50));
        hold(testbed, stalled, Duration::from_secs(110)).await;
        recovered.machines[first].fsync = Some(Duration::from_millis(10));
        settle(testbed, recovered, false).await
    });
}

#[test]
fn brief_stall_of_the_leaders_disk_causes_no_election() {
    outage(3, async |testbed| {
        let leader = testbed.leader;
        let mut stalled = Conditions::healthy(3);
        stalled.machines[leader.0].fsync = None;
        hold(testbed, stalled, Duration::from_secs(3)).await;
        let outage = settle(testbed, Conditions::healthy(3), false).await?;
        assert_eq!(testbed.leader, leader);
        Ok(outage)
    });
}

#[test]
fn leader_without_a_quorum_releases_its_followers() {
    let outage = outage(5, async |testbed| {
        let [leader, dead, first, second, _] = roles(testbed);
        let mut conditions = Conditions::healthy(5);
        conditions.machines[dead].process = Process::Killed;
        conditions.set_link(leader, first, LinkFault::Cut);
        conditions.set_link(leader, second, LinkFault::Cut);
        settle(testbed, conditions, true).await
    });
    assert!(outage < Duration::from_secs(4), "{outage:?}");
}

#[test]
fn only_member_with_links_becomes_the_leader() {
    let outage = outage(5, async |testbed| {
        let [_, hub, ..] = roles::<5>(testbed);
        settle(testbed, star(hub), true).await
    });
    assert!(outage < Duration::from_secs(4), "{outage:?}");
}

#[test]
fn only_member_with_links_leads_although_its_log_is_behind() {
    outage(5, async |testbed| {
        let [leader, hub, ..] = roles::<5>(testbed);
        let mut lagging = Conditions::healthy(5);
        lagging.machines[hub].process = Process::Killed;
        settle(testbed, lagging, true).await?;
        let mut conditions = star(hub);
        conditions.machines[leader].process = Process::Killed;
        settle(testbed, conditions, true).await
    });
}

#[test]
fn snapshot_from_a_frozen_leader_does_not_hold_up_the_next() {
    let (outcome, _) = run(373).unwrap();
    assert_eq!(outcome.violation, None);
}

#[test]
fn leader_that_can_send_only_small_packets_gives_way() {
    outage(3, async |testbed| {
        let [leader, first, second] = roles(testbed);
        let mut conditions = Conditions::healthy(3);
        conditions.set_link(leader, first, LinkFault::SmallPackets);
        conditions.set_link(leader, second, LinkFault::SmallPackets);
        settle(testbed, conditions, true).await
    });
}

#[test]
fn leader_whose_quorum_needs_a_lossy_link_gives_way() {
    outage(3, async |testbed| {
        let [leader, first, second] = roles(testbed);
        let mut conditions = Conditions::healthy(3);
        conditions.set_link(leader, first, LinkFault::Cut);
        conditions
            .links
            .insert((leader, second), LinkFault::HeavyLoss);
        let outage = settle(testbed, conditions, true).await?;
        assert_ne!(testbed.leader.0, leader);
        Ok(outage)
    });
}

#[test]
fn server_that_cannot_send_large_packets_to_the_leader_gets_no_clients() {
    outage_in(Layout::Servers, 3, async |testbed| {
        let [leader, follower, _] = roles(testbed);
        let mut conditions = Conditions::healthy(3);
        conditions
            .links
            .insert((follower, leader), LinkFault::SmallPackets);
        settle(testbed, conditions, true).await
    });
}

#[test]
fn server_whose_disk_hangs_gets_no_clients() {
    outage_in(Layout::Servers, 3, async |testbed| {
        let [_, follower, _] = roles(testbed);
        let mut conditions = Conditions::healthy(3);
        conditions.machines[follower].fsync = None;
        settle(testbed, conditions, true).await
    });
}

#[test]
fn holder_that_can_only_be_called_keeps_the_floating_address() {
    outage_in(Layout::Servers, 3, async |testbed| {
        let holder = testbed.routing.holder.unwrap();
        let mut others = (0..3).filter(|n| *n != holder);
        let mut conditions = Conditions::healthy(3);
        conditions.machines[others.next().unwrap()].process = Process::Killed;
        conditions
            .links
            .insert((holder, others.next().unwrap()), LinkFault::Blocked);
        hold(testbed, conditions, Duration::from_secs(15)).await;
        let owners = testbed.cluster.oracle.owners();
        assert!(owners.len() <= 2, "{owners:?}");
        assert!(testbed.routing.holder.is_some(), "{owners:?}");
        Ok(Duration::ZERO)
    });
}

#[test]
fn leader_whose_quorum_has_a_hung_disk_gives_way() {
    outage(5, async |testbed| {
        let [leader, hung, _, first, second] = roles(testbed);
        let mut conditions = Conditions::healthy(5);
        conditions.set_link(leader, first, LinkFault::Cut);
        conditions.set_link(leader, second, LinkFault::Cut);
        conditions.machines[hung].fsync = None;
        settle(testbed, conditions, true).await
    });
}

#[test]
fn drawn_conditions_stop_no_cluster_that_could_go_on() {
    let mut outages = 0;
    for seed in 2..=4 {
        let (outcome, measured) = run(seed).unwrap();
        let trace = outcome.trace.join("\n");
        assert_eq!(outcome.violation, None, "seed {seed}:\n{trace}");
        outages += measured.outages.len();
    }
    assert!(outages > 0);
}
