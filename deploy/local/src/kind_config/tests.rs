//! Tests of [`parse`] with complete configuration files.

use std::{fs, net::Ipv4Addr, path::Path};

use serde_json::json;

use super::*;
use crate::spec::{ClusterSpec, Mount, PortMapping};

const HEAD: &str = "kind: Cluster\napiVersion: kind.x-k8s.io/v1alpha4\n";

fn parse_valid(body: &str) -> KindCluster {
    parse(&format!("{HEAD}{body}")).unwrap()
}

fn spec(body: &str) -> ClusterSpec {
    parse_valid(body).request().complete("c", None)
}

fn parse_error(body: &str) -> String {
    format!("{:#}", parse(&format!("{HEAD}{body}")).unwrap_err())
}

/// A list of patches, as YAML in flow style.
fn patches(texts: &[&str]) -> String {
    json!(texts).to_string()
}

fn cluster_patch(text: &str) -> String {
    format!("kubeadmConfigPatches: {}\n", patches(&[text]))
}

#[test]
fn labels_mounts_and_ports_are_translated() {
    let cluster = parse_valid(
        "name: demo
networking: {apiServerPort: 7443}
nodes:
- role: worker
  labels: {tier: front, ready: true}
  extraPortMappings:
  - {containerPort: 30080, hostPort: 8080, listenAddress: 127.0.0.1}
  - {containerPort: 53, protocol: udp}
  extraMounts: [{hostPath: ./data, containerPath: /data, readOnly: yes, propagation: HostToContainer}]
- role: control-plane
",
    );
    let from = std::env::current_dir().unwrap().join("data");
    let extras = NodeExtras {
        labels: BTreeMap::from([("tier".into(), "front".into()), ("ready".into(), "true".into())]),
        mounts: vec![Mount {
            from,
            to: "/data".into(),
            read_only: true,
            propagates_from_host: true,
        }],
        ports: vec![
            PortMapping {
                listen: Ipv4Addr::LOCALHOST.into(),
                host_port: 8080,
                node_port: 30080,
                udp: false,
                any_host_port: false,
            },
            PortMapping {
                listen: Ipv4Addr::UNSPECIFIED.into(),
                host_port: 0,
                node_port: 53,
                udp: true,
                any_host_port: true,
            },
        ],
        ..NodeExtras::default()
    };
    let extras = BTreeMap::from([("agent-1".to_owned(), extras)]);
    assert_eq!(
        cluster,
        KindCluster {
            name: Some("demo".into()),
            servers: 1,
            agents: 1,
            port: Some(7443),
            extras,
            ..KindCluster::default()
        }
    );
}

#[test]
fn empty_keys_and_default_settings_change_nothing() {
    for body in [
        "",
        "name:\n\
         nodes:\n\
         networking:\n\
         featureGates:\n  # none\n\
         runtimeConfig: {}\n\
         kubeadmConfigPatches: []\n\
         containerdConfigPatches: ~\n",
        "nodes:\n\
         - role:\n  image:\n  labels:\n  extraMounts:\n  extraPortMappings: null\n  \
         kubeadmConfigPatches: ['', '# none']\n",
        "networking: {ipFamily: '', podSubnet: , dnsSearch: , disableDefaultCNI: false, \
         apiServerPort: -1, kubeProxyMode: nftables}",
        "featureGates: {SidecarContainers: true, AllAlpha: false, EphemeralContainers: true}",
        "runtimeConfig: {api/alpha: 'false', api/ga: true, resource.k8s.io/v1: 'true', \
         batch/v1/jobs: true, batch/v1beta1: false}",
        &cluster_patch(
            "kind: ClusterConfiguration\n\
             metadata: {name: config}\n\
             apiServer:\n  extraArgs: {authorization-mode: 'Node,RBAC'}",
        ),
        &cluster_patch("kind: InitConfiguration\nnodeRegistration:\n  kubeletExtraArgs:\n"),
    ] {
        assert_eq!(
            parse_valid(body),
            KindCluster { servers: 1, ..KindCluster::default() },
            "{body}"
        );
    }
}

