//! From flags to what the store is started with.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_store::tls::self_signed;
use kontiki_store::{Address, AutoCompaction, ClusterState, Options, Place, TlsFiles};

use crate::flags::Settings;

/// etcd's default quota.
const QUOTA_BYTES: u64 = 2 << 30;
/// Nobody asks for a snapshot that often who does not want to see members that need one.
const FEW_REQUESTS: u64 = 1000;
/// One TLS identity's flags: a prefix before each name.
const CLIENT: &str = "";
const PEER: &str = "peer-";
/// Flags that say where connections come in.
const LISTENING: [&str; 4] = ["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls", "listen-peer-urls"];

/// Options, or every mistake.
pub fn options(settings: &Settings) -> Result<Options, Vec<String>> {
    let mut mistakes = Vec::new();
    let options = collect(settings, &mut mistakes);
    if mistakes.is_empty() { Ok(options) } else { Err(mistakes) }
}

fn collect(settings: &Settings, mistakes: &mut Vec<String>) -> Options {
    let name = settings.text("name").to_owned();
    let data_dir = match settings.text("data-dir") {
        "" => PathBuf::from(format!("{name}.etcd")),
        path => PathBuf::from(path),
    };
    let listen = |flag: &str, mistakes: &mut Vec<String>| -> Vec<Place> {
        urls(settings, flag).iter().filter_map(|url| or_mistake(place(flag, url), mistakes)).collect()
    };
    let nowhere = Place { address: Address::Port(String::new()), tls: false };
    let mut options = Options::new(&name, data_dir, nowhere.clone(), nowhere);
    options.listen_client = listen("listen-client-urls", mistakes);
    options.listen_client_http = listen("listen-client-http-urls", mistakes);
    options.listen_metrics = listen("listen-metrics-urls", mistakes);
    options.extensive_metrics = settings.text("metrics") == "extensive";
    options.listen_peer = listen("listen-peer-urls", mistakes);
    no_file_twice(settings, mistakes);
    options.log_dir = Some(settings.text("wal-dir")).filter(|path| !path.is_empty()).map(PathBuf::from);
    options.advertise_client_urls = told(settings, "advertise-client-urls", mistakes);
    options.advertise_peer_urls = told(settings, "initial-advertise-peer-urls", mistakes);
    options.initial_cluster = initial_cluster(settings, &name, mistakes);
    options.initial_cluster_token = settings.text("initial-cluster-token").to_owned();
    options.initial_cluster_state = match settings.text("initial-cluster-state") {
        "new" => ClusterState::New,
        "existing" => ClusterState::Existing,
        other => {
            mistakes.push(format!("invalid value {other:?} for --initial-cluster-state: new or existing"));
            ClusterState::New
        }
    };
    options.force_new_cluster = settings.is_on("force-new-cluster");
    options.auto_compaction = or_mistake(auto_compaction(settings), mistakes).flatten();
    numbers(settings, &mut options, mistakes);
    elections(settings, &mut options, mistakes);
    identities(settings, &mut options, mistakes);
    features(settings, &mut options, mistakes);
    options
}

fn or_mistake<T>(result: Result<T, String>, mistakes: &mut Vec<String>) -> Option<T> {
    result.map_err(|mistake| mistakes.push(mistake)).ok()
}

/// Each once, as with etcd.
fn urls(settings: &Settings, flag: &str) -> Vec<String> {
    let mut urls = settings.list(flag);
    let mut seen = BTreeSet::new();
    urls.retain(|url| seen.insert(url.clone()));
    urls
}

fn place(flag: &str, url: &str) -> Result<Place, String> {
    url.parse().map_err(|mistake| format!("--{flag} {url:?}: {mistake}"))
}

/// What others are told, as it was written.
fn told(settings: &Settings, flag: &str, mistakes: &mut Vec<String>) -> Vec<String> {
    let urls = settings.list(flag);
    mistakes.extend(urls.iter().filter_map(|url| place(flag, url).err()));
    urls
}

