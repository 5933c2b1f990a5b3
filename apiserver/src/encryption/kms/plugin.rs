//! The KMS plugin client: gRPC over a Unix socket, with a deadline and metrics for each call.

use std::{
    path::PathBuf,
    sync::OnceLock,
    time::{Duration, Instant},
};

use kontiki_proto::{
    kmsv2::{self as pb, key_management_service_client::KeyManagementServiceClient},
    plugin,
};
use tonic::{Code, Response, Status, transport::Channel};

use super::metrics::Metrics;

/// Where a plugin listens, and how long it may take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Its name in the configuration.
    pub name: String,
    /// Its socket; an `@` at the beginning stands for a socket without a file.
    pub path: PathBuf,
    /// For each call.
    pub timeout: Duration,
}

/// A plugin.
pub struct Plugin {
    /// Where it is.
    pub address: Address,
    client: OnceLock<KeyManagementServiceClient<Channel>>,
}

impl Plugin {
    /// Nothing is connected before the first call.
    pub fn new(address: Address) -> Self {
        Self { address, client: OnceLock::new() }
    }

    fn client(&self) -> KeyManagementServiceClient<Channel> {
        self.client.get_or_init(|| KeyManagementServiceClient::new(plugin::channel(&self.address.path))).clone()
    }

    /// Whether it works, and which key it uses.
    pub async fn status(&self, metrics: &Metrics) -> Result<pb::StatusResponse, String> {
        let mut client = self.client();
        self.call("Status", metrics, Box::pin(client.status(pb::StatusRequest {}))).await
    }

    /// Encrypts a seed.
    pub async fn encrypt(&self, metrics: &Metrics, request: pb::EncryptRequest) -> Result<pb::EncryptResponse, String> {
        let mut client = self.client();
        self.call("Encrypt", metrics, Box::pin(client.encrypt(request))).await
    }

    /// Decrypts a seed.
    pub async fn decrypt(&self, metrics: &Metrics, request: pb::DecryptRequest) -> Result<pb::DecryptResponse, String> {
        let mut client = self.client();
        self.call("Decrypt", metrics, Box::pin(client.decrypt(request))).await
    }

    /// `call` is boxed: every request for an encrypted object has room for one.
    async fn call<T>(
        &self,
        method: &str,
        metrics: &Metrics,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, String> {
        let began = Instant::now();
        let answer = plugin::within(self.address.timeout, call).await;
        let code = plugin::code_name(answer.as_ref().err().map_or(Code::Ok, Status::code));
        metrics.called(&self.address.name, method, &code, began.elapsed());
        answer.map_err(|status| plugin::error_message(&status))
    }
}
