//! Tests of the conversion from flags to options.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use kontiki_store::AutoCompaction;

use super::tuning::DEFAULT_QUOTA_BYTES;
use super::*;

fn parse_flags(arguments: &[&str]) -> Result<Options, Vec<String>> {
    let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
    from_settings(&Settings::new(&super::super::flags::TABLE, &arguments, &Default::default())?)
}

#[test]
fn defaults_match_etcd() {
    let options = parse_flags(&[]).unwrap();
    assert_eq!(options.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(
        options.initial_cluster,
        [("default".to_owned(), "http://localhost:2380".to_owned())]
    );
    assert_eq!(
        options.listen_client,
        [EndpointUrl { address: Address::Port("localhost:2379".to_owned()), tls: false }]
    );
    assert_eq!(options.quota_bytes, DEFAULT_QUOTA_BYTES);
    assert_eq!(options.auto_compaction, None);
}

#[test]
fn flags_are_applied_to_options() {
    let options = parse_flags(&[
        "--name=a",
        "--initial-cluster=a=http://1.1.1.1:1,a=http://1.1.1.1:2,b=http://2.2.2.2:1",
        "--election-timeout=900",
        "--heartbeat-interval=50",
        "--auto-compaction-retention=2",
        "--quota-backend-bytes=-1",
        "--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=false,CompactHashCheck=true,\
         StopGRPCServiceOnDefrag=true",
        "--compact-hash-check-time=5s",
        "--compaction-batch-limit=7",
        "--compaction-sleep-interval=1s",
        "--snapshot-count=100",
    ]);
    let options = options.unwrap();
    assert_eq!(options.initial_cluster.len(), 3);
    assert_eq!(options.election, (Duration::from_millis(300), Duration::from_millis(450)));
    assert_eq!(options.auto_compaction, Some(AutoCompaction::Periodic(Duration::from_secs(7200))));
    assert_eq!(options.quota_bytes, 0);
    assert!(options.initial_corrupt_check && options.leaves_to_defragment);
    assert_eq!(options.compaction_check_interval, Some(Duration::from_secs(5)));
    assert_eq!(options.compaction_steps, (7, Duration::from_secs(1)));
    assert_eq!((options.flush_entries, options.keep_entries), (50, 5000));
}

#[test]
fn request_limits_revision_compaction_and_pre_vote_are_configurable() {
    let options =
        parse_flags(&["--max-txn-ops=7", "--max-request-bytes=900", "--pre-vote=false"]).unwrap();
    assert_eq!(
        (options.txn_operations_max, options.request_bytes_max, options.pre_vote),
        (7, 900, false)
    );
    let defaults = parse_flags(&[]).unwrap();
    assert_eq!(
        (defaults.txn_operations_max, defaults.request_bytes_max, defaults.pre_vote),
        (128, 1_572_864, true)
    );
    let compaction = |retention: &str| {
        parse_flags(&["--auto-compaction-mode=revision", retention]).unwrap().auto_compaction
    };
    assert_eq!(
        compaction("--auto-compaction-retention=1000"),
        Some(AutoCompaction::Revision(1000))
    );
    assert_eq!(compaction("--auto-compaction-retention=0"), None);
}

#[test]
fn compaction_uses_batch_limit_and_sleeps_only_if_interval_is_set() {
    let steps = |arguments: &[&str]| parse_flags(arguments).unwrap().compaction_steps;
    assert_eq!(steps(&["--experimental-compaction-batch-limit=10"]), (10, Duration::ZERO));
    assert_eq!(steps(&["--compaction-sleep-interval=1s"]), (1000, Duration::from_secs(1)));
    assert!(steps(&[]).1.is_zero());
}

#[test]
fn set_member_local_addr_uses_first_non_loopback_peer_address() {
    let urls =
        "--initial-advertise-peer-urls=http://127.0.0.1:1,http://10.0.0.7:1,http://10.0.0.8:1";
    let cluster = "--initial-cluster=default=http://127.0.0.1:1,default=http://10.0.0.7:1,\
                   default=http://10.0.0.8:1";
    assert_eq!(parse_flags(&[urls, cluster]).unwrap().peer_address, None);
    let options = parse_flags(&[urls, cluster, "--feature-gates=SetMemberLocalAddr=true"]).unwrap();
    assert_eq!(options.peer_address, Some([10, 0, 0, 7].into()));
}

#[test]
fn unix_sockets_are_accepted_in_all_url_flags() {
    let options = parse_flags(&[
        "--listen-client-urls=unix://localhost:m10,http://127.0.0.1:2379,unix://localhost:m10",
        "--listen-client-http-urls=unix:///run/http",
        "--listen-metrics-urls=unix:///run/metrics",
        "--listen-peer-urls=unixs://peer",
        "--advertise-client-urls=unix://localhost:m10",
        "--initial-advertise-peer-urls=unixs://peer",
        "--peer-cert-file=c",
        "--peer-key-file=k",
        "--peer-trusted-ca-file=a",
    ]);
    let options = options.unwrap();
    let file =
        |path: &str, tls: bool| EndpointUrl { address: Address::File(PathBuf::from(path)), tls };
    let port = EndpointUrl { address: Address::Port("127.0.0.1:2379".to_owned()), tls: false };
    assert_eq!(options.listen_client, [file("localhost:m10", false), port]);
    assert_eq!(options.listen_client_http, [file("/run/http", false)]);
    assert_eq!(options.listen_metrics, [file("/run/metrics", false)]);
    assert_eq!(options.listen_peer, [file("peer", true)]);
    assert_eq!(options.advertise_client_urls, ["unix://localhost:m10"]);
    assert_eq!(options.initial_cluster, [("default".to_owned(), "unixs://peer".to_owned())]);
}

#[test]
fn validation_errors_use_etcd_messages() {
    let check = |arguments: &[&str], expected: &str| {
        let errors = parse_flags(arguments).unwrap_err();
        assert!(errors.iter().any(|error| error.contains(expected)), "{arguments:?}: {errors:?}");
    };
    check(&["--election-timeout=100"], "should be at least as 5 times as");
    check(
        &["--listen-metrics-urls=https://localhost:1"],
        "must be provided for metrics secure url",
    );
    check(
        &["--listen-client-urls=https://localhost:1"],
        "must be provided for client url with HTTPS scheme",
    );
    check(&["--listen-client-urls=localhost:1"], "URL scheme must be http, https, unix, or unixs");
    check(
        &["--advertise-client-urls=localhost:1"],
        "URL scheme must be http, https, unix, or unixs",
    );
    check(&["--initial-cluster=a=http://a"], "does not have the form");
    check(
        &["--listen-client-urls=unixs://a:1"],
        "must be provided for client url with HTTPS scheme",
    );
    check(&["--listen-metrics-urls=unix://"], "URL has no socket path");
    check(
        &["--listen-client-urls=unix://a:1", "--listen-client-http-urls=unix://a:1"],
        "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url \
         unix://a:1",
    );
    check(&["--listen-peer-urls=http://localhost"], "does not have the form");
    check(&["--initial-cluster=a"], "expected NAME=URL");
    check(&["--auto-compaction-mode=x"], "unknown auto-compaction-mode");
    check(&["--feature-gates=Nothing=true"], "unrecognized feature gate: Nothing");
    check(
        &["--auto-compaction-retention=5124095576030432"],
        "error parsing auto-compaction-retention",
    );
    check(
        &["--auto-compaction-mode=revision", "--auto-compaction-retention=-1"],
        "error parsing auto-compaction-retention",
    );
    check(&["--cert-file=a"], "must both be present");
    check(
        &["--peer-cert-file=c", "--peer-key-file=k", "--peer-client-cert-file=a"],
        "both be present or both absent",
    );
    check(&["--initial-cluster-state=x"], "new or existing");
}

#[test]
fn zero_values_have_etcd_semantics() {
    let options = parse_flags(&[
        "--snapshot-count=0",
        "--snapshot-catchup-entries=0",
        "--max-concurrent-streams=0",
        "--auth-token-ttl=0",
        "--compaction-batch-limit=0",
        "--bcrypt-cost=0",
        "--grpc-keepalive-timeout=0",
    ]);
    let options = options.unwrap();
    assert_eq!(
        (options.flush_entries, options.keep_entries, options.compaction_steps.0),
        (10_000, 5000, 1000)
    );
    assert_eq!((options.concurrent_streams_max, options.auth_token_ttl.as_secs()), (u32::MAX, 300));
    assert!(options.client_keep_alive.0.is_zero());
    assert_eq!(
        (options.bcrypt_cost, parse_flags(&["--bcrypt-cost=100"]).unwrap().bcrypt_cost),
        (10, 10)
    );
}