/// A socket's file serves one thing; two ports that are the same are found when they are bound.
fn no_file_twice(settings: &Settings, mistakes: &mut Vec<String>) {
    let mut seen: Vec<(Address, &str)> = Vec::new();
    for flag in LISTENING {
        for url in urls(settings, flag) {
            let Ok(Place { address: address @ Address::File(_), .. }) = url.parse() else { continue };
            match seen.iter().find(|(other, _)| *other == address) {
                Some((_, other)) => mistakes.push(format!("cannot bind both --{other} and --{flag} on the same url {url}")),
                None => seen.push((address, flag)),
            }
        }
    }
}

fn initial_cluster(settings: &Settings, name: &str, mistakes: &mut Vec<String>) -> Vec<(String, String)> {
    let given = settings.list("initial-cluster");
    if given.is_empty() {
        return settings.list("initial-advertise-peer-urls").into_iter().map(|url| (name.to_owned(), url)).collect();
    }
    let member = |member: &String| {
        let Some((name, url)) = member.split_once('=') else {
            return Err(format!("--initial-cluster {member:?}: a member is NAME=URL"));
        };
        place("initial-cluster", url).map(|_| (name.to_owned(), url.to_owned()))
    };
    given.iter().filter_map(|given| or_mistake(member(given), mistakes)).collect()
}

fn auto_compaction(settings: &Settings) -> Result<Option<AutoCompaction>, String> {
    let retention = settings.text("auto-compaction-retention");
    let mode = match settings.text("auto-compaction-mode") {
        "periodic" => match retention.parse::<u64>() {
            // A number alone is hours.
            Ok(hours) => AutoCompaction::Periodic(Duration::from_secs(hours * 3600)),
            Err(_) => match kontiki_store::duration::parse(retention) {
                Some(period) => AutoCompaction::Periodic(period),
                None => return Err(format!("error parsing auto-compaction-retention {retention:?}")),
            },
        },
        "revision" => match retention.parse::<i64>() {
            Ok(revisions @ 0..) => AutoCompaction::Revision(revisions),
            _ => return Err(format!("error parsing auto-compaction-retention {retention:?}")),
        },
        other => return Err(format!("unknown auto-compaction-mode {other:?}")),
    };
    let none = matches!(mode, AutoCompaction::Periodic(Duration::ZERO) | AutoCompaction::Revision(0));
    Ok(Some(mode).filter(|_| !none))
}

fn numbers(settings: &Settings, options: &mut Options, mistakes: &mut Vec<String>) {
    let positive = |flag: &str, mistakes: &mut Vec<String>| -> u64 {
        let number = settings.number(flag);
        u64::try_from(number).unwrap_or_else(|_| {
            mistakes.push(format!("invalid value {number} for --{flag}: it must not be negative"));
            0
        })
    };
    // For some flags 0 is etcd's way to say: as usual.
    let or_usual = |flag: &str, mistakes: &mut Vec<String>| -> u64 {
        match positive(flag, mistakes) {
            0 => settings.default_of(flag).parse().unwrap_or(0),
            number => number,
        }
    };
    let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
    // An entry holds the requests that came together: that matters to those who wait for a member to fall behind by a few of them.
    let entries = |requests: u64| if requests < FEW_REQUESTS { requests.div_ceil(2) } else { requests };
    options.flush_entries = entries(or_usual("snapshot-count", mistakes));
    options.keep_entries = entries(or_usual("snapshot-catchup-entries", mistakes));
    options.txn_operations_max = size(positive("max-txn-ops", mistakes));
    options.request_bytes_max = size(positive("max-request-bytes", mistakes));
    options.concurrent_streams_max = u32::try_from(or_usual("max-concurrent-streams", mistakes)).unwrap_or(u32::MAX);
    options.learners_max = size(positive("max-learners", mistakes));
    options.bcrypt_cost =
        u32::try_from(positive("bcrypt-cost", mistakes)).ok().filter(|cost| (4..=31).contains(cost)).unwrap_or(10);
    options.auth_token = settings.text("auth-token").to_owned();
    options.auth_token_ttl = Duration::from_secs(or_usual("auth-token-ttl", mistakes));
    options.quota_bytes = match settings.number("quota-backend-bytes") {
        0 => QUOTA_BYTES,
        // etcd's way to say: no bound.
        bytes => u64::try_from(bytes).unwrap_or(0),
    };
    let (silence, patience) = (settings.duration("grpc-keepalive-interval"), settings.duration("grpc-keepalive-timeout"));
    // Nobody is pinged who would have no time to answer.
    options.client_keep_alive = (if patience.is_zero() { Duration::ZERO } else { silence }, patience);
    options.watch_progress_interval = settings.duration("watch-progress-notify-interval");
    options.corrupt_check_interval = settings.duration("corrupt-check-time");
    let rests = settings.is_given("compaction-sleep-interval");
    if rests || settings.is_given("compaction-batch-limit") {
        options.compaction_steps.0 = size(or_usual("compaction-batch-limit", mistakes));
    }
    // Cleaning up holds up no write here: it rests only where somebody says so.
    if rests {
        options.compaction_steps.1 = settings.duration("compaction-sleep-interval");
    }
    options.slow_request = settings.duration("warning-unary-request-duration");
    options.gateway = settings.is_on("enable-grpc-gateway");
    options.origins = Some(settings.list("cors"));
    options.strict_reconfig_check = settings.is_on("strict-reconfig-check");
    options.pre_vote = settings.is_on("pre-vote");
}

