//! The Kubernetes version that this API implements, as reported by `/version`, nodes and metrics.

pub const MAJOR: &str = "1";
pub const MINOR: &str = "36";
/// The previous minor version, which is the minimum compatibility version.
pub const PREVIOUS_MINOR: &str = "35";
/// The full version, with build metadata that identifies Kontiki.
pub const GIT_VERSION: &str = "v1.36.2+kontiki";
