//! Code shared by the load generators: a low-overhead HTTP/2 connection, and access to a Kubernetes
//! cluster.
//!
//! `store_load` targets any etcd; `api_load`, `pod_load`, `bind_load` and `service_load` target any
//! Kubernetes API server. `make bench` runs them alternately against Kontiki and the systems that
//! it is compared with. `scale_load` simulates the nodes of a large cluster for `make bench-scale`.

pub mod cluster;
pub mod http2;
pub mod settings;
