//! Generates nftables rules from a Service and its endpoints. Pure.
//!
//! Most Services need only map elements: the address maps to a chain shared by all Services with
//! the same number of endpoints, and that chain looks up the endpoint by address and a random
//! number. Only a Service with session affinity has its own chains and sets.
//! <https://kubernetes.io/docs/reference/networking/virtual-ips/>

use std::{net::IpAddr, sync::Arc};

use kontiki_api::cidr::Cidr;

use crate::{
    affinity,
    base::{
        ENDPOINTS, INDEX, LOCAL_ENDPOINTS, LOCAL_PORT_ENDPOINTS, PORT_ENDPOINTS, PROTOCOLS,
        address_type, family_keyword, mark,
    },
    conntrack,
    detector::Unreachable,
    endpoints::{self, Endpoints, Family, Target},
    model::{Meta, Node, Service, ServicePort, Slice},
    ports::{
        self,
        claims::{Port, Scope},
    },
    ranges::outermost,
    reserved::Reserved,
    ruleset::{Fragment, Precedence, digest},
};

/// Properties of the node that apply to every Service.
#[derive(Clone, Debug)]
pub struct NodeContext {
    pub node: Arc<Node>,
    pub node_addresses: Vec<IpAddr>,
    /// Pod CIDRs, such as `10.244.0.0/16` or `10.244.0.0/16,fd00:10:244::/56`.
    pub pod_cidr: String,
    /// Address of the node-local DNS server, or `None` if it is disabled.
    pub dns_address: Option<IpAddr>,
    /// LoadBalancer addresses in 127.0.0.0/8, which only the cluster's own pods and nodes can send
    /// to.
    pub loopback_load_balancers: Option<Cidr>,
    /// Ports that no Service may capture.
    pub reserved: Reserved,
    /// The owners of the ports on the node's addresses.
    pub ports: ports::Current,
    /// The nodes whose endpoints get no new connections.
    pub unreachable: Arc<Unreachable>,
}

impl NodeContext {
    /// Whether the Service's namespace has the port at these addresses of the node.
    fn is_owner(&self, service: &Service, protocol: &str, port: u16, scope: Scope) -> bool {
        self.ports.as_ref().is_none_or(|ledger| {
            ledger.is_held_by(&service.metadata.namespace, &Port::new(protocol, port), scope)
        })
    }

    fn serves_external_ip(&self, service: &Service, port: &ServicePort, address: IpAddr) -> bool {
        self.ports.as_ref().is_some_and(|ledger| ledger.remote_addresses.contains(&address))
            || self.is_owner(service, &port.protocol, port.port, Scope::Address(address))
    }

    fn serves_load_balancer(&self, service: &Service, port: &ServicePort, address: IpAddr) -> bool {
        let is_own = self.node_addresses.contains(&address)
            || self.node.external_addresses().any(|own| own == address);
        service.is_granted(port)
            && (!is_own
                || self.is_owner(service, &port.protocol, port.port, Scope::Address(address)))
    }

    fn is_loopback_load_balancer(&self, address: IpAddr) -> bool {
        self.loopback_load_balancers.is_some_and(|range| range.place(address).is_some())
    }
}

