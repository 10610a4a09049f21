//! Derives a cluster's problems from its status report, most serious first, each with a suggested
//! remedy.

use kontiki_base::problem::Cause;

use super::report::{Backup, Member, Problem, Role, StatusReport, format_age};

/// A member that is further behind is reported.
const MAX_LAG_ENTRIES: u64 = 1_000;
/// At this fsync latency, a leader transfers its leadership.
const SLOW_FSYNC_MICROS: i64 = 350_000;
/// With more skew, servers disagree about the validity of tokens and certificates.
const MAX_CLOCK_SKEW_MS: i64 = 5_000;
/// At this share of its budget, a server's caches have already shrunk to their minimum.
const MEMORY_WARNING_PERCENT: u64 = 85;
/// A backup is overdue once it is late by its interval, but at least by this much.
const MIN_BACKUP_GRACE_SECS: i64 = 600;

/// Returns all problems. `reported` are those that the members know of themselves. They are more
/// exact, so they replace derived problems with the same machine and cause.
pub(super) fn problems(report: &StatusReport, reported: &[Problem]) -> Vec<Problem> {
    let quorum = quorum_problem(report);
    let mut floating = report.members.iter().flat_map(|m| &m.floating_address);
    let has_holder = floating.any(|floating| floating.held);
    let of_member = |member: &Member| {
        let mut problems: Vec<Problem> = reported
            .iter()
            .filter(|problem| problem.machine == member.name)
            .filter(|problem| quorum.is_none() || problem.cause != Cause::NoLeader)
            .filter(|problem| !has_holder || problem.cause != Cause::NoAddressHolder)
            .cloned()
            .collect();
        // These causes explain why a member does not respond.
        let is_explained =
            |p: &Problem| p.cause == Cause::Clock || p.cause == Cause::FileDescriptors;
        if member.role == Role::Down {
            problems.retain(is_explained);
            if problems.is_empty() {
                let doubtful_observer = quorum.is_some().then_some(&*report.server);
                problems.push(down_problem(member, doubtful_observer));
            }
            return problems;
        }
        let mut derived = member_problems(member, report);
        derived.retain(|new| problems.iter().all(|known| known.cause != new.cause));
        problems.extend(derived);
        problems
    };
    let members = report.members.iter().flat_map(of_member);
    // A server without a leader knows only what was true of the nodes when it last had one.
    let nodes = report.nodes.iter().filter(|_| quorum.is_none());
    let nodes = nodes.flat_map(|node| {
        let name = &node.name;
        node.troubles.iter().map(move |issue| {
            let remedy = format!("kubectl describe node {name}");
            Problem::new(name, Cause::Node, format!("{name} {issue}"), remedy)
        })
    });
    let cluster = quorum
        .iter()
        .cloned()
        .chain(floating_address_problem(report));
    cluster.chain(members).chain(nodes).collect()
}

/// Reports a floating address that cannot move, because only one of several servers has the setting.
fn floating_address_problem(report: &StatusReport) -> Option<Problem> {
    let members = report.members.iter();
    let servers = members.filter_map(|member| Some((member, member.floating_address.as_ref()?)));
    let [(server, floating)] = Vec::from_iter(servers)[..] else {
        return None;
    };
    // A member that is down may have it. A witness reports no use of memory.
    let is_server = |member: &&Member| member.vitals.iter().any(|v| !v.memory.is_empty());
    let are_all_up = report.members.iter().all(|member| member.vitals.is_some());
    let address = &floating.address;
    (are_all_up && report.members.iter().filter(is_server).count() > 1).then(|| {
        Problem::new(
            "",
            Cause::FloatingAddress,
            format!(
                "only {} can hold the floating address {address}",
                server.name
            ),
            format!(
                "run on the other servers: kontiki server install --floating-address {address}"
            ),
        )
    })
}

