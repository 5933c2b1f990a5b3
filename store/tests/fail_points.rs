//! Tests which requests a member blocks while it sleeps at a fail point, which etcd's suites
//! verify. Fail points are process-wide, so one test covers them all.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;
use std::time::Duration;

use futures::FutureExt;
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use kontiki_store::{Options, Service, fail_points};
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

mod common;
use common::{Running, unique_loopback_address};

const TIMEOUT: Duration = Duration::from_secs(20);

fn get(serializable: bool) -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), serializable, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fail_points_block_the_same_requests_as_in_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let ip = unique_loopback_address();
    let client = SocketAddr::new(ip, 2379);
    let peer = SocketAddr::new(ip, 2380);
    let mut options = Options::new("a", directory.path().join("a"), client, peer);
    options.initial_cluster = vec![("a".to_owned(), format!("http://{peer}"))];
    options.leaves_to_defragment = true;
    let handle = Running(Service::start(options).await.unwrap());
    tokio::time::timeout(TIMEOUT, handle.ready()).await.unwrap().unwrap();
    handle.range(get(false)).await.unwrap();

    // Reads must block too. Otherwise a test client keeps issuing writes with unknown outcomes, too
    // many for a linearizability checker to order.
    assert!(
        handle.range(get(false)).now_or_never().is_some(),
        "a single member reads without a round trip"
    );
    fail_points::set("raftAfterSave", r#"sleep("1s")"#).unwrap();
    assert!(
        handle.range(get(false)).now_or_never().is_none(),
        "a linearizable read blocks while the log is paused"
    );
    assert!(
        handle.range(get(true)).now_or_never().is_some(),
        "a serializable read does not wait for the log"
    );
    fail_points::set("raftAfterSave", "off").unwrap();

    fail_points::set("defragOpenFileError", r#"return("no space")"#).unwrap();
    assert!(handle.defragment().await.unwrap_err().to_string().contains("no space"));
    fail_points::set("defragOpenFileError", "off").unwrap();

    fail_points::set("defragBeforeCopy", r#"sleep("100ms")"#).unwrap();
    let channel =
        Endpoint::from_shared(format!("http://{client}")).unwrap().connect().await.unwrap();
    let mut health = HealthClient::new(channel.clone());
    let mut maintenance = pb::maintenance_client::MaintenanceClient::new(channel);
    let defragmenting =
        async { while maintenance.defragment(pb::DefragmentRequest {}).await.is_ok() {} };
    let probing = async {
        let mut was_not_serving = false;
        let mut was_blocked = false;
        while !(was_not_serving && was_blocked) {
            let response = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
            was_not_serving |= response.status() == ServingStatus::NotServing;
            was_blocked |= handle.range(get(true)).now_or_never().is_none();
        }
    };
    let observed = async {
        tokio::select! { () = defragmenting => false, () = probing => true }
    };
    assert!(
        tokio::time::timeout(TIMEOUT, observed).await.unwrap(),
        "the health check fails during defragmentation"
    );
    fail_points::set("defragBeforeCopy", "off").unwrap();
}
