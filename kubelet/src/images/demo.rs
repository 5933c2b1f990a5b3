//! The built-in demo image, which needs no registry. A node builds it from its shim and its C
//! library at the first pull.

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
};

use serde_json::json;
use sha2::{Digest, Sha256};

use super::{
    ImageStore, Import, Source, docker_archive,
    layout::Platform,
    tree::{invalid_data, with_path},
};

/// The name is under `localhost`, so that no runtime pulls it from a third party.
pub const NAME: &str = "localhost/kontiki/demo:1";

/// Stores the image unless the store has it, and returns its ID. Blocks.
pub fn install(store: &Arc<ImageStore>, shim: &Path) -> io::Result<String> {
    if let Some(image) = store.find(NAME) {
        return Ok(image.id.clone());
    }
    let archive = archive(shim)?;
    let import = Import { stores: std::slice::from_ref(store), tag: None, progress: &|_| {} };
    let imported = import.run(Source::Stream(&mut archive.as_slice()))?;
    imported
        .images
        .into_iter()
        .next()
        .map(|image| image.id)
        .ok_or_else(|| invalid_data("the demo archive has no image"))
}

/// The image as a Docker archive. Runs `shim`.
pub fn archive(shim: &Path) -> io::Result<Vec<u8>> {
    // With this variable, the dynamic linker lists a program's libraries instead of running it.
    let trace = kontiki_host::environment::command(shim)
        .env("LD_TRACE_LOADED_OBJECTS", "1")
        .stdin(Stdio::null())
        .output()?;
    let mut files = vec![("bin/demo".to_owned(), fs::read(shim).map_err(with_path(shim))?)];
    for (name, source) in libraries(&String::from_utf8_lossy(&trace.stdout)) {
        files.push((name, fs::read(&source).map_err(with_path(&source))?));
    }
    let layer = docker_archive::executable_layer(&files)?;
    let config = json!({
        "architecture": Platform::native_architecture(),
        "os": "linux",
        "config": {
            "Cmd": ["demo"],
            "Env": ["PATH=/bin", "LD_LIBRARY_PATH=/lib"],
            "ExposedPorts": { "8080/tcp": {} },
        },
        "rootfs": {
            "type": "layers",
            "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))],
        },
    });
    let mut archive = docker_archive::Writer::new(Vec::new());
    archive.add_layer(layer.len() as u64, layer.as_slice())?;
    archive.finish(config.to_string().as_bytes(), &[NAME.to_owned()])
}

/// The path in the image and on the node of each file that the dynamic linker lists. The linker
/// itself keeps its path.
fn libraries(trace: &str) -> Vec<(String, PathBuf)> {
    let library = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
        [name, "=>", source, _] if !name.starts_with('/') => {
            Some((format!("lib/{name}"), source.into()))
        }
        [linker, ..] => Some((linker.strip_prefix('/')?.to_owned(), linker.into())),
        [] => None,
    };
    trace.lines().filter_map(library).collect()
}
