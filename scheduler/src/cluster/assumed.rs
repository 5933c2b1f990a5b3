//! Assumes a scheduling decision in the cache before the API confirms it.

use std::sync::Arc;

use super::{AssumedVolume, Cluster};
use crate::{
    devices::result::Plan as Devices, model::Pod, plugins::volume_binding::Plan as Volumes,
};

/// A pod that counts on a node, with its volumes and devices, but is not bound yet.
pub struct Assumed {
    pub pod: Arc<Pod>,
    pub node: String,
    pub volumes: Volumes,
    pub devices: Devices,
    pub promises: Vec<AssumedVolume>,
    /// Keys of the assumed device allocations: claim UIDs, or the pod's UID for a generated claim.
    pub claims: Vec<String>,
}

impl Cluster {
    /// Places a pod with its volumes and devices, so that the next cycle accounts for them.
    pub fn assume(
        &mut self,
        pod: Arc<Pod>,
        node: String,
        volumes: Volumes,
        devices: Devices,
    ) -> Assumed {
        self.place(Arc::clone(&pod), &node);
        let promises =
            volumes.bind.iter().map(|(claim, volume)| self.promise(volume, claim)).collect();
        volumes.provision.iter().for_each(|claim| self.select(claim, &node, &pod));
        let mut claims = Vec::new();
        let generated = devices.make.iter().map(|made| (&pod.metadata.uid, &made.devices));
        for (uid, allocated) in devices
            .allocate
            .iter()
            .map(|planned| (&planned.claim.metadata.uid, &planned.devices))
            .chain(generated)
        {
            self.devices.promise(uid, allocated.clone());
            self.touch();
            claims.push(uid.clone());
        }
        Assumed { pod, node, volumes, devices, promises, claims }
    }

    /// Reverts [`Cluster::assume`] for a pod whose binding has not started.
    pub fn forget(&mut self, assumed: &Assumed) {
        self.displace(&assumed.pod.metadata.uid);
        assumed.promises.iter().for_each(|promise| self.take_back(promise));
        for claim in &assumed.volumes.provision {
            self.deselect(claim, &assumed.pod);
        }
        for claim in &assumed.claims {
            self.devices.take_back(claim);
            self.touch();
        }
    }
}
