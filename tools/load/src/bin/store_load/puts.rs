//! Puts of numbered keys, and a check that no acknowledged write is lost.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use kontiki_proto::etcdserverpb as pb;
use tonic::Status;

use crate::measure::{self, LoadClient, Timing};
use crate::target::{FailoverClient, Target};

struct Writer {
    client: FailoverClient,
    /// The prefix of this writer's keys.
    prefix: String,
    next_index: u64,
    acknowledged: Vec<AcknowledgedPut>,
}

struct AcknowledgedPut {
    index: u64,
    revision: i64,
}

impl LoadClient for Writer {
    async fn send_request(&mut self) -> Result<(), Status> {
        let index = self.next_index;
        self.next_index += 1;
        let value = self.client.target().value(index as usize);
        let request = pb::PutRequest { key: key(&self.prefix, index), value, ..Default::default() };
        let response = self.client.put(request).await?;
        let revision = response.header.map_or(0, |header| header.revision);
        self.acknowledged.push(AcknowledgedPut { index, revision });
        Ok(())
    }

    fn client(&mut self) -> &mut FailoverClient {
        &mut self.client
    }
}

fn key(prefix: &str, index: u64) -> bytes::Bytes {
    format!("{prefix}{index:08}").into()
}

pub async fn run(target: &Arc<Target>, writers: usize, timing: Timing) -> anyhow::Result<()> {
    let writer = |index| Writer {
        client: FailoverClient::new(target, index),
        prefix: format!("{}/{index:04}/", target.key_prefix),
        next_index: 0,
        acknowledged: Vec::new(),
    };
    let measure::Outcome { report, clients: writers } =
        measure::run(timing, (0..writers).map(writer).collect()).await?;
    report.print("puts");
    let mut lost = 0;
    for writer in writers {
        lost += count_lost_puts(writer).await?;
    }
    println!("{lost} acknowledged puts are lost");
    anyhow::ensure!(lost == 0, "acknowledged puts are lost");
    Ok(())
}

async fn count_lost_puts(mut writer: Writer) -> anyhow::Result<usize> {
    let mut found = None;
    for _ in 0..20 {
        let key = writer.prefix.clone().into();
        // The prefix ends in "/", and "0" is the next byte.
        let range_end = format!("{}0", writer.prefix.trim_end_matches('/')).into();
        let request = pb::RangeRequest { key, range_end, keys_only: true, ..Default::default() };
        if let Ok(response) = writer.client.range(request).await {
            found = Some(response.kvs);
            break;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        writer.client.fail_over();
    }
    let kvs = found.context("no endpoint responded to a read")?;
    let by_key: HashMap<_, _> = kvs.iter().map(|kv| (kv.key.clone(), kv)).collect();
    let is_stored = |AcknowledgedPut { index, revision }: &AcknowledgedPut| {
        by_key
            .get(&key(&writer.prefix, *index))
            .is_some_and(|kv| kv.mod_revision == *revision && kv.version == 1)
    };
    Ok(writer.acknowledged.iter().filter(|put| !is_stored(put)).count())
}
