//! Runs the assessment and the judge on made-up reports, in virtual time.

use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_base::problem::{Cause, Problem};
use kontiki_cluster::config::settings;
use kontiki_proto::store::{self as pb, Impact};

use super::assess::{Member, assess};
use super::judge::{Judge, TransferCooldown, Verdict};
use super::{local, problem, slow_disks};

const STEP: Duration = Duration::from_millis(250);

/// Members with the IDs 0, 1, …, and the judge of member 0.
pub(super) struct Cluster {
    pub(super) members: Vec<Member>,
    voters: usize,
    judge: Judge,
    now: MonoTime,
}

pub(super) fn id(index: usize) -> MemberId {
    MemberId::new(index as u64)
}

impl Cluster {
    pub(super) fn new(size: usize) -> Self {
        let probe = |target: usize| pb::Probe {
            member_id: id(target).get(),
            boot_id: 0,
            api_error: Some(String::new()),
            peer_error: Some(String::new()),
        };
        let member = |index: usize| Member {
            id: id(index),
            name: format!("s{index}"),
            is_voter: true,
            leader: None,
            reaches_quorum: false,
            clock_offset_ms: 0,
            report: pb::Fitness {
                probes: (0..size).filter(|n| *n != index).map(probe).collect(),
                ..pb::Fitness::default()
            },
        };
        Self {
            members: (0..size).map(member).collect(),
            voters: size,
            judge: Judge::default(),
            now: MonoTime::default(),
        }
    }

    pub(super) fn fail_api_probes(&mut self, observer: usize, targets: &[usize]) {
        for probe in &mut self.members[observer].report.probes {
            if targets.iter().any(|n| id(*n).get() == probe.member_id) {
                probe.api_error = Some("timeout".into());
            }
        }
    }

    fn fail_peer_probes(&mut self, observer: usize, targets: &[usize]) {
        for probe in &mut self.members[observer].report.probes {
            if targets.iter().any(|n| id(*n).get() == probe.member_id) {
                probe.peer_error = Some("timeout".into());
            }
        }
    }

    /// Returns a cluster of three voters, of which the last is off.
    fn with_one_off() -> Self {
        Self {
            voters: 3,
            ..Self::new(2)
        }
    }

    fn add_problem(&mut self, index: usize, cause: Cause, impact: Impact) {
        let problem = Problem::new(cause, "", "");
        let problem = problem::affecting(problem, impact, Duration::from_secs(2));
        self.members[index].report.problems.push(problem);
    }

    /// Gives each member the keys in its string, of which the first encrypts. `-` is `identity`.
    fn set_keys(&mut self, keys: &[&str]) {
        for (member, keys) in self.members.iter_mut().zip(keys) {
            member.report.settings = vec![key_setting(keys)];
        }
    }

    /// Returns every verdict of the next `millis`.
    fn run(&mut self, millis: u64) -> Vec<Verdict> {
        let members = assess(&self.members, self.voters);
        let end = self.now.plus(Duration::from_millis(millis));
        let mut verdicts = Vec::new();
        while self.now < end {
            self.now = self.now.plus(STEP);
            verdicts.push(self.judge.judge(self.now, id(0), &members));
        }
        verdicts
    }

    fn settle(&mut self) -> Verdict {
        self.run(5_000).pop().unwrap()
    }

    #[track_caller]
    fn assert_nobody_steps_aside_for(&mut self, millis: u64) {
        for verdict in self.run(millis) {
            assert!(
                verdict.unfit.is_empty() && verdict.successors.is_none(),
                "{verdict:?}"
            );
        }
    }
}

fn key_setting(keys: &str) -> pb::Setting {
    let names = |count| {
        keys.chars()
            .take(count)
            .filter(|c| *c != '-')
            .map(String::from)
    };
    pb::Setting {
        name: settings::ENCRYPTION.into(),
        uses: names(1).collect(),
        accepts: names(usize::MAX).collect(),
        impact: Impact::Degraded.into(),
    }
}

