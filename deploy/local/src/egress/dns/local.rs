//! Answers the queries that need no upstream nameserver: the host aliases and the names in the
//! host's `/etc/hosts`. No I/O.

use std::{collections::HashMap, net::IpAddr};

use hickory_proto::{
    op::{Message, Metadata, OpCode, ResponseCode},
    rr::{DNSClass, Name, RData, Record, RecordType, rdata::PTR},
};

use super::host_files;
use crate::{
    egress::destination::{HOST_ADDRESS, HOST_NAMES},
    spec::CLUSTER_DOMAIN,
};

/// TTL of local records in seconds. It is short because `/etc/hosts` may be edited at any time.
const TTL: u32 = 5;

/// A parsed hosts file. Names are stored in lower case, without a trailing dot.
pub struct Hosts {
    addresses: HashMap<String, Vec<IpAddr>>,
    /// The first name of each address.
    names: HashMap<IpAddr, String>,
}

impl Hosts {
    /// Parses a hosts file. The built-in host aliases override the file's entries, because Docker
    /// Desktop adds its own `host.docker.internal` entry.
    pub fn parse(text: &str) -> Self {
        let mut hosts = Self { addresses: HashMap::new(), names: HashMap::new() };
        for mut fields in host_files::split_fields(text) {
            let Some(address) = fields.next().and_then(|field| field.parse::<IpAddr>().ok()) else {
                continue;
            };
            for name in fields.map(normalize) {
                hosts.names.entry(address).or_insert_with(|| name.clone());
                let addresses = hosts.addresses.entry(name).or_default();
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
        }
        hosts.addresses.extend(HOST_NAMES.map(|name| (name.to_owned(), vec![HOST_ADDRESS.into()])));
        hosts.names.insert(HOST_ADDRESS.into(), HOST_NAMES[0].to_owned());
        hosts
    }

    /// Answers a query locally. Returns `None` if it must be forwarded to the host's nameservers.
    pub fn respond(&self, query: &Message) -> Option<Message> {
        let [question] = query.queries.as_slice() else { return None };
        if query.metadata.op_code != OpCode::Query || question.query_class != DNSClass::IN {
            return None;
        }
        let name = normalize(&question.name.to_ascii());
        if is_search_expansion(&name) {
            return Some(response(query, ResponseCode::NXDomain));
        }
        let answers: Vec<RData> = match question.query_type {
            kind @ (RecordType::A | RecordType::AAAA) => {
                let addresses = self
                    .addresses
                    .get(&name)?
                    .iter()
                    .filter(|address| address.is_ipv4() == (kind == RecordType::A));
                addresses.map(|address| RData::from(*address)).collect()
            }
            RecordType::PTR => {
                let network = question
                    .name
                    .parse_arpa_name()
                    .ok()
                    .filter(|network| network.prefix_len() == network.max_prefix_len())?;
                vec![RData::PTR(PTR(Name::from_ascii(format!(
                    "{}.",
                    self.names.get(&network.addr())?
                ))
                .ok()?))]
            }
            _ if HOST_NAMES.contains(&name.as_str()) => Vec::new(),
            _ => return None,
        };
        let mut response = response(query, ResponseCode::NoError);
        response.add_answers(
            answers.into_iter().map(|data| Record::from_rdata(question.name.clone(), TTL, data)),
        );
        Some(response)
    }
}

/// A response without records.
pub fn response(query: &Message, code: ResponseCode) -> Message {
    let mut response = Message::response(query.metadata.id, query.metadata.op_code);
    response.metadata = Metadata::response_from_request(&query.metadata);
    response.metadata.recursion_available = true;
    response.metadata.response_code = code;
    response.add_queries(query.queries.iter().cloned());
    response
}

fn normalize(name: &str) -> String {
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Whether a name is a host alias or a cluster name with a search domain appended. With `ndots:5`,
/// pods query such names first. They get a local NXDOMAIN, so that an unreachable nameserver or a
/// wildcard record cannot prevent the lookup of the intended name.
fn is_search_expansion(name: &str) -> bool {
    let extends_alias = HOST_NAMES
        .iter()
        .any(|alias| name.strip_prefix(alias).is_some_and(|rest| rest.starts_with('.')));
    extends_alias || name.contains(&format!(".{CLUSTER_DOMAIN}."))
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::Query;

    use super::*;

    #[test]
    fn local_names_are_answered_and_all_others_forwarded() {
        let file = "\u{feff}192.0.2.1 Git.Corp.test git # old\r\n\
                    192.0.2.2\tgit\n\
                    2001:db8::1 git\n\
                    192.0.2.9 host.docker.internal\n\
                    x y";
        let hosts = Hosts::parse(file);
        for (name, kind, expected) in [
            ("GIT.corp.test.", RecordType::A, Some("NoError 192.0.2.1")),
            ("git.corp.test.", RecordType::AAAA, Some("NoError ")),
            ("git.", RecordType::A, Some("NoError 192.0.2.1 192.0.2.2")),
            ("git.", RecordType::AAAA, Some("NoError 2001:db8::1")),
            ("1.2.0.192.in-addr.arpa.", RecordType::PTR, Some("NoError git.corp.test.")),
            ("host.docker.internal.", RecordType::A, Some("NoError 10.89.0.254")),
            ("host.kontiki.internal.", RecordType::AAAA, Some("NoError ")),
            ("host.kontiki.internal.corp.test.", RecordType::A, Some("NXDomain ")),
            ("web.default.svc.cluster.local.corp.test.", RecordType::A, Some("NXDomain ")),
            ("git.corp.test.", RecordType::MX, None),
            ("old.", RecordType::A, None),
            ("y.", RecordType::A, None),
            ("3.2.0.192.in-addr.arpa.", RecordType::PTR, None),
        ] {
            let mut query = Message::query();
            query.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
            let summary = hosts.respond(&query).map(|response| {
                let answers: Vec<String> =
                    response.answers.iter().map(|record| record.data.to_string()).collect();
                format!("{:?} {}", response.metadata.response_code, answers.join(" "))
            });
            assert_eq!(summary.as_deref(), expected, "{name} {kind}");
        }
    }
}
