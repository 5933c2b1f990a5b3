//! Compiles every `.proto` file of this crate with protox, so that no `protoc` has to be installed.

use std::path::{Path, PathBuf};

use prost::Message;

/// Directories with `.proto` files. Import paths are relative to the crate root.
const PROTO_DIRECTORIES: [&str; 6] = ["csi", "etcd", "externaljwt", "kms", "kontiki", "kubelet"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut files = Vec::new();
    for directory in PROTO_DIRECTORIES {
        println!("cargo:rerun-if-changed={directory}");
        collect(Path::new(directory), &mut files)?;
    }
    files.sort();
    let descriptors = protox::compile(&files, ["."])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let generator =
        || tonic_prost_build::configure().codec_path("crate::codec::FittingCodec").bytes(".");
    generator().compile_fds(descriptors)?;

    println!("cargo:rerun-if-changed=released");
    std::fs::create_dir_all(out.join("released"))?;
    generator()
        .out_dir(out.join("released"))
        .compile_fds(protox::compile(["released/api.proto"], ["."])?)?;
    Ok(())
}

fn collect(directory: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    if !directory.exists() {
        return Ok(());
    }
    for entry in std::fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            collect(&path, files)?;
        } else if path.extension().is_some_and(|extension| extension == "proto") {
            files.push(path);
        }
    }
    Ok(())
}
