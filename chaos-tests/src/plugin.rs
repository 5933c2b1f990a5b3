//! Shared code of the test kubelet plugins: sockets in the kubelet's directory, and the
//! registration service.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use kontiki_proto::pluginregistration::{
    InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
    registration_server::{Registration, RegistrationServer},
};
use tokio::{net::UnixListener, runtime::Runtime};
use tonic::{Request, Response, Status, async_trait, transport::server::Router};

/// Sockets that are served until this is dropped.
pub struct Sockets {
    paths: Vec<PathBuf>,
    // Dropping this stops the servers.
    runtime: Runtime,
}

impl Sockets {
    /// Creates an empty set with its own runtime.
    pub fn new() -> Result<Self> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        Ok(Self { paths: Vec::new(), runtime })
    }

    /// Binds a Unix socket and serves `server` on it.
    pub fn serve(&mut self, socket: &Path, server: Router) -> Result<()> {
        let listener = {
            let _guard = self.runtime.enter();
            UnixListener::bind(socket).with_context(|| format!("listen at {}", socket.display()))?
        };
        self.paths.push(socket.to_owned());
        let incoming = futures::stream::unfold(listener, |listener| async move {
            let accepted = listener.accept().await.map(|(stream, _)| stream);
            Some((accepted, listener))
        });
        self.runtime.spawn(server.serve_with_incoming(incoming));
        Ok(())
    }

    /// The runtime that the servers run on.
    #[must_use]
    pub fn runtime(&self) -> &Runtime {
        &self.runtime
    }
}

impl Drop for Sockets {
    fn drop(&mut self) {
        // Best effort: a socket may already have been removed.
        self.paths.iter().for_each(|path| drop(std::fs::remove_file(path)));
    }
}

/// The plugin registration service, which reports a plugin's type, name and version.
pub struct RegistrationService(PluginInfo);

impl RegistrationService {
    /// Creates the service for a plugin that is served on the registration socket itself.
    #[must_use]
    pub fn server(kind: &str, name: &str, version: &str) -> RegistrationServer<Self> {
        let r#type = kind.to_owned();
        let name = name.to_owned();
        let supported_versions = vec![version.to_owned()];
        RegistrationServer::new(Self(PluginInfo {
            r#type,
            name,
            endpoint: String::new(),
            supported_versions,
        }))
    }
}

#[async_trait]
impl Registration for RegistrationService {
    async fn get_info(&self, _: Request<InfoRequest>) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(self.0.clone()))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let status = status.into_inner();
        if !status.plugin_registered {
            eprintln!("the kubelet does not take {}: {}", self.0.name, status.error);
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
