//! Cluster provisioning and local clusters.
//!
//! From a cluster's name and spec, this crate generates keys, certificates and each node's configuration. For a local cluster
//! it also runs the nodes: each has its own namespaces, address, data directory, cgroup and init, under one supervisor.
//!
//! Invariant: everything that a local cluster creates on the host (processes, cgroups, the link namespace, files) is named
//! after the cluster, so that [`local::down`] finds it without any recorded state.
//!
//! Start reading at [`spec`] (what a cluster consists of), then [`pki`], then [`local`].
#![deny(clippy::print_stdout, reason = "it panics when the reader has exited; use the output module")]

pub mod files;
pub mod kind_config;
pub mod kubeconfig;
pub mod local;
pub mod output;
pub mod pki;
pub mod spec;
