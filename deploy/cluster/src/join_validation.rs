//! Validates a joining machine's token, addresses and name. Does no I/O; error messages are shown
//! to the user.

use std::net::IpAddr;

use anyhow::{Result, bail, ensure};
use jiff::{SignedDuration, Timestamp};

use crate::{
    protocol::{Member, NodeIdentity, Role},
    records::{NodeRecord, OneTime, TokenRecord},
    settings::Settings,
    token,
};

/// How long a name is reserved for a machine whose Node does not exist.
const NAME_RESERVATION_TTL: SignedDuration = SignedDuration::from_mins(2);

/// Checks a token's role and expiry. The caller must already have verified the proof of possession.
pub fn check_token(token: &TokenRecord, role: Role, now: Timestamp) -> Result<()> {
    let remedy = format!("create one with `kontiki token create --role {role}`");
    if let Some(expires) = token.expires.filter(|expires| *expires <= now) {
        bail!("the token expired at {expires:.0}; {remedy}");
    }
    ensure!(token.role == role, "the token is for {}s, not for {role}s; {remedy}", token.role);
    Ok(())
}

/// Returns the state of a one-time token after `node` has used it. The same machine may reuse the
/// token to retry its join.
pub fn redeem_one_time_token(token: &OneTime, node: &NodeIdentity) -> Result<OneTime> {
    let used = OneTime { node: Some(node.name.clone()), used_by: Some(token::hash(&node.secret)) };
    ensure!(
        !token.is_used() || *token == used,
        "the one-time token was already used; create another with `kontiki token create`"
    );
    if let Some(name) = token.node.as_ref().filter(|name| **name != node.name) {
        bail!("the token is for the node {name}, not for {}; set --node-name {name}", node.name);
    }
    Ok(used)
}

/// Validates the IP SANs that a node requests. `server_addresses` are the addresses at which
/// clients expect an API server.
pub fn check_addresses(
    addresses: &[IpAddr],
    server_addresses: &[IpAddr],
    settings: &Settings,
) -> Result<()> {
    if settings.loopback_only {
        ensure!(
            matches!(addresses, [address] if address.is_loopback()),
            "this cluster has only loopback addresses"
        );
        return Ok(());
    }
    ensure!(
        matches!(addresses, [IpAddr::V4(_)] | [IpAddr::V4(_), IpAddr::V6(_)]),
        "a node needs one IPv4 address, and may have one IPv6 address"
    );
    for address in addresses.iter().map(IpAddr::to_canonical) {
        ensure!(
            !address.is_loopback() && !address.is_unspecified(),
            "other machines cannot reach the address {address}"
        );
        let is_reserved =
            server_addresses.contains(&address) || settings.vip.is_some_and(|vip| address == vip);
        ensure!(!is_reserved, "the address {address} belongs to the cluster's servers");
        settings.check_address(address)?;
    }
    Ok(())
}

/// The cluster's existing claims to a node name.
pub struct NameClaims<'a> {
    pub record: Option<&'a NodeRecord>,
    pub node_exists: bool,
    pub members: &'a [Member],
}

/// Checks that the requested node name is available to this machine.
pub fn check_name(
    node: &NodeIdentity,
    role: Role,
    claims: &NameClaims<'_>,
    now: Timestamp,
) -> Result<()> {
    let name = &node.name;
    let address = node.addresses[0];
    if role == Role::Server && find_replaced_member(name, address, claims.members)?.is_some() {
        return Ok(());
    }
    // Match only unnamed members by address: a member has no name until it has started. A named
    // member at the record's address may be a different server, for example after a restore.
    let is_member = |record: &NodeRecord| {
        claims
            .members
            .iter()
            .any(|member| member.name.is_empty() && member.peer.ip() == record.address)
    };
    let is_free = match claims.record {
        _ if claims.members.iter().any(|member| member.name == *name) => false,
        Some(record) if record.role == role && record.secret_hash == token::hash(&node.secret) => {
            true
        }
        // A new server may take over a former server's name. This grants no extra access, because
        // every server holds all the keys.
        Some(record) if record.role == Role::Server && role == Role::Server => {
            let has_run = record.expires.is_some();
            !is_member(record)
                && (has_run
                    || record.address == address
                    || now.duration_since(record.joined) > NAME_RESERVATION_TTL)
        }
        Some(record) => {
            !claims.node_exists && now.duration_since(record.joined) > NAME_RESERVATION_TTL
        }
        None => !claims.node_exists,
    };
    ensure!(
        is_free,
        "the name {name} belongs to another machine; choose another with --node-name, or if that \
         machine is gone, free the name with `kubectl delete node {name}`"
    );
    Ok(())
}

/// Checks that an agent still owns its name.
pub fn check_renewal(record: &NodeRecord, node_exists: bool, now: Timestamp) -> Result<()> {
    let is_owner = record.role == Role::Agent
        && (node_exists || now.duration_since(record.joined) <= NAME_RESERVATION_TTL);
    ensure!(is_owner, "the Node {} was deleted; join again with a valid token", record.name);
    Ok(())
}

/// Finds the member that a joining server replaces: the member at the same address whose name is
/// the same or not set yet. The caller checks that this member is not running.
pub fn find_replaced_member<'a>(
    name: &str,
    address: IpAddr,
    members: &'a [Member],
) -> Result<Option<&'a Member>> {
    let mut replaced = None;
    for member in members {
        let member_name = &member.name;
        let member_address = member.peer.ip();
        match (member_name == name, member_address == address) {
            (true, false) => bail!(
                "the name {name} belongs to the server at {member_address}; choose another with \
                 --node-name, or if that server is gone, run `kontiki member remove {name}`"
            ),
            (false, true) if !member_name.is_empty() => {
                bail!(
                    "the address {member_address} belongs to the server {member_name}; if that \
                     server is gone, run `kontiki member remove {member_name}`"
                )
            }
            (_, true) => replaced = Some(member),
            (false, false) => {}
        }
    }
    Ok(replaced)
}