/// etcd's timeout T becomes T/3 to T/2, since a campaign begins only after the leader's lease is over too.
fn elections(settings: &Settings, options: &mut Options, mistakes: &mut Vec<String>) {
    let milliseconds = |flag: &str| Duration::from_millis(u64::try_from(settings.number(flag)).unwrap_or(0));
    let (heartbeat, election) = (milliseconds("heartbeat-interval"), milliseconds("election-timeout"));
    if heartbeat.is_zero() || election.is_zero() {
        mistakes.push("--heartbeat-interval and --election-timeout must be >0".to_owned());
    }
    if election < heartbeat * 5 {
        let (election, heartbeat) = (election.as_millis(), heartbeat.as_millis());
        mistakes.push(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        ));
    }
    if election > Duration::from_secs(50) {
        mistakes.push("--election-timeout is too long, and should be set less than 50000ms".to_owned());
    }
    if !settings.is_given("heartbeat-interval") && !settings.is_given("election-timeout") {
        // The store's own defaults, which are quicker than etcd's.
        return;
    }
    options.election = (election / 3, election / 2);
    // Several heartbeats have to fit.
    options.heartbeat = heartbeat.min(election / 9);
}

fn identities(settings: &Settings, options: &mut Options, mistakes: &mut Vec<String>) {
    let hosts = |places: &[Place]| -> Vec<String> {
        // What is no ASCII cannot stand in a certificate.
        let names = places.iter().map(Place::host).filter(|host| !host.is_empty() && host.is_ascii());
        names.map(str::to_owned).collect()
    };
    let years = u32::try_from(settings.number("self-signed-cert-validity")).unwrap_or(1);
    let folder = |name: &str| options.data_dir.join("fixtures").join(name);
    let clients_secure = options.listen_client.iter().chain(&options.listen_client_http).any(|listen| listen.tls);
    let metrics_secure = options.listen_metrics.iter().any(|listen| listen.tls);
    let peers_secure = options.listen_peer.iter().any(|listen| listen.tls);
    let client = identity(settings, CLIENT, &folder("client"), &hosts(&options.listen_client), years);
    let peer = identity(settings, PEER, &folder("peer"), &hosts(&options.listen_peer), years);
    let (client, peer) = (or_mistake(client, mistakes).flatten(), or_mistake(peer, mistakes).flatten());
    if clients_secure && client.is_none() {
        mistakes.push("TLS key/cert (--cert-file, --key-file) must be provided for client url with HTTPS scheme".to_owned());
    } else if metrics_secure && client.is_none() {
        mistakes.push("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".to_owned());
    }
    if peers_secure && peer.is_none() {
        mistakes
            .push("TLS key/cert (--peer-cert-file, --peer-key-file) must be provided for peer url with HTTPS scheme".to_owned());
    }
    options.client_tls = client;
    options.certificates_name_users = settings.is_on("client-cert-auth");
    options.peer_tls = peer;
}

