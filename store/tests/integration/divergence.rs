//! Tests of members whose states differ although their logs appear to match.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::FutureExt;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1::{
    FingerprintRequest, ReportMajorityRequest, StateFingerprint,
    consistency_client::ConsistencyClient, fingerprint_response::State,
};
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::service::quarantine;
use kontiki_store::{Options, Service, StartError};

use crate::common::Running;
use crate::corruption::{copy, wait_until_closed};
use crate::restored::{Divergence, cluster, restore_with_divergent_member, start};

const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(TIMEOUT, Box::pin(polling)).await.expect(description);
}

async fn write(member: &Running, key: &'static str, times: usize) {
    for _ in 0..times {
        wait_until("a write succeeds", async || {
            member.put(pb::PutRequest { key: key.into(), ..Default::default() }).await.is_ok()
        })
        .await;
    }
}

async fn keys(member: &Running) -> Result<Vec<bytes::Bytes>, Error> {
    let all = pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        serializable: true,
        ..Default::default()
    };
    Ok(member.range(all).await?.kvs.into_iter().map(|kv| kv.key).collect())
}

async fn stop(running: Vec<Running>, members: &[Options]) {
    drop(running);
    for options in members {
        wait_until_closed(&options.data_dir).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_entries_that_the_majority_lost_does_not_start_and_keeps_them() {
    // The new history ends before the member's own, or after it.
    for (lost, new) in [(20, 1), (1, 20)] {
        let directory = tempfile::tempdir().unwrap();
        let mut members = cluster(directory.path(), &["a", "b", "c"]);
        for options in &mut members {
            // The check at startup needs the others to keep their leader, also on a busy machine.
            options.election = (Duration::from_millis(500), Duration::from_secs(1));
        }
        stop(start(&members).await, &members).await;
        let reverted = &members[..2];
        reverted.iter().for_each(|options| {
            copy(&options.data_dir, &options.data_dir.with_extension("snapshot"));
        });
        let running = start(&members).await;
        write(&running[2], "lost", lost).await;
        // Flushes the state, so that the member knows after its restart that the entries were
        // committed.
        running[2].defragment().await.unwrap();
        stop(running, &members).await;
        for options in reverted {
            std::fs::remove_dir_all(&options.data_dir).unwrap();
            std::fs::rename(options.data_dir.with_extension("snapshot"), &options.data_dir)
                .unwrap();
        }
        let majority = start(reverted).await;
        write(&majority[0], "new", new).await;

        let returned = Service::start(members[2].clone()).await.map(Running);
        assert!(
            matches!(returned, Err(StartError::Inconsistent)),
            "{lost} lost and {new} new writes"
        );
        write(&majority[0], "new", 1).await;
        assert_eq!(keys(&majority[0]).await.unwrap(), ["new"]);

        stop(majority, &members).await;
        let single = Service::start(members[2].clone()).await.map(Running);
        assert!(
            matches!(single, Err(StartError::Inconsistent)),
            "the quarantine does not depend on the others"
        );
        let forced = start(&[Options { force_new_cluster: true, ..members[2].clone() }]).await;
        assert_eq!(keys(&forced[0]).await.unwrap(), ["lost"]);
        assert!(!quarantine::is_marked(&members[2].data_dir));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_member_stops_only_once_a_majority_differs_from_it() {
    let directory = tempfile::tempdir().unwrap();
    let members = restore_with_divergent_member(directory.path(), Divergence::Value).await;
    let mut running = start(&members[1..]).await;
    let divergent = running.pop().unwrap();
    let healthy = running.pop().unwrap();
    let divergent_id = divergent.member_id();
    wait_until("both report the difference", async || {
        healthy.divergence().disputed.contains(&divergent_id)
            && divergent.divergence().disputed.contains(&healthy.member_id())
    })
    .await;
    assert!(
        healthy.failed().now_or_never().is_none() && divergent.failed().now_or_never().is_none()
    );
    assert!(
        healthy.request_resync(divergent_id).await.is_err(),
        "a running member rejects a resync"
    );

    let _third = Running(Service::start(members[0].clone()).await.unwrap());
    tokio::time::timeout(TIMEOUT, divergent.failed()).await.unwrap();
    assert_eq!(keys(&divergent).await, Err(Error::Corrupt));
    assert!(
        divergent
            .watch(pb::WatchCreateRequest { key: "k".into(), ..Default::default() })
            .await
            .is_err()
    );
    assert!(divergent.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await.is_err());
    write(&healthy, "more", 1).await;
    drop(divergent);

    let operator = async {
        wait_until("the majority names the member", async || {
            healthy.divergence().diverged == BTreeSet::from([divergent_id])
        })
        .await;
        wait_until("the member accepts a resync", async || {
            healthy.request_resync(divergent_id).await.is_ok()
        })
        .await;
    };
    let peer_urls = tokio::join!(Box::pin(quarantine::serve(&members[2])), operator).0.unwrap();
    assert_eq!(peer_urls.len(), 3);
}

/// A member that was reverted to the time before the others joined does not know whom to compare
/// itself with.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_stops_if_a_reported_majority_differs_from_it() {
    let directory = tempfile::tempdir().unwrap();
    let members = cluster(directory.path(), &["alone"]);
    let single = start(&members).await.remove(0);
    let member = single.member_id();
    let index = single.status().await.unwrap().raft_applied_index;
    let mut client =
        ConsistencyClient::connect(members[0].initial_cluster[0].1.clone()).await.unwrap();
    let mut state = None;
    wait_until("the member has a fingerprint", async || {
        state = client
            .fingerprint(FingerprintRequest { member, index })
            .await
            .unwrap()
            .into_inner()
            .state;
        state.is_some()
    })
    .await;
    let Some(State::Fingerprint(local)) = state else { panic!("{state:?}") };
    let other = StateFingerprint { digest: !local.digest, ..local };
    let report = |member, index, fingerprint| ReportMajorityRequest {
        member,
        index,
        fingerprint: Some(fingerprint),
    };

    client.report_majority(report(member, index, local)).await.unwrap();
    client.report_majority(report(member, index + 100, other)).await.unwrap();
    client.report_majority(report(!member, index, other)).await.unwrap_err();
    assert_eq!(keys(&single).await, Ok(vec![]));

    // The member may stop before it responds.
    drop(client.report_majority(report(member, index, other)).await);
    tokio::time::timeout(TIMEOUT, single.failed()).await.unwrap();
    assert!(quarantine::is_marked(&members[0].data_dir));
}
