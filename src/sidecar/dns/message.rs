//! Turns a DNS query into its response (RFC 1035, RFC 2308, RFC 6891). The caller says what a host means.

use std::net::Ipv4Addr;

use hickory_proto::{
    op::{Edns, Header, Message, MessageType, Metadata, OpCode, Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{A, SOA},
    },
    serialize::binary::BinDecodable as _,
};

use outrigger_snapshot::MESH_DOMAIN;

/// What a host below `mesh` means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    /// A service.
    Address(Ipv4Addr),
    /// Nothing, but longer names end with it (RFC 8020).
    Parent,
    /// Nothing.
    Unknown,
    /// A service that cannot have an address now.
    Unavailable,
}

/// The response to `query`; `None` if that gets none. `find` gets a host in lower case, such as `shop.mesh`. A response
/// has one question and one record, whose name is compressed, so it always fits into 512 bytes.
pub(crate) async fn respond<F: Future<Output = Answer>>(
    query: &[u8],
    find: impl FnOnce(String) -> F,
) -> Option<Vec<u8>> {
    let header = Header::from_bytes(query).ok()?.metadata;
    // Two servers could otherwise answer each other for ever.
    if header.message_type != MessageType::Query {
        return None;
    }
    let mut response = Message::response(header.id, header.op_code);
    response.metadata = Metadata::response_from_request(&header);
    response.metadata.response_code = match Message::from_vec(query) {
        Ok(query) => fill(&mut response, &query, find).await,
        Err(_) => ResponseCode::FormErr,
    };
    response.to_vec().ok()
}

async fn fill<F: Future<Output = Answer>>(
    response: &mut Message,
    query: &Message,
    find: impl FnOnce(String) -> F,
) -> ResponseCode {
    if let Some(theirs) = &query.edns {
        let mut edns = Edns::new();
        edns.set_max_payload(MAX_QUERY_BYTES).set_dnssec_ok(theirs.flags().dnssec_ok);
        response.set_edns(edns);
    }
    if query.metadata.op_code != OpCode::Query {
        return ResponseCode::NotImp;
    }
    let [question] = &query.queries[..] else { return ResponseCode::FormErr };
    response.add_query(question.clone());
    if query.version() > 0 {
        return ResponseCode::BADVERS;
    }
    let Some(host) = host(question) else { return ResponseCode::Refused };
    let is_apex = !host.ends_with(MESH_DOMAIN);
    let answer = if is_apex { Answer::Parent } else { find(host).await };
    response.metadata.authoritative = answer != Answer::Unavailable;
    match (answer, question.query_type) {
        (Answer::Unavailable, _) => return ResponseCode::ServFail,
        (Answer::Address(address), RecordType::A | RecordType::ANY) => {
            response.add_answer(Record::from_rdata(question.name.clone(), TTL, RData::A(A(address))));
        }
        (_, RecordType::SOA | RecordType::ANY) if is_apex => response.answers.push(authority(&question.name)),
        _ => response.authorities.push(authority(&question.name)),
    }
    if answer == Answer::Unknown { ResponseCode::NXDomain } else { ResponseCode::NoError }
}

/// The name in `question` in lower case, without the last dot; `None` unless it is `mesh` or below it.
fn host(question: &Query) -> Option<String> {
    let is_transfer = matches!(question.query_type, RecordType::AXFR | RecordType::IXFR);
    if is_transfer || !matches!(question.query_class, DNSClass::IN | DNSClass::ANY) {
        return None;
    }
    // A dot inside a label must not look like the end of one.
    let text = |label| String::from_utf8_lossy(label).to_ascii_lowercase().replace('.', "?");
    let labels: Vec<String> = question.name.iter().map(text).collect();
    (*labels.last()? == MESH_DOMAIN[1..]).then(|| labels.join("."))
}

/// The SOA record of the zone of `name`. It tells resolvers how long they may keep a negative answer.
fn authority(name: &Name) -> Record {
    let zone = name.trim_to(1);
    // No secondary server reads the serial number and the three intervals.
    let soa = SOA::new(zone.clone(), zone.clone(), 1, 3600, 3600, 3600, NEGATIVE_TTL);
    Record::from_rdata(zone, NEGATIVE_TTL, RData::SOA(soa))
}

