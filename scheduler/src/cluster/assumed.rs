//! Assumes a scheduling decision in the cache before the API confirms it.

use std::sync::Arc;

use super::{AssumedVolume, Cluster};
use crate::{
    devices::result::Plan as DevicePlan, model::Pod, plugins::volume_binding::Plan as VolumePlan,
};

/// A pod that counts on a node, with its volumes and devices, but is not bound yet.
pub struct AssumedPod {
    pub pod: Arc<Pod>,
    pub node: String,
    pub volumes: VolumePlan,
    pub devices: DevicePlan,
    pub assumed_volumes: Vec<AssumedVolume>,
    /// Keys of the assumed device allocations: claim UIDs, or the pod's UID for a generated claim.
    pub claims: Vec<String>,
}

impl Cluster {
    /// Places a pod with its volumes and devices, so that the next cycle accounts for them.
    pub fn assume(
        &mut self,
        pod: Arc<Pod>,
        node: String,
        volumes: VolumePlan,
        devices: DevicePlan,
    ) -> AssumedPod {
        self.place(Arc::clone(&pod), &node);
        let assumed_volumes =
            volumes.bind.iter().map(|(claim, volume)| self.assume_volume(volume, claim)).collect();
        volumes.provision.iter().for_each(|claim| self.assume_selected_node(claim, &node, &pod));
        let mut claims = Vec::new();
        let generated = devices
            .create
            .iter()
            .map(|generated_claim| (&pod.metadata.uid, &generated_claim.devices));
        for (uid, allocated) in devices
            .allocate
            .iter()
            .map(|planned| (&planned.claim.metadata.uid, &planned.devices))
            .chain(generated)
        {
            self.devices.assume(uid, allocated.clone());
            self.invalidate();
            claims.push(uid.clone());
        }
        AssumedPod { pod, node, volumes, devices, assumed_volumes, claims }
    }

    /// Reverts [`Cluster::assume`] for a pod whose binding has not started.
    pub fn forget(&mut self, assumed: &AssumedPod) {
        self.remove_pod(&assumed.pod.metadata.uid);
        assumed
            .assumed_volumes
            .iter()
            .for_each(|assumed_volume| self.forget_volume(assumed_volume));
        for claim in &assumed.volumes.provision {
            self.forget_selected_node(claim, &assumed.pod);
        }
        for claim in &assumed.claims {
            self.devices.forget(claim);
            self.invalidate();
        }
    }
}
