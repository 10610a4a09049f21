//! Fixed conditions for the known causes of outages, which drawn conditions meet too rarely.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_experiment::fault::Port;
use tokio::time::Instant;

use super::conditions::{Conditions, LinkFault, Process};
use super::phase::{hold, settle, wait};
use super::simulate::simulate;
use super::testbed::{Layout, Testbed};
use crate::check::Violation;
use crate::sim::seed_runs::SeedOutcome;

type Checked = Result<(), Box<Violation>>;

/// Defines [`ALL`], and a test for each scenario.
macro_rules! scenarios {
    ($($members:literal $layout:ident: $name:ident,)*) => {
        pub(super) const ALL: &[fn() -> anyhow::Result<SeedOutcome>] = &[$(|| {
            let (outcome, _) = simulate(1, $members, Layout::$layout, async |testbed| {
                testbed.note(format_args!(stringify!($name)));
                $name(testbed).await
            })?;
            Ok(outcome)
        }),*];

        #[cfg(test)]
        mod tests {
            use super::{Layout, simulate};

            $(#[test]
            fn $name() {
                let (outcome, _) = simulate(1, $members, Layout::$layout, super::$name).unwrap();
                assert_eq!(outcome.violation, None, "{}", outcome.trace.join("\n"));
            })*
        }
    };
}

scenarios! {
    3 Stores: leader_stays_if_no_majority_has_faster_disks,
    3 Stores: slow_disks_elect_a_leader_in_one_term,
    7 Stores: candidates_that_need_a_slow_voter_do_not_outrun_it,
    5 Stores: member_that_cannot_replicate_does_not_outrun_slow_voters,
    3 Stores: long_stall_during_an_election_is_forgotten,
    3 Stores: brief_stall_of_the_leaders_disk_causes_no_election,
    5 Stores: leader_without_a_quorum_releases_its_followers,
    5 Stores: only_member_with_links_becomes_the_leader,
    5 Stores: only_member_with_links_leads_although_its_log_is_behind,
    5 Stores: hub_nominates_one_member_per_term,
    5 Stores: slow_hub_gets_the_log_from_a_member_that_cannot_commit,
    3 Stores: snapshot_from_a_frozen_leader_does_not_hold_up_the_next,
    3 Stores: move_leader_refuses_a_member_that_gets_no_entries,
    3 Stores: leader_that_can_send_only_small_packets_gives_way,
    3 Stores: leader_whose_quorum_needs_a_lossy_link_gives_way,
    5 Stores: leader_whose_quorum_has_a_hung_disk_gives_way,
    3 Servers: server_that_cannot_send_large_packets_to_the_leader_gets_no_clients,
    3 Servers: server_whose_disk_hangs_gets_no_clients,
    3 Servers: frozen_server_gets_no_clients,
    3 Servers: optional_webhook_moves_no_clients,
    3 Servers: holder_that_can_only_be_called_keeps_the_floating_address,
    3 Servers: leader_is_not_blamed_for_one_blocked_api_probe,
    3 Servers: only_server_with_the_webhook_leads_although_its_disk_is_slow,
    3 ServersAndWitness: server_that_the_leader_cannot_call_gets_no_clients,
    3 ServersAndWitness: witness_with_the_latest_entries_leads_and_hands_over,
    5 Stores: nominee_whose_quorum_has_a_hung_disk_hands_over_at_once,
    3 ServersAndWitness: server_that_gets_no_entries_gives_way_to_a_leader_that_fails_probes,
    3 Stores: old_leader_does_not_outrun_its_slow_successor,
    3 ServersAndWitness: leader_keeps_its_clients_while_a_broken_link_changes,
    5 ServersAndWitness: only_possible_server_does_not_take_turns_with_the_witness,
    5 ServersAndWitness: slow_leader_that_only_the_witness_can_call_gives_way,
    5 ServersAndWitness: witness_does_not_hand_over_to_a_server_that_needs_a_lossy_link,
    5 ServersAndWitness: holder_that_cannot_write_gives_way_to_a_server_that_misses_the_webhook,
    5 Stores: fast_members_do_not_outrun_a_slow_successor,
    7 Stores: hub_asks_each_member_whose_disk_hangs_once,
    3 Stores: slow_members_do_not_split_the_vote_after_a_failed_election,
    3 Stores: successor_whose_disk_hangs_is_not_waited_for,
    3 Stores: member_that_only_hears_of_the_leader_reports_none,
    5 Stores: leader_whose_disk_hangs_finds_a_member_that_it_cannot_call,
}

