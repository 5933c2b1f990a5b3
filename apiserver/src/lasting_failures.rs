//! The API server's operations whose lasting failures `kontiki status` reports.

use std::{fmt::Display, path::Path, time::Duration};

use kontiki_host::lasting_failures::{Operation, Scope};

const fn operation(action: &'static str, remedy: &'static str) -> Operation {
    Operation::new(Scope::Server, action, remedy)
}

/// For operations that are attempted at least once a minute while they fail.
const fn retried(action: &'static str, remedy: &'static str) -> Operation {
    operation(action, remedy).retried_within(Duration::from_mins(2))
}

const CHECK_STORE: &str = "check the servers' disks and logs";

pub const AUDIT_LOG: Operation =
    operation("write the audit log", "make --audit-log-path writable, or free space there");
pub const AUDIT_WEBHOOK: Operation = operation(
    "deliver audit events",
    "repair the webhook of --audit-webhook-config-file, because the events are dropped",
);
pub const AUTHORIZATION_WEBHOOK: Operation =
    retried("call an authorization webhook", "repair the webhook or the route to it");
pub const CONTROLLER_ACCESS: Operation = retried(
    "authorize a controller",
    "restart a server, which restores the built-in roles, or correct the authorizers",
);
pub const OIDC: Operation =
    retried("fetch the keys of an OIDC issuer", "repair the issuer or the route to it");
pub const JWT_SIGNER: Operation =
    retried("fetch the keys of the external JWT signer", "repair the signer");
pub const KMS: Operation = retried("use a KMS provider", "repair its plugin");
pub const CONFIGURATION: Operation = operation(
    "reload a configuration file",
    "correct the file, without which the server does not start again",
);
pub const CREDENTIALS: Operation =
    retried("reload the credentials for a webhook or an aggregated API", "correct the files");
pub const CONNECTIONS: Operation =
    retried("accept connections", "raise the server's limit on open files, or free memory");
pub const VPA_CRDS: Operation = retried(
    "create the CRDs of the Vertical Pod Autoscaler",
    "correct the webhook or policy that rejects them",
);
pub const COMPACTION: Operation =
    operation("compact the store", CHECK_STORE).retried_within(Duration::from_mins(7));
pub const NODE_PORT_REPAIR: Operation =
    operation("check the node ports", CHECK_STORE).retried_within(Duration::from_mins(4));

/// Records the reloads of a file whose reloader treats unchanged contents as a success, even if it
/// has rejected them.
#[derive(Default)]
pub struct ReloadTracker {
    is_rejected: bool,
}

impl ReloadTracker {
    pub fn record(&mut self, path: &Path, has_changed: bool, error: Option<impl Display>) {
        if has_changed {
            self.is_rejected = error.is_some();
        }
        let subject = path.to_string_lossy();
        if let Some(error) = error {
            CONFIGURATION.fail(&subject, error);
        } else if !self.is_rejected {
            CONFIGURATION.resolve(&subject);
        }
    }
}
