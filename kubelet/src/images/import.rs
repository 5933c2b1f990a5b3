//! Imports the images of an archive into the stores of one or more nodes.

use std::{
    fs::File,
    io::{self, Read, Write},
    panic::resume_unwind,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use parking_lot::Mutex;

use super::{
    ImageConfig, ImageRecord, ImageStore,
    archive::{Archive, is_tar_header, missing_file_error},
    compression, docker_archive,
    ingest::Ingest,
    layout::{self, Image, Layer, Platform},
    name,
    tree::{invalid_data, with_path},
};

/// Layers unpacked concurrently.
const UNPACK_THREADS: usize = 4;

/// Where an archive comes from.
pub enum Source<'a> {
    /// A file, named pipe or directory.
    Path(&'a Path),
    /// A stream, such as standard input.
    Stream(&'a mut dyn Read),
}

/// The progress of an import, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A compressed or streamed archive is being copied to a temporary file.
    Reading {
        /// Bytes read from the source.
        done: u64,
        /// Size of the source; `None` for a stream.
        total: Option<u64>,
    },
    /// Layers are being unpacked.
    Unpacking {
        /// Layer bytes read from the archive.
        done: u64,
        /// Total size of the layers to unpack or convert.
        total: u64,
    },
}

/// The result of an import.
#[derive(Debug, Default)]
pub struct ImportResult {
    /// The images, with the names that this import gave them.
    pub images: Vec<ImageRecord>,
    /// Problems that did not prevent the import.
    pub warnings: Vec<String>,
}

/// The parameters of an import.
pub struct Import<'a> {
    /// The stores that receive the images.
    pub stores: &'a [Arc<ImageStore>],
    /// An additional name; requires an archive with one image.
    pub tag: Option<&'a str>,
    /// Progress callback. It is called frequently and from several threads.
    pub progress: &'a (dyn Fn(Progress) + Sync),
}

