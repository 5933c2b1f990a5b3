//! The KV service: reads, writes, transactions and compaction.

use std::pin::Pin;

use futures::Stream;
use kontiki_proto::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::Services;
use crate::kv::Kv;

/// Number of keys per chunk of a streamed range.
const CHUNK_KEYS: usize = 1000;
/// Maximum number of chunks queued for a client.
const QUEUED_CHUNKS_MAX: usize = 4;

#[tonic::async_trait]
impl pb::kv_server::Kv for Services {
    async fn range(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<pb::RangeResponse>, Status> {
        Ok(Response::new(self.handle_for(&request).await?.range(request.into_inner()).await?))
    }

    type RangeStreamStream =
        Pin<Box<dyn Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send>>;

    /// Streams a range in chunks. Only the last chunk carries the header, `count` and `more`.
    async fn range_stream(
        &self,
        request: Request<pb::RangeRequest>,
    ) -> Result<Response<Self::RangeStreamStream>, Status> {
        let response = self.handle_for(&request).await?.range(request.into_inner()).await?;
        let (sender, chunks) = mpsc::channel(QUEUED_CHUNKS_MAX);
        tokio::spawn(async move {
            for chunk in split_into_chunks(response) {
                if sender.send(Ok(chunk)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(chunks))))
    }

    async fn put(
        &self,
        request: Request<pb::PutRequest>,
    ) -> Result<Response<pb::PutResponse>, Status> {
        Ok(Response::new(self.handle_for(&request).await?.put(request.into_inner()).await?))
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        Ok(Response::new(
            self.handle_for(&request).await?.delete_range(request.into_inner()).await?,
        ))
    }

    async fn txn(
        &self,
        request: Request<pb::TxnRequest>,
    ) -> Result<Response<pb::TxnResponse>, Status> {
        Ok(Response::new(self.handle_for(&request).await?.txn(request.into_inner()).await?))
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        Ok(Response::new(self.handle_for(&request).await?.compact(request.into_inner()).await?))
    }
}

fn split_into_chunks(mut response: pb::RangeResponse) -> Vec<pb::RangeStreamResponse> {
    let kvs = std::mem::take(&mut response.kvs);
    let mut chunks: Vec<pb::RangeResponse> = kvs
        .chunks(CHUNK_KEYS)
        .map(|kvs| pb::RangeResponse { kvs: kvs.to_vec(), ..Default::default() })
        .collect();
    match chunks.last_mut() {
        Some(last) => response.kvs = std::mem::take(&mut last.kvs),
        None => chunks.push(pb::RangeResponse::default()),
    }
    if let Some(last) = chunks.last_mut() {
        *last = response;
    }
    chunks
        .into_iter()
        .map(|chunk| pb::RangeStreamResponse { range_response: Some(chunk) })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_chunks_cover_all_keys_and_last_has_metadata() {
        let kv = kontiki_proto::mvccpb::KeyValue::default();
        for keys in [0, 1, CHUNK_KEYS, CHUNK_KEYS + 1, 3 * CHUNK_KEYS] {
            let response = pb::RangeResponse {
                kvs: vec![kv.clone(); keys],
                count: 9,
                more: true,
                header: Some(Default::default()),
            };
            let chunks: Vec<_> = split_into_chunks(response)
                .into_iter()
                .filter_map(|chunk| chunk.range_response)
                .collect();
            assert_eq!(chunks.iter().map(|chunk| chunk.kvs.len()).sum::<usize>(), keys);
            assert_eq!(
                chunks
                    .iter()
                    .filter(|chunk| chunk.count == 9 && chunk.more && chunk.header.is_some())
                    .count(),
                1
            );
            assert_eq!(
                chunks.last().map(|chunk| chunk.count),
                Some(9),
                "the last chunk carries the count"
            );
        }
    }
}