#[test]
fn encoding_line_endings_and_merge_keys_do_not_affect_parsing() {
    let clean =
        format!("{HEAD}nodes:\n- role: control-plane\n- &worker\n  role: worker\n- *worker\n");
    let utf16: Vec<u8> =
        format!("\u{feff}{clean}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let texts = [
        format!("\u{feff}{clean}"),
        clean.replace('\n', "\r\n"),
        format!("---\n# title\n---\n{clean}---\n"),
        clean.replace("- *worker", "- <<: *worker"),
    ];
    for bytes in texts.map(String::into_bytes).into_iter().chain([utf16]) {
        assert_eq!(
            parse(&yaml::decode(&bytes).unwrap()).unwrap(),
            KindCluster { servers: 1, agents: 2, ..KindCluster::default() }
        );
    }
    assert!(parse("# nothing\n").unwrap_err().to_string().contains("empty"));
    assert!(parse(&format!("{clean}---\n{clean}")).unwrap_err().to_string().contains("several"));
    assert!(parse("kind: Pod\napiVersion: v1\n").unwrap_err().to_string().contains("v1alpha4"));
}

#[test]
fn patches_reach_the_nodes_that_kubeadm_would_apply_them_to() {
    let cluster = patches(&[
        "kind: JoinConfiguration\nnodeRegistration: {kubeletExtraArgs: {node-labels: joined=yes}}",
        "kind: KubeletConfiguration\nmaxPods: 50\nevictionHard: {memory.available: 1Gi}",
    ]);
    let first = patches(&[
        "kind: InitConfiguration\n\
         nodeRegistration: {taints: [], kubeletExtraArgs: [{name: node-labels, value: 'a=1, b='}]}",
        "kind: KubeletConfiguration\nmaxPods: 60",
    ]);
    let worker = patches(&[
        "kind: JoinConfiguration\n\
         nodeRegistration:\n  taints: [{key: gpu, effect: NoExecute}]\n  kubeletExtraArgs: \
         {register-with-taints: 'a=b:NoSchedule', max-pods: '7', system-reserved: \
         'cpu=1,memory=1Gi'}",
        "kind: InitConfiguration\nnodeRegistration: {kubeletExtraArgs: {node-labels: unread=yes}}",
    ]);
    let body = format!(
        "kubeadmConfigPatches: {cluster}\n\
         nodes:\n\
         - {{role: worker, kubeadmConfigPatches: {worker}}}\n\
         - {{labels: {{own: x}}, kubeadmConfigPatches: {first}}}\n\
         - role: control-plane\n"
    );
    let spec = spec(&body);
    let summary = |name: &str| {
        let extras = spec.extras(name);
        json!([extras.labels, spec.taints(&spec.node(name).unwrap()), extras.kubelet["maxPods"]])
    };
    assert_eq!(summary("server-1"), json!([{ "a": "1", "b": "", "own": "x" }, [], 60]));
    assert_eq!(
        summary("server-2"),
        json!([{ "joined": "yes" }, ["node-role.kubernetes.io/control-plane=:NoSchedule"], 60])
    );
    assert_eq!(
        summary("agent-1"),
        json!([{ "joined": "yes" }, ["a=b:NoSchedule", "gpu=:NoExecute"], 7])
    );
    let file =
        crate::spec::kubelet::render(&spec.extras("agent-1").kubelet, Path::new("/m")).unwrap();
    let file: Value = serde_norway::from_str(&file).unwrap();
    assert_eq!(file["systemReserved"], json!({ "cpu": "1", "memory": "1Gi" }));
    assert_eq!(
        [&file["evictionHard"]["memory.available"], &file["evictionHard"]["nodefs.available"]],
        ["1Gi", "0%"]
    );
    assert!(matches!(
        &parse_valid(&body).notes[..],
        [note] if note.starts_with("InitConfiguration of nodes[0] has no effect"),
    ));
}