/// Returns why the reporting server cannot accept writes. It speaks for the whole cluster only if it
/// has heard from a majority.
fn quorum_problem(report: &StatusReport) -> Option<Problem> {
    let server = &report.server;
    let voter_count = report.members.iter().filter(|member| member.votes).count();
    let reachable = || report.members.iter().filter(|m| m.role != Role::Down);
    let reached = reachable().filter(|member| member.votes).count();
    let needed = voter_count / 2 + 1;
    // A follower needs only its leader.
    if reachable().any(|m| m.role == Role::Leader && (m.name != *server || reached >= needed)) {
        return None;
    }
    let followers: Vec<(&String, &String)> = reachable()
        .filter_map(|member| Some((&member.name, &member.vitals.as_ref()?.leader)))
        .filter(|(_, leader)| !leader.is_empty())
        .collect();
    let has_leader = followers.iter().any(|(name, _)| *name == server);
    let mut others = followers.iter().filter(|(_, leader)| *leader != server);
    if let Some((follower, leader)) = others.next().filter(|_| !has_leader) {
        return Some(Problem::new(
            server,
            Cause::NoLeader,
            format!(
                "{server} has no leader and cannot accept writes, but {follower} follows the \
                 leader {leader}"
            ),
            format!("use another server, and check the network between {server} and {leader}"),
        ));
    }
    if reached < needed {
        return Some(Problem::new(
            "",
            Cause::NoQuorum,
            format!(
                "{server} reaches {reached} of {voter_count} voters and needs {needed}, so it \
                 cannot accept writes; it does not know whether the others can"
            ),
            "ask another server, or start those that are down; pods keep running. Only if the \
             others are permanently lost, run on the last server: kontiki server install --recover",
        ));
    }
    (!has_leader).then(|| {
        let description = "the cluster has no leader".into();
        Problem::new("", Cause::NoLeader, description, "kontiki why leader")
    })
}

fn backup_problem(name: &str, backup: &Backup, now: i64) -> Option<Problem> {
    let newest = backup.newest.map_or("there is no snapshot".into(), |time| {
        format!("the newest snapshot was taken {}", format_age(time, now))
    });
    let location = &backup.location;
    if backup.failing {
        return Some(Problem::new(
            name,
            Cause::Backup,
            format!(
                "{name} cannot back up to {location}, and {newest}: {}",
                backup.last_error
            ),
            "fix the location, or choose another with --backup-to; the server retries every minute",
        ));
    }
    // A backup that hangs reports no failure. One that was missed while the server was down is
    // made up for soon after its start.
    let due = backup
        .newest
        .unwrap_or(0)
        .saturating_add(backup.interval_seconds)
        .max(backup.started);
    (now.saturating_sub(due) > backup.interval_seconds.max(MIN_BACKUP_GRACE_SECS)).then(|| {
        Problem::new(
            name,
            Cause::Backup,
            format!("the backup of {name} to {location} is overdue: {newest}"),
            "check its log",
        )
    })
}

/// `observer` names the reporting server if that may be the one that is cut off.
fn down_problem(Member { name, address, .. }: &Member, observer: Option<&str>) -> Problem {
    if let Some(observer) = observer {
        let description = format!("{name} is unreachable at {address} from {observer}");
        let remedy = "start it, or check the network between the two";
        return Problem::new(name, Cause::Unreachable, description, remedy);
    }
    let remedy = format!(
        "start it, or check that its peers can reach it; if it is permanently lost, join a new \
         server of that name with --replace, or run: kontiki machine remove {name} (`kontiki \
         member remove` if the cluster was started with flags)"
    );
    let description = format!("{name} is unreachable at {address}");
    Problem::new(name, Cause::Unreachable, description, remedy)
}

/// Returns the member whose clock the others are compared with, and its skew: the one with the
/// median clock or, if there are too few for a majority, the reporting server.
fn reference_clock(report: &StatusReport) -> (&str, i64) {
    let skew_of = |member: &Member| Some(member.vitals.as_ref()?.skew_ms);
    let members = report.members.iter();
    let mut skews: Vec<(i64, &str)> = members
        .filter_map(|member| Some((skew_of(member)?, member.name.as_str())))
        .collect();
    skews.sort_unstable();
    match skews.get(skews.len() / 2) {
        Some((skew, name)) if skews.len() > 2 && skew.abs() > MAX_CLOCK_SKEW_MS => (name, *skew),
        _ => (&report.server, 0),
    }
}

