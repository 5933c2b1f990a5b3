//! The Kubernetes version that this API implements, as reported by `/version`, nodes and metrics.

/// As in `v1.36`: the first number.
pub const MAJOR: &str = "1";
/// The second one.
pub const MINOR: &str = "36";
/// The second one of the version before: the oldest with which this one gets along.
pub const MINOR_BEFORE: &str = "35";
/// All of it, and who serves it.
pub const GIT_VERSION: &str = "v1.36.2+kontiki";