/// Longer queries are not read. The usual size for EDNS.
pub(crate) const MAX_QUERY_BYTES: u16 = 1232;
/// In seconds. An address never changes, but should not be used for long after the firewall rules have gone.
const TTL: u32 = 5;
/// In seconds. The service may be starting.
const NEGATIVE_TTL: u32 = 1;

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    const SHOP: Ipv4Addr = Ipv4Addr::new(127, 130, 1, 2);

    fn query(name: &str, kind: RecordType) -> Message {
        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        query
    }

    fn raw_response(query: &[u8]) -> Option<Vec<u8>> {
        let find = |host: String| {
            std::future::ready(match &*host {
                "shop.mesh" | "api.prod.mesh" => Answer::Address(SHOP),
                "prod.mesh" => Answer::Parent,
                "later.mesh" => Answer::Unavailable,
                _ => Answer::Unknown,
            })
        };
        respond(query, find).now_or_never().unwrap()
    }

    fn response(query: &Message) -> Message {
        Message::from_vec(&raw_response(&query.to_vec().unwrap()).unwrap()).unwrap()
    }

    #[test]
    fn an_answer_has_the_address_and_the_letter_case_of_the_question() {
        let response = response(&query("sHoP.MeSh.", RecordType::A));
        assert_eq!(response.queries[0].name.to_ascii(), "sHoP.MeSh.");
        assert_eq!(response.answers[0].data, RData::A(A(SHOP)));
        let Metadata { id, authoritative, recursion_available, .. } = response.metadata;
        assert_eq!((id, authoritative, recursion_available, response.edns), (7, true, false, None));
    }

    #[test]
    fn only_unknown_names_of_the_mesh_are_said_not_to_exist() {
        for (name, kind, code, answers, authorities) in [
            ("shop.mesh.", RecordType::AAAA, ResponseCode::NoError, 0, 1),
            ("shop.mesh.", RecordType::HTTPS, ResponseCode::NoError, 0, 1),
            ("prod.mesh.", RecordType::A, ResponseCode::NoError, 0, 1),
            ("mesh.", RecordType::A, ResponseCode::NoError, 0, 1),
            ("mesh.", RecordType::SOA, ResponseCode::NoError, 1, 0),
            ("tea.mesh.", RecordType::A, ResponseCode::NXDomain, 0, 1),
            ("tea.mesh.", RecordType::AAAA, ResponseCode::NXDomain, 0, 1),
            ("api\\.prod.mesh.", RecordType::A, ResponseCode::NXDomain, 0, 1),
            ("later.mesh.", RecordType::A, ResponseCode::ServFail, 0, 0),
            ("mesh.", RecordType::AXFR, ResponseCode::Refused, 0, 0),
            ("shop.mesh.example.", RecordType::A, ResponseCode::Refused, 0, 0),
            ("shopmesh.", RecordType::A, ResponseCode::Refused, 0, 0),
            (".", RecordType::NS, ResponseCode::Refused, 0, 0),
        ] {
            let got = response(&query(name, kind));
            let got = (got.metadata.response_code, got.answers.len(), got.authorities.len());
            assert_eq!(got, (code, answers, authorities), "{name} {kind}");
        }
    }

    #[test]
    fn edns_is_answered_in_version_zero() {
        let mut query = query("shop.mesh.", RecordType::A);
        for (version, code) in [(0, 0), (1, 16)] {
            let mut edns = Edns::new();
            edns.set_version(version);
            let response = response(query.set_edns(edns));
            assert_eq!(u16::from(response.metadata.response_code), code);
            assert_eq!(response.edns.unwrap().version(), 0);
        }
    }

    #[test]
    fn the_response_for_the_longest_name_fits_into_a_plain_datagram() {
        let name = format!("{0}.{0}.{0}.{1}.mesh.", "a".repeat(63), "b".repeat(55));
        assert!(raw_response(&query(&name, RecordType::A).to_vec().unwrap()).unwrap().len() <= 512);
    }

    #[test]
    fn a_damaged_query_gets_a_format_error_and_a_response_gets_nothing() {
        let whole = query("shop.mesh.", RecordType::A).to_vec().unwrap();
        for length in 0..whole.len() {
            let response = raw_response(&whole[..length]).map(|bytes| Message::from_vec(&bytes).unwrap());
            let code = response.map(|response| response.metadata.response_code);
            assert_eq!(code, (length >= 12).then_some(ResponseCode::FormErr), "{length}");
        }
        assert_eq!(raw_response(&raw_response(&whole).unwrap()), None);
    }
}
