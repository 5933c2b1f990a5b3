//! Configures the kernel's WireGuard interface over generic netlink.
//!
//! The private key is generated with the interface and stored only in the kernel. It survives a
//! restart of the agent, and a reboot replaces it.

use std::{collections::BTreeMap, fmt::Debug, net::IpAddr};

use anyhow::{Context, Result};
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::StreamExt;
use netlink_packet_generic::{
    GenlFamily, GenlHeader, GenlMessage,
    ctrl::{GenlCtrl, GenlCtrlCmd, nlas::GenlCtrlAttrs},
};
use netlink_packet_wireguard::{
    WireguardAddressFamily as Family, WireguardAllowedIp, WireguardAllowedIpAttr as Allowed,
    WireguardAttribute as Attribute, WireguardCmd, WireguardMessage, WireguardPeer,
    WireguardPeerAttribute as PeerAttribute, WireguardPeerFlags,
};
use rtnetlink::{
    packet_core::{
        Emitable, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
        ParseableParametrized,
    },
    sys::{SocketAddr, protocols::NETLINK_GENERIC},
};
use tokio_util::task::AbortOnDropHandle;

use super::addresses::PodCidr;

pub const NAME: &str = "kontiki-wg";
/// The UDP listen port. It differs from WireGuard's default port, which a VPN on the machine may
/// use.
pub const PORT: u16 = 51871;
/// Keeps a message's list of peers below netlink's limit of 64 KiB.
const PEERS_PER_MESSAGE: usize = 100;

type Key = [u8; 32];
/// Pairs of pod CIDR and node address, keyed by the peer's public key. The first address is the
/// peer's endpoint.
pub type Peers = BTreeMap<Key, Vec<(PodCidr, IpAddr)>>;

pub fn parse_key(text: &str) -> Option<Key> {
    BASE64_STANDARD.decode(text).ok()?.try_into().ok()
}

/// Generates a private key and sets the listen port, unless the interface already has a key.
/// Returns the public key.
pub async fn initialize() -> Result<String> {
    let public_key = async || {
        let key = |attribute| {
            if let Attribute::PublicKey(key) = attribute {
                Some(BASE64_STANDARD.encode(key))
            } else {
                None
            }
        };
        anyhow::Ok(get().await?.into_iter().find_map(key))
    };
    if let Some(key) = public_key().await? {
        return Ok(key);
    }
    // Any 32 random bytes are valid, because the kernel clamps the Curve25519 key.
    set(vec![Attribute::PrivateKey(rand::random()), Attribute::ListenPort(PORT)]).await?;
    public_key().await?.context("the interface has no key")
}

/// Replaces the interface's peers with `peers`. Skips peers whose settings are the same in
/// `applied`.
pub async fn set_peers(peers: &Peers, applied: &Peers) -> Result<()> {
    let current_peers = get()
        .await?
        .into_iter()
        .flat_map(|attribute| if let Attribute::Peers(peers) = attribute { peers } else { vec![] });
    let removal = |attribute| {
        let is_obsolete =
            matches!(&attribute, PeerAttribute::PublicKey(key) if !peers.contains_key(key));
        is_obsolete.then(|| {
            WireguardPeer(vec![attribute, PeerAttribute::Flags(WireguardPeerFlags::RemoveMe)])
        })
    };
    let mut changes: Vec<_> = current_peers.flat_map(|peer| peer.0).filter_map(removal).collect();
    for (key, routes) in peers.iter().filter(|(key, routes)| applied.get(*key) != Some(routes)) {
        changes.push(WireguardPeer(vec![
            PeerAttribute::PublicKey(*key),
            PeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
            PeerAttribute::Endpoint((routes[0].1, PORT).into()),
            PeerAttribute::AllowedIps(
                routes.iter().map(|(range, _)| allowed_ip(range.network())).collect(),
            ),
        ]));
    }
    for chunk in changes.chunks(PEERS_PER_MESSAGE) {
        set(vec![Attribute::Peers(chunk.to_vec())]).await?;
    }
    Ok(())
}

fn allowed_ip((network, prefix): (IpAddr, u8)) -> WireguardAllowedIp {
    let family = if network.is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
    WireguardAllowedIp(vec![
        Allowed::Family(family),
        Allowed::IpAddr(network),
        Allowed::Cidr(prefix),
    ])
}

async fn get() -> Result<Vec<Attribute>> {
    command(WireguardCmd::GetDevice, Vec::new(), NLM_F_DUMP)
        .await
        .with_context(|| format!("read the settings of {NAME}"))
}

async fn set(attributes: Vec<Attribute>) -> Result<()> {
    command(WireguardCmd::SetDevice, attributes, NLM_F_ACK)
        .await
        .map(drop)
        .with_context(|| format!("configure {NAME}"))
}

async fn command(
    cmd: WireguardCmd,
    mut attributes: Vec<Attribute>,
    flags: u16,
) -> Result<Vec<Attribute>> {
    let nlas = vec![GenlCtrlAttrs::FamilyName(WireguardMessage::family_name().to_owned())];
    let families =
        request(GenlMessage::from_payload(GenlCtrl { cmd: GenlCtrlCmd::GetFamily, nlas }), 0)
            .await?;
    let id = |attribute| if let GenlCtrlAttrs::FamilyId(id) = attribute { Some(id) } else { None };
    attributes.push(Attribute::IfName(NAME.to_owned()));
    let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
    message.set_resolved_family_id(
        families
            .into_iter()
            .flat_map(|family| family.nlas)
            .find_map(id)
            .context("no netlink family")?,
    );
    Ok(request(message, flags)
        .await?
        .into_iter()
        .flat_map(|response| response.attributes)
        .collect())
}

async fn request<T>(message: GenlMessage<T>, flags: u16) -> Result<Vec<T>>
where
    T: GenlFamily
        + Emitable
        + ParseableParametrized<[u8], GenlHeader>
        + Debug
        + Unpin
        + Send
        + 'static,
{
    let (connection, handle, _) =
        rtnetlink::proto::new_connection::<GenlMessage<T>>(NETLINK_GENERIC)?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let mut message = NetlinkMessage::from(message);
    message.header.flags = NLM_F_REQUEST | flags;
    // Discard the original error: it includes the request, which may contain the private key.
    let mut responses = handle
        .request(message, SocketAddr::new(0, 0))
        .ok()
        .context("the netlink connection is closed")?;
    let mut payloads = Vec::new();
    while let Some(response) = responses.next().await {
        match response.payload {
            NetlinkPayload::InnerMessage(message) => payloads.push(message.payload),
            NetlinkPayload::Error(error) if error.code.is_some() => {
                return Err(error.to_io().into());
            }
            _ => {}
        }
    }
    Ok(payloads)
}
