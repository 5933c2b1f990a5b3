//! The target of a run: endpoints, connections, and keys unique to the run.

use std::sync::Arc;

use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use pb::kv_client::KvClient;
use prost::Message;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::grpc::{GrpcConnection, TIMEOUT, unavailable};

/// Size of the random pool from which values are sliced, which makes them incompressible.
const RANDOM_BYTES: usize = 1 << 20;

/// The cluster's endpoints, and the run's key prefix and values.
pub struct Target {
    /// A random key prefix, so that runs do not collide.
    pub key_prefix: String,
    /// Whether unary calls use tonic instead of the minimal client.
    pub is_stock: bool,
    endpoints: Vec<String>,
    random: Bytes,
    value_bytes: usize,
}

impl Target {
    /// `endpoints` is a comma-separated list of URLs.
    pub fn new(endpoints: &str, value_bytes: usize, is_stock: bool) -> Self {
        Self {
            key_prefix: format!("load/{:08x}", rand::random::<u32>()),
            is_stock,
            endpoints: endpoints.split(',').map(str::to_owned).collect(),
            random: (0..RANDOM_BYTES + value_bytes).map(|_| rand::random::<u8>()).collect(),
            value_bytes,
        }
    }

    /// Opens a new connection to endpoint `index`, modulo the number of endpoints.
    pub async fn connect(&self, index: usize) -> Result<GrpcConnection, Status> {
        GrpcConnection::connect(&self.endpoints[index % self.endpoints.len()]).await
    }

    pub fn value(&self, index: usize) -> Bytes {
        let offset = index.wrapping_mul(7919) % RANDOM_BYTES;
        self.random.slice(offset..offset + self.value_bytes)
    }
}

/// A client's connection to one endpoint, opened on first use. `fail_over` moves to the next
/// endpoint.
pub struct FailoverClient {
    target: Arc<Target>,
    endpoint: usize,
    connection: Option<GrpcConnection>,
    stock: Option<KvClient<Channel>>,
}

impl FailoverClient {
    pub fn new(target: &Arc<Target>, endpoint: usize) -> Self {
        Self { target: target.clone(), endpoint, connection: None, stock: None }
    }

    pub fn fail_over(&mut self) {
        *self = Self::new(&self.target, self.endpoint + 1);
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Takes the connection or opens one. Callers put it back only on success, so a failed
    /// connection is not reused.
    async fn connection(&mut self) -> Result<GrpcConnection, Status> {
        match self.connection.take() {
            Some(connection) => Ok(connection),
            None => self.target.connect(self.endpoint).await,
        }
    }

    /// tonic's generated client, connected on first use.
    async fn stock(&mut self) -> Result<&mut KvClient<Channel>, Status> {
        let client = match self.stock.take() {
            Some(client) => client,
            None => {
                let url =
                    self.target.endpoints[self.endpoint % self.target.endpoints.len()].clone();
                let endpoint = Endpoint::from_shared(url).map_err(unavailable)?.timeout(TIMEOUT);
                KvClient::new(endpoint.connect().await.map_err(unavailable)?)
                    .max_decoding_message_size(usize::MAX)
            }
        };
        Ok(self.stock.insert(client))
    }

    /// Makes a unary call with the minimal client.
    pub async fn call<A: Message + Default>(
        &mut self,
        path: &str,
        request: impl Message,
    ) -> Result<A, Status> {
        let mut connection = self.connection().await?;
        let response = connection.call(path, request).await?;
        self.connection = Some(connection);
        Ok(response)
    }

    /// Makes a unary call and passes the raw response chunks to `visit` without buffering them.
    pub async fn call_raw(
        &mut self,
        path: &str,
        request: impl Message,
        visit: impl FnMut(&[u8]),
    ) -> Result<(), Status> {
        let mut connection = self.connection().await?;
        connection.call_raw(path, request, visit).await?;
        self.connection = Some(connection);
        Ok(())
    }

    pub async fn put(&mut self, request: pb::PutRequest) -> Result<pb::PutResponse, Status> {
        if self.target.is_stock {
            return Ok(self.stock().await?.put(request).await?.into_inner());
        }
        self.call("/etcdserverpb.KV/Put", request).await
    }

    pub async fn range(&mut self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Status> {
        if self.target.is_stock {
            return Ok(self.stock().await?.range(request).await?.into_inner());
        }
        self.call("/etcdserverpb.KV/Range", request).await
    }

    pub async fn txn(&mut self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        if self.target.is_stock {
            return Ok(self.stock().await?.txn(request).await?.into_inner());
        }
        self.call("/etcdserverpb.KV/Txn", request).await
    }
}