/// Generates a Service's rules for one IP family.
pub fn fragment<'a>(
    service: &Service,
    slices: impl Iterator<Item = &'a Arc<Slice>> + Clone,
    around: &NodeContext,
    family: Family,
) -> Fragment {
    let mut fragment = Fragment::default();
    if !service.is_ours() {
        return fragment;
    }
    // The DNS address is served locally, so no Service may capture it.
    let is_led =
        |address: &IpAddr| Family::of(address) == family && Some(*address) != around.dns_address;
    let addresses: Vec<IpAddr> = service.addresses().into_iter().filter(is_led).collect();
    if addresses.is_empty() {
        return fragment;
    }
    addresses.iter().for_each(|address| fragment.element("cluster_ips", address.to_string(), None));
    for port in &service.spec.ports {
        let found = endpoints::of(slices.clone(), port, family, &around.node, &around.unreachable);
        let mut writer = Writer {
            fragment: &mut fragment,
            service,
            port,
            family,
            context: around,
            found: &found,
        };
        addresses.iter().for_each(|address| writer.inside(*address));
        let external =
            service.spec.external_ips.iter().filter_map(|text| text.parse().ok()).filter(is_led);
        let external =
            external.filter(|address| around.serves_external_ip(service, port, *address));
        external.for_each(|address| writer.named(address, Precedence::Named));
        for ingress in &service.status.load_balancer.ingress {
            let Some(address) = ingress.ip.parse().ok().filter(is_led) else { continue };
            if around.is_loopback_load_balancer(address) {
                writer.loopback_load_balancer(address);
            } else if ingress.ip_mode == "Proxy"
                || !around.serves_load_balancer(service, port, address)
            {
                continue;
            } else {
                writer.named(address, Precedence::Balancer);
                // The cloud provider translates the node's external address to its internal address
                // before the packet arrives, so add the rules for the internal address too.
                let internal = around.node_addresses.iter().copied().find(is_led);
                let internal = internal
                    .filter(|internal| around.serves_load_balancer(service, port, *internal));
                if let Some(internal) =
                    internal.filter(|_| around.node.has_external_address(&ingress.ip))
                {
                    writer.named(internal, Precedence::Balancer);
                    writer.guard(internal);
                }
            }
            writer.guard(address);
        }
        if port.node_port != 0
            && around.is_owner(service, &port.protocol, port.node_port, Scope::External)
        {
            writer.outside(None);
        }
        for (address, _) in found.cluster.iter().chain(&found.local) {
            fragment.element("hairpins", format!("{address} . {address}"), None);
        }
    }
    fragment
}

struct Writer<'a> {
    fragment: &'a mut Fragment,
    service: &'a Service,
    port: &'a ServicePort,
    family: Family,
    context: &'a NodeContext,
    found: &'a Endpoints,
}

