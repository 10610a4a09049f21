//! Explains why a server cannot serve (an unusable certificate or a lost quorum), naming the file
//! or the machines involved.

use std::path::Path;
use std::time::Duration;

use kontiki_cluster::host::address::host_port;
use kontiki_cluster::pki::certificate::{Certificate, format_time, unix_now};
use kontiki_cluster::pki::profile::MASTERS_GROUP;
use kontiki_store::service::Service;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many election timeouts without a leader, an election is unlikely to succeed, and the
/// cause is reported.
const LEADERLESS_ELECTION_TIMEOUTS: u32 = 3;

/// Describes what is wrong with the certificate of a server whose controllers connect to `url`.
/// Returns `None` if it is fine or unreadable.
pub(crate) fn certificate_problem(file: &Path, url: &str) -> Option<String> {
    let cert = Certificate::read(file)?;
    let host = host_port(url)
        .rsplit_once(':')
        .map_or(host_port(url), |(host, _)| host)
        .trim_matches(['[', ']']);
    let wildcard = host
        .split_once('.')
        .map(|(_, domain)| format!("*.{domain}"));
    let problem = if cert.expires < unix_now() {
        format!("expired at {}", format_time(cert.expires))
    } else if !cert.names.contains(host) && !wildcard.is_some_and(|name| cert.names.contains(&name))
    {
        format!(
            "is not valid for {host}, the address at which the controllers connect to this server"
        )
    } else if !cert.groups.iter().any(|group| group == MASTERS_GROUP) {
        format!("lacks O={MASTERS_GROUP}, which the controllers need")
    } else {
        return None;
    };
    Some(format!("the certificate in --cert {problem}"))
}

/// While the store has no leader, logs which voters are unreachable and passes that message to
/// `set_reason`. Passes `None` once there is a leader again. Runs until the store stops.
pub(super) async fn monitor_quorum(store: &Service, set_reason: impl Fn(Option<String>)) {
    let mut status = store.status.clone();
    while status.wait_for(|raft| raft.leader.is_none()).await.is_ok() {
        let explain = async {
            let mut last_reason = String::new();
            loop {
                sleep(store.election_timeout * LEADERLESS_ELECTION_TIMEOUTS).await;
                let reason = describe_missing_quorum(store).await;
                if reason != last_reason {
                    tracing::warn!("{reason}");
                    set_reason(Some(reason.clone()));
                    last_reason = reason;
                }
            }
        };
        tokio::select! {
            () = explain => {}
            _ = status.wait_for(|raft| raft.leader.is_some()) => {}
        }
        set_reason(None);
    }
}

async fn describe_missing_quorum(store: &Service) -> String {
    let reachable = store.membership.reachable_members().await;
    let members = store.raft_status().members;
    if members.is_empty() {
        return "this server has no leader: no leader has contacted it yet. Check that the other \
                members can reach its --listen-peer address"
            .into();
    }
    let voters = members.iter().filter(|member| !member.learner);
    let unreachable = voters
        .clone()
        .filter(|member| !reachable.contains(&member.id))
        .map(async |member| {
            let addr = member.peer_urls.first().map_or("", |url| host_port(url));
            let reason = match timeout(CONNECT_TIMEOUT, TcpStream::connect(addr)).await {
                Err(_) => {
                    "connection timed out; the machine is down, or a firewall drops the packets"
                        .into()
                }
                Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                    "connection refused; nothing listens on that port".into()
                }
                Ok(Err(error)) => error.to_string(),
                Ok(Ok(_)) => {
                    "accepts connections but does not respond; it hangs, or its certificates \
                or clock do not match"
                        .into()
                }
            };
            format!("{} at {addr} ({reason})", member.name)
        });
    let unreachable = futures::future::join_all(unreachable).await;
    let voter_count = voters.count();
    let reached = voter_count - unreachable.len();
    let needed = voter_count / 2 + 1;
    let remedy = if reached < needed {
        "Bring them back, or use another server"
    } else {
        "Check that the other members can also reach this server"
    };
    let unreachable = if unreachable.is_empty() {
        "none".into()
    } else {
        unreachable.join(", ")
    };
    format!(
        "this server has no leader: it reaches {reached} of {voter_count} voters and needs \
         {needed}. Unreachable: {unreachable}. {remedy}"
    )
}

#[cfg(test)]
mod tests {
    use kontiki_cluster::pki::local_ca::LocalCa;
    use kontiki_cluster::pki::profile::Subject;

    use super::*;

    #[test]
    fn certificate_problem_names_missing_san_or_group() {
        let dir = tempfile::tempdir().unwrap();
        let ca = LocalCa::open(dir.path()).unwrap();
        let problem = |group: &str, url| {
            let subject = Subject {
                user: "s".into(),
                groups: vec![group.into()],
                names: vec!["10.0.0.1".into()],
            };
            certificate_problem(&ca.issue(group, &subject).unwrap().cert, url)
        };
        assert_eq!(problem(MASTERS_GROUP, "https://10.0.0.1:6443"), None);
        assert!(
            problem(MASTERS_GROUP, "https://10.0.0.2:6443")
                .unwrap()
                .contains("is not valid for 10.0.0.2")
        );
        assert!(
            problem("others", "https://10.0.0.1:6443")
                .unwrap()
                .contains("lacks O=system:masters")
        );
    }
}
