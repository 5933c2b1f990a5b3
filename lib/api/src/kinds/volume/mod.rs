//! Volume validation shared by pods, PersistentVolumeClaims and PersistentVolumes.
//!
//! Each function takes part of an object with its field path and reports errors with Kubernetes'
//! messages in Kubernetes' order.

pub mod claim;
pub mod paths;
pub mod sources;
