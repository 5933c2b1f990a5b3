//! The `networking` section: IP family, subnets, CNI, the Service proxy, the API's address, DNS
//! search domains.

use kontiki_api::{cidr::Cidr, names};

use super::{
    KindCluster,
    file::{Networking, items},
    report::Report,
    yaml,
};
use crate::spec::{
    IpFamily, LINK_ADDRESS, LINK_NETWORK_V6, LINK_PREFIX_LENGTH, LINK_PREFIX_LENGTH_V6,
};

pub fn translate(networking: &Networking, cluster: &mut KindCluster, report: &mut Report) {
    fn non_empty(value: &Option<String>) -> Option<&str> {
        value.as_deref().filter(|value| !value.is_empty())
    }
    report.reject_unknown_fields("networking.", &networking.unknown_fields);
    if let Some(family) = non_empty(&networking.ip_family) {
        cluster.ip_family = family.parse().ok();
        if cluster.ip_family.is_none() {
            report.reject(
                &format!("networking.ipFamily {family}"),
                "use ipv4, or dual for IPv4 and IPv6",
            );
        }
    }
    if let Some(port) = networking.api_server_port.filter(|port| *port > 0) {
        cluster.port = u16::try_from(port).ok();
        if cluster.port.is_none() {
            report.reject(&format!("networking.apiServerPort {port}"), "use 1 to 65535");
        }
    }
    if let Some(address) = non_empty(&networking.api_server_address) {
        match address.parse() {
            Ok(address) => cluster.settings.api_address = address,
            Err(_) => report.reject(
                &format!("networking.apiServerAddress {address}"),
                "use an IP address of this machine",
            ),
        }
    }
    for (name, list) in
        [("podSubnet", &networking.pod_subnet), ("serviceSubnet", &networking.service_subnet)]
    {
        set_subnet(
            &format!("networking.{name}"),
            non_empty(list).unwrap_or_default(),
            cluster,
            report,
        );
    }
    cluster.settings.disable_default_cni =
        report.boolean("networking.disableDefaultCNI", &networking.disable_default_cni);
    match non_empty(&networking.kube_proxy_mode).unwrap_or_default() {
        "none" => cluster.settings.disable_service_proxy = true,
        mode => check_proxy_mode("networking.kubeProxyMode", mode, report),
    }
    if networking.dns_search.is_some() {
        let domains: Vec<String> =
            items(&networking.dns_search).map(|(_, domain)| domain.clone()).collect();
        for domain in domains.iter().filter(|domain| *domain != ".") {
            if !names::dns_subdomain_with_underscores(&domain.trim_end_matches('.').to_lowercase())
                .is_empty()
            {
                report.reject(&format!("networking.dnsSearch {domain:?}"), "use a DNS domain");
            }
        }
        cluster.settings.dns_search = Some(domains);
    }
}

pub fn check_proxy_mode(field: &str, mode: &str, report: &mut Report) {
    let field = format!("{field} {mode}");
    match mode {
        "" | "nftables" => {}
        "iptables" | "ipvs" => report.ignore(&field, "Services are implemented with nftables"),
        _ => report
            .reject(&field, "use nftables, iptables or ipvs, or `networking.kubeProxyMode: none`"),
    }
}

/// Sets the CIDRs of a `field` whose name ends with `podSubnet` or `serviceSubnet`. A family that
/// is not listed keeps its CIDR.
pub fn set_subnet(field: &str, list: &str, cluster: &mut KindCluster, report: &mut Report) {
    let settings = &mut cluster.settings;
    let (v4, v6) = if field.ends_with("podSubnet") {
        (&mut settings.pod_cidr, &mut settings.pod_cidr_v6)
    } else {
        (&mut settings.service_cidr, &mut settings.service_cidr_v6)
    };
    let field = format!("{field} {list}");
    let Some(cidrs) = yaml::split(list).map(Cidr::parse).collect::<Option<Vec<_>>>() else {
        return report.reject(&field, format!("use a CIDR such as {v4}"));
    };
    match cidrs.as_slice() {
        [] => {}
        [only] if !only.is_v6() => *v4 = only.to_string(),
        [first, second]
            if !first.is_v6() && second.is_v6() && cluster.ip_family == Some(IpFamily::Dual) =>
        {
            *v4 = first.to_string();
            *v6 = second.to_string();
        }
        _ => report.reject(
            &field,
            "use one IPv4 CIDR, or with `ipFamily: dual` an IPv4 CIDR followed by an IPv6 CIDR",
        ),
    }
}