fn blamed(verdict: &Verdict) -> Vec<(u64, &str)> {
    let of_members = verdict.problems.iter();
    of_members
        .flat_map(|(id, problems)| problems.iter().map(|p| (id.get(), p.cause.as_str())))
        .collect()
}

fn unfit(verdict: &Verdict) -> Vec<u64> {
    verdict.unfit.iter().map(|id| id.get()).collect()
}

fn successors(verdict: &Verdict) -> Vec<u64> {
    let ids = verdict.successors.iter().flat_map(|(ids, _)| ids);
    ids.map(|id| id.get()).collect()
}

#[test]
fn server_that_its_peers_cannot_reach_steps_aside_until_it_is_repaired() {
    let mut cluster = Cluster::new(3);
    assert_eq!(cluster.settle(), Verdict::default());
    cluster.fail_api_probes(1, &[0]);
    cluster.fail_api_probes(2, &[0]);
    let verdict = cluster.run(750).pop().unwrap();
    assert_eq!(blamed(&verdict), [(0, "api-unreachable")]);
    assert_eq!(unfit(&verdict), [0]);
    assert_eq!(successors(&verdict), [1, 2]);
    cluster.members = Cluster::new(3).members;
    assert_eq!(cluster.run(250)[0], Verdict::default());
}

#[test]
fn server_whose_disk_hangs_gives_way_to_one_with_broken_links() {
    let mut cluster = Cluster::new(3);
    cluster.members[2].report.is_witness = true;
    cluster.fail_api_probes(1, &[0]);
    cluster.fail_api_probes(2, &[0]);
    cluster.add_problem(1, Cause::SlowDisk, Impact::Failed);
    assert_eq!(unfit(&cluster.settle()), [1]);
}

#[test]
fn leader_that_has_only_its_old_connections_gives_way() {
    let mut cluster = Cluster::new(3);
    for follower in [1, 2] {
        cluster.members[follower].leader = Some(id(0));
        for (from, to) in [(0, follower), (follower, 0)] {
            cluster.fail_api_probes(from, &[to]);
            cluster.fail_peer_probes(from, &[to]);
        }
    }
    assert_eq!(successors(&cluster.settle()), [1, 2]);
}

#[test]
fn server_that_misses_the_leader_steps_aside_unless_the_leader_is_sick() {
    let mut cluster = Cluster::new(3);
    cluster.members[2].report.is_witness = true;
    cluster.members[1].leader = Some(id(0));
    cluster.fail_peer_probes(1, &[0]);
    assert_eq!(unfit(&cluster.settle()), [1]);
    cluster.add_problem(0, Cause::Clock, Impact::Failed);
    let verdict = cluster.settle();
    assert_eq!((unfit(&verdict), successors(&verdict)), (vec![0], vec![1]));
}

#[test]
fn only_a_leader_that_alone_is_unreachable_takes_its_followers_clients() {
    let mut cluster = Cluster::new(3);
    for follower in [1, 2] {
        cluster.members[follower].leader = Some(id(0));
        cluster.fail_peer_probes(follower, &[0]);
    }
    let verdict = cluster.settle();
    assert_eq!(
        (unfit(&verdict), successors(&verdict)),
        (vec![1, 2], vec![1, 2])
    );
    (1..3).for_each(|follower| cluster.fail_peer_probes(follower, &[1, 2]));
    assert_eq!(unfit(&cluster.settle()), [1, 2]);
    cluster.fail_peer_probes(0, &[1, 2]);
    assert!(cluster.settle().unfit.is_empty());
}

#[test]
fn probes_of_an_earlier_process_do_not_count() {
    let mut cluster = Cluster::new(3);
    cluster.fail_api_probes(1, &[0]);
    cluster.fail_api_probes(2, &[0]);
    cluster.members[0].report.boot_id = 1;
    assert_eq!(cluster.settle(), Verdict::default());
}

#[test]
fn server_that_reaches_nobody_is_blamed_instead_of_its_peers() {
    let mut cluster = Cluster::new(3);
    cluster.fail_api_probes(0, &[1, 2]);
    let verdict = cluster.settle();
    assert_eq!(blamed(&verdict), [(0, "cannot-reach-peers")]);
    assert_eq!(unfit(&verdict), [0]);
}

