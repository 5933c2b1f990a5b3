//! Tests of the conversion from flags to options, and of the flags that are rejected.

#![allow(clippy::unwrap_used)]
use kontiki_apiserver::admission::TolerationSeconds;

use super::*;

/// The flags that kubeadm passes to kube-apiserver.
const KUBEADM_FLAGS: &str = "--advertise-address=10.0.0.1 --allow-privileged=true \
                       --authorization-mode=Node,RBAC --client-ca-file=/pki/ca.crt \
                       --enable-admission-plugins=NodeRestriction \
                       --enable-bootstrap-token-auth=true --etcd-cafile=/pki/etcd/ca.crt \
                       --etcd-certfile=/pki/apiserver-etcd-client.crt \
                       --etcd-keyfile=/pki/apiserver-etcd-client.key \
                       --etcd-servers=https://127.0.0.1:2379 \
                       --kubelet-client-certificate=/pki/apiserver-kubelet-client.crt \
                       --kubelet-client-key=/pki/apiserver-kubelet-client.key \
                       --kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname \
                       --proxy-client-cert-file=/pki/front-proxy-client.crt \
                       --proxy-client-key-file=/pki/front-proxy-client.key \
                       --requestheader-allowed-names=front-proxy-client \
                       --requestheader-client-ca-file=/pki/front-proxy-ca.crt \
                       --requestheader-extra-headers-prefix=X-Remote-Extra- \
                       --requestheader-group-headers=X-Remote-Group \
                       --requestheader-username-headers=X-Remote-User --secure-port=6443 \
                       --service-account-issuer=https://kubernetes.default.svc.cluster.local \
                       --service-account-key-file=/pki/sa.pub \
                       --service-account-signing-key-file=/pki/sa.key \
                       --service-cluster-ip-range=10.96.0.0/12 --tls-cert-file=/pki/apiserver.crt \
                       --tls-private-key-file=/pki/apiserver.key";

fn parse_with_kubeadm_flags(extra_flags: &[&str]) -> Result<ValidatedOptions, Vec<String>> {
    let arguments: Vec<String> = KUBEADM_FLAGS
        .split_whitespace()
        .chain(extra_flags.iter().copied())
        .map(str::to_owned)
        .collect();
    from_settings(&Settings::new(
        &crate::commands::apiserver::flags::TABLE,
        &arguments,
        &Default::default(),
    )?)
}

#[test]
fn kubeadm_flags_are_converted_to_options() {
    let ValidatedOptions { server: options, etcd_servers, store_files, .. } =
        parse_with_kubeadm_flags(&[]).unwrap();
    assert_eq!(etcd_servers, ["https://127.0.0.1:2379"]);
    assert_eq!(store_files.identity.unwrap().0, Path::new("/pki/apiserver-etcd-client.crt"));
    assert_eq!(
        (options.listen.address, options.advertise),
        ("0.0.0.0:6443".parse().unwrap(), "10.0.0.1:6443".parse().unwrap())
    );
    assert_eq!(options.service_networks.primary.address(1).to_string(), "10.96.0.1");
    let Signing::Local { key, verification_keys } = options.signing else {
        panic!("this server has the key")
    };
    assert_eq!(
        (key.as_path(), verification_keys.as_slice()),
        (Path::new("/pki/sa.key"), &[PathBuf::from("/pki/sa.pub")][..])
    );
    assert_eq!(options.front_proxy.unwrap().allowed_names, ["front-proxy-client"]);
    assert!(options.kubelet_ca.is_none() && options.audit.is_none());
    assert_eq!(options.settings.anonymous, Anonymous::Everywhere);
    assert_eq!(options.settings.requests_max, 600);
    assert_eq!(options.settings.kubelet_address_types, ["InternalIP", "ExternalIP", "Hostname"]);
    assert!(options.settings.authorization.built_in_authorizers().node);
}