#[test]
fn service_subnet_determines_cluster_dns_and_api_service_ips() {
    let patch = cluster_patch(
        "kind: ClusterConfiguration\n\
         networking: {serviceSubnet: 172.30.0.0/20, dnsDomain: dev.test}",
    );
    let spec = spec(&format!(
        "networking: {{ipFamily: dual, podSubnet: '192.168.0.0/16, fd00:1::/56'}}\n{patch}"
    ));
    assert_eq!(
        [spec.pod_cidrs(), spec.service_cidrs()],
        ["192.168.0.0/16,fd00:1::/56", "172.30.0.0/20,fd00:10:96::/112"]
    );
    assert_eq!(
        [spec.kubernetes_service(), spec.cluster_dns()],
        [Ipv4Addr::new(172, 30, 0, 1), Ipv4Addr::new(172, 30, 0, 10)]
    );
    assert_eq!(spec.settings.dns_domain, "dev.test");
}

#[test]
fn control_plane_flags_and_cert_sans_are_translated() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("policy.yaml"), "").unwrap();
    let patch = cluster_patch(
        "kind: ClusterConfiguration
apiServer:
  extraArgs: {audit-policy-file: /in-pod/policy.yaml, audit-log-path: /var/log/k8s/audit.log, service-node-port-range: 80-32767}
  extraVolumes: [{name: audit, hostPath: /on-node, mountPath: /in-pod}]
controllerManager:
  extraArgs: [{name: node-monitor-grace-period, value: 1m}]",
    );
    let settings = parse_valid(&format!(
        "{patch}nodes: [{{extraMounts: [{{hostPath: {}, containerPath: /on-node}}]}}]
kubeadmConfigPatchesJSON6902:
- kind: ClusterConfiguration
  patch: |
    - {{op: add, path: /apiServer/certSANs/-, value: api.test}}
    - {{op: add, path: /apiServer/extraArgs/-, value: {{name: event-ttl, value: 5m}}}}
",
        directory.path().display()
    ))
    .settings;
    let flags = json!({
        "audit-policy-file": "/on-node/policy.yaml",
        "audit-log-path": "/var/log/k8s/audit.log",
        "service-node-port-range": "80-32767",
        "node-monitor-grace-period-seconds": "60",
        "event-ttl": "5m",
    });
    assert_eq!(json!([settings.server_flags, settings.cert_sans]), json!([flags, ["api.test"]]));
}

#[test]
fn containerd_patches_become_registries() {
    let texts = patches(&[
        "[plugins.'io.containerd.grpc.v1.cri'.registry.mirrors.'docker.io']\n\
         endpoint = ['http://cache.test:5000']",
        "[plugins.'io.containerd.cri.v1.images'.registry.configs.'shop.test']\n\
         auth = {username = 'u', identitytoken = 't'}\ntls = {insecure_skip_verify = true}",
    ]);
    let cluster =
        parse_valid(&format!("containerdConfigPatches: {texts}\nnodes: [{{}}, {{role: worker}}]"));
    let expected = json!({
        "mirrors": { "docker.io": { "endpoint": ["http://cache.test:5000"] } },
        "configs": {
            "shop.test": {
                "auth": { "username": "u", "identity_token": "t" },
                "tls": { "insecure_skip_verify": true },
            },
        },
    });
    assert_eq!(json!(cluster.registries), json!({ "server-1": expected, "agent-1": expected }));
}