#[test]
fn one_broken_link_is_reported_and_changes_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.fail_api_probes(1, &[0]);
    cluster.assert_nobody_steps_aside_for(10_000);
    assert_eq!(blamed(&cluster.settle()), [(1, "cannot-reach-peers")]);
}

#[test]
fn only_observer_does_not_convict_the_other_server() {
    for fail in [Cluster::fail_api_probes, Cluster::fail_peer_probes] {
        let mut cluster = Cluster::with_one_off();
        fail(&mut cluster, 0, &[1]);
        cluster.assert_nobody_steps_aside_for(10_000);
        assert_eq!(blamed(&cluster.settle()), [(0, "cannot-reach-peers")]);
    }
}

#[test]
fn server_that_cannot_reach_its_own_api_confirms_the_only_observer() {
    let mut cluster = Cluster::with_one_off();
    cluster.fail_api_probes(1, &[0]);
    cluster.members[0].report.probes.push(pb::Probe {
        member_id: id(0).get(),
        api_error: Some("timeout".into()),
        ..pb::Probe::default()
    });
    let verdict = cluster.settle();
    assert_eq!(blamed(&verdict), [(0, "api-unreachable")]);
    assert_eq!(unfit(&verdict), [0]);
    cluster.fail_api_probes(0, &[1]);
    cluster.assert_nobody_steps_aside_for(10_000);
}

#[test]
fn follower_that_cannot_call_the_only_other_server_steps_aside() {
    let mut cluster = Cluster::with_one_off();
    cluster.fail_peer_probes(1, &[0]);
    cluster.add_problem(1, Cause::NoLeader, Impact::Failed);
    assert_eq!(unfit(&cluster.settle()), [1]);
}

#[test]
fn broken_link_does_not_convict_a_second_server() {
    let mut cluster = Cluster::new(3);
    cluster.fail_api_probes(0, &[1, 2]);
    cluster.fail_api_probes(1, &[2]);
    assert_eq!(unfit(&cluster.settle()), [2]);
}

#[test]
fn majority_with_an_outbound_rule_does_not_convict_servers_that_reach_each_other() {
    let mut cluster = Cluster::new(5);
    for observer in 0..3 {
        cluster.fail_api_probes(observer, &[0, 1, 2, 3, 4]);
    }
    assert_eq!(unfit(&cluster.settle()), [0, 1, 2]);
}

#[test]
fn leadership_does_not_go_to_a_server_that_reaches_no_quorum() {
    let mut cluster = Cluster::new(5);
    cluster.add_problem(0, Cause::Memory, Impact::Degraded);
    for spoke in &mut cluster.members[1..] {
        spoke.report.probes.truncate(1);
    }
    assert_eq!(successors(&cluster.settle()), [0_u64; 0]);
}

#[test]
fn dependency_that_has_also_failed_for_the_others_changes_nothing() {
    let mut cluster = Cluster::new(3);
    cluster.add_problem(0, Cause::Webhook, Impact::Degraded);
    cluster.add_problem(1, Cause::Webhook, Impact::None);
    cluster.add_problem(2, Cause::Webhook, Impact::None);
    cluster.assert_nobody_steps_aside_for(10_000);
}

#[test]
fn servers_on_equally_slow_disks_get_time_to_catch_up() {
    for cause in [Cause::Behind, Cause::NoLeader, Cause::NotReady] {
        let mut cluster = Cluster::new(3);
        cluster.add_problem(0, cause, Impact::Failed);
        let extra = slow_disks::extra_delay(vec![600_000; 3]);
        slow_disks::extend_delays(&mut cluster.members[0].report.problems, extra);
        cluster.assert_nobody_steps_aside_for(12_000);
        assert_eq!(unfit(&cluster.settle()), [0]);
    }
}

