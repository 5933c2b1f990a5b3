//! Protocol buffers for the etcd v3 API, the Kubernetes plugin APIs, and Kontiki's own API and peer protocol.
//!
//! Messages, clients and servers are generated from the `.proto` files in the directories next to `src/`, one module per package.
//! Byte fields are `bytes::Bytes`, so values are never copied. To add a package, add a file under `kontiki/` and a module here.
//! Invariant: field numbers and names outside `kontiki/` match upstream, because every client library relies on them.

#![allow(missing_docs)]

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

/// Key management services that keep the keys of encryption at rest, version 2.
#[allow(clippy::all)]
pub mod kmsv2 {
    include!(concat!(env!("OUT_DIR"), "/v2.rs"));
}

/// Storage drivers on a node: the Container Storage Interface, version 1.
#[allow(clippy::all)]
pub mod csi {
    include!(concat!(env!("OUT_DIR"), "/csi.v1.rs"));
}

/// How plugins of a kubelet tell of themselves.
#[allow(clippy::all)]
pub mod pluginregistration {
    include!(concat!(env!("OUT_DIR"), "/pluginregistration.rs"));
}

/// Plugins that bring devices of a node to containers.
#[allow(clippy::all)]
pub mod deviceplugin {
    include!(concat!(env!("OUT_DIR"), "/v1beta1.rs"));
}

/// Two protocols whose packages have one name.
#[allow(clippy::all)]
mod v1 {
    include!(concat!(env!("OUT_DIR"), "/v1.rs"));
}

/// What a kubelet tells of devices and whose they are.
pub mod podresources {
    pub use crate::v1::*;
}

/// Signers of service accounts' tokens outside the API server.
pub mod externaljwt {
    pub use crate::v1::{
        FetchKeysRequest, FetchKeysResponse, Key, MetadataRequest, MetadataResponse, SignJwtRequest, SignJwtResponse,
        external_jwt_signer_client, external_jwt_signer_server,
    };
}

/// Drivers of devices that pods claim, by version.
#[allow(clippy::all)]
pub mod dra {
    /// Version 1.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/k8s.io.kubelet.pkg.apis.dra.v1.rs"));
    }
    /// Version 1, beta 1: the same messages.
    pub mod v1beta1 {
        include!(concat!(env!("OUT_DIR"), "/k8s.io.kubelet.pkg.apis.dra.v1beta1.rs"));
    }
    /// How devices are, version 1, alpha 1.
    pub mod health {
        include!(concat!(env!("OUT_DIR"), "/v1alpha1.rs"));
    }
}

/// The Kubernetes API over gRPC, package `kontiki.api.v1`. Its messages gain fields: build them with `..Default::default()`.
#[allow(clippy::all, clippy::large_futures)]
pub mod api {
    include!(concat!(env!("OUT_DIR"), "/kontiki.api.v1.rs"));
}

/// Kontiki's own packages, nested as they are named.
#[allow(clippy::all)]
pub mod kontiki {
    /// Get, List and Watch as release 0.1.0 defined them, for existing programs. [`crate::api`] is the whole API.
    pub mod api {
        /// Version 1.
        #[allow(clippy::large_futures)]
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/released/kontiki.api.v1.rs"));
        }
    }
    /// What members of the store write and say to each other.
    pub mod store {
        /// Version 1.
        pub mod v1 {
            include!(concat!(env!("OUT_DIR"), "/kontiki.store.v1.rs"));
        }
    }
}
