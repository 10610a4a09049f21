//! The DNS resolver of the servers, and the command that makes a process use it. It resolves every
//! name to the address of the mocks, and forwards nothing.

use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::{RData, Record, RecordType};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::responses::{SLOW_RESPONSE_DELAY, WEB_PAGE};
use crate::plan::fault::Failure;
use crate::real::net::CLIENTS_IP;

pub(super) const DNS_PORT: u16 = 53;

const MAX_QUERY_BYTES: usize = 512;

/// Further queries are dropped while this many slow responses are waiting.
const MAX_PENDING_RESPONSES: usize = 1_024;

/// The position of the number of answers in a header (RFC 1035, section 4.1.1).
const ANSWER_COUNT_BYTE: usize = 7;

/// Runs a command in a new mount namespace with the resolver files in `$dir`. The namespace first
/// drops its copies of the mounts in `$runs` that the server does not need, because a copy would
/// keep that file system alive after its owner has unmounted it.
const ENTER_SCRIPT: &str = r#"runs=$1 disk=$2 dir=$3
shift 3
findmnt -rno TARGET | while read -r target; do
  case $target in "$disk" | "$dir"/*) ;; "$runs"/*) umount -lnc "$target" ;; esac
done
for file in resolv.conf nsswitch.conf; do
  [ ! -e "/etc/$file" ] || mount -n --bind "$dir/$file" "/etc/$file" || exit
done
exec "$@""#;

/// Writes the files that make the C library ask only the mock, with its default timeouts.
pub(super) fn write_resolver_files(dir: &Path) -> std::io::Result<()> {
    let resolv_conf = format!("nameserver {CLIENTS_IP}\nsearch .\n");
    std::fs::write(dir.join("resolv.conf"), resolv_conf)?;
    std::fs::write(dir.join("nsswitch.conf"), "hosts: files dns\n")
}

/// Returns the command prefix that makes a process use the resolver files in `dir`. `runs` is the
/// parent directory of all runs, and `disk` the server's own mount in it.
pub(super) fn command_prefix(runs: &Path, disk: &Path, dir: &Path) -> Vec<String> {
    let command = ["unshare", "--mount", "--propagation=private", "--"];
    let shell = ["sh", "-c", ENTER_SCRIPT, "sh"];
    let paths = [runs, disk, dir].map(|path| path.display().to_string());
    let words = command.into_iter().chain(shell).map(str::to_owned);
    words.chain(paths).collect()
}

/// Answers queries until the socket fails. `fail_call` returns how a caller's query fails.
pub(super) async fn serve(socket: UdpSocket, fail_call: impl Fn(IpAddr) -> Option<Failure>) {
    let socket = Arc::new(socket);
    let mut pending = JoinSet::new();
    let mut query = [0; MAX_QUERY_BYTES];
    while let Ok((size, caller)) = socket.recv_from(&mut query).await {
        while pending.try_join_next().is_some() {}
        let how = fail_call(caller.ip());
        let has_capacity = pending.len() < MAX_PENDING_RESPONSES;
        let Some(response) = response_to(&query[..size], how).filter(|_| has_capacity) else {
            continue;
        };
        let socket = socket.clone();
        pending.spawn(async move {
            if how == Some(Failure::Slow) {
                tokio::time::sleep(SLOW_RESPONSE_DELAY).await;
            }
            // A client repeats a query whose response is lost.
            let _ = socket.send_to(&response, caller).await;
        });
    }
}

/// Returns `None` if the query is malformed, or must not be answered.
fn response_to(query: &[u8], how: Option<Failure>) -> Option<Vec<u8>> {
    let mut response = Message::from_vec(query).ok()?.into_response();
    response.metadata.recursion_available = true;
    let question = response.queries.first()?.clone();
    match how {
        Some(Failure::Hang) => return None,
        Some(Failure::Refuse) => response.metadata.response_code = ResponseCode::Refused,
        // The header and the question stay valid, or the client would only ignore the response.
        Some(Failure::Nonsense) => {
            response.edns = None;
            let mut bytes = response.to_vec().ok()?;
            bytes[ANSWER_COUNT_BYTE] = 1;
            return Some([&bytes, WEB_PAGE.as_bytes()].concat());
        }
        _ if question.query_type() == RecordType::A => {
            let address = RData::A(CLIENTS_IP.into());
            response.add_answer(Record::from_rdata(question.name().clone(), 0, address));
        }
        _ => {}
    }
    response.to_vec().ok()
}
