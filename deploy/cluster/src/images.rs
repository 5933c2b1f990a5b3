//! Lists and removes the images of nodes. Every method blocks.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_api::{object::meta, resources::PODS};
use kontiki_client::{Client, ListParams, https::HttpsConfig};
use kontiki_kubelet::images::{ImageRecord, ImageStore};
use kontiki_node::{agent::image_directory, client, files};
use serde_json::Value;

use crate::{agent::KUBELET_CERTIFICATE, certificates, protocol, state::State};

const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of hexadecimal digits in a short image ID, which `kontiki image list` shows and which is
/// accepted in place of a name.
const SHORT_ID_DIGITS: usize = 12;

/// An image's ID, abbreviated.
#[must_use]
pub fn short_id(image: &ImageRecord) -> String {
    image.id.trim_start_matches("sha256:").chars().take(SHORT_ID_DIGITS).collect()
}

/// The image stores of one or more nodes.
pub trait Images {
    /// The images of every store, with duplicates.
    fn stored(&self) -> Result<Vec<ImageRecord>>;
    fn delete(&self, id: &str) -> Result<()>;
    /// The pods that may use the images.
    fn pods(&self) -> Result<Vec<Value>>;

    /// Lists each image once, with the tags from all nodes merged.
    fn list(&self) -> Result<Vec<ImageRecord>> {
        let mut images = self.stored()?;
        images.sort_by(|left, right| (&left.id, right.origin).cmp(&(&right.id, left.origin)));
        images.dedup_by(|image, merged| {
            let is_same = image.id == merged.id;
            if is_same {
                image.tags.retain(|tag| !merged.tags.contains(tag));
                merged.tags.append(&mut image.tags);
                merged.digests.append(&mut image.digests);
            }
            is_same
        });
        images.sort_by(|left, right| left.tags.cmp(&right.tags));
        Ok(images)
    }

    /// Removes the named images and returns them. Nothing is removed if any name is unknown, if an
    /// image selected by tag has another tag that is not in `names`, or if an image is in use and
    /// `force` is not set.
    fn remove(&self, names: &[String], force: bool) -> Result<Vec<ImageRecord>> {
        let images = select_images(self.list()?, names)?;
        if !force {
            let pods = self
                .pods()
                .context("cannot check whether pods use the images, which --force skips")?;
            for image in &images {
                if let Some(pod) = pods.iter().find(|pod| pod_uses_image(pod, image)) {
                    let name = image.tags.first().unwrap_or(&image.id);
                    bail!(
                        "pod {}/{} uses {name}; delete the pod first",
                        meta::namespace(pod),
                        meta::name(pod)
                    );
                }
            }
        }
        images.iter().try_for_each(|image| self.delete(&image.id))?;
        Ok(images)
    }
}

/// The images of an agent on this machine.
pub struct AgentImages {
    data_dir: PathBuf,
    store: ImageStore,
}

impl AgentImages {
    pub fn open(data_dir: PathBuf) -> Result<Self> {
        ensure!(
            image_directory(&data_dir).try_exists()?,
            "{} has no image store",
            data_dir.display()
        );
        Ok(Self {
            store: ImageStore::open(&image_directory(&data_dir)).context("open the image store")?,
            data_dir,
        })
    }
}

impl Images for AgentImages {
    fn stored(&self) -> Result<Vec<ImageRecord>> {
        Ok(self.store.list().into_iter().map(|image| ImageRecord::clone(&image)).collect())
    }

    fn delete(&self, id: &str) -> Result<()> {
        Ok(self.store.remove(id)?)
    }

    fn pods(&self) -> Result<Vec<Value>> {
        let (client, node) = node_client(&self.data_dir)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(list_pods(client, format!("spec.nodeName={node}")))
    }
}

pub async fn list_pods(client: Client, field_selector: String) -> Result<Vec<Value>> {
    let parameters = ListParams { field_selector, ..ListParams::default() };
    Ok(tokio::time::timeout(LIST_TIMEOUT, client.list(PODS, "", &parameters)).await??.items)
}

/// Returns a client that uses the node's own certificate, and the node's name. On a server, both
/// are read from the `server` directory next to the agent's directory.
pub(crate) fn node_client(data_dir: &Path) -> Result<(Client, String)> {
    let directory = if State::read(data_dir)?.is_some() {
        data_dir.to_owned()
    } else {
        data_dir.join("../server")
    };
    let state = State::read(&directory)?.context("the agent has not joined with a token")?;
    let pki = directory.join("pki");
    let config = HttpsConfig {
        servers: state
            .servers
            .iter()
            .map(|server| protocol::url(*server, state.settings.api_port))
            .collect(),
        authority_pem: files::read_text(&pki.join("ca.crt"))?,
        identity: Some(files::reloading_certificate(&certificates::paths(
            &pki,
            KUBELET_CERTIFICATE,
        ))?),
        token_file: None,
    };
    Ok((Client::https(config, &client::user_agent("kontiki"))?, state.name))
}

fn select_images(mut images: Vec<ImageRecord>, names: &[String]) -> Result<Vec<ImageRecord>> {
    let has_id = |image: &ImageRecord, name: &String| image.id == *name || short_id(image) == *name;
    let matches = |image: &ImageRecord, name: &String| has_id(image, name) || image.is_named(name);
    if let Some(name) = names.iter().find(|name| !images.iter().any(|image| matches(image, name))) {
        bail!("there is no image {name:?}; `kontiki image list` shows the images");
    }
    images.retain(|image| names.iter().any(|name| matches(image, name)));
    for image in images.iter().filter(|image| !names.iter().any(|name| has_id(image, name))) {
        for tag in &image.tags {
            let tagged = ImageRecord { tags: vec![tag.clone()], ..ImageRecord::default() };
            let is_named = names.iter().any(|name| tagged.is_named(name));
            ensure!(
                is_named,
                "the image is also called {tag}; give all of its names, or its ID {}",
                short_id(image)
            );
        }
    }
    Ok(images)
}

/// Whether a pod that has not terminated uses an image. The image IDs in the status are checked
/// too, because an import may have moved a running container's tag to another image.
fn pod_uses_image(pod: &Value, image: &ImageRecord) -> bool {
    let image_fields = [
        ("/spec/containers", "/image"),
        ("/spec/initContainers", "/image"),
        ("/spec/ephemeralContainers", "/image"),
        ("/spec/volumes", "/image/reference"),
        ("/status/containerStatuses", "/imageID"),
        ("/status/initContainerStatuses", "/imageID"),
    ];
    let references_image = |(list, field): (&str, &str)| {
        let items = pod.pointer(list).and_then(Value::as_array).into_iter().flatten();
        items.filter_map(|item| item.pointer(field)?.as_str()).any(|name| image.is_named(name))
    };
    !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
        && image_fields.into_iter().any(references_image)
}
