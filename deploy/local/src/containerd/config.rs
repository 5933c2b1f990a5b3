//! Renders a node's containerd configuration and its CNI network template. The only I/O is a check
//! for whether the template file exists.

use std::{collections::BTreeMap, path::Path};

use kontiki_kubelet::{images::registries::containerd::quote, runtime::RegistryAuth};

use super::{Programs, SOCKET, pause};
use crate::{
    forwarder::load_balancer::LoadBalancerRange,
    spec::{CNI_BIN_DIRS, CNI_CONF_DIR, ClusterSpec},
};

pub const FILE: &str = "/run/kontiki-init/containerd/config.toml";
pub const HOSTS_DIR: &str = "/run/kontiki-init/containerd/hosts";
pub const NETWORK_TEMPLATE: &str = "/run/kontiki-init/containerd/network.template";
pub const CNI_BIN_DIR: &str = CNI_BIN_DIRS[0];
/// The file that containerd generates from the template once it receives the node's pod CIDRs.
pub const GENERATED_NETWORK: &str = "10-containerd-net.conflist";
const CRI: &str = r#"plugins."io.containerd.grpc.v1.cri""#;

/// Renders `config.toml` in version 2 of the format, which containerd 2 also accepts.
pub fn render(
    root: &Path,
    programs: &Programs,
    credentials: &BTreeMap<String, RegistryAuth>,
) -> String {
    let path = |path: &Path| quote(&path.to_string_lossy());
    let root = path(root);
    let image = pause::IMAGE;
    let default = programs.runtimes.first().map_or("", |(name, _)| name);
    let template = if Path::new(NETWORK_TEMPLATE).exists() { NETWORK_TEMPLATE } else { "" };
    let mut text = format!(
        r#"# Written at every start of this node's containerd.
version = 2
root = {root}
[grpc]
address = "{SOCKET}"
[{CRI}]
sandbox_image = "{image}"
# A node in a container may not lower its OOM score.
restrict_oom_score_adj = true
# The default profile would be loaded into the host's kernel, and stay there.
disable_apparmor = true
enable_unprivileged_ports = true
enable_unprivileged_icmp = true
enable_cdi = true
[{CRI}.cni]
bin_dir = "{CNI_BIN_DIR}"
conf_dir = "{CNI_CONF_DIR}"
conf_template = "{template}"
[{CRI}.registry]
config_path = "{HOSTS_DIR}"
[{CRI}.containerd]
default_runtime_name = "{default}"
"#
    );
    for (name, program) in &programs.runtimes {
        text += &format!(
            "[{CRI}.containerd.runtimes.{name}]\nruntime_type = \"io.containerd.runc.v2\"\n"
        );
        text += &format!(
            "[{CRI}.containerd.runtimes.{name}.options]\nBinaryName = {}\n",
            path(program)
        );
    }
    for (host, auth) in credentials {
        let [host, username, password, token] =
            [host, &auth.username, &auth.password, &auth.identity_token].map(|text| quote(text));
        text += &format!(
            "[{CRI}.registry.configs.{host}.auth]\n\
             username = {username}\n\
             password = {password}\n\
             identitytoken = {token}\n"
        );
    }
    text
}

/// Renders the Go template of a CNI network with one veth pair per pod. The agent handles routing
/// between nodes and masquerading. Host port mappings exclude the LoadBalancer and cluster DNS
/// addresses, which are local to the node but belong to Services.
pub fn network_template(spec: &ClusterSpec) -> String {
    let go_range = |list: &str, item: &str| {
        ["{{range $i, $cidr := .", list, "}}{{if $i}}, {{end}}", item, "{{end}}"].concat()
    };
    let ranges = go_range("PodCIDRRanges", r#"[{"subnet": "{{$cidr}}"}]"#);
    let routes = go_range("Routes", r#"{"dst": "{{$cidr}}"}"#);
    let load_balancers = LoadBalancerRange { api_port: spec.port }.cidr();
    let dns = spec.cluster_dns();
    format!(
        r#"{{
  "cniVersion": "0.3.1",
  "name": "kontiki",
  "plugins": [
    {{"type": "ptp", "ipam": {{"type": "host-local", "dataDir": "/run/cni-ipam", "ranges": [{ranges}], "routes": [{routes}]}} }},
    {{
      "type": "portmap",
      "capabilities": {{"portMappings": true}},
      "conditionsV4": ["!", "-d", "{load_balancers}", "-m", "iprange", "!", "--dst-range", "{dns}-{dns}"]
    }}
  ]
}}
"#
    )
}
