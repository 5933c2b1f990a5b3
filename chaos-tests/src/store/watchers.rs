//! gRPC watchers. They move between members, including lagging ones, and resume from the last
//! revision that they received.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream};
use kontiki_judge::{
    check::watch::{ONE_KEY, WatchLog},
    trace::Trace,
    wire,
};
use kontiki_proto::etcdserverpb::{
    self as pb, watch_client::WatchClient, watch_request::RequestUnion,
};
use parking_lot::Mutex;
use rand::{Rng, rngs::StdRng};
use tonic::{Status, transport::Channel};

use super::{
    MEMBERS,
    records::{Records, received_revision},
};

/// Runs one watcher, of the whole key range or of a single key.
pub async fn watch(
    records: Arc<Records>,
    index: usize,
    one_key: bool,
    members: [Channel; MEMBERS],
    mut rng: StdRng,
) {
    let (watched, key, range_end) = if one_key {
        (&records.one_key_watchers[index], wire::key(ONE_KEY), "".into())
    } else {
        (&records.all_keys_watchers[index], "key/".into(), "key0".into())
    };
    let template = pb::WatchCreateRequest {
        key,
        range_end,
        prev_kv: true,
        progress_notify: true,
        ..Default::default()
    };
    loop {
        let member = rng.random_range(0..MEMBERS);
        let request = pb::WatchCreateRequest {
            start_revision: received_revision(watched) + 1,
            ..template.clone()
        };
        records.trace.log(format_args!(
            "{} resumes at {} on member {member}",
            watched.lock().name,
            request.start_revision
        ));
        let duration = Duration::from_millis(rng.random_range(500..3000));
        // The result is ignored: the next iteration resumes the watch on a random member.
        drop(
            tokio::time::timeout(
                duration,
                Box::pin(listen(members[member].clone(), request, watched, &records.trace)),
            )
            .await,
        );
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..100))).await;
    }
}

async fn listen(
    member: Channel,
    request: pb::WatchCreateRequest,
    watched: &Mutex<WatchLog>,
    trace: &Trace,
) -> Result<(), Status> {
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) };
    let mut responses = WatchClient::new(member)
        .watch(stream::iter([create]).chain(stream::pending()))
        .await?
        .into_inner();
    while let Some(response) = responses.message().await? {
        // The revision in a `created` or `canceled` response does not indicate progress, so skip
        // such responses unless they report a compaction.
        if !response.created && !response.canceled || response.compact_revision > 0 {
            watched.lock().messages.push(wire::message(&response, trace.now_ms()));
        }
        if response.canceled {
            break;
        }
    }
    Ok(())
}