#[cfg(test)]
mod tests {
    use super::{super::settings, *};

    fn at_minute(minute: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + minute * 60).unwrap()
    }

    fn ip(last_octet: u8) -> IpAddr {
        [192, 0, 2, last_octet].into()
    }

    fn record(role: Role, last_octet: u8) -> NodeRecord {
        let name = "a".to_owned();
        let secret_hash = token::hash("owner");
        NodeRecord {
            name,
            role,
            address: ip(last_octet),
            joined: at_minute(0),
            expires: None,
            rotation: String::new(),
            secret_hash,
        }
    }

    fn member(name: &str, last_octet: u8) -> Member {
        Member {
            id: 1,
            name: name.to_owned(),
            peer: (ip(last_octet), 2380).into(),
            url: String::new(),
            is_learner: false,
            status: None,
        }
    }

    #[test]
    fn one_time_token_is_reusable_only_by_the_same_machine() {
        let machine = |name: &str, secret: &str| NodeIdentity {
            name: name.to_owned(),
            secret: secret.to_owned(),
            addresses: Vec::new(),
            public_key: String::new(),
        };
        let used = redeem_one_time_token(&OneTime::default(), &machine("a", "first")).unwrap();
        assert!(redeem_one_time_token(&used, &machine("a", "first")).unwrap() == used);
        assert!(
            redeem_one_time_token(&used, &machine("a", "second")).is_err()
                && redeem_one_time_token(&used, &machine("b", "first")).is_err()
        );
    }

    #[test]
    fn node_name_is_granted_only_to_its_owner_or_if_free() {
        use Role::{Agent, Server};
        let agent = record(Agent, 2);
        let joining = record(Server, 2);
        let lost = record(Server, 1);
        let server = NodeRecord { expires: Some(at_minute(99)), ..joining.clone() };
        // The machine is at address 1 and requests the name `a`.
        let cases = [
            ("unused", Agent, "new", None, false, vec![], 0, true),
            ("a Node without a record", Agent, "new", None, true, vec![], 9, false),
            ("a repeated join", Agent, "owner", Some(&agent), true, vec![], 9, true),
            ("another agent's", Agent, "new", Some(&agent), true, vec![], 9, false),
            ("another agent's, for a server", Server, "new", Some(&agent), true, vec![], 9, false),
            ("reserved", Agent, "new", Some(&agent), false, vec![], 1, false),
            ("a deleted Node's", Agent, "new", Some(&agent), false, vec![], 9, true),
            (
                "a server's that has no Node",
                Agent,
                "new",
                None,
                false,
                vec![member("a", 1)],
                9,
                false,
            ),
            (
                "a server's elsewhere",
                Server,
                "new",
                Some(&server),
                true,
                vec![member("a", 2)],
                9,
                false,
            ),
            ("a joining server's", Server, "new", Some(&joining), false, vec![], 0, false),
            (
                "a joining server's at its own address",
                Server,
                "new",
                Some(&lost),
                false,
                vec![],
                0,
                true,
            ),
            ("a learner's", Server, "new", Some(&joining), false, vec![member("", 2)], 9, false),
            (
                "its own before it lost its disk",
                Server,
                "new",
                Some(&server),
                true,
                vec![member("a", 1)],
                9,
                true,
            ),
            (
                "a former server's",
                Server,
                "new",
                Some(&server),
                true,
                vec![member("b", 3)],
                0,
                true,
            ),
            (
                "a former server's whose address is reused",
                Server,
                "new",
                Some(&server),
                true,
                vec![member("b", 2)],
                0,
                true,
            ),
            (
                "a former server's, for an agent",
                Agent,
                "new",
                Some(&server),
                true,
                vec![],
                9,
                false,
            ),
            (
                "another server's address",
                Server,
                "new",
                None,
                false,
                vec![member("b", 1)],
                0,
                false,
            ),
        ];
        for (case, role, secret, record, node_exists, members, minute, expected) in cases {
            let node = NodeIdentity {
                name: "a".into(),
                secret: secret.into(),
                addresses: vec![ip(1)],
                public_key: String::new(),
            };
            let result = check_name(
                &node,
                role,
                &NameClaims { record, node_exists, members: &members },
                at_minute(minute),
            );
            assert_eq!(result.is_ok(), expected, "{case}: {result:?}");
        }
    }

    #[test]
    fn reserved_and_invalid_node_addresses_are_rejected() {
        let check = |list: &str| {
            let addresses: Vec<IpAddr> =
                list.split_whitespace().map(|address| address.parse().unwrap()).collect();
            check_addresses(&addresses, &[ip(1)], &settings::example())
        };
        check("192.0.2.2 2001:db8::2").unwrap();
        for list in [
            "",
            "192.0.2.1",
            "192.0.2.100",
            "10.43.0.1",
            "127.0.0.1",
            "192.0.2.2 ::ffff:192.0.2.1",
            "192.0.2.2 192.0.2.3",
        ] {
            assert!(check(list).is_err(), "{list}");
        }
    }

    #[test]
    fn a_deleted_node_cannot_renew_its_certificate() {
        check_renewal(&record(Role::Agent, 2), true, at_minute(9)).unwrap();
        assert!(check_renewal(&record(Role::Agent, 2), false, at_minute(9)).is_err());
    }
}