fn identity(settings: &Settings, prefix: &str, folder: &Path, hosts: &[String], years: u32) -> Result<Option<TlsFiles>, String> {
    let path = |flag: &str| Some(settings.text(&format!("{prefix}{flag}"))).filter(|text| !text.is_empty()).map(PathBuf::from);
    let mut files = match (path("cert-file"), path("key-file")) {
        (Some(cert), Some(key)) => TlsFiles { cert, key, ..TlsFiles::default() },
        (None, None) if settings.is_on(&format!("{prefix}auto-tls")) => {
            self_signed::keep(folder, hosts, years).map_err(|error| format!("--{prefix}auto-tls: {error}"))?
        }
        (None, None) => return Ok(None),
        _ => return Err(format!("--{prefix}cert-file and --{prefix}key-file must both be present")),
    };
    files.ca = path("trusted-ca-file");
    let demands = settings.is_on(&format!("{prefix}client-cert-auth"));
    if demands && files.ca.is_none() {
        return Err(format!(
            "--{prefix}client-cert-auth needs --{prefix}trusted-ca-file: the authorities that are trusted must be named"
        ));
    }
    if prefix == PEER {
        if files.ca.is_none() && !files.trusts_anyone {
            // As with etcd; somebody may have made the network such that only peers reach the port.
            tracing::warn!("without --peer-trusted-ca-file whoever reaches the port for peers is taken for one");
        }
        if path("client-cert-file").is_some() != path("client-key-file").is_some() {
            return Err("--peer-client-cert-file and --peer-client-key-file must both be present or both absent".to_owned());
        }
        files.client = path("client-cert-file").zip(path("client-key-file"));
        files.common_names = settings.list("peer-cert-allowed-cn");
        files.host_names = settings.list("peer-cert-allowed-hostname");
        files.revoked = path("crl-file");
        files.from_their_address = !settings.is_on("peer-skip-client-san-verification");
    } else {
        files.host_names = settings.list("client-cert-allowed-hostname");
        files.revoked = path("client-crl-file");
    }
    versions(settings, &settings.list("cipher-suites"), &mut files)?;
    Ok(Some(files))
}

/// Which TLS is spoken.
pub(super) fn versions(settings: &Settings, cipher_suites: &[String], files: &mut TlsFiles) -> Result<(), String> {
    files.cipher_suites = cipher_suites.to_vec();
    files.only_tls13 = settings.text("tls-min-version") == "TLS1.3";
    files.only_tls12 = settings.text("tls-max-version") == "TLS1.2";
    for (flag, value) in ["tls-min-version", "tls-max-version"].map(|flag| (flag, settings.text(flag))) {
        if !matches!(value, "" | "TLS1.2" | "TLS1.3") {
            return Err(format!("--{flag} {value:?}: TLS1.2 or TLS1.3"));
        }
    }
    if files.only_tls12 && files.only_tls13 {
        return Err("min version (TLS1.3) is greater than max version (TLS1.2)".to_owned());
    }
    if files.only_tls13 && !files.cipher_suites.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }
    Ok(())
}

/// Gates of etcd.
const GATES: [&str; 9] = [
    "InitialCorruptCheck",
    "CompactHashCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
    "FastLeaseKeepAlive",
    "PriorityRequest",
    "SetMemberLocalAddr",
];

