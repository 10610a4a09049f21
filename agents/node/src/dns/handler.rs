//! Handles one DNS request: resolves cluster names from the Service cache and forwards all other
//! queries upstream.

use std::net::IpAddr;
use std::sync::Arc;

use hickory_server::proto::op::{
    Edns, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_server::proto::rr::{DNSClass, Name, Record, RecordType};
use kontiki_base::env::Env;
use kontiki_model::dns::{Answer, RecordData};

use super::forward::Forwarder;
use super::metrics::DnsMetrics;
use super::service_cache::ServiceCache;
use super::wire::{self, MAX_UDP_PAYLOAD};
use crate::faults::DnsFaults;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transport {
    Udp,
    Tcp,
}

/// Maximum number of CNAME records that are followed for one query.
const MAX_CNAME_DEPTH: usize = 8;

pub(super) struct QueryHandler {
    service_cache: Arc<ServiceCache>,
    pub(super) forwarder: Forwarder,
    env: Arc<dyn Env>,
    metrics: Arc<DnsMetrics>,
    faults: Arc<DnsFaults>,
}

impl QueryHandler {
    pub(super) fn new(
        service_cache: Arc<ServiceCache>,
        forwarder: Forwarder,
        env: Arc<dyn Env>,
        metrics: Arc<DnsMetrics>,
        faults: Arc<DnsFaults>,
    ) -> Self {
        Self {
            service_cache,
            forwarder,
            env,
            metrics,
            faults,
        }
    }

    /// Returns the encoded response to a message, or `None` if the message is not a query. Only
    /// waits if the query has to be forwarded.
    pub(super) async fn handle(
        &self,
        bytes: &[u8],
        transport: Transport,
        client: IpAddr,
    ) -> Option<Vec<u8>> {
        // Never reply to a response (QR bit set): two servers could otherwise loop forever.
        let is_query = bytes.len() >= 12 && bytes[2] & 0x80 == 0;
        if !is_query {
            return None;
        }
        let Ok(request) = Message::from_vec(bytes) else {
            self.metrics.refused.inc();
            let id = u16::from_be_bytes([bytes[0], bytes[1]]);
            return Message::error_msg(
                id,
                OpCode::from_u8((bytes[2] >> 3) & 0xf),
                ResponseCode::FormErr,
            )
            .to_vec()
            .ok();
        };
        let mut reply = Message::new(
            request.metadata.id,
            MessageType::Response,
            request.metadata.op_code,
        );
        reply.metadata = Metadata::response_from_request(&request.metadata);
        reply.metadata.recursion_available = true;
        reply.add_queries(request.queries.iter().cloned());
        let dnssec_ok = request
            .edns
            .as_ref()
            .is_some_and(|edns| edns.flags().dnssec_ok);
        let mut max_size = if transport == Transport::Udp {
            512
        } else {
            u16::MAX
        };
        if let Some(request_edns) = &request.edns {
            let mut edns = Edns::new();
            edns.set_max_payload(MAX_UDP_PAYLOAD)
                .set_dnssec_ok(dnssec_ok);
            reply.set_edns(edns);
            max_size = max_size.max(request_edns.max_payload().min(MAX_UDP_PAYLOAD));
        }
        match validate_request(&request) {
            Ok(query) => match self
                .faults
                .inject(self.env.as_ref(), client, &query.name)
                .await
            {
                Some(code) => reply.metadata.response_code = code,
                None => self.resolve(&mut reply, query, dnssec_ok, client).await,
            },
            Err(code) => reply.metadata.response_code = code,
        }
        self.record_outcome(&reply);
        Some(wire::encode(reply, max_size))
    }

    fn domain(&self) -> &str {
        &self.service_cache.zones.domain
    }

    fn record_outcome(&self, reply: &Message) {
        let counter = match reply.metadata.response_code {
            ResponseCode::NoError if reply.answers.is_empty() => &self.metrics.no_data,
            ResponseCode::NoError => &self.metrics.found,
            ResponseCode::NXDomain => &self.metrics.nx_domain,
            ResponseCode::ServFail => &self.metrics.failed,
            _ => &self.metrics.refused,
        };
        counter.inc();
    }

    /// Resolves a query into `reply`. Follows CNAME chains, because the stub resolvers in pods do
    /// not.
    async fn resolve(&self, reply: &mut Message, query: &Query, dnssec_ok: bool, client: IpAddr) {
        let mut query = query.clone();
        for depth in 0..=MAX_CNAME_DEPTH {
            let answer = self.service_cache.lookup(
                &query.name.to_ascii(),
                wire::to_query_type(query.query_type),
            );
            reply.metadata.authoritative |=
                depth == 0 && !matches!(answer, None | Some(Answer::NotAuthoritative));
            match answer {
                // The cache has not synced yet, so answer SERVFAIL rather than a possibly wrong
                // NXDOMAIN.
                None => break,
                Some(Answer::Negative { exists, zone }) => {
                    reply.metadata.response_code = if exists {
                        ResponseCode::NoError
                    } else {
                        ResponseCode::NXDomain
                    };
                    reply.add_authorities(wire::soa_record(&zone, self.domain()));
                    return;
                }
                Some(Answer::NotAuthoritative) => {
                    return self.forward(reply, &query, dnssec_ok, client).await;
                }
                Some(Answer::Found {
                    records,
                    additional: hosts,
                }) => {
                    let next = match records.as_slice() {
                        [RecordData::Cname(target)]
                            if !matches!(query.query_type, RecordType::CNAME | RecordType::ANY) =>
                        {
                            wire::parse_name(target)
                        }
                        _ => None,
                    };
                    reply.add_answers(self.rotated_records(&query.name, records));
                    let hosts = hosts.into_iter().filter_map(|(host, ip)| {
                        wire::build_record(
                            &wire::parse_name(&host)?,
                            RecordData::Address(ip),
                            self.domain(),
                        )
                    });
                    reply.add_additionals(hosts);
                    let Some(next) = next else { return };
                    query.name = next;
                }
            }
        }
        reply.metadata.response_code = ResponseCode::ServFail;
    }

    /// Builds the records, rotated by a random offset, because many clients only use the first
    /// address.
    fn rotated_records(&self, owner: &Name, mut data: Vec<RecordData>) -> Vec<Record> {
        if data.len() > 1 {
            let first = self.env.random_u64() % data.len() as u64;
            data.rotate_left(usize::try_from(first).unwrap_or(0));
        }
        data.into_iter()
            .filter_map(|data| wire::build_record(owner, data, self.domain()))
            .collect()
    }

    async fn forward(&self, reply: &mut Message, query: &Query, dnssec_ok: bool, client: IpAddr) {
        match self
            .forwarder
            .forward(client, query, dnssec_ok, reply.metadata.checking_disabled)
            .await
        {
            Some(response) => {
                reply.metadata.response_code = response.metadata.response_code;
                reply.metadata.authentic_data =
                    response.metadata.authentic_data && reply.answers.is_empty();
                reply.add_answers(response.answers);
                reply.add_authorities(response.authorities);
                reply.add_additionals(response.additionals);
            }
            None => reply.metadata.response_code = ResponseCode::ServFail,
        }
    }
}

/// Returns the request's single query, or the response code with which to reject the request.
fn validate_request(request: &Message) -> Result<&Query, ResponseCode> {
    if request.edns.as_ref().is_some_and(|edns| edns.version() > 0) {
        return Err(ResponseCode::BADVERS);
    }
    if request.metadata.op_code != OpCode::Query {
        return Err(ResponseCode::NotImp);
    }
    let [query] = request.queries.as_slice() else {
        return Err(ResponseCode::FormErr);
    };
    // Zone transfers are refused.
    let is_zone_transfer = matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
    if is_zone_transfer || query.query_class != DNSClass::IN {
        Err(ResponseCode::Refused)
    } else {
        Ok(query)
    }
}