fn ensure(is_met: bool, check: &'static str, what: impl Into<String>) -> Checked {
    match is_met {
        true => Ok(()),
        false => Err(Box::new(Violation::new(check, what.into()))),
    }
}

fn ensure_shorter(outage: Duration, limit_ms: u64) -> Checked {
    let limit = Duration::from_millis(limit_ms);
    let what = format!("no write has succeeded for {outage:?}, and the limit is {limit:?}");
    ensure(outage < limit, "liveness-progress", what)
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

/// Gives `fault` to all links but those of `hub`.
fn star(mut conditions: Conditions, hub: usize, fault: LinkFault) -> Conditions {
    for (a, b) in (0..conditions.machines.len()).flat_map(|a| (0..a).map(move |b| (a, b))) {
        if a != hub && b != hub {
            conditions.set_link(a, b, fault);
        }
    }
    conditions
}

/// Also cuts the member's links, so that what it has sent does not arrive later.
fn power_off(conditions: &mut Conditions, member: usize) {
    conditions.machines[member].process = Process::PoweredOff;
    for other in (0..conditions.machines.len()).filter(|other| *other != member) {
        conditions.set_link(member, other, LinkFault::Cut);
    }
}

/// Lets `seconds` pass, and returns for how much of that time `is_true` has held.
async fn time_with(
    testbed: &mut Testbed,
    seconds: u64,
    is_true: impl Fn(&Testbed) -> bool,
) -> Duration {
    let end = Instant::now() + Duration::from_secs(seconds);
    let mut total = Duration::ZERO;
    while Instant::now() < end {
        let before = Instant::now();
        testbed.step().await;
        total += before.elapsed() * u32::from(is_true(testbed));
    }
    total
}

async fn wait_until(testbed: &mut Testbed, is_true: impl Fn(&Testbed) -> bool) -> Checked {
    let started = Instant::now();
    while !is_true(testbed) && started.elapsed() < Duration::from_mins(1) {
        testbed.step().await;
    }
    let what = "the scenario's next step has not come within a minute";
    ensure(is_true(testbed), "liveness-progress", what)
}

/// Asks `leader` for a transfer, and does not wait for the result.
fn move_leader(testbed: &Testbed, leader: usize, successor: usize) {
    let cluster = &testbed.cluster;
    let members = cluster.member(leader).zip(cluster.member(successor));
    if let Some(((member, target), process)) = members.zip(cluster.process(leader)) {
        let to = target.service().raft_status().id;
        let moving = member.service().consensus.transfer_leader(to);
        process.spawn(async move { drop(moving.await) });
    }
}

/// Lets one of five members miss some writes, and returns it.
async fn leave_one_behind(testbed: &mut Testbed) -> usize {
    let [leader, behind, ..] = roles::<5>(testbed);
    let mut conditions = Conditions::healthy(5);
    conditions.set_link(leader, behind, LinkFault::Cut);
    hold(testbed, conditions, Duration::from_millis(600)).await;
    behind
}

async fn leader_stays_if_no_majority_has_faster_disks(testbed: &mut Testbed) -> Checked {
    for (slow, fsync_ms) in [(2, 600), (3, 400), (3, 600), (3, 3_000)] {
        let conditions = with_slow_disks(3, &roles::<3>(testbed)[..slow], fsync_ms);
        settle(testbed, conditions, true).await?;
    }
    Ok(())
}

async fn slow_disks_elect_a_leader_in_one_term(testbed: &mut Testbed) -> Checked {
    for (fsync_ms, process) in [(600, Process::Killed), (3_000, Process::PoweredOff)] {
        settle(testbed, Conditions::healthy(3), true).await?;
        let (leader, term) = testbed.leader;
        let mut conditions = with_slow_disks(3, &[0, 1, 2], fsync_ms);
        conditions.machines[leader].process = process;
        settle(testbed, conditions, true).await?;
        let terms = testbed.leader.1 - term;
        let what = format!("the election has taken {terms} terms");
        ensure(terms == 1, "liveness-needless-election", what)?;
    }
    Ok(())
}

async fn candidates_that_need_a_slow_voter_do_not_outrun_it(testbed: &mut Testbed) -> Checked {
    let [leader, first, ahead, slow, gone, ..] = roles::<7>(testbed);
    let mut conditions = Conditions::healthy(7);
    for member in (0..7).filter(|member| *member != leader && *member != ahead) {
        conditions.set_link(leader, member, LinkFault::Cut);
    }
    hold(testbed, conditions, Duration::from_millis(400)).await;
    // `first` has a fast quorum only with `ahead`, which refuses it and reaches no quorum itself.
    let mut conditions = star(with_slow_disks(7, &[slow], 3_000), first, LinkFault::Cut);
    power_off(&mut conditions, leader);
    conditions.machines[gone].process = Process::PoweredOff;
    ensure_shorter(settle(testbed, conditions, false).await?, 10_000)
}

async fn member_that_cannot_replicate_does_not_outrun_slow_voters(
    testbed: &mut Testbed,
) -> Checked {
    let [leader, fast, slow @ ..] = roles::<5>(testbed);
    let mut conditions = with_slow_disks(5, &slow, 3_000);
    conditions.machines[leader].process = Process::PoweredOff;
    for member in slow {
        conditions.set_link(fast, member, LinkFault::SmallPackets);
    }
    settle(testbed, conditions, true).await.map(drop)
}

async fn long_stall_during_an_election_is_forgotten(testbed: &mut Testbed) -> Checked {
    let [leader, first, second] = roles(testbed);
    let mut stalled = Conditions::healthy(3);
    stalled.machines[leader].process = Process::Killed;
    let mut recovered = stalled.clone();
    stalled.machines[first].fsync = None;
    stalled.machines[second].fsync = Some(Duration::from_secs(50));
    hold(testbed, stalled, Duration::from_secs(110)).await;
    recovered.machines[first].fsync = Some(Duration::from_millis(10));
    settle(testbed, recovered, false).await.map(drop)
}

async fn brief_stall_of_the_leaders_disk_causes_no_election(testbed: &mut Testbed) -> Checked {
    let leader = testbed.leader;
    let mut stalled = Conditions::healthy(3);
    stalled.machines[leader.0].fsync = None;
    hold(testbed, stalled, Duration::from_secs(3)).await;
    settle(testbed, Conditions::healthy(3), false).await?;
    let has_stayed = testbed.leader == leader;
    ensure(
        has_stayed,
        "liveness-needless-election",
        "the leader has changed",
    )
}

async fn leader_without_a_quorum_releases_its_followers(testbed: &mut Testbed) -> Checked {
    let [leader, dead, first, second, _] = roles(testbed);
    let mut conditions = Conditions::healthy(5);
    conditions.machines[dead].process = Process::Killed;
    conditions.set_link(leader, first, LinkFault::Cut);
    conditions.set_link(leader, second, LinkFault::Cut);
    ensure_shorter(settle(testbed, conditions, true).await?, 4_000)
}

async fn only_member_with_links_becomes_the_leader(testbed: &mut Testbed) -> Checked {
    let [_, hub, ..] = roles::<5>(testbed);
    let conditions = star(Conditions::healthy(5), hub, LinkFault::Cut);
    ensure_shorter(settle(testbed, conditions, true).await?, 4_000)
}

async fn only_member_with_links_leads_although_its_log_is_behind(testbed: &mut Testbed) -> Checked {
    let hub = leave_one_behind(testbed).await;
    let conditions = star(Conditions::healthy(5), hub, LinkFault::Cut);
    ensure_hub_leads(testbed, conditions, hub, 6).await
}

async fn nominee_whose_quorum_has_a_hung_disk_hands_over_at_once(testbed: &mut Testbed) -> Checked {
    let [_, _, hung, first, second] = roles(testbed);
    let hub = leave_one_behind(testbed).await;
    let mut conditions = Conditions::healthy(5);
    conditions.machines[hung].fsync = None;
    conditions.set_link(first, second, LinkFault::Cut);
    ensure_hub_leads(testbed, conditions, hub, 15).await
}

/// Powers off the leader, and checks that a nominee leads only briefly before `hub` does.
async fn ensure_hub_leads(
    testbed: &mut Testbed,
    mut conditions: Conditions,
    hub: usize,
    seconds: u64,
) -> Checked {
    let old_leader = testbed.leader.0;
    power_off(&mut conditions, old_leader);
    testbed.apply(conditions.clone()).await;
    let is_nominee = |it: &Testbed| ![old_leader, hub].contains(&it.leader.0);
    ensure_shorter(time_with(testbed, seconds, is_nominee).await, 600)?;
    let has_ended = testbed.leader.0 == hub;
    ensure(has_ended, "liveness-progress", "the hub does not lead")?;
    settle(testbed, conditions, false).await.map(drop)
}

async fn hub_nominates_one_member_per_term(testbed: &mut Testbed) -> Checked {
    for election_ms in [2_200, 2_600, 3_000, 3_400] {
        let hub = leave_one_behind(testbed).await;
        let (leader, term) = testbed.leader;
        let others = Vec::from_iter((0..5).filter(|member| *member != hub));
        let mut conditions = with_slow_disks(5, &others, 3_000);
        power_off(&mut conditions, leader);
        // An election begins and fails. The slow members then wait longer for its end than the hub.
        let election = Duration::from_millis(election_ms);
        hold(testbed, conditions.clone(), election).await;
        settle(testbed, star(conditions, hub, LinkFault::Cut), false).await?;
        let terms = testbed.leader.1 - term;
        let what = format!("the failed election, the nominee and the hub have taken {terms} terms");
        ensure(terms <= 3, "liveness-progress", what)?;
        let nominees = testbed.cluster.oracle.candidates(term + 2);
        let what = format!("{nominees} nominees have campaigned in one term");
        ensure(nominees <= 1, "liveness-progress", what)?;
        settle(testbed, Conditions::healthy(5), true).await?;
    }
    Ok(())
}

async fn slow_hub_gets_the_log_from_a_member_that_cannot_commit(testbed: &mut Testbed) -> Checked {
    let hub = leave_one_behind(testbed).await;
    let slow = with_slow_disks(5, &[hub], 2_000);
    let mut conditions = star(slow, hub, LinkFault::SmallPackets);
    power_off(&mut conditions, testbed.leader.0);
    settle(testbed, conditions, false).await.map(drop)
}

async fn snapshot_from_a_frozen_leader_does_not_hold_up_the_next(testbed: &mut Testbed) -> Checked {
    let [leader, behind, _] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    conditions.machines[behind].process = Process::Killed;
    hold(testbed, conditions, Duration::from_secs(60)).await;
    // The follower starts out of the leader's reach, and freezes before the leader calls it.
    let mut conditions = Conditions::healthy(3);
    conditions.set_link(leader, behind, LinkFault::Cut);
    hold(testbed, conditions, Duration::from_secs(5)).await;
    let mut conditions = Conditions::healthy(3);
    conditions.machines[behind].process = Process::Paused;
    hold(testbed, conditions, Duration::from_secs(3)).await;
    // The follower now reads the offer of a snapshot, whose files never come.
    let mut conditions = Conditions::healthy(3);
    conditions.machines[leader].process = Process::Paused;
    ensure_shorter(settle(testbed, conditions, false).await?, 2_500)
}

async fn move_leader_refuses_a_member_that_gets_no_entries(testbed: &mut Testbed) -> Checked {
    let [leader, behind, _] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    conditions.set_link(leader, behind, LinkFault::SmallPackets);
    settle(testbed, conditions.clone(), true).await?;
    move_leader(testbed, leader, behind);
    settle(testbed, conditions, true).await.map(drop)
}

async fn leader_that_can_send_only_small_packets_gives_way(testbed: &mut Testbed) -> Checked {
    let [leader, first, second] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    conditions.set_link(leader, first, LinkFault::SmallPackets);
    conditions.set_link(leader, second, LinkFault::SmallPackets);
    settle(testbed, conditions, true).await.map(drop)
}

async fn leader_whose_quorum_needs_a_lossy_link_gives_way(testbed: &mut Testbed) -> Checked {
    // Losses are random, so a leader can be lucky for a while.
    let mut stays = 0;
    for _ in 0..4 {
        let [leader, first, second] = roles(testbed);
        let mut conditions = Conditions::healthy(3);
        conditions.set_link(leader, first, LinkFault::Cut);
        let lossy = ((leader, second), LinkFault::HeavyLoss);
        conditions.links.extend([lossy]);
        hold(testbed, conditions, Duration::from_secs(15)).await;
        stays += u32::from(testbed.leader.0 == leader);
        settle(testbed, Conditions::healthy(3), false).await?;
    }
    let what = format!("the leader has stayed for 15 s in {stays} of 4 rounds");
    ensure(stays <= 1, "liveness-progress", what)
}

async fn leader_whose_quorum_has_a_hung_disk_gives_way(testbed: &mut Testbed) -> Checked {
    let [leader, hung, _, first, second] = roles(testbed);
    let mut conditions = Conditions::healthy(5);
    conditions.set_link(leader, first, LinkFault::Cut);
    conditions.set_link(leader, second, LinkFault::Cut);
    conditions.machines[hung].fsync = None;
    settle(testbed, conditions, true).await.map(drop)
}

async fn server_that_cannot_send_large_packets_to_the_leader_gets_no_clients(
    testbed: &mut Testbed,
) -> Checked {
    let [leader, follower, _] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    let narrow = ((follower, leader), LinkFault::SmallPackets);
    conditions.links.extend([narrow]);
    settle(testbed, conditions, true).await.map(drop)
}

async fn server_whose_disk_hangs_gets_no_clients(testbed: &mut Testbed) -> Checked {
    let [_, follower, _] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    conditions.machines[follower].fsync = None;
    testbed.apply(conditions).await;
    let listed = time_with(testbed, 15, |it| it.routing.endpoints.contains(&follower)).await;
    let what = format!("n{follower} has stayed in the Service for {listed:?}");
    ensure(listed < Duration::from_secs(9), "liveness-clients", what)
}

async fn frozen_server_gets_no_clients(testbed: &mut Testbed) -> Checked {
    let [_, follower, _] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    conditions.machines[follower].process = Process::Paused;
    settle(testbed, conditions, true).await.map(drop)
}

async fn optional_webhook_moves_no_clients(testbed: &mut Testbed) -> Checked {
    let mut conditions = Conditions::healthy(3);
    conditions.needs_webhook = false;
    conditions.machines[testbed.leader.0].misses_webhook = true;
    settle(testbed, conditions, true).await.map(drop)
}

async fn holder_that_can_only_be_called_keeps_the_floating_address(
    testbed: &mut Testbed,
) -> Checked {
    let holder = testbed.routing.holder.unwrap_or_default();
    let mut conditions = Conditions::healthy(3);
    conditions.machines[(holder + 1) % 3].process = Process::Killed;
    let blocked = ((holder, (holder + 2) % 3), LinkFault::Blocked);
    conditions.links.extend([blocked]);
    testbed.apply(conditions).await;
    let unheld = time_with(testbed, 15, |it| it.routing.holder.is_none()).await;
    let what = format!("no server has held the floating address for {unheld:?}");
    ensure(unheld < Duration::from_secs(1), "liveness-clients", what)
}

async fn leader_is_not_blamed_for_one_blocked_api_probe(testbed: &mut Testbed) -> Checked {
    let [leader, other, off] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    conditions.machines[off].process = Process::PoweredOff;
    settle(testbed, conditions, true).await?;
    let before = (testbed.leader, testbed.routing.clone());
    let [from, to] = [leader, other].map(|n| testbed.cluster.hosts[n].node);
    let blocked = BTreeSet::from([(from, to, Port::Api)]);
    testbed.cluster.net.set_blocked(blocked);
    wait(testbed, Duration::from_secs(15)).await;
    let now = (testbed.leader, testbed.routing.clone());
    let what = format!("{before:?} has changed to {now:?}");
    ensure(before == now, "liveness-needless-move", what)
}

async fn only_server_with_the_webhook_leads_although_its_disk_is_slow(
    testbed: &mut Testbed,
) -> Checked {
    let [leader, first, second] = roles(testbed);
    let mut conditions = Conditions::healthy(3);
    conditions.machines[first].misses_webhook = true;
    conditions.machines[second].misses_webhook = true;
    // The disk gets slow when the others have noticed the webhook, but have not stepped aside yet.
    hold(testbed, conditions.clone(), Duration::from_millis(2_800)).await;
    conditions.machines[leader].fsync = Some(Duration::from_millis(400));
    let before = testbed.leader;
    hold(testbed, conditions, Duration::from_secs(20)).await;
    let has_stayed = testbed.leader == before;
    ensure(
        has_stayed,
        "liveness-needless-election",
        "the leader has changed",
    )
}

async fn server_that_the_leader_cannot_call_gets_no_clients(testbed: &mut Testbed) -> Checked {
    // The holder of the floating address must not be the leader.
    let holder = testbed.routing.holder.unwrap_or_default();
    let mut conditions = with_slow_disks(3, &[holder], 600);
    settle(testbed, conditions.clone(), true).await?;
    let blocked = ((3 - holder, holder), LinkFault::Blocked);
    conditions.links.extend([blocked]);
    settle(testbed, conditions, true).await.map(drop)
}

async fn server_that_gets_no_entries_gives_way_to_a_leader_that_fails_probes(
    testbed: &mut Testbed,
) -> Checked {
    // The holder of the floating address must not be the leader.
    let holder = testbed.routing.holder.unwrap_or_default();
    let mut conditions = with_slow_disks(3, &[holder], 600);
    settle(testbed, conditions.clone(), true).await?;
    let leader = testbed.leader.0;
    let narrow = ((leader, holder), LinkFault::SmallPackets);
    conditions.links.extend([narrow]);
    testbed.apply(conditions).await;
    let node = |n: usize| testbed.cluster.hosts[n].node;
    let blocked = [0, holder].map(|from| (node(from), node(leader), Port::Api));
    testbed.cluster.net.set_blocked(blocked.into());
    wait(testbed, Duration::from_secs(25)).await;
    let routing = &testbed.routing;
    let has_moved = routing.holder == Some(leader) && routing.endpoints == [leader];
    let what = format!("writes fail through n{holder}, and clients go to {routing:?}");
    ensure(has_moved, "liveness-clients", what)
}

async fn witness_with_the_latest_entries_leads_and_hands_over(testbed: &mut Testbed) -> Checked {
    let leader = testbed.leader.0;
    let mut conditions = Conditions::healthy(3);
    conditions.set_link(leader, 3 - leader, LinkFault::Cut);
    hold(testbed, conditions.clone(), Duration::from_millis(600)).await;
    power_off(&mut conditions, leader);
    settle(testbed, conditions, false).await.map(drop)
}

async fn old_leader_does_not_outrun_its_slow_successor(testbed: &mut Testbed) -> Checked {
    let [leader, successor, behind] = roles(testbed);
    let term = testbed.leader.1;
    let mut slow = with_slow_disks(3, &[successor], 3_500);
    slow.set_link(leader, behind, LinkFault::SmallPackets);
    hold(testbed, slow.clone(), Duration::from_secs(10)).await;
    move_leader(testbed, leader, successor);
    let term_of = |it: &Testbed, n| {
        let vote = it.cluster.member(n).and_then(|it| it.probe().wal.vote);
        vote.map_or(0, |vote| vote.term.get())
    };
    // The old leader enters the next term before it has heard of the successor's campaign.
    let mut cut = slow.clone();
    cut.set_link(leader, successor, LinkFault::Cut);
    for (member, next) in [(successor, cut), (leader, slow)] {
        wait_until(testbed, |it| term_of(it, member) > term).await?;
        testbed.apply(next).await;
    }
    wait_until(testbed, |it| it.leader.1 > term).await?;
    let what = format!("n{} has won term {}", testbed.leader.0, testbed.leader.1);
    let has_won = testbed.leader == (successor, term + 1);
    ensure(has_won, "liveness-needless-election", what)
}

async fn leader_keeps_its_clients_while_a_broken_link_changes(testbed: &mut Testbed) -> Checked {
    let leader = testbed.leader.0;
    let mut blocked = Conditions::healthy(3);
    blocked
        .links
        .insert((leader, 3 - leader), LinkFault::Blocked);
    settle(testbed, blocked, true).await?;
    // The follower catches up before the leader's next probe, and so looks healthy for seconds.
    wait(testbed, Duration::from_millis(2_400)).await;
    hold(testbed, Conditions::healthy(3), Duration::from_millis(400)).await;
    let mut narrow = Conditions::healthy(3);
    narrow.set_link(leader, 3 - leader, LinkFault::SmallPackets);
    testbed.apply(narrow).await;
    let moved = time_with(testbed, 12, |it| it.routing.holder != Some(leader)).await;
    let what = format!("the leader has lost the floating address for {moved:?}");
    ensure(moved.is_zero(), "liveness-needless-move", what)
}

async fn only_possible_server_does_not_take_turns_with_the_witness(
    testbed: &mut Testbed,
) -> Checked {
    let leader = testbed.leader.0;
    let [a, b, hung] = [0, 1, 2].map(|n| (leader + n) % 4 + 1);
    let mut conditions = Conditions::healthy(5);
    conditions.machines[hung].fsync = None;
    conditions.set_link(a, b, LinkFault::Blocked);
    let blocked = [a, b, hung].map(|from| ((from, leader), LinkFault::Blocked));
    conditions.links.extend(blocked);
    settle(testbed, conditions, false).await.map(drop)
}

async fn slow_leader_that_only_the_witness_can_call_gives_way(testbed: &mut Testbed) -> Checked {
    let leader = testbed.leader.0;
    let mut conditions = star(with_slow_disks(5, &[leader], 2_000), 0, LinkFault::Blocked);
    conditions.links.retain(|(from, _), _| *from != leader);
    hold(testbed, conditions, Duration::from_secs(20)).await;
    let without_witness = time_with(testbed, 20, |it| it.leader.0 != 0).await;
    let what = format!("a member that few can call has led for {without_witness:?}");
    ensure(without_witness.is_zero(), "liveness-clients", what)
}

async fn witness_does_not_hand_over_to_a_server_that_needs_a_lossy_link(
    testbed: &mut Testbed,
) -> Checked {
    let leader = testbed.leader.0;
    let mut conditions = star(Conditions::healthy(5), 0, LinkFault::Cut);
    conditions.set_link(leader, leader % 4 + 1, LinkFault::HeavyLoss);
    testbed.apply(conditions).await;
    wait_until(testbed, |it| it.leader.0 == 0).await?;
    let term = testbed.leader.1;
    wait(testbed, Duration::from_secs(90)).await;
    let elections = testbed.leader.1 - term;
    let what = format!("there were {elections} elections in 90 s");
    ensure(elections == 0, "liveness-needless-election", what)
}

async fn holder_that_cannot_write_gives_way_to_a_server_that_misses_the_webhook(
    testbed: &mut Testbed,
) -> Checked {
    let holder = testbed.routing.holder.unwrap_or_default();
    let mut conditions = with_slow_disks(5, &[holder], 1_000);
    settle(testbed, conditions.clone(), true).await?;
    let leader = testbed.leader.0;
    let others = Vec::from_iter((1..5).filter(|server| ![holder, leader].contains(server)));
    // One server stays fit, but has no links to a majority.
    conditions.set_link(others[0], 0, LinkFault::Cut);
    conditions.set_link(others[0], holder, LinkFault::Cut);
    conditions.machines[others[1]].process = Process::PoweredOff;
    conditions.machines[leader].misses_webhook = true;
    settle(testbed, conditions.clone(), false).await?;
    wait_until(testbed, |it| it.routing.holder == Some(holder)).await?;
    let narrow = ((holder, leader), LinkFault::SmallPackets);
    conditions.links.extend([narrow]);
    settle(testbed, conditions, true).await.map(drop)
}

async fn fast_members_do_not_outrun_a_slow_successor(testbed: &mut Testbed) -> Checked {
    let [leader, successor, slow, off, _] = roles(testbed);
    let mut conditions = with_slow_disks(5, &[successor, slow], 2_000);
    conditions.machines[off].process = Process::PoweredOff;
    settle(testbed, conditions, true).await?;
    let term = testbed.leader.1;
    move_leader(testbed, leader, successor);
    wait_until(testbed, |it| it.leader.1 > term).await?;
    let winner = testbed.leader.0;
    let what = format!("n{winner} has won instead of n{successor}");
    ensure(winner == successor, "liveness-needless-election", what)
}

async fn hub_asks_each_member_whose_disk_hangs_once(testbed: &mut Testbed) -> Checked {
    // The hub chooses at random, so it can be lucky in one round.
    for _ in 0..8 {
        let [leader, hub, behind, also_behind, first, second, _] = roles(testbed);
        let mut conditions = Conditions::healthy(7);
        for member in [hub, behind, also_behind] {
            conditions.set_link(leader, member, LinkFault::Cut);
        }
        hold(testbed, conditions.clone(), Duration::from_millis(600)).await;
        conditions.machines[first].fsync = None;
        conditions.machines[second].fsync = None;
        hold(testbed, conditions.clone(), Duration::from_millis(400)).await;
        power_off(&mut conditions, leader);
        // No election begins until the members know that their disks hang.
        let isolated = star(conditions.clone(), leader, LinkFault::Cut);
        hold(testbed, isolated, Duration::from_secs(10)).await;
        let outage = settle(testbed, star(conditions, hub, LinkFault::Cut), false).await?;
        ensure_shorter(outage, 5_000)?;
        settle(testbed, Conditions::healthy(7), true).await?;
    }
    Ok(())
}

async fn slow_members_do_not_split_the_vote_after_a_failed_election(
    testbed: &mut Testbed,
) -> Checked {
    for election_ms in [2_000, 2_200, 2_400] {
        let mut conditions = with_slow_disks(3, &[0, 1, 2], 1_000);
        settle(testbed, conditions.clone(), true).await?;
        let [leader, successor, _] = roles(testbed);
        let term = testbed.leader.1;
        // The other two learn of the election at the same time, so they wait equally long for its end.
        move_leader(testbed, leader, successor);
        wait_until(testbed, |it| it.latest_term > term).await?;
        wait(testbed, Duration::from_millis(election_ms)).await;
        power_off(&mut conditions, successor);
        settle(testbed, conditions, false).await?;
        let terms = testbed.leader.1 - term;
        let what = format!("the failed election and the next have taken {terms} terms");
        ensure(terms <= 2, "liveness-needless-election", what)?;
        settle(testbed, Conditions::healthy(3), true).await?;
    }
    Ok(())
}

async fn successor_whose_disk_hangs_is_not_waited_for(testbed: &mut Testbed) -> Checked {
    let [leader, successor, _] = roles(testbed);
    let term = testbed.leader.1;
    // It has all entries so far, so the leader accepts it.
    let mut conditions = Conditions::healthy(3);
    conditions.machines[successor].fsync = None;
    move_leader(testbed, leader, successor);
    let outage = settle(testbed, conditions, false).await?;
    let has_begun = testbed.leader.1 > term;
    ensure(has_begun, "liveness-progress", "no transfer has begun")?;
    ensure_shorter(outage, 2_500)?;
    ensure_no_leader(testbed, successor)
}

fn ensure_no_leader(testbed: &Testbed, member: usize) -> Checked {
    let what = format!("n{member} reports a leader from which it does not hear");
    let member = testbed.cluster.member(member);
    let has_none = member.is_some_and(|it| it.service().raft_status().leader.is_none());
    ensure(has_none, "liveness-clients", what)
}

async fn member_that_only_hears_of_the_leader_reports_none(testbed: &mut Testbed) -> Checked {
    let old = testbed.leader.0;
    let mut conditions = Conditions::healthy(3);
    for other in [(old + 1) % 3, (old + 2) % 3] {
        conditions.set_link(old, other, LinkFault::Cut);
    }
    settle(testbed, conditions, false).await?;
    // The follower's refusal of a heartbeat names the new leader.
    let mut conditions = Conditions::healthy(3);
    conditions.set_link(old, testbed.leader.0, LinkFault::Cut);
    settle(testbed, conditions, false).await?;
    ensure_no_leader(testbed, old)
}

async fn leader_whose_disk_hangs_finds_a_member_that_it_cannot_call(
    testbed: &mut Testbed,
) -> Checked {
    let [leader, hub, a, b, off] = roles(testbed);
    let mut conditions = Conditions::healthy(5);
    power_off(&mut conditions, off);
    conditions.set_link(a, b, LinkFault::Cut);
    conditions.set_link(leader, hub, LinkFault::Cut);
    conditions.machines[leader].fsync = None;
    ensure_shorter(settle(testbed, conditions, false).await?, 11_000)
}