impl Import<'_> {
    /// Imports every image. Records are written only after all layers of all images are unpacked
    /// and verified.
    pub fn run(&self, source: Source<'_>) -> io::Result<ImportResult> {
        let Some(first) = self.stores.first() else { return Ok(ImportResult::default()) };
        let spool = first.staging().new_path();
        let (images, imported) = self.read(source, &spool)?;
        let mut ingests_by_store = Vec::new();
        for store in self.stores {
            let digests =
                |image: &Image| image.layers.iter().map(|layer| layer.digest.clone()).collect();
            let ingests: Vec<_> =
                images.iter().map(|image| Ingest::new(store, digests(image))).collect();
            self.unpack(
                images
                    .iter()
                    .zip(&ingests)
                    .filter(|(image, _)| store.find_complete(&image.id).is_none()),
            )?;
            ingests_by_store.push(ingests);
        }
        in_parallel(ingests_by_store.iter().collect(), self.stores.len(), |ingests| {
            ingests
                .iter()
                .zip(&imported.images)
                .try_for_each(|(ingest, record)| ingest.finish(record.clone()).map(drop))
        })?;
        Ok(imported)
    }

    /// Converts every image to a Docker archive, the format that containerd imports, instead of
    /// storing it. The image at index n of the result is written to `n.tar` in `directory`. The
    /// caller removes the directory.
    pub fn convert(&self, source: Source<'_>, directory: &Path) -> io::Result<ImportResult> {
        let (images, imported) = self.read(source, &directory.join("spool"))?;
        for (index, (image, record)) in images.iter().zip(&imported.images).enumerate() {
            let path = directory.join(format!("{index}.tar"));
            let mut archive =
                docker_archive::Writer::new(File::create(&path).map_err(with_path(&path))?);
            let members = image
                .layers
                .iter()
                .map(|layer| layer.member.as_ref().ok_or_else(|| missing_file_error(&layer.name)));
            let members = members.collect::<io::Result<Vec<_>>>()?;
            let mut done = 0;
            let total = members.iter().map(|member| member.size).sum();
            for member in members {
                let contents = compression::observe(member.open()?, |bytes| {
                    done += bytes.len() as u64;
                    (self.progress)(Progress::Unpacking { done, total });
                });
                archive.add_layer(member.size, contents).map_err(with_path(&path))?;
            }
            // Using the ID as a digest pins the image. It also gives an unnamed image a name, which
            // containerd requires.
            let repository =
                record.digests.first().and_then(|name| name.split('@').next()).unwrap_or("import");
            let mut names = record.digests.clone();
            names.extend(
                Some(format!("{repository}@{}", record.id))
                    .filter(|pin| !record.digests.contains(pin)),
            );
            archive
                .finish(&image.config, &[record.tags.clone(), names].concat())
                .map_err(with_path(&path))?;
        }
        Ok(imported)
    }

    /// The images of an archive that [`Self::convert`] wrote.
    pub fn inspect(archive: &Path) -> io::Result<Vec<ImageRecord>> {
        let import = Import { stores: &[], tag: None, progress: &|_| {} };
        // The archive is uncompressed, so nothing is spooled.
        let (_, imported) = import.read(Source::Path(archive), Path::new(""))?;
        Ok(imported.images)
    }

    /// Lists an archive's images and builds their records. A compressed or streamed archive is
    /// first copied to `spool`, which the returned layers then refer to.
    fn read(&self, source: Source<'_>, spool: &Path) -> io::Result<(Vec<Image>, ImportResult)> {
        if let Some(tag) = self.tag.filter(|tag| name::parse(tag).is_err()) {
            return Err(invalid_data(format!("--tag {tag:?} is not a valid image name")));
        }
        let mut images = merge_duplicates(layout::find_images(&self.open(source, spool)?)?);
        if let Some(tag) = self.tag {
            let [image] = &mut images[..] else {
                return Err(invalid_data(format!(
                    "--tag needs an archive with one image, and this one has {}",
                    images.len()
                )));
            };
            image.names.push(tag.to_owned());
        }
        let mut imported = ImportResult::default();
        for image in &images {
            imported.images.push(build_record(image, &mut imported.warnings)?);
        }
        Ok((images, imported))
    }

    /// Opens the archive in place if possible, and otherwise decompresses it to `spool`.
    fn open(&self, source: Source<'_>, spool: &Path) -> io::Result<Archive> {
        let path = match source {
            Source::Path(path) if path.is_dir() => return Ok(Archive::Directory(path.to_owned())),
            Source::Path(path) => path,
            Source::Stream(stream) => return self.spool(stream, None, spool),
        };
        let mut file = File::open(path).map_err(with_path(path))?;
        let head = compression::read_first_block(&mut file).map_err(with_path(path))?;
        let size =
            file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len());
        if size.is_some() && is_tar_header(&head) {
            Archive::open_tar(path)
        } else {
            self.spool(head.chain(file), size, spool)
        }
    }

    fn spool(&self, source: impl Read, total: Option<u64>, spool: &Path) -> io::Result<Archive> {
        let map_corrupt = |error: io::Error| match error.raw_os_error() {
            Some(_) => error,
            None => invalid_data(format!("the compressed data is truncated or corrupt: {error}")),
        };
        let mut done = 0;
        let mut tar = compression::decompress(compression::observe(source, |bytes| {
            done += bytes.len() as u64;
            (self.progress)(Progress::Reading { done, total });
        }))?;
        let head = compression::read_first_block(&mut tar).map_err(map_corrupt)?;
        if head.is_empty() {
            return Err(invalid_data("not an image archive: it is empty"));
        }
        if !is_tar_header(&head) {
            return Err(invalid_data(
                "not an image archive: expected a tar file, uncompressed or in gzip, zstd or xz",
            ));
        }
        let mut tar = head.chain(tar);
        let mut buffer = vec![0; 1 << 17];
        let mut file = File::create(spool).map_err(with_path(spool))?;
        loop {
            match tar.read(&mut buffer).map_err(map_corrupt)? {
                0 => return Archive::open_tar(spool),
                read => file.write_all(&buffer[..read]).map_err(with_path(spool))?,
            }
        }
    }

    /// Unpacks the layers that a store lacks.
    fn unpack<'i>(&self, images: impl Iterator<Item = (&'i Image, &'i Ingest)>) -> io::Result<()> {
        let mut needed: Vec<(&Ingest, &Layer)> = Vec::new();
        for (image, ingest) in images {
            for layer in image.layers.iter().filter(|layer| !ingest.has(&layer.digest)) {
                if needed.iter().all(|(_, other)| other.digest != layer.digest) {
                    needed.push((ingest, layer));
                }
            }
        }
        let mut jobs = Vec::new();
        for (ingest, layer) in needed {
            jobs.push((
                ingest,
                &layer.digest,
                layer.member.as_ref().ok_or_else(|| missing_file_error(&layer.name))?,
            ));
        }
        // `in_parallel` takes jobs from the end, so the largest layer starts first.
        jobs.sort_by_key(|(_, _, member)| member.size);
        let done = AtomicU64::new(0);
        let total = jobs.iter().map(|(_, _, member)| member.size).sum();
        let report_progress = |bytes: &[u8]| {
            let done = done.fetch_add(bytes.len() as u64, Ordering::Relaxed) + bytes.len() as u64;
            (self.progress)(Progress::Unpacking { done, total });
        };
        in_parallel(jobs, UNPACK_THREADS, |(ingest, digest, member)| {
            ingest.unpack_stream(digest, compression::observe(member.open()?, &report_progress))
        })
    }
}

