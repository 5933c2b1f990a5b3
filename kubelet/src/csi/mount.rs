//! Mounts a CSI volume for a pod: waits for the attachment, writes the records, then stages and
//! publishes the volume.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::core::v1::Pod;
use kontiki_proto::{
    csi::{
        NodePublishVolumeRequest, NodeStageVolumeRequest, VolumeCapability,
        node_service_capability::rpc,
    },
    plugin,
};

use super::{
    Csi, Driver, Staging, VolumeSpec, attach_limit,
    driver::{may_still_work, rpc_error},
    records::{self, GLOBAL_MOUNT, MOUNT},
    text,
    volume_spec::DriverSpec,
};
use crate::{
    pods::model,
    volumes::{self, Access, Step, VolumeError},
};

/// The key under which the pod's ServiceAccount tokens are passed to the driver.
const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// Parameters shared by the steps of mounting one volume for a pod.
pub struct MountOperation<'a> {
    pub wanted: &'a VolumeSpec,
    pub driver: Driver,
    pub capability: VolumeCapability,
    /// The target path, which is mounted into the containers.
    pub target: PathBuf,
    /// The node-wide staging path. Empty if the volume is not staged.
    pub staging: String,
    spec: DriverSpec,
    /// The metadata from the VolumeAttachment.
    publish_context: HashMap<String, String>,
}

impl Csi {
    /// Mounts a volume under the pod's `volumes` directory. Returns the path to mount into its
    /// containers.
    pub async fn mount(
        &self,
        access: &Access<'_>,
        pod: &Pod,
        wanted: &VolumeSpec,
        volumes: &Path,
    ) -> Result<PathBuf, VolumeError> {
        let place = records::place(volumes, &wanted.name);
        let target = place.join(MOUNT);
        match self.try_mount(access, pod, wanted, &place, target.clone()).await {
            Err(error) if !access.is_refresh && self.published.lock().contains_key(&target) => {
                // A starting container can use the existing mount.
                tracing::debug!(
                    volume = wanted.name,
                    %error,
                    "cannot republish a volume; keeping the existing mount",
                );
            }
            done => done?,
        }
        Ok(target)
    }

    async fn try_mount(
        &self,
        access: &Access<'_>,
        pod: &Pod,
        wanted: &VolumeSpec,
        place: &Path,
        target: PathBuf,
    ) -> Result<(), VolumeError> {
        let is_republished = self.published.lock().get(&target).copied();
        if is_republished == Some(false) && wanted.growth.is_none() {
            return Ok(());
        }
        let driver = self.driver(&wanted.driver).map_err(|error| wanted.without_driver(error))?;
        let spec = self.spec(&wanted.driver).await?;
        if let Some(refusal) = wanted.refusal(&spec) {
            return Err(anyhow!(refusal).into());
        }
        let is_attached = !wanted.is_ephemeral && spec.attach_required != Some(false);
        if is_attached && let Err(late) = self.until_attached(wanted).await {
            if spec.node_allocatable_update_period_seconds > 0 && self.is_exhausted(wanted).await {
                self.beyond_limit.lock().insert(model::uid(pod).to_owned());
                // Update the limit before the scheduler places another pod here.
                if let Err(error) = attach_limit::recount(self, &wanted.driver, &driver).await {
                    tracing::warn!(
                        driver = wanted.driver,
                        error = format!("{error:#}"),
                        "cannot update the node's volume attach limit"
                    );
                }
            }
            return Err(Step::Attach.failed(late));
        }
        let _turn = self.locks.lock(&wanted.unique_name()).await;
        // Another task may have published the volume before the lock was acquired.
        let is_republished = self.published.lock().get(&target).copied();
        let staging = records::staging(&self.root, &wanted.driver, &wanted.handle);
        self.write_records(wanted, is_attached, place, &staging)?;
        let context =
            if is_attached { self.keep_attached(wanted).await } else { Ok(HashMap::new()) };
        let publish_context = context.map_err(|error| Step::Confirm.failed(error))?;
        let is_staged = !wanted.is_ephemeral && driver.can(rpc::Type::StageUnstageVolume);
        let group = volumes::group(pod).filter(|_| driver.can(rpc::Type::VolumeMountGroup));
        let passage = MountOperation {
            capability: wanted.capability(&driver, group),
            staging: if is_staged { text(&staging.join(GLOBAL_MOUNT)) } else { String::new() },
            wanted,
            driver,
            target,
            spec,
            publish_context,
        };
        if is_staged && is_republished.is_none() {
            self.stage(&passage).await.map_err(|error| Step::Stage.failed(error))?;
        }
        if is_republished != Some(false) {
            self.publish(access, pod, &passage).await?;
        }
        if let Some(growth) = &wanted.growth {
            self.expand(&passage, growth).await.map_err(|error| Step::Expand.failed(error))?;
        }
        if is_republished != Some(false) {
            // Newly published files are owned by the driver, so apply `fsGroup`.
            passage.apply_fs_group(pod).await?;
        }
        self.published.lock().insert(passage.target.clone(), passage.spec.requires_republish);
        Ok(())
    }

