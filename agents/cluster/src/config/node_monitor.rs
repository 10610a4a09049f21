//! The flags of `kontiki server` that set how quickly a failed node is detected.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use kontiki_machinery::duration_flags::parse_duration_or_nanos;

const HEADING: &str = "Node monitoring";
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Agents do not accept a longer interval.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);
/// An agent notices within five intervals that its server is partitioned from the leader, and needs
/// time to reach another one.
const MIN_INTERVALS_PER_GRACE_PERIOD: u32 = 6;

#[derive(Debug, Args)]
pub struct NodeMonitorArgs {
    /// Interval between an agent's heartbeats, from 1s to 30s
    #[arg(long, value_name = "DURATION", default_value = "1s", help_heading = HEADING)]
    #[arg(value_parser = parse_heartbeat_interval)]
    pub node_heartbeat_interval: Duration,

    /// Time without a heartbeat after which traffic leaves a node and its stateless pods get spares.
    /// It must be at least six times the --node-heartbeat-interval of every server [default: six
    /// intervals]
    #[arg(long, value_name = "DURATION", help_heading = HEADING)]
    #[arg(value_parser = parse_duration_or_nanos)]
    node_suspicion_period: Option<Duration>,

    /// Time without a heartbeat after which a node is marked unreachable and its pods not ready. It
    /// must be at least six times the --node-heartbeat-interval of every server. Operators of
    /// databases rely on it being no shorter than the default
    #[arg(long, value_name = "DURATION", default_value = "50s", help_heading = HEADING)]
    #[arg(value_parser = parse_duration_or_nanos)]
    pub node_monitor_grace_period: Duration,
}

fn parse_heartbeat_interval(text: &str) -> Result<Duration> {
    let interval = parse_duration_or_nanos(text)?;
    ensure!(
        (MIN_HEARTBEAT_INTERVAL..=MAX_HEARTBEAT_INTERVAL).contains(&interval),
        "expected a duration from {MIN_HEARTBEAT_INTERVAL:?} to {MAX_HEARTBEAT_INTERVAL:?}"
    );
    Ok(interval)
}

impl NodeMonitorArgs {
    pub fn suspicion_period(&self) -> Duration {
        let default = self.node_heartbeat_interval * MIN_INTERVALS_PER_GRACE_PERIOD;
        self.node_suspicion_period.unwrap_or(default)
    }

    /// Rejects periods in which healthy nodes would be suspected or marked unreachable.
    pub fn validate(&self) -> Result<()> {
        let interval = self.node_heartbeat_interval;
        let minimum = interval * MIN_INTERVALS_PER_GRACE_PERIOD;
        ensure!(
            self.suspicion_period() >= minimum,
            "--node-suspicion-period is too short for a --node-heartbeat-interval of \
             {interval:?}: set it to at least {minimum:?}"
        );
        ensure!(
            self.node_monitor_grace_period >= self.suspicion_period(),
            "--node-monitor-grace-period is shorter than the --node-suspicion-period, which is six \
             heartbeat intervals or more: set it to at least {:?}",
            self.suspicion_period()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: NodeMonitorArgs,
    }

    fn parse(flags: &str) -> Result<NodeMonitorArgs> {
        let words = std::iter::once("server").chain(flags.split_whitespace());
        let args = Command::try_parse_from(words)?.args;
        args.validate()?;
        Ok(args)
    }

    #[test]
    fn defaults_are_those_of_the_simulator() {
        let args = parse("").unwrap();
        assert_eq!(
            args.node_heartbeat_interval,
            kontiki_agents::session::HEARTBEAT_INTERVAL
        );
        let settings = kontiki_control::cluster_state::Settings::default();
        assert_eq!(args.node_monitor_grace_period, settings.node_grace_period);
        assert_eq!(args.suspicion_period(), settings.node_suspicion_period);
    }

    #[test]
    fn grace_period_must_cover_six_heartbeats() {
        parse("--node-heartbeat-interval 10s --node-monitor-grace-period 60s").unwrap();
        for (flags, expected) in [
            ("--node-heartbeat-interval 10s", "at least 60s"),
            ("--node-monitor-grace-period 60", "at least 6s"),
            ("--node-suspicion-period 5s", "at least 6s"),
            ("--node-suspicion-period 70s", "at least 70s"),
            ("--node-heartbeat-interval 10", "from 1s to 30s"),
            ("--node-heartbeat-interval 1m", "from 1s to 30s"),
        ] {
            let error = parse(flags).unwrap_err().to_string();
            assert!(error.contains(expected), "{flags}: {error}");
        }
    }
}
