//! [`Context`]: the parts of the server that admission plugins, policies and webhooks can use.

use std::sync::Weak;

use async_trait::async_trait;
use kontiki_api::status::Status;

use crate::{authorization::Access, storage::Storage};

/// Creates Namespaces through the server's create handler, so that they are defaulted, admitted and
/// validated like any other.
#[async_trait]
pub trait NamespaceCreator: Send + Sync {
    /// Creates a Namespace as the API server's own user.
    async fn create_namespace(&self, name: &str) -> Result<(), Status>;
}

/// Server components available to plugins. A plugin's own configuration is passed to its
/// constructor.
pub struct Context {
    /// The watch caches and the store.
    pub storage: Storage,
    /// Authorization, for plugins that check further permissions of the request's user.
    pub access: Access,
    /// Weak because the creator owns the chain, which owns this context.
    namespaces: Weak<dyn NamespaceCreator>,
}

impl Context {
    #[must_use]
    pub fn new(storage: Storage, access: Access, namespaces: Weak<dyn NamespaceCreator>) -> Self {
        Self { storage, access, namespaces }
    }

    /// Creates a Namespace as the API server's own user.
    pub async fn create_namespace(&self, name: &str) -> Result<(), Status> {
        let creator = self
            .namespaces
            .upgrade()
            .ok_or_else(|| Status::service_unavailable("the server is shutting down"))?;
        creator.create_namespace(name).await
    }
}