#[test]
fn mounted_registry_files_become_registries() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().display();
    let hosts = "server = 'https://registry-1.docker.io'\n\
                 [host.'https://z.test/cache']\n\
                 ca = 'ca.pem'\n\
                 [host.'http://a.test']\n\
                 [host.'https://push.test']\n\
                 capabilities = ['push']\n";
    for (name, contents) in [
        ("certs/docker.io/hosts.toml", hosts),
        ("certs/docker.io/ca.pem", ""),
        ("certs/_default/hosts.toml", "[host.'all.test/root']\noverride_path = true"),
        ("certs/shop.test_5000_/ca.crt", ""),
        ("config.json", r#"{"auths": {"https://shop.test:5000/v1/": {"auth": "dTpw"}}}"#),
    ] {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();
    }
    let mounts = format!(
        "nodes:\n\
         - extraMounts:\n  - {{hostPath: {root}/certs, containerPath: /etc/containerd/certs.d}}\n  \
         - {{hostPath: {root}/config.json, containerPath: /var/lib/kubelet/config.json}}\n"
    );
    let config_path = patches(&[
        "[plugins.'io.containerd.grpc.v1.cri'.registry]\nconfig_path = '/etc/containerd/certs.d'",
    ]);
    let explicit = format!("{mounts}containerdConfigPatches: {config_path}");
    let expected = json!({
        "mirrors": {
            "docker.io": { "endpoint": ["https://z.test/cache/v2", "http://a.test"] },
            "*": { "endpoint": ["https://all.test/root"] },
        },
        "configs": {
            "z.test": { "tls": { "ca_file": format!("{root}/certs/docker.io/ca.pem") } },
            "shop.test:5000": {
                "tls": { "ca_file": format!("{root}/certs/shop.test_5000_/ca.crt") },
                "auth": { "auth": "dTpw" },
            },
        },
    });
    assert_eq!(
        [
            &parse_valid(&mounts).registries["server-1"],
            &parse_valid(&explicit).registries["server-1"]
        ],
        [&expected; 2]
    );

    fs::write(directory.path().join("certs/_default/hosts.toml"), "\n[host").unwrap();
    assert!(parse_error(&explicit).contains("_default/hosts.toml: invalid TOML in line 2"));
    assert!(parse_valid(&mounts).notes[0].contains("_default/hosts.toml"));
}

#[test]
fn cni_service_proxy_and_cluster_dns_can_be_disabled() {
    let disabled = |body: &str| {
        let settings = parse_valid(body).settings;
        [settings.disable_default_cni, settings.disable_service_proxy, settings.disable_cluster_dns]
    };
    assert_eq!(disabled("networking: {disableDefaultCNI: true}"), [true, false, false]);
    assert_eq!(disabled("networking: {kubeProxyMode: none}"), [false, true, false]);
    let phases =
        cluster_patch("kind: InitConfiguration\nskipPhases: [addon/kube-proxy, addon/coredns]");
    assert_eq!(disabled(&phases), [false, true, true]);
}

#[test]
fn a_setting_without_effect_gets_one_note() {
    let containerd = |text| format!("containerdConfigPatches: {}", patches(&[text]));
    for (body, field) in [
        ("nodes: [{image: a}, {image: b, role: worker}]".to_owned(), "image"),
        ("networking: {kubeProxyMode: ipvs}".to_owned(), "kubeProxyMode ipvs"),
        ("runtimeConfig: {apps/v1beta2: 'true'}".to_owned(), "apps/v1beta2"),
        (
            cluster_patch("kind: KubeProxyConfiguration\nmetricsBindAddress: 0.0.0.0"),
            "metricsBindAddress",
        ),
        (
            cluster_patch("kind: KubeletConfiguration\nserverTLSBootstrap: true"),
            "serverTLSBootstrap",
        ),
        (
            cluster_patch(
                "kind: ClusterConfiguration\nscheduler: {extraArgs: {leader-elect: false}}",
            ),
            "leader-elect",
        ),
        (cluster_patch("kind: ClusterConfiguration\netcd: {local: {dataDir: /tmp/etcd}}"), "etcd"),
        (containerd("plugins.cri.registry.config_path = '/etc/containerd/certs.d'"), "config_path"),
        (containerd("plugins.cri.containerd.snapshotter = 'native'"), "snapshotter"),
    ] {
        let notes = parse_valid(&body).notes;
        assert!(
            matches!(&notes[..], [note] if note.contains(&format!("{field} has no effect: "))),
            "{body}: {notes:?}"
        );
    }
}

