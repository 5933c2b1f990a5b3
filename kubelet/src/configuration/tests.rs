//! Tests of the values that configuration files set, and of validation errors.
use super::*;
use crate::eviction::thresholds::ThresholdValue;

fn validation_errors(text: &str) -> String {
    Configuration::parse(text).err().map(|error| error.to_string()).unwrap_or_default()
}

#[test]
fn seccomp_default_in_the_file_overrides_the_profile() {
    let is_enabled =
        |text: &str| Configuration::parse_with_seccomp_default(text, true).unwrap().seccomp_default;
    assert!(is_enabled("") && is_enabled("maxPods: 5") && !is_enabled("seccompDefault: false"));
}

#[test]
fn empty_file_yields_the_defaults() {
    for text in
        ["", "{}", "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n"]
    {
        assert_eq!(Configuration::parse(text).ok(), Some(Configuration::default()), "{text}");
    }
}

#[test]
fn log_seccomp_and_shutdown_settings_are_parsed() {
    let text = "containerLogMaxSize: 1Mi\n\
                containerLogMaxFiles: 3\n\
                containerLogMonitorInterval: 1m30s\n\
                seccompDefault: true\n\
                enableSystemLogQuery: true\n\
                shutdownGracePeriod: 30s\n\
                shutdownGracePeriodCriticalPods: 10s\n";
    let configuration = Configuration::parse(text).unwrap_or_default();
    assert_eq!(configuration.log_rotation, Policy { bytes_max: Some(1 << 20), files_max: 3 });
    assert_eq!(configuration.log_monitor_interval, Duration::from_secs(90));
    assert!(
        configuration.seccomp_default
            && configuration.enable_system_log_handler
            && configuration.enable_system_log_query
    );
    let graces: Vec<_> =
        configuration.shutdown_periods.iter().map(|period| period.grace.as_secs()).collect();
    assert_eq!(graces, [20, 10]);
    let never = Configuration::parse("containerLogMaxSize: \"-1\"").unwrap_or_default();
    assert_eq!(never.log_rotation.bytes_max, None);
}

#[test]
fn hard_eviction_thresholds_replace_the_defaults_unless_merged() {
    let hard = |text: &str| Configuration::parse(text).unwrap_or_default().eviction.hard;
    assert_eq!(hard("").len(), 5);
    assert_eq!(hard("evictionHard: {memory.available: 1Gi, nodefs.available: 0%}").len(), 1);
    let merged = hard(
        "mergeDefaultEvictionSettings: true\n\
         evictionHard: {memory.available: 1Gi, nodefs.available: 0%}",
    );
    assert_eq!(
        (merged.len(), merged.get(&Signal::Memory)),
        (4, Some(&ThresholdValue::Quantity(1 << 30)))
    );
    assert!(
        validation_errors("evictionHard: {memory.available: lots}")
            .contains("evictionHard[memory.available] \"lots\"")
    );
    assert!(
        validation_errors("imageGCHighThresholdPercent: 70").contains("imageGCLowThresholdPercent")
    );
}

#[test]
fn soft_eviction_threshold_requires_a_grace_period() {
    let soft = "evictionSoft: {memory.available: 1Gi}\n\
                evictionMinimumReclaim: {memory.available: 0Mi, nodefs.available: 1Gi}\n\
                evictionMaxPodGracePeriod: 60\n";
    let configuration = Configuration::parse(&format!(
        "{soft}evictionSoftGracePeriod: {{memory.available: 1m30s}}"
    ))
    .unwrap_or_default();
    let eviction = configuration.eviction;
    assert_eq!(
        eviction.soft,
        [(
            Signal::Memory,
            SoftThreshold {
                value: ThresholdValue::Quantity(1 << 30),
                grace_period: Duration::from_secs(90)
            }
        )]
        .into()
    );
    assert_eq!(
        eviction.minimum_reclaim,
        [(Signal::NodeFs, ThresholdValue::Quantity(1 << 30))].into()
    );
    assert_eq!((eviction.max_pod_grace_period.as_secs(), eviction.hard.len()), (60, 5));
    let without_grace_period = validation_errors(soft);
    assert!(
        without_grace_period.contains(
            "evictionSoft[memory.available] \"1Gi\": evictionSoftGracePeriod must also specify \
             this signal"
        ),
        "{without_grace_period}"
    );
}

#[test]
fn reserved_resources_and_pod_limits_are_parsed() {
    let configuration = Configuration::parse(
        "maxPods: 20\npodPidsLimit: 100\nkubeReserved: {cpu: 100m}\nsystemReserved: {memory: 1Ki}",
    );
    let configuration = configuration.unwrap_or_default();
    assert_eq!((configuration.pods_max, configuration.pod_pids_max), (20, Some(100)));
    assert_eq!(
        configuration.reserved.map(|reserved| (reserved.cpu_millis, reserved.memory_bytes)),
        [(100, 0), (0, 1024)]
    );
    assert!(validation_errors("systemReserved: {pid: 1}").contains("systemReserved[pid]"));
    assert!(
        validation_errors("cpuManagerPolicy: static").contains("greater than zero"),
        "the static policy requires a CPU reservation"
    );
    assert!(
        Configuration::parse("cpuManagerPolicy: static\nkubeReserved: {cpu: 1}")
            .is_ok_and(|configuration| configuration.cpu_policy.is_static)
    );
}