/// Checks the final subnets: they are large enough, and overlap neither each other nor a reserved
/// range.
pub fn validate(cluster: &KindCluster, report: &mut Report) {
    let settings = &cluster.settings;
    let nodes = u32::from(cluster.servers) + u32::from(cluster.agents);
    let families = [
        (&settings.pod_cidr, &settings.service_cidr, "node-cidr-mask-size", 24),
        (&settings.pod_cidr_v6, &settings.service_cidr_v6, "node-cidr-mask-size-ipv6", 64),
    ];
    for (pods, services, mask_flag, default_mask) in families {
        let Some(pods) = Cidr::parse(pods) else { continue };
        let Some(services) = Cidr::parse(services) else { continue };
        let pod_field = format!("podSubnet {pods}");
        let service_field = format!("serviceSubnet {services}");
        for (field, cidr) in [(&pod_field, pods), (&service_field, services)] {
            if let Some((range, purpose)) =
                reserved_cidrs().find(|(range, _)| overlap(*range, cidr))
            {
                report.reject(
                    field,
                    format!("it overlaps {range} ({purpose}); choose another range"),
                );
            }
        }
        if overlap(pods, services) {
            report.reject(
                &pod_field,
                format!("it overlaps {service_field}; choose another range for one of them"),
            );
        }
        if services.host_bits() < 4 || services.host_bits() > 64 {
            report.reject(
                &service_field,
                "use a range of at least 16 addresses, and for IPv6 at most a /64",
            );
        }
        let mask = settings
            .server_flags
            .get(mask_flag)
            .and_then(|mask| mask.parse().ok())
            .unwrap_or(default_mask);
        if let Some(reason) = node_cidr_error(pods, mask, nodes) {
            report.reject(
                &pod_field,
                format!("{reason}; change the range or the controller manager's {mask_flag}"),
            );
        }
    }
}

/// The reason why the pod CIDR `pods` cannot be split into one subnet of prefix length `mask` per
/// node; `None` if it can.
fn node_cidr_error(pods: Cidr, mask: u8, nodes: u32) -> Option<String> {
    let (mask_max, bits_max) = if pods.is_v6() { (126, 16) } else { (30, 30) };
    match mask.checked_sub(pods.prefix_len()) {
        _ if mask > mask_max => Some(format!("a /{mask} is too small for a node")),
        Some(bits) if bits > bits_max => {
            Some(format!("it has more than 2^{bits_max} ranges of size /{mask}"))
        }
        Some(bits) if 1_u32 << bits >= nodes => None,
        _ => Some(format!("it is too small for {nodes} × /{mask}, one range for each node")),
    }
}

fn reserved_cidrs() -> impl Iterator<Item = (Cidr, &'static str)> {
    let ranges = [
        (format!("{LINK_ADDRESS}/{LINK_PREFIX_LENGTH}"), "the nodes' addresses"),
        (format!("{LINK_NETWORK_V6}/{LINK_PREFIX_LENGTH_V6}"), "the nodes' addresses"),
        ("127.0.0.0/8".to_owned(), "loopback"),
        ("224.0.0.0/4".to_owned(), "multicast"),
    ];
    ranges.into_iter().filter_map(|(range, purpose)| Some((Cidr::parse(&range)?, purpose)))
}

fn overlap(left: Cidr, right: Cidr) -> bool {
    left.offset_of(right.network()).is_some() || right.offset_of(left.network()).is_some()
}