/// Runs jobs from last to first on up to `threads` threads. No job starts after one has failed.
fn in_parallel<T: Send>(
    jobs: Vec<T>,
    threads: usize,
    run: impl Fn(T) -> io::Result<()> + Sync,
) -> io::Result<()> {
    let threads = threads.min(jobs.len());
    let jobs = Mutex::new(jobs);
    let work = || {
        std::iter::from_fn(|| jobs.lock().pop())
            .try_for_each(&run)
            .inspect_err(|_| jobs.lock().clear())
    };
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

fn merge_duplicates(images: Vec<Image>) -> Vec<Image> {
    let mut merged: Vec<Image> = Vec::new();
    for image in images {
        match merged.iter_mut().find(|existing| existing.id == image.id) {
            Some(existing) => {
                existing.names.extend(image.names);
                existing.digests.extend(image.digests);
                existing.bare_tag = existing.bare_tag.take().or(image.bare_tag);
            }
            None => merged.push(image),
        }
    }
    merged
}

fn build_record(image: &Image, warnings: &mut Vec<String>) -> io::Result<ImageRecord> {
    let mut record = ImageRecord {
        id: image.id.clone(),
        origin: super::Origin::Imported,
        config: ImageConfig::parse(&image.config)?,
        ..ImageRecord::default()
    };
    let bare_tag = image.bare_tag.as_ref().filter(|_| image.names.is_empty());
    // A Docker archive has no manifest digest, so use the image ID instead.
    let digests =
        if image.digests.is_empty() { std::slice::from_ref(&image.id) } else { &image.digests[..] };
    let add = |list: &mut Vec<String>, item: String| {
        if !list.contains(&item) {
            list.push(item);
        }
    };
    for image_name in image.names.iter().chain(bare_tag) {
        let Ok(reference) = name::parse(image_name) else {
            warnings.push(format!("{image_name:?} is not a valid image name and is ignored"));
            continue;
        };
        let repository = name::repository(&reference);
        if let Some(tag) = reference.tag() {
            add(&mut record.tags, format!("{repository}:{tag}"));
        }
        for digest in digests.iter().map(String::as_str).chain(reference.digest()) {
            add(&mut record.digests, format!("{repository}@{digest}"));
        }
    }
    let display_name = record.tags.first().or(record.digests.first()).unwrap_or(&record.id);
    if record.digests.is_empty() {
        warnings.push(format!(
            "image {display_name} has no name; import it with --tag NAME to give it one"
        ));
    } else if let Some(tag) = bare_tag {
        warnings.push(format!(
            "the archive names an image only {tag:?}, so it is {display_name}; use --tag NAME to \
             give it a full name"
        ));
    }
    if !image.platform.is_native() {
        let platform = &image.platform;
        let native = Platform::native_architecture();
        warnings.push(format!(
            "image {display_name} is for the platform {platform}, but this machine's architecture \
             is linux/{native}: its containers fail with \"exec format error\" unless an emulator \
             is installed"
        ));
    }
    Ok(record)
}

#[cfg(test)]
mod tests;
