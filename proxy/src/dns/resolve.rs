//! Resolves a query to records. Handles cluster names, external names, and `ExternalName` Services,
//! whose CNAME target can be inside or outside the cluster.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Instant};

use hickory_proto::{
    op::{Edns, Message, Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record as WireRecord, RecordType,
        rdata::{
            A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT,
            opt::{EdnsCode, EdnsOption},
        },
    },
};
use parking_lot::RwLock;
use rand::seq::SliceRandom;

use super::{
    answer::{Answer, Kind, Record, Zone},
    forward::Upstream,
    metrics,
    name::is_within,
    routing::Router,
};
use crate::index::Index;

/// TTL of local records in seconds. It is short because endpoints change often.
const TTL: u32 = 5;
/// Maximum length of a CNAME chain.
const CHASE_MAX: usize = 8;

/// The response code and record sections of a DNS response.
#[derive(Debug)]
pub struct Reply {
    pub code: ResponseCode,
    /// The AA (authoritative answer) flag.
    pub authoritative: bool,
    pub answers: Vec<WireRecord>,
    pub authorities: Vec<WireRecord>,
    pub additionals: Vec<WireRecord>,
}

impl Reply {
    /// Creates an error response with no records.
    #[must_use]
    pub fn refusal(code: ResponseCode) -> Self {
        Self {
            code,
            authoritative: false,
            answers: vec![],
            authorities: vec![],
            additionals: vec![],
        }
    }
}

pub struct Resolver {
    /// Services and endpoints.
    pub index: Arc<RwLock<Index>>,
    /// The cluster domain, in lower case.
    pub domain: String,
    /// Address of the server itself.
    pub server: IpAddr,
    /// Static hosts, and the servers for names outside the cluster.
    pub router: Router,
}

fn kind_of(kind: RecordType) -> Kind {
    match kind {
        RecordType::A => Kind::A,
        RecordType::AAAA => Kind::Aaaa,
        RecordType::SRV => Kind::Srv,
        RecordType::PTR => Kind::Ptr,
        RecordType::TXT => Kind::Txt,
        RecordType::SOA => Kind::Soa,
        RecordType::NS => Kind::Ns,
        _ => Kind::Other,
    }
}

fn plain(name: &Name) -> String {
    name.to_ascii().to_lowercase().trim_end_matches('.').to_owned()
}

fn fqdn(text: &str) -> Option<Name> {
    Name::from_ascii(format!("{text}.")).ok()
}

/// Whether a query may use the shared cache. Disabled recursion, a class other than IN, DNSSEC
/// flags or EDNS options such as client subnet can change the response, and such a response must
/// not be served from the cache to other pods.
fn is_cacheable(query: &[u8]) -> bool {
    let Ok(message) = Message::from_vec(query) else { return false };
    // Many clients send an EDNS cookie, which does not affect the answer.
    let is_cookie = |(code, _): &(EdnsCode, EdnsOption)| *code == EdnsCode::Cookie;
    let is_plain =
        |edns: &Edns| !edns.flags().dnssec_ok && edns.options().options.iter().all(is_cookie);
    message.metadata.recursion_desired
        && !message.metadata.checking_disabled
        && message.edns.as_ref().is_none_or(is_plain)
        && message.queries.iter().all(|query| query.query_class() == DNSClass::IN)
}

/// Shuffles the address records and moves them to the end. Most clients use the first address, so
/// this balances the load.
fn shuffle_addresses(records: &mut Vec<WireRecord>) {
    let is_address =
        |record: &mut WireRecord| matches!(record.record_type(), RecordType::A | RecordType::AAAA);
    let mut addresses: Vec<WireRecord> = records.extract_if(.., is_address).collect();
    addresses.shuffle(&mut rand::rng());
    records.append(&mut addresses);
}

impl Resolver {
    fn resolve_locally(&self, name: &str, kind: Kind) -> (Answer, BTreeSet<(String, IpAddr)>) {
        let routes = self.router.current();
        if let Some(records) = routes.hosts.records(name, kind) {
            return (Answer::Found(records), BTreeSet::new());
        }
        let index = self.index.read();
        let zone = Zone { domain: &self.domain, server: self.server, index: &index };
        let answer = match zone.answer(name, kind) {
            Answer::Elsewhere => {
                routes.hosts.reverse_records(name, kind).map_or(Answer::Elsewhere, Answer::Found)
            }
            answer => answer,
        };
        let beside = if let Answer::Found(records) = &answer {
            zone.additional_addresses(records)
        } else {
            BTreeSet::new()
        };
        (answer, beside)
    }

    /// Whether a name is in the cluster domain.
    pub fn is_own(&self, name: &Name) -> bool {
        is_within(&plain(name), &self.domain)
    }

    /// Resolves a name. `query` is the raw message, which is forwarded for external names.
    pub async fn reply(&self, query_name: &Name, kind: RecordType, query: &[u8]) -> Reply {
        let mut reply = self.look_up(query_name, kind, query).await;
        shuffle_addresses(&mut reply.answers);
        reply
    }

