//! Finds the images in an archive and selects one platform of each.
//!
//! | Format | Entry point | Written by |
//! |--|--|--|
//! | OCI layout | `index.json` | buildx, podman, skopeo, ctr, Docker 25 and later |
//! | Docker archive | `manifest.json`, a list | Docker, podman, skopeo; buildx and ctr add it to a layout |
//! | `dir:` | `manifest.json`, a manifest or index | skopeo, podman |

use std::io;

use serde_json::Value;

use super::{
    archive::{Archive, Member},
    config::{self, field},
    digest::Hasher,
    tree::invalid_data,
};

/// Maximum number of descriptors visited in one archive. Nested indexes can make the count grow
/// exponentially.
const DESCRIPTORS_MAX: usize = 10_000;
/// Maximum nesting depth of indexes.
const DEPTH_MAX: usize = 8;

/// An image in an archive.
pub struct Image {
    /// The configuration's digest.
    pub id: String,
    /// The image configuration as JSON.
    pub config: Vec<u8>,
    /// Image names as written in the archive, not normalized.
    pub names: Vec<String>,
    /// An `org.opencontainers.image.ref.name` without a repository, such as `latest`.
    pub bare_tag: Option<String>,
    /// Digests of the enclosing indexes, outermost first, and of the manifest.
    pub digests: Vec<String>,
    /// The layers, lowest first.
    pub layers: Vec<Layer>,
    /// The platform declared in the image's configuration.
    pub platform: Platform,
}

/// A layer of an [`Image`].
pub struct Layer {
    /// Digest of the uncompressed contents.
    pub digest: String,
    /// Name in the archive.
    pub name: String,
    /// The layer's file, or `None` if the archive omits it.
    pub member: Option<Member>,
}

/// An operating system, architecture and variant; each is empty if unspecified.
pub struct Platform {
    os: String,
    architecture: String,
    variant: String,
}

impl Platform {
    /// The architecture of this machine, as Go names it.
    pub fn native_architecture() -> &'static str {
        go_architecture(std::env::consts::ARCH)
    }

    /// Whether this machine can run the platform without emulation.
    pub fn is_native(&self) -> bool {
        let Self { os, architecture, .. } = self;
        matches!(os.as_str(), "" | "linux")
            && ["", Self::native_architecture()].contains(&go_architecture(architecture))
    }

    /// Sort key for platform selection; lower is better. The baseline variant is preferred because
    /// it runs on every CPU of the architecture.
    fn rank(&self) -> (bool, bool, bool) {
        (!self.is_native(), self.os != "linux", !matches!(self.variant.as_str(), "" | "v1" | "v8"))
    }
}

impl std::fmt::Display for Platform {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { os, architecture, variant } = self;
        formatter.write_str(format!("{os}/{architecture}/{variant}").trim_matches('/'))
    }
}

fn go_architecture(name: &str) -> &str {
    match name {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// The images to import: for each name, the platform that suits this machine best. An image may
/// occur once for each of its names.
pub fn find_images(archive: &Archive) -> io::Result<Vec<Image>> {
    let document =
        |name: &str| archive.member(name).map(|_| parse(name, &archive.read(name)?)).transpose();
    let index = document("index.json")?;
    let manifest = document("manifest.json")?;
    if index.is_none() && manifest.is_none() {
        return Err(invalid_data(unknown_format(archive)));
    }
    let mut reader = Reader { archive, visited: 0, missing_blob_error: None };
    let mut groups = index.as_ref().map_or(Ok(Vec::new()), |index| reader.read_oci_index(index))?;
    match &manifest {
        Some(Value::Array(entries)) => reader.add_docker_images(entries, &mut groups)?,
        Some(manifest) if index.is_none() => {
            groups.push(
                reader.read_document(manifest, &[digest("", &archive.read("manifest.json")?)])?,
            );
        }
        _ => {}
    }
    let images = select(groups.into_iter().flatten().collect());
    match reader.missing_blob_error {
        _ if !images.is_empty() => Ok(images),
        Some(error) => Err(error),
        None => Err(invalid_data("the archive contains no container image")),
    }
}

fn unknown_format(archive: &Archive) -> &'static str {
    if archive.member("repositories").is_some() {
        "the archive has the format of Docker before 1.10, without manifest.json; save the image \
         with a current version"
    } else if archive.is_root_file_system() {
        "not an image archive but a file system, such as `docker export` writes; use `docker save`"
    } else {
        "not an image archive: it contains neither index.json (OCI layout) nor manifest.json \
         (docker save)"
    }
}

/// Keeps the best candidate for each name. An unnamed candidate is dropped in favour of a better
/// image with the same bare tag that comes from the same index, or that is unnamed and has a
/// preferred platform.
fn select(mut candidates: Vec<Image>) -> Vec<Image> {
    let is_complete = |image: &Image| image.layers.iter().all(|layer| layer.member.is_some());
    candidates.sort_by_key(|image| (!is_complete(image), image.platform.rank()));
    let mut selected: Vec<Image> = Vec::new();
    for mut image in candidates {
        let is_named = !image.names.is_empty();
        image.names.retain(|name| selected.iter().all(|better| !better.names.contains(name)));
        let supersedes = |better: &Image| {
            let same_index =
                image.digests.len() > 1 && image.digests.first() == better.digests.first();
            let other_platform =
                better.names.is_empty() && better.platform.rank() < image.platform.rank();
            better.id != image.id
                && better.bare_tag == image.bare_tag
                && (same_index || other_platform)
        };
        if if is_named { !image.names.is_empty() } else { !selected.iter().any(supersedes) } {
            selected.push(image);
        }
    }
    selected
}

struct Reader<'a> {
    archive: &'a Archive,
    visited: usize,
    /// The error for the first missing manifest or configuration. It is deferred because a
    /// single-platform export keeps the index that lists all platforms.
    missing_blob_error: Option<io::Error>,
}

