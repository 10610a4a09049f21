//! Why a server cannot serve, in words that name the machine or the file.

use std::path::Path;
use std::time::Duration;

use kontiki_store::service::Service;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::address::authority;
use crate::pki::MASTERS;
use crate::trust::certificate::{Certificate, date, now};

const CONNECT: Duration = Duration::from_secs(1);
/// Without a leader for so many election timeouts, no election is going to end it.
const ELECTIONS: u32 = 3;

/// What is wrong with the certificate of a server whose controllers reach it at `url`.
pub(crate) fn certificate(file: &Path, url: &str) -> Option<String> {
    let have = Certificate::read(file)?;
    let host = authority(url).rsplit_once(':').map_or(authority(url), |(host, _)| host).trim_matches(['[', ']']);
    let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
    let fault = if have.expires < now() {
        format!("ended at {}", date(have.expires))
    } else if !have.names.contains(host) && !wildcard.is_some_and(|name| have.names.contains(&name)) {
        format!("does not name {host}, where the controllers reach this server")
    } else if !have.groups.iter().any(|group| group == MASTERS) {
        format!("lacks O={MASTERS}, which the controllers need")
    } else {
        return None;
    };
    Some(format!("the certificate of --cert {fault}"))
}

/// Says, for ever, who is missing while the store has no leader, and `None` when it has one again.
pub(super) async fn quorum(store: &Service, tell: impl Fn(Option<String>)) {
    let mut status = store.status.clone();
    while status.wait_for(|raft| raft.leader.is_none()).await.is_ok() {
        let explain = async {
            let mut said = String::new();
            loop {
                sleep(store.election * ELECTIONS).await;
                let why = missing(store).await;
                if why != said {
                    tracing::warn!("{why}");
                    tell(Some(why.clone()));
                    said = why;
                }
            }
        };
        tokio::select! {
            () = explain => {}
            _ = status.wait_for(|raft| raft.leader.is_some()) => {}
        }
        tell(None);
    }
}

async fn missing(store: &Service) -> String {
    let (answering, members) = (store.roster.reachable().await, store.raft().members);
    if members.is_empty() {
        return "this server has no leader: none has called it yet; see that the others can reach its --listen-peer".into();
    }
    let voters = members.iter().filter(|member| !member.learner);
    let silent = voters.clone().filter(|member| !answering.contains(&member.id)).map(async |member| {
        let at = member.peer_urls.first().map_or("", |url| authority(url));
        let why = match timeout(CONNECT, TcpStream::connect(at)).await {
            Err(_) => "no answer; the machine is off, or a firewall drops the packets".into(),
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => "nothing listens there".into(),
            Ok(Err(error)) => error.to_string(),
            Ok(Ok(_)) => "it takes connections and does not answer; it hangs, or certificates or clocks differ".into(),
        };
        format!("{} at {at} ({why})", member.name)
    });
    let silent = futures::future::join_all(silent).await;
    let all = voters.count();
    let (reached, needed) = (all - silent.len(), all / 2 + 1);
    let cure = if reached < needed { "Bring them back, or ask another server" } else { "See that the others can reach it, too" };
    let silent = if silent.is_empty() { "nobody".into() } else { silent.join(", ") };
    format!("this server has no leader: it reaches {reached} of {all} voters and needs {needed}. Missing: {silent}. {cure}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::{Authority, Subject};

    #[test]
    fn a_certificate_made_by_hand_is_told_what_it_lacks() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::open(dir.path()).unwrap();
        let fault = |group: &str, url| {
            let subject = Subject { user: "s".into(), groups: vec![group.into()], names: vec!["10.0.0.1".into()] };
            certificate(&authority.issue(group, &subject).unwrap().cert, url)
        };
        assert_eq!(fault(MASTERS, "https://10.0.0.1:6443"), None);
        assert!(fault(MASTERS, "https://10.0.0.2:6443").unwrap().contains("does not name 10.0.0.2"));
        assert!(fault("others", "https://10.0.0.1:6443").unwrap().contains("lacks O=system:masters"));
    }
}