#[test]
fn rbac_only_mode_disables_the_node_authorizer() {
    let arguments: Vec<String> =
        KUBEADM_FLAGS.replace("Node,RBAC", "RBAC").split_whitespace().map(str::to_owned).collect();
    let settings =
        Settings::new(&crate::commands::apiserver::flags::TABLE, &arguments, &Default::default())
            .unwrap();
    assert!(
        !from_settings(&settings)
            .unwrap()
            .server
            .settings
            .authorization
            .built_in_authorizers()
            .node
    );
}

#[test]
fn non_default_flag_values_are_applied() {
    let options = parse_with_kubeadm_flags(&[
        "--disable-admission-plugins=PodSecurity",
        "--anonymous-auth=false",
        "--event-ttl=2h",
        "--tls-cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "--service-node-port-range=80+1000",
        "--default-unreachable-toleration-seconds=20",
        "--etcd-compaction-interval=0",
        "--audit-log-path=-",
        "--audit-policy-file=p",
        "--service-account-issuer=https://former",
        "--strict-transport-security-directives=max-age=31536000,includeSubDomains",
        "--tls-sni-cert-key=/a.crt,/a.key",
        "--tls-sni-cert-key=/b.crt,/b.key:b.example,*.c.example",
    ]);
    let options = options.unwrap().server;
    assert_eq!(options.settings.transport_security.unwrap(), "max-age=31536000; includeSubDomains");
    assert_eq!(
        (options.issuer.as_str(), options.settings.former_issuers.as_slice()),
        ("https://kubernetes.default.svc.cluster.local", &["https://former".to_owned()][..])
    );
    assert_eq!(
        (options.settings.anonymous, options.settings.event_ttl),
        (Anonymous::Nowhere, Duration::from_secs(7200))
    );
    assert_eq!(
        (options.settings.disabled_plugins, options.settings.compaction_interval),
        (vec!["PodSecurity".to_owned()], Duration::ZERO)
    );
    assert_eq!(options.settings.cipher_suites, ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"]);
    assert_eq!(options.settings.node_ports.to_string(), "80-1080");
    let sni_certificates: Vec<_> = options
        .named_certificates
        .iter()
        .map(|((file, key), names)| (file.as_path(), key.as_path(), names.join(" ")))
        .collect();
    let expected = [("/a.crt", "/a.key", ""), ("/b.crt", "/b.key", "b.example *.c.example")];
    assert_eq!(
        sni_certificates,
        expected.map(|(file, key, names)| (Path::new(file), Path::new(key), names.to_owned()))
    );
    assert_eq!(
        options.settings.admission.default_toleration_seconds,
        TolerationSeconds { not_ready: 300, unreachable: 20 }
    );
    let log_file = options.audit.unwrap().log_file.unwrap();
    assert_eq!((log_file.path.as_path(), log_file.bytes_max), (Path::new("/dev/stdout"), 0));
}

#[test]
fn external_hostname_sets_external_address_and_default_jwks_uri() {
    for (name, address) in [
        ("a.example", "a.example:6443"),
        ("a.example:443", "a.example:443"),
        ("fd00::1", "[fd00::1]:6443"),
    ] {
        let settings = parse_with_kubeadm_flags(&[&format!("--external-hostname={name}")])
            .unwrap()
            .server
            .settings;
        assert_eq!(settings.external_address, address);
        assert_eq!(settings.jwks_uri, format!("https://{address}/openid/v1/jwks"));
    }
    let both = parse_with_kubeadm_flags(&[
        "--external-hostname=a.example",
        "--service-account-jwks-uri=https://b/keys",
    ]);
    assert_eq!(both.unwrap().server.settings.jwks_uri, "https://b/keys");
}

#[test]
fn flags_without_effect_are_accepted() {
    let options =
        parse_with_kubeadm_flags(&["--runtime-config=api/v1,apps/v1=true", "--audit-log-path=a"])
            .unwrap()
            .server;
    assert!(options.audit.is_none(), "auditing is disabled without a policy");
}

#[test]
fn unsupported_and_invalid_flags_are_rejected_with_a_reason() {
    for (argument, expected) in [
        ("--etcd-servers-overrides=/events#https://a", "all objects are kept in one store"),
        ("--cors-allowed-origins=example.com", "does not pin to start/end of host"),
        ("--cors-allowed-origins=^($", "unclosed group"),
        ("--authorization-mode=AlwaysAllow", "only Node, RBAC and Webhook are supported"),
        ("--authorization-mode=Webhook", "Webhook's authorization config file not passed"),
        ("--authorization-webhook-config-file=/none", "without mode Webhook"),
        ("--authorization-mode=RBAC,RBAC", "has mode specified more than once"),
        (
            "--authorization-config=/none",
            "--authorization-config can not be specified when --authorization-mode",
        ),
        ("--enable-admission-plugins=ImagePolicyWebhook", "unknown plugin \"ImagePolicyWebhook\""),
        ("--disable-admission-plugins=RoleGrants", "unknown plugin \"RoleGrants\""),
        (
            "--admission-control-config-file=/none",
            "--admission-control-config-file /none: No such file",
        ),
        ("--service-cluster-ip-range=10.0.0.0/24,10.1.0.0/24", "must be of different IP family"),
        ("--service-node-port-range=none", "is not a valid port range"),
        ("--goaway-chance=1", "can not be less than 0 or greater than 0.02"),
        ("--watch-cache=false", "always served from the watch cache"),
        ("--feature-gates=AllAlpha=true", "fixed at the Kubernetes 1.36 defaults"),
        ("--tls-private-key-file=", "must be specified together"),
        ("--tls-sni-cert-key=/a.crt", "expected comma separated certificate and key file paths"),
        ("--tls-sni-cert-key=/a.crt,/a.key:", "empty names list is not allowed"),
        ("--runtime-config=api/all=true", "only the default API versions"),
        ("--runtime-config=apps/v1=false", "only the default API versions"),
        ("--service-account-jwks-uri=http://a/keys", "requires https scheme"),
        ("--service-account-signing-endpoint=/run/signer", "They are mutually exclusive"),
        ("--service-account-signing-endpoint=@a..b", "must be a valid abstract socket name"),
        ("--authentication-config=/none", "--authentication-config /none: No such file"),
        ("--strict-transport-security-directives=always", "allowed values: max-age=expireTime"),
        ("--audit-log-mode=blocking-strict", "invalid value \"blocking-strict\""),
        ("--nothing", "unknown flag: --nothing"),
    ] {
        let errors = parse_with_kubeadm_flags(&[argument]).err().unwrap();
        assert!(errors.iter().any(|error| error.contains(expected)), "{argument}: {errors:?}");
    }
}

#[test]
fn generated_certificate_is_reused_and_includes_its_ca() {
    let directory = std::env::temp_dir().join(format!("kontiki-apiserver-{}", std::process::id()));
    let generate = |_| {
        ensure_self_signed_certificate(&directory, &["10.0.0.1".parse().unwrap()])
            .map(|(file, _)| std::fs::read(file).unwrap())
    };
    let first = generate(()).unwrap();
    let second = generate(()).unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    assert_eq!(first, second);
    assert_eq!(
        String::from_utf8(first).unwrap().matches("BEGIN CERTIFICATE").count(),
        2,
        "the certificate file includes its CA"
    );
}

#[test]
fn empty_tls_file_flags_trigger_certificate_generation() {
    let errors = parse_with_kubeadm_flags(&[
        "--tls-cert-file=",
        "--tls-private-key-file=",
        "--cert-dir=/dev/null/none",
    ])
    .err()
    .unwrap();
    assert!(errors.iter().any(|error| error.starts_with("--cert-dir: ")), "{errors:?}");
}

#[test]
fn oidc_required_claim_is_not_split_at_commas() {
    let issuer = ["--oidc-issuer-url=https://a.example", "--oidc-client-id=c"];
    let claims = ["--oidc-required-claim=teams=a,b", "--oidc-required-claim=c,d"];
    let errors = parse_with_kubeadm_flags(&[issuer, claims].concat()).err().unwrap();
    assert_eq!(errors, ["--oidc-required-claim \"c,d\": expected KEY=VALUE"]);
}