    async fn look_up(&self, query_name: &Name, kind: RecordType, query: &[u8]) -> Reply {
        let (answer, beside) = self.resolve_locally(&plain(query_name), kind_of(kind));
        let mut reply = Reply {
            code: ResponseCode::NoError,
            authoritative: true,
            answers: vec![],
            authorities: vec![],
            additionals: vec![],
        };
        match answer {
            Answer::Elsewhere => return self.resolve_upstream(query_name, kind, query).await,
            Answer::NoSuchName => {
                reply.code = ResponseCode::NXDomain;
                reply.authorities.extend(self.authority());
            }
            // Clients retry after SERVFAIL, but would treat NXDOMAIN as final.
            Answer::NotYetKnown => {
                (reply.code, reply.authoritative) = (ResponseCode::ServFail, false)
            }
            Answer::Found(records) => {
                for record in &records {
                    reply.answers.extend(self.wire(query_name, record));
                }
                if let Some(Record::Cname(target)) =
                    records.first().filter(|_| kind != RecordType::CNAME)
                {
                    let (code, followed) = self.chase(target.clone(), kind).await;
                    reply.answers.extend(followed);
                    reply.code = code;
                }
                // Add the SOA record only for names in the cluster domain, because resolvers
                // discard a response whose SOA record belongs to an unrelated zone.
                if reply.answers.is_empty() && self.is_own(query_name) {
                    reply.authorities.extend(self.authority());
                }
                for (name, address) in beside {
                    reply.additionals.extend(
                        fqdn(&name).and_then(|name| self.wire(&name, &Record::Address(address))),
                    );
                }
            }
        }
        reply
    }

    /// Follows a CNAME chain, locally or upstream. Returns the response code of the last lookup: if
    /// a failure were reported as NOERROR, the client would conclude that there are no addresses
    /// and not retry.
    async fn chase(&self, mut target: String, kind: RecordType) -> (ResponseCode, Vec<WireRecord>) {
        let mut found = Vec::new();
        for _ in 0..CHASE_MAX {
            let Some(name) = fqdn(&target) else { break };
            match self.resolve_locally(&target, kind_of(kind)).0 {
                Answer::NoSuchName => return (ResponseCode::NXDomain, found),
                Answer::NotYetKnown => return (ResponseCode::ServFail, found),
                Answer::Found(records) => {
                    found.extend(records.iter().filter_map(|record| self.wire(&name, record)));
                    match records.into_iter().next() {
                        Some(Record::Cname(next)) => target = next,
                        _ => break,
                    }
                }
                Answer::Elsewhere => {
                    let mut message = Message::query();
                    message.metadata.id = rand::random();
                    message.metadata.recursion_desired = true;
                    message.add_query(Query::query(name.clone(), kind));
                    let Ok(query) = message.to_vec() else { break };
                    let reply = self.resolve_upstream(&name, kind, &query).await;
                    found.extend(reply.answers);
                    return (reply.code, found);
                }
            }
        }
        (ResponseCode::NoError, found)
    }

    async fn resolve_upstream(&self, query_name: &Name, kind: RecordType, query: &[u8]) -> Reply {
        let question = (plain(query_name), u16::from(kind));
        let is_common = is_cacheable(query);
        let routes = self.router.current();
        let known =
            if is_common { routes.cache.lock().get(&question, Instant::now()) } else { None };
        let is_cached = known.is_some();
        metrics::count_cache(is_cached);
        let message = match known {
            Some(message) => Ok(message),
            None => Self::forward(routes.servers_for(&question.0), query).await,
        };
        match message {
            Ok(message) => {
                let reply = Reply {
                    code: message.metadata.response_code,
                    authoritative: false,
                    answers: message.answers.clone(),
                    authorities: message.authorities.clone(),
                    additionals: Vec::new(),
                };
                // Storing a cached response again would extend its lifetime with every query.
                if is_common
                    && !is_cached
                    && matches!(reply.code, ResponseCode::NoError | ResponseCode::NXDomain)
                {
                    routes.cache.lock().put(question, &message, Instant::now());
                }
                reply
            }
            Err(error) => {
                tracing::debug!(error, "no upstream resolver responded");
                Reply::refusal(ResponseCode::ServFail)
            }
        }
    }

    async fn forward(servers: &Upstream, query: &[u8]) -> Result<Message, String> {
        metrics::count_forward();
        let answer = servers.forward(query).await.map_err(|error| error.to_string())?;
        Message::from_vec(&answer).map_err(|error| error.to_string())
    }

    /// Returns the zone's SOA record, which sets the negative caching TTL.
    fn authority(&self) -> Option<WireRecord> {
        self.wire(&fqdn(&self.domain)?, &Record::Soa)
    }

    fn wire(&self, name: &Name, record: &Record) -> Option<WireRecord> {
        let data = match record {
            Record::Address(IpAddr::V4(address)) => RData::A(A(*address)),
            Record::Address(IpAddr::V6(address)) => RData::AAAA(AAAA(*address)),
            Record::Cname(target) => RData::CNAME(CNAME(fqdn(target)?)),
            Record::Srv(port, target) => RData::SRV(SRV::new(0, 100, *port, fqdn(target)?)),
            Record::Ptr(target) => RData::PTR(PTR(fqdn(target)?)),
            Record::Txt(text) => RData::TXT(TXT::new(vec![text.clone()])),
            Record::Ns(target) => RData::NS(NS(fqdn(target)?)),
            Record::Soa => {
                let server = fqdn(&format!("ns.dns.{}", self.domain))?;
                let mail = fqdn(&format!("hostmaster.{}", self.domain))?;
                RData::SOA(SOA::new(server, mail, 1, 7200, 1800, 86_400, TTL))
            }
        };
        Some(WireRecord::from_rdata(name.clone(), TTL, data))
    }
}

#[cfg(test)]
mod tests;
