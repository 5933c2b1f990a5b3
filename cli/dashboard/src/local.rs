//! Fault injection for a local cluster, which requires root. Every method blocks.

use anyhow::Result;
use kontiki_local::{
    faults::{self, Action},
    paths::Paths,
    provision,
};
use serde::Deserialize;

/// The subcommands of `kontiki node` that the page offers.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fault {
    Kill,
    Pause,
    Resume,
    Isolate,
    Rejoin,
}

#[derive(Clone)]
pub struct LocalCluster {
    pub name: String,
}

impl LocalCluster {
    /// The cluster for which `kontiki up` wrote this context, if this process runs as root.
    pub fn of_context(context: &str, server: &str) -> Option<Self> {
        kontiki_local::require_root().ok()?;
        let name = context.strip_prefix("kontiki-")?;
        let spec = provision::read_spec(&Paths::new(name).ok()?).ok()?;
        (server == format!("https://{}", spec.api_endpoint())).then(|| Self { name: name.to_owned() })
    }

    pub fn inject(&self, node: &str, fault: Fault) -> Result<()> {
        let action = match fault {
            Fault::Kill => Action::Kill,
            Fault::Pause => Action::Pause,
            Fault::Resume => Action::Resume,
            Fault::Isolate => Action::Isolate,
            Fault::Rejoin => Action::Rejoin,
        };
        faults::act(&self.name, node, action)
    }
}
