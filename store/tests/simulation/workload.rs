//! The client workload. Each client is a task on its member's runtime and dies with it; its pending
//! request stays in the history without a response.

use std::sync::Arc;
use std::time::Duration;

use kontiki_judge::calls::{LastRevisions, generate_call, record_revisions};
use kontiki_judge::wire;
use kontiki_proto::etcdserverpb::{request_op::Request, response_op::Response};
use kontiki_store::Handle;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use rand::Rng;
use rand::rngs::StdRng;

use crate::history::{Call, CallResponse, History, Value};

/// Runs one client until its task is dropped.
pub async fn client(
    name: String,
    handle: Handle,
    history: Arc<History>,
    mut random: StdRng,
    pause_ms: u64,
) {
    let mut counter: Value = random.random::<u32>().into();
    counter <<= 16;
    // Earlier results, used to generate comparisons that often succeed.
    let mut last_revisions = LastRevisions::new();
    loop {
        tokio::time::sleep(Duration::from_millis(random.random_range(0..=pause_ms))).await;
        let call = generate_call(&mut random, &mut counter, &last_revisions);
        let operation_id = history.record_invocation(&name, call.clone());
        match send(&handle, &call).await {
            Ok(response) => {
                record_revisions(&mut last_revisions, &call, &response);
                history.record_response(operation_id, response);
            }
            Err(error) if error.certainly_not_applied() => history.record_rejection(operation_id),
            Err(error) => history.record_indeterminate(operation_id, &error),
        }
    }
}

async fn send(handle: &Handle, call: &Call) -> Result<CallResponse, Error> {
    Ok(wire::to_response(match wire::to_request(call) {
        Request::RequestPut(request) => Response::ResponsePut(handle.put(request).await?),
        Request::RequestRange(request) => Response::ResponseRange(handle.range(request).await?),
        Request::RequestDeleteRange(request) => {
            Response::ResponseDeleteRange(handle.delete_range(request).await?)
        }
        Request::RequestTxn(request) => Response::ResponseTxn(handle.txn(request).await?),
    }))
}