fn features(settings: &Settings, options: &mut Options, mistakes: &mut Vec<String>) {
    options.initial_corrupt_check = settings.is_on("initial-corrupt-check");
    options.leaves_to_defragment = settings.is_on("stop-grpc-service-on-defrag");
    let compared = settings.duration("compact-hash-check-time");
    options.compaction_check_interval = settings.is_on("compact-hash-check-enabled").then_some(compared);
    for gate in settings.list("feature-gates") {
        let (name, value) = gate.split_once('=').unwrap_or((&gate, ""));
        let on = match value {
            "true" => true,
            "false" => false,
            _ => {
                mistakes.push(format!("missing bool value for feature gate {name:?}"));
                continue;
            }
        };
        match name {
            "InitialCorruptCheck" => options.initial_corrupt_check = on,
            "StopGRPCServiceOnDefrag" => options.leaves_to_defragment = on,
            "CompactHashCheck" => options.compaction_check_interval = on.then_some(compared),
            "SetMemberLocalAddr" => options.peer_address = own_address(&options.advertise_peer_urls).filter(|_| on),
            known if GATES.contains(&known) => {}
            _ => mistakes.push(format!("unrecognized feature gate: {name}")),
        }
    }
}

/// The first address under which peers know this member, unless it leads nowhere from elsewhere.
fn own_address(urls: &[String]) -> Option<IpAddr> {
    let places = urls.iter().filter_map(|url| url.parse::<Place>().ok());
    let mut addresses = places.filter_map(|place| place.host().parse::<IpAddr>().ok());
    addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn given(arguments: &[&str]) -> Result<Options, Vec<String>> {
        let arguments: Vec<String> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        options(&Settings::new(&super::super::flags::TABLE, &arguments, &Default::default())?)
    }

    #[test]
    fn without_flags_it_is_etcds_default_member() {
        let options = given(&[]).unwrap();
        assert_eq!(options.data_dir, PathBuf::from("default.etcd"));
        assert_eq!(options.initial_cluster, [("default".to_owned(), "http://localhost:2380".to_owned())]);
        assert_eq!(options.listen_client, [Place { address: Address::Port("localhost:2379".to_owned()), tls: false }]);
        assert_eq!(options.quota_bytes, QUOTA_BYTES);
        assert_eq!(options.auto_compaction, None);
    }

    #[test]
    fn what_is_given_is_honoured() {
        let options = given(&[
            "--name=a",
            "--initial-cluster=a=http://1.1.1.1:1,a=http://1.1.1.1:2,b=http://2.2.2.2:1",
            "--election-timeout=900",
            "--heartbeat-interval=50",
            "--auto-compaction-retention=2",
            "--quota-backend-bytes=-1",
            "--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=false,CompactHashCheck=true,StopGRPCServiceOnDefrag=true",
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
    fn bounds_of_requests_compaction_by_revisions_and_pre_vote_are_as_is_said() {
        let options = given(&["--max-txn-ops=7", "--max-request-bytes=900", "--pre-vote=false"]).unwrap();
        assert_eq!((options.txn_operations_max, options.request_bytes_max, options.pre_vote), (7, 900, false));
        let usual = given(&[]).unwrap();
        assert_eq!((usual.txn_operations_max, usual.request_bytes_max, usual.pre_vote), (128, 1_572_864, true));
        let kept = |retention: &str| given(&["--auto-compaction-mode=revision", retention]).unwrap().auto_compaction;
        assert_eq!(kept("--auto-compaction-retention=1000"), Some(AutoCompaction::Revision(1000)));
        assert_eq!(kept("--auto-compaction-retention=0"), None);
    }

    #[test]
    fn steps_of_compaction_are_as_large_as_is_said_and_rest_only_where_that_is_said_too() {
        let steps = |arguments: &[&str]| given(arguments).unwrap().compaction_steps;
        assert_eq!(steps(&["--experimental-compaction-batch-limit=10"]), (10, Duration::ZERO));
        assert_eq!(steps(&["--compaction-sleep-interval=1s"]), (1000, Duration::from_secs(1)));
        assert!(steps(&[]).1.is_zero());
    }

    #[test]
    fn peers_are_called_from_the_address_that_they_know() {
        let urls = "--initial-advertise-peer-urls=http://127.0.0.1:1,http://10.0.0.7:1,http://10.0.0.8:1";
        let cluster = "--initial-cluster=default=http://127.0.0.1:1,default=http://10.0.0.7:1,default=http://10.0.0.8:1";
        assert_eq!(given(&[urls, cluster]).unwrap().peer_address, None);
        let options = given(&[urls, cluster, "--feature-gates=SetMemberLocalAddr=true"]).unwrap();
        assert_eq!(options.peer_address, Some([10, 0, 0, 7].into()));
    }

    #[test]
    fn sockets_files_stand_wherever_ports_do() {
        let options = given(&[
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
        let file = |path: &str, tls: bool| Place { address: Address::File(PathBuf::from(path)), tls };
        let port = Place { address: Address::Port("127.0.0.1:2379".to_owned()), tls: false };
        assert_eq!(options.listen_client, [file("localhost:m10", false), port]);
        assert_eq!(options.listen_client_http, [file("/run/http", false)]);
        assert_eq!(options.listen_metrics, [file("/run/metrics", false)]);
        assert_eq!(options.listen_peer, [file("peer", true)]);
        assert_eq!(options.advertise_client_urls, ["unix://localhost:m10"]);
        assert_eq!(options.initial_cluster, [("default".to_owned(), "unixs://peer".to_owned())]);
    }

    #[test]
    fn mistakes_are_told_in_etcds_words() {
        let check = |arguments: &[&str], part: &str| {
            let mistakes = given(arguments).unwrap_err();
            assert!(mistakes.iter().any(|mistake| mistake.contains(part)), "{arguments:?}: {mistakes:?}");
        };
        check(&["--election-timeout=100"], "should be at least as 5 times as");
        check(&["--listen-metrics-urls=https://localhost:1"], "must be provided for metrics secure url");
        check(&["--listen-client-urls=https://localhost:1"], "must be provided for client url with HTTPS scheme");
        check(&["--listen-client-urls=localhost:1"], "URL scheme must be http, https, unix, or unixs");
        check(&["--advertise-client-urls=localhost:1"], "URL scheme must be http, https, unix, or unixs");
        check(&["--initial-cluster=a=http://a"], "does not have the form");
        check(&["--listen-client-urls=unixs://a:1"], "must be provided for client url with HTTPS scheme");
        check(&["--listen-metrics-urls=unix://"], "the URL names no file");
        check(
            &["--listen-client-urls=unix://a:1", "--listen-client-http-urls=unix://a:1"],
            "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url unix://a:1",
        );
        check(&["--listen-peer-urls=http://localhost"], "does not have the form");
        check(&["--initial-cluster=a"], "a member is NAME=URL");
        check(&["--auto-compaction-mode=x"], "unknown auto-compaction-mode");
        check(&["--feature-gates=Nothing=true"], "unrecognized feature gate: Nothing");
        check(&["--auto-compaction-mode=revision", "--auto-compaction-retention=-1"], "error parsing auto-compaction-retention");
        check(&["--cert-file=a"], "must both be present");
        check(&["--peer-cert-file=c", "--peer-key-file=k", "--peer-client-cert-file=a"], "both be present or both absent");
        check(&["--initial-cluster-state=x"], "new or existing");
    }

    #[test]
    fn zero_means_what_it_means_to_etcd() {
        let options = given(&[
            "--snapshot-count=0",
            "--snapshot-catchup-entries=0",
            "--max-concurrent-streams=0",
            "--auth-token-ttl=0",
            "--compaction-batch-limit=0",
            "--bcrypt-cost=0",
            "--grpc-keepalive-timeout=0",
        ]);
        let options = options.unwrap();
        assert_eq!((options.flush_entries, options.keep_entries, options.compaction_steps.0), (10_000, 5000, 1000));
        assert_eq!((options.concurrent_streams_max, options.auth_token_ttl.as_secs()), (u32::MAX, 300));
        assert!(options.client_keep_alive.0.is_zero());
        assert_eq!((options.bcrypt_cost, given(&["--bcrypt-cost=100"]).unwrap().bcrypt_cost), (10, 10));
    }
}