#[test]
fn webhook_that_affects_no_request_is_only_reported() {
    let problem = Problem::new(Cause::Webhook, "", "");
    for (affects_requests, expected) in [(false, &[][..]), (true, &[0])] {
        let mut cluster = Cluster::new(3);
        cluster.members[0].report.problems =
            local::webhook_problems("w", problem.clone(), affects_requests);
        let verdict = cluster.run(60_000).pop().unwrap();
        assert_eq!(blamed(&verdict), [(0, "webhook")]);
        assert_eq!(unfit(&verdict), expected);
    }
}

#[test]
fn shared_fault_changes_nothing_in_whichever_order_the_servers_notice() {
    for order in [[0, 1, 2], [1, 2, 0], [2, 0, 1]] {
        let mut cluster = Cluster::new(3);
        for observer in order {
            cluster.fail_api_probes(observer, &[0, 1, 2]);
            cluster.add_problem(observer, Cause::Memory, Impact::Degraded);
            cluster.assert_nobody_steps_aside_for(750);
        }
        cluster.assert_nobody_steps_aside_for(10_000);
        assert_eq!(blamed(&cluster.settle()).len(), 6);
        for observer in order {
            cluster.members[observer] = Cluster::new(3).members.remove(observer);
            cluster.assert_nobody_steps_aside_for(750);
        }
    }
}

#[test]
fn leadership_goes_to_the_fittest_server_that_votes() {
    let mut cluster = Cluster::new(5);
    cluster.add_problem(0, Cause::StoredData, Impact::Failed);
    cluster.members[1].report.is_witness = true;
    cluster.members[2].is_voter = false;
    cluster.add_problem(3, Cause::Memory, Impact::Degraded);
    assert_eq!(successors(&cluster.settle()), [4]);
    cluster.add_problem(4, Cause::NotReady, Impact::Failed);
    assert_eq!(successors(&cluster.settle()), [3]);
    cluster.add_problem(3, Cause::NoLeader, Impact::Failed);
    assert_eq!(successors(&cluster.settle()), [0_u64; 0]);
}

#[test]
fn server_that_should_not_lead_still_serves() {
    let mut cluster = Cluster::new(3);
    cluster.add_problem(0, Cause::Settings, Impact::CannotLead);
    let verdict = cluster.settle();
    assert!(verdict.unfit.is_empty());
    assert_eq!(successors(&verdict), [1, 2]);
}

#[test]
fn wrong_clock_is_distrusted_at_once_and_explains_its_symptoms() {
    for offset_ms in [300_000, -365 * 86_400_000] {
        let mut cluster = Cluster::new(3);
        cluster.members[0].clock_offset_ms = offset_ms;
        assert!(cluster.run(250)[0].has_wrong_clock);
        cluster.fail_api_probes(0, &[1, 2]);
        cluster.fail_api_probes(1, &[0]);
        cluster.fail_api_probes(2, &[0]);
        cluster.add_problem(0, Cause::AggregatedApi, Impact::None);
        let verdict = cluster.settle();
        assert_eq!(blamed(&verdict), [(0, "clock")]);
        assert_eq!(verdict.unfit_reason.unwrap().cause, "clock");
    }
}

#[test]
fn lack_of_descriptors_explains_failed_files_and_calls() {
    let mut cluster = Cluster::new(3);
    for cause in [Cause::ConfigFile, Cause::Kms, Cause::Quarantine] {
        cluster.add_problem(1, cause, Impact::None);
    }
    let all = [(1, "config-file"), (1, "kms"), (1, "quarantine")];
    assert_eq!(blamed(&cluster.settle()), all);
    cluster.add_problem(1, Cause::FileDescriptors, Impact::Failed);
    let expected = [(1, "quarantine"), (1, "file-descriptors")];
    assert_eq!(blamed(&cluster.settle()), expected);
}

