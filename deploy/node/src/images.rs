//! Lists and removes the images of a local cluster, or of the agent on this machine. Every method blocks.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use kontiki_api::{object::meta, resources::PODS};
use kontiki_client::{Client, ListParams, https::HttpsConfig};
use kontiki_deploy::{
    local::{containerd, images, paths::Paths, processes::Processes, provision},
    spec::{ClusterSpec, Runtime},
};
use kontiki_kubelet::images::{ImageRecord, ImageStore};
use serde_json::Value;

use crate::{
    agent::image_directory,
    client,
    cluster::{agent::CERTIFICATE, certificates, protocol, state::State},
    files,
};

const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of hexadecimal digits in a short image ID, which `kontiki image list` shows and which is accepted in place of a name.
const SHORT_ID: usize = 12;

/// The image stores to operate on.
pub enum Images {
    /// All nodes of a local cluster.
    Local(Paths, Box<ClusterSpec>),
    /// The agent with this data directory.
    Agent(PathBuf),
}

/// An image's ID, abbreviated.
#[must_use]
pub fn short_id(image: &ImageRecord) -> String {
    image.id.trim_start_matches("sha256:").chars().take(SHORT_ID).collect()
}

impl Images {
    /// Selects the image store of the agent in `data_dir` if it is given, and otherwise the stores of the local cluster.
    pub fn open(cluster: &str, data_dir: Option<PathBuf>) -> Result<Self> {
        if let Some(directory) = data_dir {
            ensure!(image_directory(&directory).try_exists()?, "{} has no image store", directory.display());
            return Ok(Self::Agent(directory));
        }
        let paths = Paths::new(cluster)?;
        provision::read_spec(&paths).map(|spec| Self::Local(paths, Box::new(spec)))
    }

    fn stores(&self) -> Result<Vec<ImageStore>> {
        let directories = match self {
            Self::Local(paths, spec) => images::stores(paths, spec),
            Self::Agent(directory) => vec![image_directory(directory)],
        };
        directories.iter().map(|directory| ImageStore::open(directory).context("open the image store")).collect()
    }

    /// Lists each image once, with the tags from all nodes merged. With containerd, only imported images are listed.
    pub fn list(&self) -> Result<Vec<ImageRecord>> {
        let mut images = match self {
            Self::Local(paths, spec) if spec.runtime == Runtime::Containerd => containerd::images::list(paths)?,
            _ => self.stores()?.iter().flat_map(ImageStore::list).map(|image| ImageRecord::clone(&image)).collect(),
        };
        images.sort_by(|one, other| (&one.id, other.origin).cmp(&(&other.id, one.origin)));
        images.dedup_by(|image, kept| {
            let is_same = image.id == kept.id;
            if is_same {
                image.tags.retain(|tag| !kept.tags.contains(tag));
                kept.tags.append(&mut image.tags);
                kept.digests.append(&mut image.digests);
            }
            is_same
        });
        images.sort_by(|one, other| one.tags.cmp(&other.tags));
        Ok(images)
    }

    /// Removes the named images and returns them. Nothing is removed if any name is unknown, if an image selected by tag has
    /// another tag that is not in `names`, or if an image is in use and `force` is not set.
    pub fn remove(&self, names: &[String], force: bool) -> Result<Vec<ImageRecord>> {
        let images = select(self.list()?, names)?;
        if !force {
            let pods = self.pods().context("cannot check whether pods use the images, which --force skips")?;
            for image in &images {
                if let Some(pod) = pods.iter().find(|pod| uses(pod, image)) {
                    let name = image.tags.first().unwrap_or(&image.id);
                    bail!("pod {}/{} uses {name}; delete the pod first", meta::namespace(pod), meta::name(pod));
                }
            }
        }
        for image in &images {
            match self {
                Self::Local(paths, spec) if spec.runtime == Runtime::Containerd => {
                    containerd::images::remove(paths, spec, &image.id)?;
                }
                _ => self.stores()?.iter().try_for_each(|store| store.remove(&image.id))?,
            }
        }
        Ok(images)
    }

    fn pods(&self) -> Result<Vec<Value>> {
        let list = async |client: Client, field_selector: String| {
            let parameters = ListParams { field_selector, ..ListParams::default() };
            Ok(tokio::time::timeout(LIST_TIMEOUT, client.list(PODS, "", &parameters)).await??.items)
        };
        match self {
            Self::Local(paths, _) => {
                Processes::observe(paths.name())?.query(async move |client| list(client, String::new()).await)
            }
            Self::Agent(directory) => {
                let (client, node) = node_client(directory)?;
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
                runtime.block_on(list(client, format!("spec.nodeName={node}")))
            }
        }
    }
}

/// Returns a client that uses the node's own certificate, and the node's name. On a server, both are read from the `server`
/// directory next to the agent's directory.
fn node_client(data_dir: &Path) -> Result<(Client, String)> {
    let directory = if State::read(data_dir)?.is_some() { data_dir.to_owned() } else { data_dir.join("../server") };
    let (state, pki) = (State::read(&directory)?.context("the agent has not joined with a token")?, directory.join("pki"));
    let config = HttpsConfig {
        servers: state.servers.iter().map(|server| protocol::url(*server, state.settings.api_port)).collect(),
        authority_pem: files::read_text(&pki.join("ca.crt"))?,
        identity: Some(files::reloading_certificate(&certificates::paths(&pki, CERTIFICATE))?),
        token_file: None,
    };
    Ok((Client::https(config, &client::user_agent("kontiki"))?, state.name))
}

fn select(mut images: Vec<ImageRecord>, names: &[String]) -> Result<Vec<ImageRecord>> {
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
            ensure!(is_named, "the image is also called {tag}; give all of its names, or its ID {}", short_id(image));
        }
    }
    Ok(images)
}

/// Whether a pod that has not terminated uses an image. The image IDs in the status are checked too, because an import may have
/// moved a running container's tag to another image.
fn uses(pod: &Value, image: &ImageRecord) -> bool {
    let places = [
        ("/spec/containers", "/image"),
        ("/spec/initContainers", "/image"),
        ("/spec/ephemeralContainers", "/image"),
        ("/spec/volumes", "/image/reference"),
        ("/status/containerStatuses", "/imageID"),
        ("/status/initContainerStatuses", "/imageID"),
    ];
    let names_image = |(list, field): (&str, &str)| {
        let items = pod.pointer(list).and_then(Value::as_array).into_iter().flatten();
        items.filter_map(|item| item.pointer(field)?.as_str()).any(|name| image.is_named(name))
    };
    !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")) && places.into_iter().any(names_image)
}