impl Writer<'_> {
    fn protocol(&self) -> String {
        self.port.protocol.to_lowercase()
    }

    /// Returns the map key for an address, or for the node port if `address` is `None`.
    fn key(&self, address: Option<IpAddr>) -> String {
        match address {
            Some(address) => format!("{address} . {} . {}", self.protocol(), self.port.port),
            None => format!("{} . {}", self.protocol(), self.port.node_port),
        }
    }

    /// Records the endpoints that existing flows may keep using, regardless of the traffic policy.
    fn record_targets(&mut self, address: Option<IpAddr>) {
        if let Some(protocol) = conntrack::number(&self.port.protocol) {
            let number = if address.is_some() { self.port.port } else { self.port.node_port };
            let endpoints = self.found.serving.iter().copied().collect();
            self.fragment.targets.insert((protocol, address, number), endpoints);
        }
    }

    fn is_reserved(&self, address: Option<IpAddr>) -> bool {
        let port = if address.is_some() { self.port.port } else { self.port.node_port };
        self.context.reserved.includes(address, &self.port.protocol, port)
    }

    fn refuse(&mut self, address: Option<IpAddr>, verdict: &str) {
        let map = if address.is_some() { "unanswered" } else { "unanswered_ports" };
        self.fragment.element(map, self.key(address), Some(verdict.to_owned()));
    }

    fn route(&mut self, address: Option<IpAddr>, chain: &str) {
        let map = if address.is_some() { "services" } else { "node_ports" };
        self.fragment.element(map, self.key(address), Some(format!("goto {chain}")));
    }

    fn chain(&mut self, name: String, rules: Vec<String>) -> String {
        self.fragment.chains.insert(name.clone(), rules);
        name
    }

    /// Adds the rules for a ClusterIP.
    fn inside(&mut self, address: IpAddr) {
        let local = self.service.spec.internal_traffic_policy == "Local";
        let found = self.found;
        let targets = if local { &found.local } else { &found.cluster };
        self.record_targets(Some(address));
        if targets.is_empty() {
            // Drop instead of rejecting if there are endpoints but the traffic policy excludes
            // them.
            let verdict = if found.cluster.is_empty() { "goto reject_all" } else { "drop" };
            // Still claim the address, so that another Service cannot capture its traffic.
            self.fragment.element("services", self.key(Some(address)), Some("return".to_owned()));
            return self.refuse(Some(address), verdict);
        }
        let chain = self.pick(Some(address), targets, local);
        self.route(Some(address), &chain);
    }

    /// Adds the rules for a load balancer address on the host's loopback. The rules are needed
    /// regardless of `ipMode`, because pods cannot reach the host's loopback directly. All clients
    /// are inside the cluster, so they may use every endpoint, and their source address is
    /// preserved for NetworkPolicies.
    fn loopback_load_balancer(&mut self, address: IpAddr) {
        let found = self.found;
        if !found.cluster.is_empty() {
            self.fragment.rights.insert(address.to_string(), Precedence::Balancer);
            self.record_targets(Some(address));
            let chain = self.pick(Some(address), &found.cluster, false);
            self.route(Some(address), &chain);
        }
    }

    /// Adds the rules for an external or load balancer IP, which other Services may also claim.
    fn named(&mut self, address: IpAddr, right: Precedence) {
        if !self.service.addresses().contains(&address) {
            self.fragment.rights.insert(address.to_string(), right);
        }
        self.outside(Some(address));
    }

    /// Adds the rules for external traffic to an address, or to the node port if `address` is
    /// `None`.
    fn outside(&mut self, address: Option<IpAddr>) {
        if self.is_reserved(address) {
            return;
        }
        let local = self.service.spec.external_traffic_policy == "Local";
        let found = self.found;
        if found.cluster.is_empty() && (!local || found.local.is_empty()) {
            // Leave the address and its conntrack entries to any other Service that claims it.
            return self.refuse(address, "goto reject_all");
        }
        self.record_targets(address);
        let everywhere = self.pick(address, &found.cluster, false);
        if !local {
            // Masquerade, so that replies to an external client return through this node.
            let name = format!("outside-{everywhere}");
            let chain = self.chain(name, vec![mark(), format!("goto {everywhere}")]);
            return self.route(address, &chain);
        }
        let ip = family_keyword(self.family);
        // Traffic from pods and from the node itself can use every endpoint, despite
        // `externalTrafficPolicy: Local`.
        let mut rules = Vec::new();
        let pods = self.family.network_in(&self.context.pod_cidr);
        if !pods.is_empty() {
            rules.push(format!("{ip} saddr {pods} goto {everywhere}"));
        }
        rules.push(format!("fib saddr type local {}", mark()));
        rules.push(format!("fib saddr type local goto {everywhere}"));
        let here = if found.local.is_empty() {
            rules.push("drop".to_owned());
            "none".to_owned()
        } else {
            let here = self.pick(address, &found.local, true);
            rules.push(format!("goto {here}"));
            here
        };
        let chain = self.chain(format!("outside-{everywhere}-{here}"), rules);
        self.route(address, &chain);
    }

    /// Adds a chain that picks one of `targets`, and returns its name.
    fn pick(&mut self, address: Option<IpAddr>, targets: &[Target], local: bool) -> String {
        if let Some(seconds) = self.service.affinity() {
            return self.pick_with_affinity(targets, local, seconds);
        }
        let protocol = self.protocol();
        let (maps, prefix) = match (address.is_some(), local) {
            (true, false) => (&ENDPOINTS, "pick"),
            (true, true) => (&LOCAL_ENDPOINTS, "pick-local"),
            (false, false) => (&PORT_ENDPOINTS, "port"),
            (false, true) => (&LOCAL_PORT_ENDPOINTS, "port-local"),
        };
        let map = maps[PROTOCOLS.iter().position(|known| *known == protocol).unwrap_or(0)];
        let key = self.key(address);
        for (index, (target, number)) in targets.iter().enumerate() {
            self.fragment.element(
                map,
                format!("{key} . {index}"),
                Some(format!("{target} . {number}")),
            );
        }
        let ip = family_keyword(self.family);
        let what = if address.is_some() { format!("{ip} daddr . ") } else { String::new() };
        let choose = format!("{INDEX} set numgen random mod {}", targets.len());
        let rule = format!(
            "meta l4proto {protocol} {choose} dnat {ip} to {what}meta l4proto . th dport . \
             {INDEX} map @{map}"
        );
        self.chain(format!("{prefix}-{protocol}-{}", targets.len()), vec![rule])
    }

    /// Sends a returning client to its previous endpoint. Each endpoint records its clients in its
    /// own set, which is deleted with the endpoint.
    fn pick_with_affinity(&mut self, targets: &[Target], local: bool, seconds: u32) -> String {
        let Meta { name, namespace, .. } = &self.service.metadata;
        let own = format!("{namespace}/{name}:{}/{}", self.port.name, self.port.protocol);
        let ip = family_keyword(self.family);
        let mut rules = Vec::new();
        let mut choices = Vec::new();
        for (index, (target, number)) in targets.iter().enumerate() {
            let id = digest(&format!("{own}>{target}:{number}"));
            let set = format!("{}{id}", affinity::PREFIX);
            let chain = format!("endpoint-{id}");
            let definition =
                format!("type {}; size 65535; flags dynamic,timeout;", address_type(self.family));
            self.fragment.sets.insert(set.clone(), definition);
            let to = if self.family == Family::V4 {
                format!("{target}:{number}")
            } else {
                format!("[{target}]:{number}")
            };
            let remember = format!("update @{set} {{ {ip} saddr timeout {seconds}s }}");
            self.chain(
                chain.clone(),
                vec![remember, format!("meta l4proto {} dnat to {to}", self.protocol())],
            );
            rules.push(format!("{ip} saddr @{set} goto {chain}"));
            choices.push(format!("{index} : goto {chain}"));
        }
        rules.push(format!(
            "numgen random mod {} vmap {{ {} }}",
            targets.len(),
            choices.join(", ")
        ));
        let prefix = if local { "local" } else { "service" };
        self.chain(format!("{prefix}-{}", digest(&own)), rules)
    }

    /// Enforces `loadBalancerSourceRanges` on an address.
    fn guard(&mut self, address: IpAddr) {
        let of_family = |range: &Cidr| range.is_v6() == (self.family == Family::V6);
        let ranges = self
            .service
            .spec
            .load_balancer_source_ranges
            .iter()
            .filter_map(|range| Cidr::parse(range.trim()));
        let mut ranges: Vec<Cidr> = ranges.filter(of_family).collect();
        if self.is_reserved(Some(address))
            || ranges.is_empty()
            || ranges.iter().any(|range| range.prefix() == 0)
        {
            return;
        }
        // If the ranges include the node, also allow the load balancer address as a source: when
        // that address is assigned to the node, the node's own connections use it as their source
        // address.
        if self
            .context
            .node_addresses
            .iter()
            .any(|own| ranges.iter().any(|range| range.place(*own).is_some()))
        {
            ranges.extend(Cidr::parse(&format!(
                "{address}/{}",
                if address.is_ipv4() { 32 } else { 128 }
            )));
        }
        let ranges: Vec<String> = outermost(ranges).iter().map(ToString::to_string).collect();
        let rule =
            format!("{} saddr != {{ {} }} drop", family_keyword(self.family), ranges.join(", "));
        let chain = self.chain(format!("guard-{}", digest(&rule)), vec![rule]);
        let key = self.key(Some(address));
        self.fragment.element("guarded", key, Some(format!("goto {chain}")));
    }
}

#[cfg(test)]
pub(crate) mod tests;
