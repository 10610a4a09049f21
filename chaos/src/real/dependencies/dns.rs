//! The mock DNS resolver. It resolves every name to the address of the mocks, and forwards nothing.

use std::net::IpAddr;
use std::sync::Arc;

use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::{RData, Record, RecordType};
use kontiki_experiment::fault::Failure;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::responses::{SLOW_RESPONSE_DELAY, WEB_PAGE};
use crate::real::net::CLIENTS_IP;

pub(super) const DNS_PORT: u16 = 53;

const MAX_QUERY_BYTES: usize = 512;

/// Further queries are dropped while this many slow responses are waiting.
const MAX_PENDING_RESPONSES: usize = 1_024;

/// The position of the number of answers in a header (RFC 1035, section 4.1.1).
const ANSWER_COUNT_BYTE: usize = 7;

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
