//! `kontiki why leader`: shows the store's election history, with the cause of each election.

use anyhow::Result;
use clap::Args;
use kontiki_cli::OutputArgs;
use kontiki_cluster::client::elections::collect_observations;
use kontiki_cluster::client::etcd::RemoteArgs;
use kontiki_store::election_report::{
    Election, ElectionReport, FailedCampaign, MemberRef, Replacement, merge_observations,
};

#[derive(Debug, Args)]
pub(super) struct LeaderArgs {
    #[command(flatten)]
    remote: RemoteArgs,

    /// Number of most recent elections to show. 0 shows all that are recorded
    #[arg(long, value_name = "COUNT", default_value_t = 5)]
    last: usize,

    #[command(flatten)]
    output: OutputArgs,
}

pub(super) async fn run(args: &LeaderArgs) -> Result<()> {
    let remote = args.remote.open()?;
    let (observations, unreachable) = collect_observations(&remote).await?;
    let mut history = merge_observations(&observations, &unreachable);
    if args.last > 0 {
        let skip = history.elections.len().saturating_sub(args.last);
        history.elections.drain(..skip);
    }
    args.output.print(&history, || format_report(&history))
}

fn display_name(member: &MemberRef) -> String {
    if member.name.is_empty() {
        format!("member {}", member.id)
    } else {
        format!("{} ({})", member.name, member.id)
    }
}

/// Formats a timestamp as RFC 3339 in UTC, with milliseconds.
fn format_time(at_ms: i64) -> String {
    jiff::Timestamp::from_millisecond(at_ms)
        .map_or_else(|_| format!("{at_ms} ms"), |at| format!("{at:.3}"))
}

fn format_report(history: &ElectionReport) -> String {
    let mut out = String::new();
    if history.elections.is_empty() && history.undecided.is_empty() {
        out.push_str("no elections are recorded\n");
    }
    let mut paragraphs: Vec<String> = history.elections.iter().map(format_election).collect();
    if !history.undecided.is_empty() {
        let campaigns: String = history
            .undecided
            .iter()
            .map(format_failed_campaign)
            .collect();
        paragraphs.push(format!("no leader yet\n{campaigns}"));
    }
    for replacement in &history.replacements {
        let Replacement {
            at_ms,
            by,
            dead,
            learner,
            because,
            ..
        } = replacement;
        let dead = display_name(dead);
        let learner = display_name(learner);
        paragraphs.push(format!(
            "{learner} replaced {dead} at {}\n  {:<10} {because} (detected by {})\n",
            format_time(*at_ms),
            "cause",
            display_name(by)
        ));
    }
    out.push_str(&paragraphs.join("\n"));
    if !history.silent.is_empty() {
        let unreachable: Vec<String> = history.silent.iter().map(display_name).collect();
        out.push_str(&format!(
            "\nunreachable members, whose history is missing: {}\n",
            unreachable.join(", ")
        ));
    }
    out
}

fn format_election(election: &Election) -> String {
    let mut out = format!(
        "term {}: {} became leader at {}\n",
        election.term,
        display_name(&election.leader),
        format_time(election.at_ms)
    );
    let mut row = |label: &str, text: &str| out.push_str(&format!("  {label:<10} {text}\n"));
    row("cause", &election.because);
    if let Some((term, member)) = &election.before {
        row(
            "previous",
            &format!("{}, in term {term}", display_name(member)),
        );
    }
    if let Some(ms) = election.leaderless_ms {
        row(
            "leaderless",
            &format!("at most {ms} ms, since the last contact with the previous leader"),
        );
    }
    let votes: Vec<String> = election
        .votes
        .iter()
        .map(|vote| format!("{} {}", vote.voter.name, vote.text))
        .collect();
    if !votes.is_empty() {
        row("votes", &votes.join("; "));
    }
    election
        .tries
        .iter()
        .for_each(|campaign| out.push_str(&self::format_failed_campaign(campaign)));
    for evidence in &election.evidence {
        out.push_str(&format!(
            "    {}  {}\n",
            format_time(evidence.at_ms),
            evidence.text
        ));
    }
    out
}

fn format_failed_campaign(campaign: &FailedCampaign) -> String {
    format!(
        "  {:<10} {} campaigned in term {} at {}: {}\n",
        "failed",
        display_name(&campaign.candidate),
        campaign.term,
        format_time(campaign.at_ms),
        campaign.because
    )
}

#[cfg(test)]
mod tests {
    use kontiki_store::election_report::{ElectionCause, Evidence, Vote};

    use super::*;

    fn member_ref(name: &str) -> MemberRef {
        MemberRef {
            id: "ab".into(),
            name: name.into(),
        }
    }

    #[test]
    fn report_is_formatted_as_text_and_json() {
        let history = ElectionReport {
            elections: vec![Election {
                term: 3,
                at_ms: 1_700_000_000_123,
                leader: member_ref("m3"),
                before: Some((1, member_ref("m1"))),
                cause: ElectionCause::Died,
                because: "the port of m1 refused connections".into(),
                evidence: vec![Evidence {
                    at_ms: 1_700_000_000_100,
                    text: "m3 campaigned".into(),
                }],
                votes: vec![Vote {
                    voter: member_ref("m2"),
                    granted: true,
                    text: "yes",
                }],
                tries: vec![FailedCampaign {
                    term: 2,
                    at_ms: 1_700_000_000_000,
                    candidate: member_ref("m2"),
                    because: "the same".into(),
                }],
                leaderless_ms: Some(80),
            }],
            replacements: vec![Replacement {
                at_ms: 1_700_000_000_200,
                by: member_ref("m3"),
                dead: member_ref("m1"),
                learner: member_ref("m4"),
                silent_ms: 61_000,
                because: "it was gone".into(),
            }],
            undecided: Vec::new(),
            silent: vec![member_ref("")],
        };
        let expected = "term 3: m3 (ab) became leader at 2023-11-14T22:13:20.123Z
  cause      the port of m1 refused connections
  previous   m1 (ab), in term 1
  leaderless at most 80 ms, since the last contact with the previous leader
  votes      m2 yes
  failed     m2 (ab) campaigned in term 2 at 2023-11-14T22:13:20.000Z: the same
    2023-11-14T22:13:20.100Z  m3 campaigned

m4 (ab) replaced m1 (ab) at 2023-11-14T22:13:20.200Z
  cause      it was gone (detected by m3 (ab))

unreachable members, whose history is missing: member ab
";
        assert_eq!(format_report(&history), expected);
        assert_eq!(
            format_report(&ElectionReport::default()),
            "no elections are recorded\n"
        );
        let json = serde_json::to_value(&history).unwrap();
        assert_eq!(
            (
                &json["elections"][0]["cause"],
                &json["elections"][0]["leader"]["name"]
            ),
            (&"died".into(), &"m3".into())
        );
    }
}