#[test]
fn only_the_most_telling_symptom_is_shown_beside_a_cause_of_a_newer_version() {
    let mut cluster = Cluster::new(3);
    for cause in [Cause::NotReady, Cause::StoredData, Cause::Behind] {
        cluster.add_problem(1, cause, Impact::Failed);
    }
    cluster.members[2].report.problems.push(pb::Problem {
        cause: "from-the-future".into(),
        impact: Impact::Failed.into(),
        ..pb::Problem::default()
    });
    cluster.add_problem(2, Cause::NotReady, Impact::Failed);
    let verdict = cluster.settle();
    let expected = [(1, "stored-data"), (2, "not-ready"), (2, "from-the-future")];
    assert_eq!(blamed(&verdict), expected);
    assert_eq!(unfit(&verdict), [1, 2]);
}

#[test]
fn no_clock_is_wrong_without_a_majority() {
    let mut cluster = Cluster::new(2);
    cluster.voters = 3;
    cluster.members[0].clock_offset_ms = 300_000;
    assert_eq!(cluster.settle(), Verdict::default());
}

#[test]
fn server_without_the_keys_neither_writes_nor_leads() {
    for keys in [&["", "a", "a"][..], &["b", "a", "a"], &["", "a"]] {
        let mut cluster = Cluster::new(keys.len());
        cluster.set_keys(keys);
        assert!(cluster.run(250)[0].has_wrong_keys, "{keys:?}");
        let verdict = cluster.settle();
        assert_eq!(blamed(&verdict), [(0, "settings")], "{keys:?}");
        assert!(unfit(&verdict) == [0] && verdict.successors.is_some());
    }
}

#[test]
fn majority_that_cannot_read_the_data_does_not_outvote_the_server_that_can() {
    let mut cluster = Cluster::new(3);
    cluster.set_keys(&["a", "", ""]);
    cluster.add_problem(1, Cause::StoredData, Impact::Failed);
    cluster.add_problem(2, Cause::StoredData, Impact::Failed);
    let verdict = cluster.settle();
    assert!(!verdict.has_wrong_keys);
    assert_eq!(unfit(&verdict), [1, 2]);
}

#[test]
fn server_stays_banned_after_it_has_written_what_nobody_can_read() {
    let mut cluster = Cluster::new(3);
    cluster.set_keys(&["b", "a", "a"]);
    (0..3).for_each(|n| cluster.add_problem(n, Cause::StoredData, Impact::Failed));
    assert!(cluster.settle().has_wrong_keys);
}

#[test]
fn key_rotation_server_by_server_is_no_problem() {
    for steps in [["a", "ab", "ba", "b"], ["", "-a", "a-", "a"]] {
        let mut cluster = Cluster::new(3);
        let mut keys = [steps[0]; 3];
        for step in steps {
            for server in 0..3 {
                keys[server] = step;
                cluster.set_keys(&keys);
                assert_eq!(cluster.settle(), Verdict::default(), "{keys:?}");
            }
        }
    }
}

#[test]
fn join_fails_for_every_setting_that_differs() {
    let port_range = |range: &str| pb::Setting {
        name: "--ports".into(),
        uses: vec![range.into()],
        accepts: vec![range.into()],
        impact: Impact::None.into(),
    };
    let member = [key_setting("ab"), port_range("1-2")];
    let compare = |joining| settings::compare_joining(settings::for_join(joining), &member, "c1");
    let differences = compare(vec![key_setting(""), port_range("3-4")]);
    assert_eq!(
        differences.errors,
        [
            "this server differs from c1 in --encryption-provider-config: it uses none, and c1 uses a",
            "this server differs from c1 in --ports: it uses 3-4, and c1 uses 1-2",
        ]
    );
    let differences = compare(vec![key_setting("ba"), port_range("1-2")]);
    assert!(differences.errors.is_empty() && differences.warnings.is_empty());
}

#[test]
fn cooldown_doubles_while_transfers_keep_coming() {
    let at = |seconds| MonoTime(Duration::from_secs(seconds));
    let mut cooldown = TransferCooldown::default();
    let mut transfers = Vec::new();
    for second in (0..400).chain(1_000..1_020) {
        if cooldown.has_expired(at(second)) {
            cooldown.record_transfer(at(second));
            transfers.push(second);
        }
    }
    assert_eq!(transfers, [0, 10, 30, 70, 150, 270, 390, 1_000, 1_010]);
}