fn member_problems(member: &Member, report: &StatusReport) -> Vec<Problem> {
    let name = &member.name;
    let problem =
        |cause, description: String, remedy: &str| Problem::new(name, cause, description, remedy);
    let Some(vitals) = &member.vitals else {
        return Vec::new();
    };
    let mut member_issues: Vec<_> = vitals
        .troubles
        .iter()
        .map(|issue| problem(Cause::Store, format!("{name}: {issue}"), "check its log"))
        .collect();
    if vitals.lag > MAX_LAG_ENTRIES {
        member_issues.push(problem(
            Cause::Behind,
            format!("{name} is {} entries behind", vitals.lag),
            "if the lag does not shrink, check its disk and network",
        ));
    }
    if vitals.sync_micros > SLOW_FSYNC_MICROS {
        let description = format!(
            "the disk of {name} takes {} ms per fsync",
            vitals.sync_micros / 1_000
        );
        member_issues.push(problem(
            Cause::SlowDisk,
            description,
            "move its data directory to a disk without other load",
        ));
    }
    let (reference, reference_skew_ms) = reference_clock(report);
    let skew_ms = vitals.skew_ms - reference_skew_ms;
    if skew_ms.abs() > MAX_CLOCK_SKEW_MS {
        let description = format!(
            "the clock of {name} differs by {:+} s from that of {reference}",
            skew_ms / 1_000
        );
        member_issues.push(problem(
            Cause::Clock,
            description,
            "run on both machines: timedatectl set-ntp true",
        ));
    }
    if let Some(percent) = (vitals.memory.values().sum::<u64>() * 100)
        .checked_div(vitals.memory_budget)
        .filter(|used| *used >= MEMORY_WARNING_PERCENT)
    {
        let remedy = "delete objects, or raise --memory or the cgroup limit; from 95%, the server \
            rejects creates";
        member_issues.push(problem(
            Cause::Memory,
            format!("{name} uses {percent}% of its memory budget"),
            remedy,
        ));
    }
    // A member dates its backups and its certificate by its own clock.
    let now = report.now + vitals.skew_ms / 1_000;
    member_issues.extend(
        vitals
            .backup
            .as_ref()
            .and_then(|backup| backup_problem(name, backup, now)),
    );
    // Use a share of the lifetime, because certificates can be valid for days or for years.
    if let Some((_, not_after)) = vitals
        .certificate
        .filter(|(not_before, not_after)| not_after - now < (not_after - not_before) / 10)
    {
        let expiry = if not_after < now {
            "has expired".into()
        } else {
            format!("expires in {} h", (not_after - now) / 3_600)
        };
        member_issues.push(problem(
            Cause::Certificate,
            format!("the certificate of {name} {expiry}"),
            "replace the certificate files, or check the server's log for why renewal failed",
        ));
    }
    member_issues
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::report::{FloatingAddress, Vitals};

    fn problems_after(change: impl FnOnce(&mut [Member])) -> Vec<String> {
        let vitals = Vitals {
            certificate: Some((0, 200_000)),
            ..Vitals::default()
        };
        let member = |(name, role): (&str, Role)| Member {
            name: name.into(),
            address: format!("{name}:2380"),
            role,
            votes: role != Role::Learner,
            vitals: Some(vitals.clone()),
            ..Member::default()
        };
        let mut members = [
            ("a", Role::Follower),
            ("b", Role::Leader),
            ("c", Role::Follower),
            ("d", Role::Learner),
        ]
        .map(member);
        change(&mut members);
        let report = StatusReport {
            server: "a".into(),
            now: 100_000,
            members: members.into(),
            ..StatusReport::default()
        };
        problems(&report, &[])
            .into_iter()
            .map(|problem| problem.what)
            .collect()
    }

    #[test]
    fn floating_address_needs_a_second_server_if_the_cluster_has_one() {
        let problems = |servers: usize, with_address: usize| {
            problems_after(|members| {
                for vitals in members[..servers].iter_mut().flat_map(|m| &mut m.vitals) {
                    vitals.memory.insert("objects".into(), 0);
                    vitals.memory_budget = 1;
                }
                for member in &mut members[..with_address] {
                    member.floating_address = Some(FloatingAddress {
                        address: "192.0.2.1".into(),
                        held: false,
                    });
                }
            })
        };
        assert_eq!(
            problems(2, 1),
            ["only a can hold the floating address 192.0.2.1"]
        );
        assert!(problems(1, 1).is_empty() && problems(3, 2).is_empty());
    }

    #[test]
    fn quorum_counts_only_voters() {
        assert!(problems_after(|_| ()).is_empty());
        assert_eq!(
            problems_after(|members| members[2].role = Role::Down),
            ["c is unreachable at c:2380"]
        );
        assert_eq!(
            problems_after(|members| members[1].role = Role::Down)[0],
            "the cluster has no leader"
        );
        assert!(
            problems_after(|members| (members[1].role, members[2].role) = (Role::Down, Role::Down))
                [0]
            .starts_with("a reaches 1 of 3 voters and needs 2")
        );
    }

    /// Returns the problems in the report of `a`, in which each member is `None` if it is down, and
    /// otherwise names its leader.
    fn problems_with_leaders(leaders: &[Option<&str>]) -> Vec<String> {
        let member = |(name, leader): (char, &Option<&str>)| {
            let role = match leader {
                None => "down",
                Some(leader) if leader.starts_with(name) => "leader",
                Some(_) => "follower",
            };
            serde_json::json!({
                "name": name,
                "address": "x",
                "votes": true,
                "role": role,
                "vitals": leader.map(|leader| serde_json::json!({"leader": leader})),
            })
        };
        let report = serde_json::json!({
            "server": "a",
            "members": Vec::from_iter(('a'..).zip(leaders).map(member)),
            "nodes": [{"name": "n", "troubles": ["is not ready"]}],
        });
        let problems = problems(&serde_json::from_value(report).unwrap(), &[]);
        problems.into_iter().map(|problem| problem.what).collect()
    }

    #[test]
    fn server_that_is_cut_off_speaks_only_for_itself() {
        assert_eq!(
            problems_with_leaders(&[Some(""), None, None]),
            [
                "a reaches 1 of 3 voters and needs 2, so it cannot accept writes; it does not \
                 know whether the others can",
                "b is unreachable at x from a",
                "c is unreachable at x from a",
            ]
        );
    }

    #[test]
    fn leader_that_only_the_reporting_server_has_lost_is_named() {
        assert_eq!(
            problems_with_leaders(&[Some(""), None, Some("b")]),
            [
                "a has no leader and cannot accept writes, but c follows the leader b",
                "b is unreachable at x from a",
            ]
        );
    }

    #[test]
    fn server_that_reaches_only_the_leader_does_not_report_a_lost_quorum() {
        let problems = problems_with_leaders(&[Some("b"), Some("b"), None, None, None]);
        assert_eq!(problems[0], "c is unreachable at x");
        assert_eq!(problems[3], "n is not ready");
    }

    #[test]
    fn server_with_the_odd_clock_blames_itself() {
        let problems = problems_after(|members| {
            for member in &mut members[1..] {
                member.vitals.as_mut().unwrap().skew_ms = -20_000;
            }
        });
        assert_eq!(problems, ["the clock of a differs by +20 s from that of d"]);
    }

    #[test]
    fn failing_or_overdue_backup_is_a_problem() {
        let problem = |started, newest, failing| {
            let backup = Backup {
                location: "/b".into(),
                interval_seconds: 3_600,
                started,
                newest,
                verified: None,
                failing,
                last_failure: Some(5),
                last_error: "read-only".into(),
            };
            backup_problem("a", &backup, 100_000).map(|problem| problem.what)
        };
        assert_eq!(problem(0, Some(96_000), false), None);
        assert_eq!(problem(99_990, Some(1), false), None, "it has just started");
        assert_eq!(
            problem(0, Some(89_000), false).unwrap(),
            "the backup of a to /b is overdue: the newest snapshot was taken 3 h ago"
        );
        assert_eq!(
            problem(99_990, None, true).unwrap(),
            "a cannot back up to /b, and there is no snapshot: read-only"
        );
    }

    #[test]
    fn member_problems_include_measured_values() {
        let unhealthy = Vitals {
            lag: 1_001,
            sync_micros: 400_000,
            skew_ms: -9_000,
            certificate: Some((0, 107_200)),
            ..Vitals::default()
        };
        let unhealthy = Vitals {
            memory_budget: 200,
            memory: [("objects".into(), 150), ("other".into(), 30)].into(),
            ..unhealthy
        };
        let expected = [
            "c is 1001 entries behind",
            "the disk of c takes 400 ms per fsync",
            "the clock of c differs by -9 s from that of a",
            "c uses 90% of its memory budget",
            "the certificate of c expires in 2 h",
        ];
        assert_eq!(
            problems_after(|members| members[2].vitals = Some(unhealthy)),
            expected
        );
        assert!(
            problems_after(|members| members[2].vitals = None).is_empty(),
            "missing vitals are not a problem of their own"
        );
    }
}
