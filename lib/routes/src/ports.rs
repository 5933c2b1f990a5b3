//! How the controllers and the agents report to each other who has a port on the nodes' addresses.

use serde::{Deserialize, Serialize};

/// The condition of a Service that the built-in load balancer manages. Such a Service is served
/// only on the ports that its first `status.loadBalancer.ingress` entry lists without an error.
/// Version 0.3 lists none, which stands for all.
pub const LOAD_BALANCER_CONDITION: &str = "kontiki.io/NodeAddresses";
/// Node annotation: a JSON list of [`PortConflict`]s. Absent while there are none.
pub const CONFLICTS_ANNOTATION: &str = "kontiki.io/port-conflicts";

/// A port that a node does not give to the ingress proxy or to a namespace's LoadBalancer Services.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortConflict {
    /// `None` for the ingress proxy.
    pub namespace: Option<String>,
    pub protocol: String,
    pub port: u16,
    /// What has the port, such as `pod default/web`.
    pub holder: String,
}
