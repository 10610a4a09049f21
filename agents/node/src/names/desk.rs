//! From a message to its answer.

use std::net::IpAddr;
use std::sync::Arc;

use hickory_server::proto::op::{Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode};
use hickory_server::proto::rr::{DNSClass, Name, Record, RecordType};
use kontiki_base::env::Env;
use kontiki_control::names::{Answer, Data};

use super::book::Book;
use super::counts::Counts;
use super::forward::Forwarder;
use super::wire::{self, DATAGRAM};

/// How a message came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Over {
    Udp,
    Tcp,
}

/// One name that leads to another that leads to another… is followed so far.
const ALIASES: usize = 8;

/// Answers questions.
pub(super) struct Desk {
    book: Arc<Book>,
    pub(super) forwarder: Forwarder,
    env: Arc<dyn Env>,
    counts: Arc<Counts>,
}

impl Desk {
    pub(super) fn new(book: Arc<Book>, forwarder: Forwarder, env: Arc<dyn Env>, counts: Arc<Counts>) -> Self {
        Self { book, forwarder, env, counts }
    }

    /// The answer to a message; `None` if it is no question. Does not wait unless another server has to be asked.
    pub(super) async fn answer(&self, bytes: &[u8], over: Over, client: IpAddr) -> Option<Vec<u8>> {
        // What is an answer itself is never answered: two servers would go on for ever.
        let is_question = bytes.len() >= 12 && bytes[2] & 0x80 == 0;
        if !is_question {
            return None;
        }
        let Ok(request) = Message::from_vec(bytes) else {
            self.counts.refused.one();
            let id = u16::from_be_bytes([bytes[0], bytes[1]]);
            return Message::error_msg(id, OpCode::from_u8((bytes[2] >> 3) & 0xf), ResponseCode::FormErr).to_vec().ok();
        };
        let mut reply = Message::new(request.metadata.id, MessageType::Response, request.metadata.op_code);
        reply.metadata = Metadata::response_from_request(&request.metadata);
        reply.metadata.recursion_available = true;
        reply.add_queries(request.queries.iter().cloned());
        let signed = request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok);
        let mut most = if over == Over::Udp { 512 } else { u16::MAX };
        if let Some(asked) = &request.edns {
            let mut edns = Edns::new();
            edns.set_max_payload(DATAGRAM).set_dnssec_ok(signed);
            reply.set_edns(edns);
            most = most.max(asked.max_payload().min(DATAGRAM));
        }
        match question(&request) {
            Ok(query) => self.fill(&mut reply, query, signed, client).await,
            Err(code) => reply.metadata.response_code = code,
        }
        self.count(&reply);
        Some(wire::encode(reply, most))
    }

    fn count(&self, reply: &Message) {
        let count = match reply.metadata.response_code {
            ResponseCode::NoError if reply.answers.is_empty() => &self.counts.nothing,
            ResponseCode::NoError => &self.counts.found,
            ResponseCode::NXDomain => &self.counts.unknown,
            ResponseCode::ServFail => &self.counts.failed,
            _ => &self.counts.refused,
        };
        count.one();
    }

    /// Answers a question, and goes on where one name is another word for the next: resolvers in pods do not.
    async fn fill(&self, reply: &mut Message, query: &Query, signed: bool, client: IpAddr) {
        let mut query = query.clone();
        for turn in 0..=ALIASES {
            let answer = self.book.answer(&query.name.to_ascii(), wire::want(query.query_type));
            reply.metadata.authoritative |= turn == 0 && !matches!(answer, None | Some(Answer::Elsewhere));
            match answer {
                // Nobody is told that a name does not exist by one who does not know yet.
                None => break,
                Some(Answer::Nothing { exists, zone }) => {
                    reply.metadata.response_code = if exists { ResponseCode::NoError } else { ResponseCode::NXDomain };
                    reply.add_authorities(wire::start(&zone));
                    return;
                }
                Some(Answer::Elsewhere) => return self.ask_others(reply, &query, signed, client).await,
                Some(Answer::Found { records, hosts }) => {
                    let next = match records.as_slice() {
                        [Data::Alias(other)] if !matches!(query.query_type, RecordType::CNAME | RecordType::ANY) => wire::name(other),
                        _ => None,
                    };
                    reply.add_answers(self.records(&query.name, records));
                    let hosts = hosts.into_iter().filter_map(|(host, ip)| wire::record(&wire::name(&host)?, Data::Address(ip)));
                    reply.add_additionals(hosts);
                    let Some(next) = next else { return };
                    query.name = next;
                }
            }
        }
        reply.metadata.response_code = ResponseCode::ServFail;
    }

    /// Many take the first address that they are given: it is another one each time.
    fn records(&self, owner: &Name, mut data: Vec<Data>) -> Vec<Record> {
        if data.len() > 1 {
            let first = self.env.random_u64() % data.len() as u64;
            data.rotate_left(usize::try_from(first).unwrap_or(0));
        }
        data.into_iter().filter_map(|data| wire::record(owner, data)).collect()
    }

    async fn ask_others(&self, reply: &mut Message, query: &Query, signed: bool, client: IpAddr) {
        match self.forwarder.ask(client, query, signed, reply.metadata.checking_disabled).await {
            Some(answer) => {
                reply.metadata.response_code = answer.metadata.response_code;
                reply.metadata.authentic_data = answer.metadata.authentic_data && reply.answers.is_empty();
                reply.add_answers(answer.answers);
                reply.add_authorities(answer.authorities);
                reply.add_additionals(answer.additionals);
            }
            None => reply.metadata.response_code = ResponseCode::ServFail,
        }
    }
}

/// The question of a message, or why it is not answered.
fn question(request: &Message) -> Result<&Query, ResponseCode> {
    if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
        return Err(ResponseCode::BADVERS);
    }
    if request.metadata.op_code != OpCode::Query {
        return Err(ResponseCode::NotImp);
    }
    let [query] = request.queries.as_slice() else { return Err(ResponseCode::FormErr) };
    // Nobody gets a whole zone.
    let whole = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
    if whole || query.query_class != DNSClass::IN { Err(ResponseCode::Refused) } else { Ok(query) }
}
