//! Image archives, image configuration and shared layers.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
    process::Command,
};

use anyhow::{Result, ensure};
use flate2::{Compression, write::GzEncoder};
use kontiki_chaos_tests::{
    cluster::checked_stdout,
    host::Host,
    tiny_image::{TinyImage, digest},
};
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

pub const TESTS: &[(&str, crate::Test)] = &[
    ("an_imported_image_runs_as_under_containerd", an_imported_image_runs_as_under_containerd),
    ("an_imported_image_survives_a_power_cut", an_imported_image_survives_a_power_cut),
];

const IMAGE: &str = "app:1";

/// A copy of a loop device's file has only what the file system has written, like a disk after a
/// power cut.
fn an_imported_image_survives_a_power_cut(host: &Host) -> Result<()> {
    let shell = |script: &str| {
        checked_stdout(
            &Command::new("sh").args(["-ec", script]).current_dir(host.directory()).output()?,
        )
    };
    host.write("app.tar.gz", archive()?)?;
    shell(
        "truncate -s 64M disk; mkfs.ext4 -q disk; mkdir before after; mount -o loop,commit=600 \
         disk before",
    )?;
    let check = || {
        host.kontiki(&["image", "import", "app.tar.gz", "--data-dir", "before"])?;
        shell("cp disk cut; mount -o loop cut after")?;
        let images = host.kontiki(&["image", "list", "--data-dir", "after"])?;
        ensure!(images.contains(IMAGE), "{images}");
        shell("diff -r --no-dereference -x pipe before/images/layers after/images/layers").map(drop)
    };
    let checked = check();
    checked.and(shell("umount before after").map(drop))
}

fn an_imported_image_runs_as_under_containerd(host: &Host) -> Result<()> {
    host.up(&[])?;
    let import = host
        .command(&["image", "import", "-"])
        .stdin(File::open(host.write("app.tar.gz", archive()?)?)?)
        .output()?;
    ensure!(checked_stdout(&import)?.contains("docker.io/library/app:1"));
    host.write("Dockerfile", "FROM scratch\n")?;
    let refused = host
        .kontiki(&["image", "import", "Dockerfile"])
        .err()
        .map(|error| format!("{error:#}"))
        .unwrap_or_default();
    ensure!(
        refused.contains("Dockerfile") && refused.contains("not an image archive"),
        "{refused}"
    );

    let script = "
        id -u; id -G; stat -c '%u %a' /data /absent; cat /data/seed; echo changed >/data/seed; ls /mounted
        test -p /pipe; /linked/busybox echo linked; if touch /tmp/x 2>/dev/null; then echo writable; fi";
    let container = json!({
        "image": IMAGE,
        "command": null,
        "args": ["sh", "-ec", script],
        "securityContext": { "readOnlyRootFilesystem": true },
        "volumeMounts": [{ "name": "empty", "mountPath": "/mounted" }],
    });
    let mut nodes = 0;
    for node in fs::read_dir(host.state().join("nodes"))? {
        let node = node?;
        let name = node.file_name().to_string_lossy().into_owned();
        // One of the nodes runs the pod in a user namespace.
        let pod = json!({
            "nodeName": name,
            "hostUsers": nodes == 0,
            "volumes": [{ "name": "empty", "emptyDir": {} }],
        });
        let log = host.run_pod("", &pod, &container)?;
        ensure!(log.trim() == "1000\n2000 33\n1000 700\n0 755\nseed\nlinked", "on {name}: {log}");
        ensure!(
            copies_of_busybox(&node.path().join("agent/images"))? == 0,
            "{name} has its own copy of the shared layers"
        );
        nodes += 1;
    }
    ensure!(nodes == 2 && copies_of_busybox(&host.state().join("layers"))? == 1);
    Ok(())
}

fn copies_of_busybox(store: &Path) -> Result<usize> {
    Ok(fs::read_dir(store.join("layers"))?
        .flatten()
        .filter(|layer| layer.path().join("bin/busybox").exists())
        .count())
}

/// Builds a gzipped Docker archive with two layers: the tiny image's layer, and a layer with a
/// user, volume contents and special files.
fn archive() -> Result<Vec<u8>> {
    let base = TinyImage::new(&Value::Null)?.layer;
    let mut layer = Builder::new(Vec::new());
    layer.append_data(&mut header(EntryType::Directory, 1000, 0), "data", io::empty())?;
    layer.append_data(&mut header(EntryType::Fifo, 0, 0), "pipe", io::empty())?;
    layer.append_link(&mut header(EntryType::Link, 0, 0), "linked/busybox", "bin/busybox")?;
    let files = [
        ("data/seed", "seed\n"),
        ("mounted/hidden", ""),
        ("etc/passwd", "app:x:1000:1000::/:\n"),
        ("etc/group", "www:x:33:app\n"),
    ];
    for (name, contents) in files {
        layer.append_data(
            &mut header(EntryType::Regular, 1000, contents.len()),
            name,
            contents.as_bytes(),
        )?;
    }
    let layer = layer.into_inner()?;
    let volumes = json!({ "/data": {}, "absent": {}, "/mounted/": {} });
    let config = json!({
        "config": {
            "User": "app:2000",
            "Entrypoint": [""],
            "Env": ["NO_VALUE"],
            "Volumes": volumes,
        },
        "rootfs": { "diff_ids": [digest(&base), digest(&layer)] },
    });
    let manifest =
        json!([{ "Config": "config", "RepoTags": [IMAGE], "Layers": ["base", "layer"] }]);
    let mut archive = Builder::new(Vec::new());
    let config = serde_json::to_vec(&config)?;
    let manifest = serde_json::to_vec(&manifest)?;
    for (name, contents) in
        [("base", base), ("layer", layer), ("config", config), ("manifest.json", manifest)]
    {
        archive.append_data(
            &mut header(EntryType::Regular, 0, contents.len()),
            name,
            contents.as_slice(),
        )?;
    }
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&archive.into_inner()?)?;
    Ok(gzip.finish()?)
}

fn header(kind: EntryType, uid: u64, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(0o700);
    header.set_uid(uid);
    header.set_size(size as u64);
    header
}