impl Reader<'_> {
    /// Returns the candidate images, grouped by `index.json` entry.
    fn read_oci_index(&mut self, index: &Value) -> io::Result<Vec<Vec<Image>>> {
        let mut groups = Vec::<Vec<Image>>::new();
        let mut incomplete = Vec::new();
        for entry in items(&index["manifests"]) {
            let earlier = self.missing_blob_error.take();
            let group = self.read_descriptor(entry, &[])?;
            if let (true, Some(error), Some(name)) =
                (group.is_empty(), &self.missing_blob_error, annotated_name(entry))
            {
                incomplete
                    .push((name, io::Error::new(error.kind(), format!("image {name}: {error}"))));
            }
            self.missing_blob_error = earlier.or(self.missing_blob_error.take());
            groups.push(group);
        }
        let has = |name: &str| {
            groups.iter().flatten().any(|image| {
                image.names.iter().chain(&image.bare_tag).any(|existing| existing == name)
            })
        };
        match incomplete.into_iter().find(|(name, _)| !has(name)) {
            Some((_, error)) if self.archive.member("manifest.json").is_none() => Err(error),
            _ => Ok(groups),
        }
    }

    fn read_descriptor(
        &mut self,
        descriptor: &Value,
        parents: &[String],
    ) -> io::Result<Vec<Image>> {
        self.visited += 1;
        if self.visited > DESCRIPTORS_MAX || parents.len() > DEPTH_MAX {
            return Err(invalid_data("the archive's indexes are too large or nested too deeply"));
        }
        let is_attestation = descriptor["platform"]["os"] == "unknown"
            || descriptor["annotations"]["vnd.docker.reference.type"].is_string();
        if is_attestation {
            return Ok(Vec::new());
        }
        let Some(bytes) = self.read_blob(descriptor)? else { return Ok(Vec::new()) };
        let digests = [parents, &[text(&descriptor["digest"]).to_owned()]].concat();
        let mut images =
            self.read_document(&parse(text(&descriptor["digest"]), &bytes)?, &digests)?;
        if let Some(name) = annotated_name(descriptor) {
            let is_full = name.contains(['/', ':'])
                || descriptor["annotations"]["io.containerd.image.name"] == name;
            for image in &mut images {
                if is_full {
                    image.names = vec![name.to_owned()];
                } else {
                    image.bare_tag = Some(name.to_owned());
                }
            }
        }
        Ok(images)
    }

    /// Returns the candidate images in an index or manifest. The last element of `digests` is the
    /// digest of `document`.
    fn read_document(&mut self, document: &Value, digests: &[String]) -> io::Result<Vec<Image>> {
        if document["schemaVersion"] == 1 {
            return Err(invalid_data("Docker schema 1 manifests are not supported"));
        }
        if let Some(manifests) = document["manifests"].as_array() {
            let nested =
                manifests.iter().map(|descriptor| self.read_descriptor(descriptor, digests));
            return Ok(nested.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().collect());
        }
        // Signatures, SBOMs and Helm charts have other media types.
        let has_type = |descriptor: &Value, parts: &[&str]| {
            descriptor["mediaType"]
                .as_str()
                .is_none_or(|kind| parts.iter().any(|part| kind.contains(part)))
        };
        let is_image = document["config"].is_object()
            && has_type(&document["config"], &["image.config", "container.image", "octet-stream"])
            && items(&document["layers"])
                .all(|layer| has_type(layer, &["image.layer", "image.rootfs"]));
        if !is_image {
            return Ok(Vec::new());
        }
        let Some(config) = self.read_blob(&document["config"])? else { return Ok(Vec::new()) };
        let layers = items(&document["layers"]).map(|layer| self.blob_name(layer)).collect();
        Ok(vec![Image { digests: digests.to_vec(), ..self.build_image(config, layers)? }])
    }

    /// Adds the entries of a Docker `manifest.json`. For images that the OCI layout also describes,
    /// adds only the tags.
    fn add_docker_images(&self, entries: &[Value], groups: &mut Vec<Vec<Image>>) -> io::Result<()> {
        for entry in entries {
            let config = field(entry, "Config")
                .as_str()
                .ok_or_else(|| invalid_data("manifest.json: an entry has no Config"))?;
            let strings = |key: &str| {
                items(field(entry, key)).map(|item| text(item).to_owned()).collect::<Vec<_>>()
            };
            let mut image = Image {
                names: strings("RepoTags"),
                ..self.build_image(self.archive.read(config)?, strings("Layers"))?
            };
            let matching_groups: Vec<_> = groups
                .iter_mut()
                .filter(|group| group.iter().any(|existing| existing.id == image.id))
                .collect();
            let is_readable = |existing: &Image| {
                existing.id == image.id
                    && existing.layers.iter().all(|layer| layer.member.is_some())
            };
            let is_described = matching_groups.iter().any(|group| group.iter().any(is_readable));
            if let Some(group) = matching_groups.into_iter().next() {
                // The tags apply to every platform of the index.
                group
                    .iter_mut()
                    .for_each(|existing| existing.names.extend(image.names.iter().cloned()));
                image.digests = group
                    .iter()
                    .find(|existing| existing.id == image.id)
                    .map_or(Vec::new(), |existing| existing.digests.clone());
            }
            if !is_described {
                groups.push(vec![image]);
            }
        }
        Ok(())
    }

    fn build_image(&self, config: Vec<u8>, layers: Vec<String>) -> io::Result<Image> {
        let id = digest("", &config);
        let document = parse(&format!("the configuration {id}"), &config)?;
        let digests = config::diff_ids(&config, layers.len())
            .map_err(|error| invalid_data(format!("image {id}: {error:#}")))?;
        let layers = digests.into_iter().zip(layers).map(|(digest, name)| Layer {
            digest,
            member: self.archive.member(&name),
            name,
        });
        let lowercase = |key| text(field(&document, key)).to_lowercase();
        let platform = Platform {
            os: lowercase("os"),
            architecture: lowercase("architecture"),
            variant: lowercase("variant"),
        };
        Ok(Image {
            id,
            config,
            names: Vec::new(),
            bare_tag: None,
            digests: Vec::new(),
            layers: layers.collect(),
            platform,
        })
    }

    /// The name of a blob's file in a layout, or in the `dir:` format.
    fn blob_name(&self, descriptor: &Value) -> String {
        let (algorithm, hex) = text(&descriptor["digest"]).split_once(':').unwrap_or_default();
        let in_directory = [hex.to_owned(), format!("{hex}.manifest.json")];
        let existing = in_directory.into_iter().find(|name| self.archive.member(name).is_some());
        existing.unwrap_or_else(|| format!("blobs/{algorithm}/{hex}"))
    }

    /// Reads a small blob and verifies its digest. Returns `None` if it is missing.
    fn read_blob(&mut self, descriptor: &Value) -> io::Result<Option<Vec<u8>>> {
        let name = self.blob_name(descriptor);
        let expected = text(&descriptor["digest"]);
        match self.archive.read(&name) {
            Ok(bytes) if digest(expected, &bytes) == expected => Ok(Some(bytes)),
            Ok(_) => Err(invalid_data(format!("{name} does not match its digest"))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.missing_blob_error.get_or_insert(error);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}

fn annotated_name(descriptor: &Value) -> Option<&str> {
    let names = ["io.containerd.image.name", "org.opencontainers.image.ref.name"];
    names.into_iter().map(|key| text(&descriptor["annotations"][key])).find(|name| !name.is_empty())
}

/// The digest of `bytes` with the algorithm of `reference_digest`; SHA-256 by default.
fn digest(reference_digest: &str, bytes: &[u8]) -> String {
    let mut hasher = Hasher::for_digest(reference_digest);
    hasher.update(bytes);
    hasher.finish()
}

fn parse(name: &str, bytes: &[u8]) -> io::Result<Value> {
    serde_json::from_slice(bytes)
        .map_err(|error| invalid_data(format!("{name} is not valid JSON: {error}")))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
