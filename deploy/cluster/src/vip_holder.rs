//! Finds out whether another machine holds the control-plane VIP, and whether it belongs to this
//! cluster.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use tokio::{net::TcpStream, time::timeout};

use crate::{
    join_client::{self, CallError, ServerUrl},
    machine,
    protocol::ClusterInfo,
    server::EnrolledServer,
};

/// Allows for one retransmission of the ARP request or the SYN.
const TIMEOUT: Duration = Duration::from_millis(1200);

/// The result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Holder {
    /// No other machine responds at the address.
    Absent,
    /// A server of this cluster, including a former member from an older epoch, which must release
    /// the VIP.
    ThisCluster,
    /// A server of another cluster.
    OtherCluster,
    /// A machine whose API does not respond, which may be a leader that has just crashed.
    Unidentified,
}

/// Whether another machine accepts or refuses a connection to the address.
pub(super) async fn is_in_use(vip: Ipv4Addr, port: u16) -> bool {
    if machine::local_addresses().is_ok_and(|local| local.contains(&vip.into())) {
        return false;
    }
    let connected = timeout(TIMEOUT, TcpStream::connect((vip, port))).await;
    connected.is_ok_and(|result| {
        result.err().is_none_or(|error| error.kind() == ErrorKind::ConnectionRefused)
    })
}

pub(super) async fn probe(server: &EnrolledServer, vip: Ipv4Addr) -> Holder {
    let state = server.state.get();
    if !is_in_use(vip, state.settings.api_port).await {
        return Holder::Absent;
    }
    let Ok(tls) = server.ca_certificate().and_then(|ca| join_client::tls_config_with_ca(&ca))
    else {
        return Holder::Unidentified;
    };
    match timeout(
        TIMEOUT,
        join_client::fetch_info(&ServerUrl::new(vip.into(), state.settings.api_port), &tls),
    )
    .await
    {
        Ok(Ok(info)) => identify(&info, state.epoch, state.address()),
        Ok(Err(CallError::Untrusted(_))) => Holder::OtherCluster,
        // The TLS handshake showed a certificate from this cluster's CA, although the request
        // failed.
        Ok(Err(CallError::Failed(_))) => Holder::ThisCluster,
        _ => Holder::Unidentified,
    }
}

/// Classifies the VIP holder. With equal epochs the member list decides, because two servers that
/// were reset separately have the same CA and epoch.
fn identify(info: &ClusterInfo, own_epoch: u64, own_address: IpAddr) -> Holder {
    if info.epoch < own_epoch || info.epoch == own_epoch && info.servers.contains(&own_address) {
        Holder::ThisCluster
    } else {
        Holder::OtherCluster
    }
}
