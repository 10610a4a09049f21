//! Converts between the cluster's DNS types and Hickory's, and encodes responses in the DNS wire
//! format.

use std::net::IpAddr;

use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use hickory_server::proto::serialize::binary::{BinEncodable as _, BinEncoder};
use kontiki_model::dns::{QueryType, RecordData};

/// The largest UDP payload that crosses any network without fragmentation.
pub(super) const MAX_UDP_PAYLOAD: u16 = 1_232;
/// TTL of cluster records. It is short because pods change often.
const TTL_SECS: u32 = 5;
/// The zone's nameserver in NS and SOA records: the Service of this DNS server.
const NAMESERVER: &str = "kube-dns.kube-system.svc";

pub(super) fn to_query_type(record_type: RecordType) -> QueryType {
    match record_type {
        RecordType::A => QueryType::A,
        RecordType::AAAA => QueryType::Aaaa,
        RecordType::CNAME => QueryType::Cname,
        RecordType::NS => QueryType::Ns,
        RecordType::PTR => QueryType::Ptr,
        RecordType::SOA => QueryType::Soa,
        RecordType::SRV => QueryType::Srv,
        RecordType::TXT => QueryType::Txt,
        RecordType::ANY => QueryType::Any,
        _ => QueryType::Other,
    }
}

/// Returns `None` if a label is empty or too long.
pub(super) fn parse_name(text: &str) -> Option<Name> {
    Name::from_labels(text.split('.').map(str::as_bytes)).ok()
}

/// Returns `None` if `data` cannot be encoded, for example because it contains an invalid name.
pub(super) fn build_record(owner: &Name, data: RecordData, domain: &str) -> Option<Record> {
    let data = match data {
        RecordData::Address(IpAddr::V4(ip)) => RData::A(ip.into()),
        RecordData::Address(IpAddr::V6(ip)) => RData::AAAA(ip.into()),
        RecordData::Cname(target) => RData::CNAME(CNAME(parse_name(&target)?)),
        RecordData::Ptr(host) => RData::PTR(PTR(parse_name(&host)?)),
        // All targets have the same priority and weight.
        RecordData::Srv { port, host } => RData::SRV(SRV::new(0, 100, port, parse_name(&host)?)),
        RecordData::Txt(text) => RData::TXT(TXT::try_new([text.as_bytes()].into_iter()).ok()?),
        RecordData::Ns => RData::NS(NS(parse_name(&format!("{NAMESERVER}.{domain}"))?)),
        RecordData::Soa => return soa_record(domain, domain),
    };
    Some(Record::from_rdata(owner.clone(), TTL_SECS, data))
}

/// Builds the zone's SOA record, which accompanies negative responses and sets how long they may be
/// cached.
pub(super) fn soa_record(zone: &str, domain: &str) -> Option<Record> {
    let server = parse_name(&format!("{NAMESERVER}.{domain}"))?;
    let mailbox = parse_name(&format!("hostmaster.{domain}"))?;
    // The zone is never transferred, so its serial number and timers are arbitrary.
    Some(Record::from_rdata(
        parse_name(zone)?,
        TTL_SECS,
        RData::SOA(SOA::new(server, mailbox, 1, 7_200, 1_800, 86_400, TTL_SECS)),
    ))
}

/// Encodes a response in at most `max_size` bytes. A truncated response has the TC bit set, so that
/// the client retries over TCP.
pub(super) fn encode(mut message: Message, max_size: u16) -> Vec<u8> {
    let encoded = try_encode(&message, max_size);
    // Drop the additional section first: it is optional, so omitting it does not count as
    // truncation.
    if is_truncated(&encoded) && !message.additionals.is_empty() {
        message.additionals.clear();
        return encode(message, max_size);
    }
    encoded.unwrap_or_else(|| {
        let failed = Message::error_msg(
            message.metadata.id,
            message.metadata.op_code,
            ResponseCode::ServFail,
        );
        failed.to_vec().unwrap_or_default()
    })
}

fn try_encode(message: &Message, max_size: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(max_size);
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Returns whether the TC bit is set.
fn is_truncated(message: &Option<Vec<u8>>) -> bool {
    message
        .as_ref()
        .and_then(|bytes| bytes.get(2))
        .is_some_and(|flags| flags & 2 != 0)
}
