//! Runs the cluster autoscaler in a server, and gives its providers join tokens.

mod local;
pub mod socket;

use std::{path::PathBuf, sync::Arc, time::Duration};

use anyhow::Result;
use async_trait::async_trait;
use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_autoscaler::provider::{
    Enrollment, JoinCredentials, Provider, command::CommandProvider, grpc::GrpcProvider,
};
pub use kontiki_autoscaler::{
    GroupSettings, Settings,
    provider::{command::Config as CommandConfig, grpc::Config as GrpcConfig},
};
use tokio_util::sync::CancellationToken;

use self::local::LocalProvider;
use crate::{
    operator,
    protocol::Role,
    records::{self, OneTime, TokenRecord},
    server::ServerContext,
};

/// Configuration of the cluster autoscaler.
pub struct Options {
    /// The source of machines.
    pub provider: ProviderConfig,
    /// Timings and thresholds.
    pub settings: Settings,
}

/// Selects and configures the provider.
pub enum ProviderConfig {
    /// The socket of a local cluster's supervisor.
    Local(PathBuf),
    /// The operator's own programs.
    Command(CommandConfig),
    /// A server of upstream's `externalgrpc` protocol.
    Grpc(GrpcConfig),
}

pub(super) fn run(
    context: &Arc<ServerContext>,
    options: &Options,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let client = context.client.for_controller(kontiki_autoscaler::CONTROLLER);
    let enrollment = Arc::new(JoinTokens(Arc::clone(context)));
    let provider: Arc<dyn Provider> = match &options.provider {
        ProviderConfig::Local(socket) => {
            Arc::new(LocalProvider { socket: socket.clone(), tokens: enrollment })
        }
        ProviderConfig::Command(config) => {
            Arc::new(CommandProvider::new(config.clone(), enrollment))
        }
        ProviderConfig::Grpc(config) => {
            Arc::new(GrpcProvider::new(config.clone(), client.clone(), enrollment))
        }
    };
    let identity = format!("{}_{}", context.server.name(), uuid::Uuid::new_v4());
    kontiki_autoscaler::run(
        kontiki_autoscaler::Options { client, identity, provider, settings: options.settings },
        cancel,
    )
}

/// Issues one-time tokens that are bound to a node's name.
struct JoinTokens(Arc<ServerContext>);

impl JoinTokens {
    /// Deletes the tokens for a name, and all one-time tokens that have expired.
    async fn revoke(&self, node: &str) -> Result<()> {
        let client = &self.0.client;
        for token in records::list::<TokenRecord>(client).await? {
            let is_expired = token.expires.is_some_and(|expires| expires <= Timestamp::now());
            if token
                .one_time
                .is_some_and(|one_time| is_expired || one_time.node.as_deref() == Some(node))
            {
                records::delete::<TokenRecord>(client, &token.id).await?;
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Enrollment for JoinTokens {
    async fn issue_token(&self, node: &str, ttl: Duration) -> Result<JoinCredentials> {
        let ServerContext { client, server, .. } = &*self.0;
        anyhow::ensure!(self.0.ca_step.lock().is_none(), crate::ca_rotation::IN_PROGRESS);
        self.revoke(node).await?;
        let one_time = OneTime { node: Some(node.to_owned()), used_by: None };
        let token = operator::create_token(
            client,
            &server.ca_certificate()?,
            Role::Agent,
            Some(ttl),
            Some(one_time),
        )
        .await?;
        Ok(JoinCredentials { server_url: server.url(), token: token.to_string() })
    }

    async fn release(&self, node: &str) -> Result<()> {
        self.revoke(node).await?;
        operator::nodes::release_name(&self.0.client, node).await
    }
}
