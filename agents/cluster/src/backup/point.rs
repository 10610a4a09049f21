//! Parses `--at` of the commands that restore a backup.

use anyhow::{Result, bail};
use kontiki_base::env::Env as _;
use kontiki_proto::env::SystemEnv;
use kontiki_store::snapshot::changes::RestorePoint;

use kontiki_cli::Moment;

/// Parses `latest`, a time or an age. An age counts from this machine's clock.
///
/// # Errors
/// Fails if `text` is none of them.
pub fn parse_restore_point(text: &str) -> Result<RestorePoint> {
    parse(text, SystemEnv::new().now_wall().0.div_euclid(1_000))
}

fn parse(text: &str, current_second: i64) -> Result<RestorePoint> {
    Ok(match text.parse() {
        Ok(Moment::At(time)) => RestorePoint::Second(time.as_second()),
        Ok(Moment::Ago(age)) => {
            RestorePoint::Second(current_second.saturating_sub_unsigned(age.as_secs()).max(0))
        }
        Err(_) if text == "latest" => RestorePoint::Latest,
        Err(_) => bail!(
            "expected `latest`, an age such as 10m, or a time with its offset such as \
             2027-01-01T09:30:00Z"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_point_is_latest_an_age_or_a_time() {
        for (text, expected) in [
            ("latest", Some(RestorePoint::Latest)),
            ("10m", Some(RestorePoint::Second(400))),
            ("1970-01-01T01:00:07+01:00", Some(RestorePoint::Second(7))),
            ("1970-01-01 00:00", None),
            ("10", None),
        ] {
            assert_eq!(parse(text, 1_000).ok(), expected, "{text}");
        }
    }
}