#[test]
fn each_error_names_the_field_and_suggests_a_fix() {
    let api_server = |flag: &str| {
        cluster_patch(&format!("kind: ClusterConfiguration\napiServer: {{extraArgs: {{{flag}}}}}"))
    };
    let kubelet = |flag: &str| {
        cluster_patch(&format!(
            "kind: InitConfiguration\nnodeRegistration: {{kubeletExtraArgs: {{{flag}}}}}"
        ))
    };
    for (body, expected) in [
        ("networking: {kubeProxyMode: userspace}", "kubeProxyMode userspace: use nftables"),
        ("networking: {ipFamily: ipv6}", "ipFamily ipv6: use ipv4, or dual"),
        (
            "networking: {podSubnet: 10.88.0.0/15}",
            "podSubnet 10.88.0.0/15: it overlaps 10.89.0.0/24",
        ),
        ("networking: {serviceSubnet: 10.244.8.0/24}", "it overlaps serviceSubnet 10.244.8.0/24"),
        ("networking: {serviceSubnet: 10.1.0.0/29}", "at least 16 addresses"),
        ("networking: {podSubnet: 10.1.0.0/24}\nnodes: [{}, {}]", "too small for 2 × /24"),
        ("networking: {dnsSearch: [\"a\\nnameserver b\"]}", "use a DNS domain"),
        ("featureGates: {AllAlpha: true}", "featureGates AllAlpha: it is always off"),
        ("featureGates: {Sidecar: true}", "no such feature gate"),
        ("runtimeConfig: {api/all: true}", "runtimeConfig api/all"),
        ("nodez: [{}]\nnodes: [{lables: {a: b}}]", "nodes[0].lables: unknown"),
        ("nodes: [{labels: {a: 'b,c=d'}}]", "nodes[0].labels a=b,c=d"),
        (
            "nodes: [{extraMounts: [{hostPath: /a, containerPath: /a, propagation: \
             Bidirectional}]}]",
            "use HostToContainer",
        ),
        ("nodes: [{extraMounts: [{containerPath: /a}]}]", "hostPath is required"),
        ("nodes: [{extraPortMappings: [{containerPort: 1, protocol: SCTP}]}]", "use TCP or UDP"),
        (
            "nodes: [{extraPortMappings: [{containerPort: 1, hostPort: 80}, {containerPort: 2, \
             hostPort: 80}]}]",
            "mapped twice",
        ),
        (
            "containerdConfigPatches: ['plugins.cri.containerd.runtimes.kata.runtime_type = \
             \"x\"']",
            "runtimes.kata",
        ),
        (
            "containerdConfigPatches: ['plugins.cri.registry.mirrors.a.endpoints = [\"x\"]']",
            "endpoints: unknown",
        ),
        ("kubeadmConfigPatches: ['a: [']", "kubeadmConfigPatches[0]: invalid YAML"),
        (&cluster_patch("kind: KubeletConfiguration\nmaxPod: 1"), "maxPod"),
        (
            &api_server("audit-policy-file: /etc/policy.yaml"),
            "server-1 has no /etc/policy.yaml; provide it with extraMounts",
        ),
        (&api_server("allow-privileged: 'false'"), "extraArgs.allow-privileged false"),
        (&kubelet("register-with-taints: a=b"), "the effect must be"),
        (&kubelet("cloud-provider: external"), "cloud-provider: remove it"),
    ] {
        let error = parse_error(body);
        assert!(error.contains(expected), "{body}: {error}");
    }
}

#[test]
fn all_errors_are_reported_together() {
    let error = parse_error(
        "featureGates: {A: true}\nnetworking: {podSubnet: x}\nnodes: [{role: worker}]\n",
    );
    for part in
        ["3 problems", "featureGates A", "networking.podSubnet x", "needs the role control-plane"]
    {
        assert!(error.contains(part), "{part} is not in: {error}");
    }
}
