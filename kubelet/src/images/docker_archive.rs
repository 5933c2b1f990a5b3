//! Writes one image in the format of `docker save`.

use std::io::{self, Read, Write};

use serde_json::json;

const CONFIG: &str = "config.json";

/// An archive that is being written.
pub struct Writer<W: Write> {
    archive: tar::Builder<W>,
    layers: Vec<String>,
}

impl<W: Write> Writer<W> {
    /// Starts an archive.
    pub fn new(output: W) -> Self {
        Self { archive: tar::Builder::new(output), layers: Vec::new() }
    }

    /// Adds the next layer, lowest first. It may be compressed.
    pub fn add_layer(&mut self, size: u64, contents: impl Read) -> io::Result<()> {
        let name = format!("layer-{}.tar", self.layers.len());
        append(&mut self.archive, &name, 0o644, size, contents)?;
        self.layers.push(name);
        Ok(())
    }

    /// Adds the image's configuration and names, and returns the output.
    pub fn finish(mut self, config: &[u8], names: &[String]) -> io::Result<W> {
        let manifest =
            json!([{ "Config": CONFIG, "RepoTags": names, "Layers": self.layers }]).to_string();
        for (name, contents) in [(CONFIG, config), ("manifest.json", manifest.as_bytes())] {
            append(&mut self.archive, name, 0o644, contents.len() as u64, contents)?;
        }
        self.archive.into_inner()
    }
}

/// A layer of executable files, each with its relative path.
pub fn executable_layer(files: &[(String, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut layer = tar::Builder::new(Vec::new());
    for (name, contents) in files {
        append(&mut layer, name, 0o755, contents.len() as u64, contents.as_slice())?;
    }
    layer.into_inner()
}

fn append(
    archive: &mut tar::Builder<impl Write>,
    name: &str,
    mode: u32,
    size: u64,
    contents: impl Read,
) -> io::Result<()> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_mode(mode);
    header.set_size(size);
    header.set_uid(0);
    header.set_gid(0);
    archive.append_data(&mut header, name, contents)
}