#[test]
fn cpu_memory_and_topology_manager_settings_are_parsed() {
    let configuration = Configuration::parse(
        "cpuManagerPolicy: static\n\
         cpuManagerPolicyOptions: {full-pcpus-only: \"true\", align-by-socket: \"false\"}\n\
         reservedSystemCPUs: 0,4-5\n\
         kubeReserved: {cpu: 1, memory: 900Mi}\n\
         evictionHard: {memory.available: 100Mi}\n\
         topologyManagerPolicy: restricted\n\
         topologyManagerScope: pod\n\
         topologyManagerPolicyOptions: {max-allowable-numa-nodes: \"16\"}\n\
         memoryManagerPolicy: Static\n\
         reservedMemory: [{numaNode: 1, limits: {memory: 1000Mi}}]\n",
    );
    let configuration = configuration.unwrap_or_default();
    let reserved = Some([0, 4, 5].into());
    assert_eq!(
        configuration.cpu_policy,
        cpu_manager::Policy {
            is_static: true,
            full_pcpus_only: true,
            strict_reservation: false,
            reserved
        }
    );
    assert_eq!(
        configuration.reserved[0].cpu_millis, 3000,
        "reservedSystemCPUs overrides kubeReserved.cpu"
    );
    assert_eq!(
        (
            configuration.topology_manager.policy.name(),
            configuration.topology_manager.is_pod_scope,
            configuration.topology_manager.nodes_max
        ),
        ("restricted", true, 16)
    );
    assert_eq!(
        configuration.reserved_memory,
        Some([(1, [("memory".to_owned(), 1000 << 20)].into())].into())
    );
    assert!(
        validation_errors("cpuManagerPolicyOptions: {align-by-socket: \"true\"}")
            .contains("supports only full-pcpus-only")
    );
    let configuration =
        Configuration::parse("memorySwap: {swapBehavior: LimitedSwap}\nsingleProcessOOMKill: true")
            .unwrap_or_default();
    assert!(configuration.limited_swap && configuration.single_process_oom_kill);
    assert!(
        Configuration::parse("memorySwap: {swapBehavior: NoSwap}")
            .is_ok_and(|configuration| !configuration.limited_swap)
    );
    assert!(validation_errors("topologyManagerPolicy: near").contains("must be none, best-effort"));
    assert!(
        validation_errors("memoryManagerPolicy: Static")
            .contains("reservedMemory 0: must be 104857600 bytes")
    );
}

#[test]
fn shutdown_grace_periods_are_sorted_by_priority() {
    let text = "shutdownGracePeriodByPodPriority:\n\
                - {priority: 100, shutdownGracePeriodSeconds: 1}\n\
                - {priority: 0, shutdownGracePeriodSeconds: 2}\n";
    let configuration = Configuration::parse(text).unwrap_or_default();
    assert_eq!(
        configuration.shutdown_periods.iter().map(|period| period.priority).collect::<Vec<_>>(),
        [0, 100]
    );
}

#[test]
fn validation_errors_are_aggregated_and_name_unknown_fields() {
    let messages = validation_errors(
        "containerLogMaxSize: much\ncontainerLogMaxFiles: 1\nshutdownGracePeriod: soon\nkind: Pod",
    );
    for part in [
        "containerLogMaxSize \"much\"",
        "containerLogMaxFiles 1",
        "shutdownGracePeriod \"soon\"",
        "kind \"Pod\"",
    ] {
        assert!(messages.contains(part), "{part}: {messages}");
    }
    assert!(
        validation_errors("shutdownGracePeriod: 5s\nshutdownGracePeriodCriticalPods: 6s")
            .contains("at most")
    );
    let unknown = Configuration::parse("memoryReservationPolicy: TieredReservation")
        .map_err(|error| format!("{:?}", error))
        .err();
    assert!(unknown.is_some_and(|error| error.contains("memoryReservationPolicy")));
}

