//! The protocol's own words for questions and answers.

use std::net::IpAddr;

use hickory_server::proto::op::{Message, ResponseCode};
use hickory_server::proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};
use hickory_server::proto::serialize::binary::{BinEncodable as _, BinEncoder};
use kontiki_control::names::{DOMAIN, Data, Want};

/// What passes every network in one piece.
pub(super) const DATAGRAM: u16 = 1_232;
/// How long what the cluster says is good for, in seconds: pods come and go.
const TTL: u32 = 5;
/// Whoever looks for the zone's server is led to the Service of this name server.
const SERVER: &str = "kube-dns.kube-system.svc";

pub(super) fn want(kind: RecordType) -> Want {
    match kind {
        RecordType::A => Want::A,
        RecordType::AAAA => Want::Aaaa,
        RecordType::CNAME => Want::Cname,
        RecordType::NS => Want::Ns,
        RecordType::PTR => Want::Ptr,
        RecordType::SOA => Want::Soa,
        RecordType::SRV => Want::Srv,
        RecordType::TXT => Want::Txt,
        RecordType::ANY => Want::Any,
        _ => Want::Other,
    }
}

/// `None` if it is none: a label is empty or too long.
pub(super) fn name(text: &str) -> Option<Name> {
    Name::from_labels(text.split('.').map(str::as_bytes)).ok()
}

/// A record of a name.
pub(super) fn record(owner: &Name, data: Data) -> Option<Record> {
    let data = match data {
        Data::Address(IpAddr::V4(ip)) => RData::A(ip.into()),
        Data::Address(IpAddr::V6(ip)) => RData::AAAA(ip.into()),
        Data::Alias(other) => RData::CNAME(CNAME(name(&other)?)),
        Data::Pointer(host) => RData::PTR(PTR(name(&host)?)),
        // All are as good as each other.
        Data::Port { port, host } => RData::SRV(SRV::new(0, 100, port, name(&host)?)),
        Data::Text(text) => RData::TXT(TXT::try_new([text.as_bytes()].into_iter()).ok()?),
        Data::Server => RData::NS(NS(name(&format!("{SERVER}.{DOMAIN}"))?)),
        Data::Start => return start(DOMAIN),
    };
    Some(Record::from_rdata(owner.clone(), TTL, data))
}

/// The record that comes with the answer that there is nothing: it says for how long that is good.
pub(super) fn start(zone: &str) -> Option<Record> {
    let (server, master) = (name(&format!("{SERVER}.{DOMAIN}"))?, name(&format!("hostmaster.{DOMAIN}"))?);
    // Nobody copies the zone: its serial number and times mean nothing.
    Some(Record::from_rdata(name(zone)?, TTL, RData::SOA(SOA::new(server, master, 1, 7_200, 1_800, 86_400, TTL))))
}

/// An answer as bytes, `most` of them. One that is cut says so, and is asked for again over TCP.
pub(super) fn encode(mut message: Message, most: u16) -> Vec<u8> {
    let first = emit(&message, most);
    // What nobody asked for is left out before anything else, and is not missed.
    if cut(&first) && !message.additionals.is_empty() {
        message.additionals.clear();
        return encode(message, most);
    }
    first.unwrap_or_else(|| {
        let failed = Message::error_msg(message.metadata.id, message.metadata.op_code, ResponseCode::ServFail);
        failed.to_vec().unwrap_or_default()
    })
}

fn emit(message: &Message, most: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(512);
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(most);
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Whether the bit is set that says so.
fn cut(message: &Option<Vec<u8>>) -> bool {
    message.as_ref().and_then(|bytes| bytes.get(2)).is_some_and(|flags| flags & 2 != 0)
}
