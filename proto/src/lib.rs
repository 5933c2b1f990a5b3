//! Protocol buffers for the etcd v3 API, the Kubernetes plugin APIs, and Kontiki's own API and peer
//! protocol.
//!
//! Messages, clients and servers are generated from the `.proto` files in the directories next to
//! `src/`, one module per package. Byte fields are `bytes::Bytes`, so values are never copied. To
//! add a package, add a file under `kontiki/` and a module here. Invariant: field numbers and names
//! outside `kontiki/` match upstream, because every client library relies on them.

pub mod codec;
pub mod plugin;

/// The compiled descriptors of all files, for gRPC server reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// etcd v3: keys, values, events.
#[allow(clippy::all, clippy::large_futures)]
pub mod mvccpb {
    include!(concat!(env!("OUT_DIR"), "/mvccpb.rs"));
}

/// etcd v3: users and permissions.
#[allow(clippy::all)]
pub mod authpb {
    include!(concat!(env!("OUT_DIR"), "/authpb.rs"));
}

/// etcd v3: requests, responses and services.
#[allow(clippy::all)]
pub mod etcdserverpb {
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
}

/// etcd v3: locks.
#[allow(clippy::all)]
pub mod v3lockpb {
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
}

/// etcd v3: elections.
#[allow(clippy::all)]
pub mod v3electionpb {
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
}

/// The KMS v2 plugin API for encryption at rest.
#[allow(clippy::all)]
pub mod kmsv2 {
    include!(concat!(env!("OUT_DIR"), "/v2.rs"));
}

/// Storage drivers on a node: the Container Storage Interface, version 1.
#[allow(clippy::all)]
pub mod csi {
    include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));
}

/// The kubelet plugin registration API.
#[allow(clippy::all)]
pub mod pluginregistration {
    include!(concat!(env!("OUT_DIR"), "/pluginregistration.rs"));
}

/// The kubelet device plugin API, v1beta1.
#[allow(clippy::all)]
pub mod deviceplugin {
    include!(concat!(env!("OUT_DIR"), "/v1beta1.rs"));
}

/// The pod resources and external JWT APIs, which both use the package name `v1`.
#[allow(clippy::all)]
mod v1 {
    include!(concat!(env!("OUT_DIR"), "/v1.rs"));
}

/// The kubelet pod resources API, which reports the devices assigned to each pod.
pub mod podresources {
    pub use crate::v1::*;
}

/// The external signer API for ServiceAccount tokens.
pub mod externaljwt {
    pub use crate::v1::{
        FetchKeysRequest, FetchKeysResponse, Key, MetadataRequest, MetadataResponse,
        SignJwtRequest, SignJwtResponse, external_jwt_signer_client, external_jwt_signer_server,
    };
}

/// The kubelet plugin APIs for Dynamic Resource Allocation (DRA) drivers.
#[allow(clippy::all)]
pub mod dra {
    /// The DRA plugin API, v1.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/k8s.io.kubelet.pkg.apis.dra.v1.rs"));
    }
    /// The DRA plugin API, v1beta1. Its messages are the same as in v1.
    pub mod v1beta1 {
        include!(concat!(env!("OUT_DIR"), "/k8s.io.kubelet.pkg.apis.dra.v1beta1.rs"));
    }
    /// The DRA device health API, v1alpha1.
    pub mod health {
        include!(concat!(env!("OUT_DIR"), "/v1alpha1.rs"));
    }
}

/// The Kubernetes API over gRPC, package `kontiki.api.v1`. Later releases may add fields to its
/// messages, so build them with `..Default::default()`.
#[allow(clippy::all, clippy::large_futures)]
pub mod api {
    include!(concat!(env!("OUT_DIR"), "/kontiki.api.v1.rs"));
}

/// Kontiki's own packages. Module paths mirror the package names.
#[allow(clippy::all)]
pub mod kontiki {
    /// Get, List and Watch as release 0.1.0 defined them, for existing programs. [`crate::api`] is
    /// the whole API.
    pub mod api {
        /// Package `kontiki.api.v1`, as of release 0.1.0.
        #[allow(clippy::large_futures)]
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/released/kontiki.api.v1.rs"));
        }
    }
    /// The store's on-disk records and peer protocol.
    pub mod store {
        /// Package `kontiki.store.v1`.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/kontiki.store.v1.rs"));
        }
    }
}