#[test]
fn kubeadm_configuration_is_accepted() {
    let text = "
apiVersion: kubelet.config.k8s.io/v1beta1
authentication:
  anonymous: {enabled: false}
  webhook: {cacheTTL: 0s, enabled: true}
  x509: {clientCAFile: /etc/kubernetes/pki/ca.crt}
authorization:
  mode: Webhook
  webhook: {cacheAuthorizedTTL: 0s, cacheUnauthorizedTTL: 0s}
cgroupDriver: systemd
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
containerRuntimeEndpoint: \"\"
cpuManagerReconcilePeriod: 0s
crashLoopBackOff: {}
evictionPressureTransitionPeriod: 0s
fileCheckFrequency: 0s
healthzBindAddress: 127.0.0.1
healthzPort: 10248
httpCheckFrequency: 0s
imageMaximumGCAge: 0s
imageMinimumGCAge: 0s
kind: KubeletConfiguration
logging:
  flushFrequency: 0
  options: {json: {infoBufferSize: \"0\"}, text: {infoBufferSize: \"0\"}}
  verbosity: 0
memorySwap: {}
nodeStatusReportFrequency: 0s
nodeStatusUpdateFrequency: 0s
rotateCertificates: true
runtimeRequestTimeout: 0s
shutdownGracePeriod: 0s
shutdownGracePeriodCriticalPods: 0s
staticPodPath: /etc/kubernetes/manifests
streamingConnectionIdleTimeout: 0s
syncFrequency: 60s
volumeStatsAggPeriod: 0s
";
    assert_eq!(validation_errors(text), "");
    let configuration = Configuration::parse(text).unwrap_or_default();
    let default = Configuration::default();
    assert_eq!(
        (configuration.eviction.pressure_transition_period, configuration.image_gc.age_min),
        (default.eviction.pressure_transition_period, default.image_gc.age_min)
    );
    assert_eq!(configuration.client_ca, Some("/etc/kubernetes/pki/ca.crt".into()));
    assert_eq!(
        configuration.dns_servers,
        ["10.96.0.10".parse::<IpAddr>().unwrap_or(IpAddr::from([0, 0, 0, 0]))]
    );
}

#[test]
fn fixed_settings_are_reported_and_accepted_as_input() {
    let fields = serde_json::Value::Object(fixed_values());
    assert_eq!(fields["cgroupsPerQOS"], true);
    assert_eq!(fields["healthzPort"], 10248);
    assert_eq!(fields["authorization"]["webhook"]["cacheAuthorizedTTL"], "5m0s");
    assert_eq!(fields["enforceNodeAllocatable"], serde_json::json!(["pods"]));
    assert_eq!(validation_errors(&fields.to_string()), "");
}

#[test]
fn hardened_configuration_is_accepted() {
    let text = "
protectKernelDefaults: true
rotateCertificates: true
makeIPTablesUtilChains: true
readOnlyPort: 0
tlsCipherSuites: [TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256]
";
    assert_eq!(validation_errors(text), "");
    assert!(
        Configuration::parse(text).is_ok_and(|configuration| configuration.protect_kernel_defaults)
    );
}

#[test]
fn unsupported_settings_are_rejected_with_their_field_path() {
    let messages = validation_errors(
        "authentication: {anonymous: {enabled: true}}\n\
         cpuCFSQuota: false\n\
         syncFrequence: 1s\n\
         logging: {colour: red}",
    );
    for part in [
        "authentication.anonymous.enabled \"true\": this kubelet supports only false",
        "cpuCFSQuota \"false\": this kubelet supports only true",
        "syncFrequence \"1s\": unknown field",
        "logging.colour \"red\": unknown field",
    ] {
        assert!(messages.contains(part), "{part}: {messages}");
    }
}

#[test]
fn parallel_image_pull_limit_is_configurable() {
    let max_pulls =
        |text: &str| Configuration::parse(text).unwrap_or_default().max_parallel_image_pulls;
    assert_eq!(
        (
            max_pulls(""),
            max_pulls("serializeImagePulls: false"),
            max_pulls("serializeImagePulls: true")
        ),
        (5, 5, 1)
    );
    assert_eq!(max_pulls("serializeImagePulls: false\nmaxParallelImagePulls: 9"), 9);
    assert!(validation_errors("maxParallelImagePulls: 0").contains("must be a positive number"));
    assert!(
        validation_errors("serializeImagePulls: true\nmaxParallelImagePulls: 2")
            .contains("unless serializeImagePulls is false")
    );
}

#[test]
fn maximum_restart_backoff_is_configurable() {
    let max_period = |text: &str| {
        Configuration::parse(text).unwrap_or_default().max_container_restart_period.as_secs()
    };
    assert_eq!(
        (max_period(""), max_period("crashLoopBackOff: {maxContainerRestartPeriod: 5s}")),
        (300, 5)
    );
    assert!(
        validation_errors("crashLoopBackOff: {maxContainerRestartPeriod: 10m}")
            .contains("between 1s and 300s")
    );
}

#[test]
fn feature_gates_are_accepted_only_with_their_fixed_values() {
    assert_eq!(
        validation_errors(
            "featureGates: {RotateKubeletServerCertificate: true, GracefulNodeShutdown: true, \
             AllAlpha: false}"
        ),
        ""
    );
    let rejected = validation_errors("featureGates: {EventedPLEG: true, Nothing: true}");
    assert!(
        rejected.contains("featureGates[EventedPLEG] true: always disabled in this kubelet"),
        "{rejected}"
    );
    assert!(
        rejected.contains("featureGates[Nothing] true: unrecognized feature gate"),
        "{rejected}"
    );
}

#[test]
fn configuration_is_parsed_as_yaml_1_1() {
    let configuration =
        Configuration::parse("seccompDefault: yes\nfailSwapOn: off\n<<: {maxPods: 1_000}\n---\n")
            .unwrap();
    assert_eq!((configuration.seccomp_default, configuration.pods_max), (true, 1000));
    let error = anyhow::Error::from(Configuration::parse("maxPods: many").unwrap_err());
    assert!(format!("{error:#}").contains("maxPods: invalid type"), "{error:#}");
}
