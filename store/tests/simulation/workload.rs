//! The client workload. Each client is a task on its member's runtime and dies with it; its pending
//! request stays in the history without a response.

use std::sync::Arc;
use std::time::Duration;

use kontiki_judge::calls::{Seen, draw, remember};
use kontiki_judge::wire;
use kontiki_proto::etcdserverpb::{request_op::Request, response_op::Response};
use kontiki_store::Handle;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use rand::Rng;
use rand::rngs::StdRng;

use crate::history::{Answer, Call, History, Value};

/// Runs one client until its task is dropped.
pub async fn client(
    name: String,
    handle: Handle,
    history: Arc<History>,
    mut random: StdRng,
    pause_ms: u64,
) {
    let mut next: Value = random.random::<u32>().into();
    next <<= 16;
    // Earlier results, used to generate comparisons that often succeed.
    let mut seen = Seen::new();
    loop {
        tokio::time::sleep(Duration::from_millis(random.random_range(0..=pause_ms))).await;
        let call = draw(&mut random, &mut next, &seen);
        let number = history.begin(&name, call.clone());
        match ask(&handle, &call).await {
            Ok(answer) => {
                remember(&mut seen, &call, &answer);
                history.answered(number, answer);
            }
            Err(error) if error.certainly_not_applied() => history.refused(number),
            Err(error) => history.unknown(number, &error),
        }
    }
}

async fn ask(handle: &Handle, call: &Call) -> Result<Answer, Error> {
    Ok(wire::answer(match wire::to_request(call) {
        Request::RequestPut(request) => Response::ResponsePut(handle.put(request).await?),
        Request::RequestRange(request) => Response::ResponseRange(handle.range(request).await?),
        Request::RequestDeleteRange(request) => {
            Response::ResponseDeleteRange(handle.delete_range(request).await?)
        }
        Request::RequestTxn(request) => Response::ResponseTxn(handle.txn(request).await?),
    }))
}
