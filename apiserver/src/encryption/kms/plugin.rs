//! The KMS plugin client: gRPC over a Unix socket, with a deadline and metrics for each call.

use std::{
    path::PathBuf,
    sync::OnceLock,
    time::{Duration, Instant},
};

use anyhow::anyhow;
use kontiki_proto::{
    kmsv2::{self as pb, key_management_service_client::KeyManagementServiceClient},
    plugin,
};
use tonic::{Code, Response, Status, transport::Channel};

use super::metrics::Metrics;

/// Connection settings of a KMS plugin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginConfig {
    /// The provider name in the configuration.
    pub name: String,
    /// Unix socket path. A leading `@` denotes an abstract socket.
    pub path: PathBuf,
    /// Timeout of each call to the plugin.
    pub timeout: Duration,
}

pub struct Plugin {
    pub config: PluginConfig,
    client: OnceLock<KeyManagementServiceClient<Channel>>,
}

impl Plugin {
    /// Connects lazily, on the first call.
    pub fn new(address: PluginConfig) -> Self {
        Self { config: address, client: OnceLock::new() }
    }

    fn client(&self) -> KeyManagementServiceClient<Channel> {
        self.client
            .get_or_init(|| KeyManagementServiceClient::new(plugin::channel(&self.config.path)))
            .clone()
    }

    /// Returns the plugin's health and current key ID.
    pub async fn status(&self, metrics: &Metrics) -> anyhow::Result<pb::StatusResponse> {
        let mut client = self.client();
        self.call("Status", metrics, Box::pin(client.status(pb::StatusRequest {}))).await
    }

    /// Encrypts a seed.
    pub async fn encrypt(
        &self,
        metrics: &Metrics,
        request: pb::EncryptRequest,
    ) -> anyhow::Result<pb::EncryptResponse> {
        let mut client = self.client();
        self.call("Encrypt", metrics, Box::pin(client.encrypt(request))).await
    }

    /// Decrypts a seed.
    pub async fn decrypt(
        &self,
        metrics: &Metrics,
        request: pb::DecryptRequest,
    ) -> anyhow::Result<pb::DecryptResponse> {
        let mut client = self.client();
        self.call("Decrypt", metrics, Box::pin(client.decrypt(request))).await
    }

    /// Runs a call with the timeout and records its metrics. Callers box `call`, which would
    /// otherwise enlarge the future of every request for an encrypted object.
    async fn call<T>(
        &self,
        method: &str,
        metrics: &Metrics,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> anyhow::Result<T> {
        let started_at = Instant::now();
        let response = plugin::within(self.config.timeout, call).await;
        let code = plugin::code_name(response.as_ref().err().map_or(Code::Ok, Status::code));
        metrics.record_call(&self.config.name, method, &code, started_at.elapsed());
        response.map_err(|status| anyhow!(plugin::error_message(&status)))
    }
}