    /// Writes the records. Must precede the driver calls, because an unrecorded volume would never
    /// be cleaned up.
    fn write_records(
        &self,
        wanted: &VolumeSpec,
        is_attached: bool,
        place: &Path,
        staging: &Path,
    ) -> Result<()> {
        let record = self.record(wanted, is_attached);
        let places = [Some(place), Some(staging).filter(|_| !wanted.is_ephemeral)];
        let mut written =
            places.into_iter().flatten().map(|place| (place, records::write(place, &record)));
        written.try_for_each(|(place, written)| {
            written.with_context(|| format!("write {}", place.display()))
        })
    }

    /// Records the outcome of a stage call. A failure does not clear `Inherited`, because the
    /// volume may already be staged.
    fn set_staging(&self, volume: &str, staging: Option<Staging>) {
        let mut staged = self.staged.lock();
        if staging != Some(Staging::Done) && staged.get(volume) == Some(&Staging::Inherited) {
            return;
        }
        if let Some(staging) = staging {
            staged.insert(volume.to_owned(), staging);
        } else {
            staged.remove(volume);
        }
    }

    /// Stages the volume unless it is already staged.
    async fn stage(&self, passage: &MountOperation<'_>) -> Result<()> {
        let name = passage.wanted.unique_name();
        if self.staged.lock().get(&name) == Some(&Staging::Done) {
            return Ok(());
        }
        let directory = &passage.staging;
        std::fs::create_dir_all(directory).with_context(|| format!("create {directory}"))?;
        let request = NodeStageVolumeRequest {
            volume_id: passage.wanted.handle.clone(),
            publish_context: passage.publish_context.clone(),
            staging_target_path: directory.clone(),
            volume_capability: Some(passage.capability.clone()),
            secrets: self.secret(passage.wanted.stage_secret.as_ref()).await?,
            volume_context: passage.wanted.attributes.clone(),
        };
        self.set_staging(&name, None);
        let done = passage.driver.stage(request).await;
        let staging = match &done {
            Ok(()) => Some(Staging::Done),
            Err(status) => (!may_still_work(status)).then_some(Staging::Refused),
        };
        self.set_staging(&name, staging);
        done.map_err(|status| rpc_error(&status))
    }

    async fn publish(
        &self,
        access: &Access<'_>,
        pod: &Pod,
        passage: &MountOperation<'_>,
    ) -> Result<()> {
        let MountOperation { wanted, spec, .. } = passage;
        let mut secrets = self.secret(wanted.publish_secret.as_ref()).await?;
        let mut volume_context = wanted.attributes.clone();
        volume_context.extend(wanted.pod_information(pod, spec));
        if !spec.token_requests.is_empty() {
            let tokens = self.tokens(access, pod, spec).await?;
            let into = if spec.service_account_token_in_secrets {
                &mut secrets
            } else {
                &mut volume_context
            };
            into.insert(TOKENS.to_owned(), tokens);
        }
        let request = NodePublishVolumeRequest {
            volume_id: wanted.handle.clone(),
            publish_context: passage.publish_context.clone(),
            staging_target_path: passage.staging.clone(),
            target_path: text(&passage.target),
            volume_capability: Some(passage.capability.clone()),
            readonly: wanted.read_only,
            secrets,
            volume_context,
        };
        passage.driver.publish(request).await
    }
}

impl MountOperation<'_> {
    /// Applies the pod's `fsGroup` to the files, unless the driver does so itself.
    async fn apply_fs_group(&self, pod: &Pod) -> Result<()> {
        let is_ours = self.wanted.applies_fs_group(&self.spec)
            && !self.driver.can(rpc::Type::VolumeMountGroup);
        match volumes::group(pod).filter(|_| is_ours) {
            Some(group) => volumes::apply_fs_group(&self.target, group, pod).await,
            None => Ok(()),
        }
    }
}
