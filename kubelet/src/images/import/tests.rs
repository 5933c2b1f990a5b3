//! Tests of importing the archive formats that image tools produce.
#![allow(clippy::unwrap_used)]

use std::fs;

use serde_json::{Value, json};

use super::{
    super::testing::{Tar, archive, config, digest},
    *,
};

const MANIFEST: &[u8] =
    br#"[{"Config":"c.json","RepoTags":["hello:1","hello:2"],"Layers":["l.tar"]}]"#;

struct Node {
    directory: tempfile::TempDir,
    store: Arc<ImageStore>,
}

impl Node {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            store: Arc::new(ImageStore::open(&directory.path().join("store")).unwrap()),
            directory,
        }
    }

    fn run(&self, source: Source<'_>, tag: Option<&str>) -> io::Result<ImportResult> {
        Import { stores: std::slice::from_ref(&self.store), tag, progress: &|_| {} }.run(source)
    }

    fn import(&self, bytes: &[u8]) -> io::Result<ImportResult> {
        let file = self.directory.path().join("archive");
        fs::write(&file, bytes).unwrap();
        self.run(Source::Path(&file), None)
    }

    /// A file of an image's top layer.
    fn read(&self, image: &str, file: &str) -> String {
        let record = self.store.find(image).unwrap_or_else(|| panic!("no image {image}"));
        fs::read_to_string(self.store.layer(record.layers.last().unwrap()).join(file)).unwrap()
    }
}

fn docker_archive() -> Vec<u8> {
    let layer = archive(&[("hello", b"world")]);
    archive(&[
        ("c.json", &config("/hello", &[&layer])),
        ("l.tar", &layer),
        ("manifest.json", MANIFEST),
    ])
}

/// The files of an OCI layout.
#[derive(Default)]
struct Layout(Vec<(String, Vec<u8>)>);

impl Layout {
    fn blob(&mut self, kind: &str, bytes: Vec<u8>) -> Value {
        let descriptor = json!({
            "mediaType": format!("application/vnd.{kind}"),
            "digest": digest(&bytes),
            "size": bytes.len(),
        });
        self.0.push((format!("blobs/sha256/{}", &digest(&bytes)[7..]), bytes));
        descriptor
    }

    /// An image whose file `arch` holds its architecture.
    fn image(&mut self, architecture: &str) -> Value {
        let layer = archive(&[("arch", architecture.as_bytes())]);
        let config = json!({
            "os": "linux",
            "architecture": architecture,
            "rootfs": {"diff_ids": [digest(&layer)]},
        });
        let config = self.blob("oci.image.config.v1+json", config.to_string().into());
        let manifest =
            json!({"config": config, "layers": [self.blob("oci.image.layer.v1.tar", layer)]});
        self.blob("oci.image.manifest.v1+json", manifest.to_string().into())
    }

    fn index(&mut self, manifests: &[Value]) -> Value {
        self.blob("oci.image.index.v1+json", json!({"manifests": manifests}).to_string().into())
    }

    fn tar(&self, prefix: &str, manifests: &[Value]) -> Vec<u8> {
        let index = Tar::new().file(
            &format!("{prefix}index.json"),
            json!({"manifests": manifests}).to_string().as_bytes(),
        );
        self.0
            .iter()
            .fold(index, |tar, (name, bytes)| tar.file(&format!("{prefix}{name}"), bytes))
            .finish()
    }
}

fn named(descriptor: &Value, name: &str) -> Value {
    let mut descriptor = descriptor.clone();
    descriptor["annotations"]["org.opencontainers.image.ref.name"] = name.into();
    descriptor
}

#[test]
#[ignore = "needs root"]
fn docker_archive_is_imported() {
    let node = Node::new();
    let ImportResult { images, warnings } = node.import(&docker_archive()).unwrap();
    assert_eq!(images[0].config.cmd, ["/hello"]);
    assert_eq!((images[0].tags.len(), images[0].digests.len(), warnings.len()), (2, 1, 0));
    assert_eq!(node.read("hello:1", "hello"), "world");
}

#[test]
#[ignore = "needs root"]
fn compressed_archives_are_read_from_files_and_streams() {
    type Compress = fn(&[u8]) -> Vec<u8>;
    fn all(mut encoder: impl Read) -> Vec<u8> {
        let mut bytes = Vec::new();
        encoder.read_to_end(&mut bytes).unwrap();
        bytes
    }
    let formats: [Compress; 4] = [
        <[u8]>::to_vec,
        |bytes| all(flate2::read::GzEncoder::new(bytes, flate2::Compression::fast())),
        |bytes| {
            ruzstd::encoding::compress_to_vec(bytes, ruzstd::encoding::CompressionLevel::Fastest)
        },
        |bytes| {
            let mut writer =
                lzma_rust2::XzWriter::new(Vec::new(), lzma_rust2::XzOptions::with_preset(0))
                    .unwrap();
            writer.write_all(bytes).unwrap();
            writer.finish().unwrap()
        },
    ];
    for compress in formats {
        // Parallel compressors concatenate streams.
        let bytes: Vec<u8> = docker_archive().chunks(2000).flat_map(compress).collect();
        let from_file = Node::new();
        let from_stream = Node::new();
        let error = from_file.import(&bytes[..bytes.len() / 2 - 7]).unwrap_err().to_string();
        assert!(error.contains("truncated"), "{error}");
        from_file.import(&bytes).unwrap();
        from_stream.run(Source::Stream(&mut &bytes[..]), None).unwrap();
        assert_eq!(
            [from_file, from_stream].map(|node| node.read("hello:2", "hello")),
            ["world", "world"]
        );
    }
}

#[test]
fn bzip2_is_rejected_with_a_hint() {
    let error = Node::new().import(b"BZh91AY&SY").unwrap_err().to_string();
    assert!(error.contains("bunzip2"), "{error}");
}

#[test]
#[ignore = "needs root"]
fn repeated_layers_may_be_links_in_any_order() {
    let layer = archive(&[("hello", b"world")]);
    let manifest = br#"[{"Config":"./c.json","RepoTags":["localhost/app:1"],"Layers":["a/layer.tar","b/layer.tar"]}]"#;
    let file = Tar::new()
        .file("./manifest.json", manifest)
        .symlink("./a/layer.tar", "../b/layer.tar")
        .file("./l.tar", &layer);
    let node = Node::new();
    node.import(
        &file
            .hard_link("./b/layer.tar", "./l.tar")
            .file("./c.json", &config("", &[&layer, &layer]))
            .finish(),
    )
    .unwrap();
    assert_eq!(node.read("localhost/app:1", "hello"), "world");
}

#[test]
#[ignore = "needs root"]
fn the_native_platform_of_an_index_is_selected() {
    let mut layout = Layout::default();
    let native = Platform::native_architecture();
    let foreign = layout.image("s390x");
    let local = layout.image(native);
    let absent = Layout::default().image("riscv64");
    let statement = layout.blob("in-toto+json", b"{}".to_vec());
    let attestation = json!({
        "config": layout.blob("oci.image.config.v1+json", b"{ }".to_vec()),
        "layers": [statement],
    });
    let attestation = layout.blob("oci.image.manifest.v1+json", attestation.to_string().into());
    let flat = [attestation, absent, foreign, local];
    let inner = layout.index(&flat);
    let outer = layout.index(std::slice::from_ref(&inner));
    let mut by_containerd = named(&outer, "1");
    by_containerd["annotations"]["io.containerd.image.name"] = "docker.io/library/app:1".into();
    let forms = [
        ("", vec![by_containerd]),
        ("./", vec![named(&inner, "app:1")]),
        ("dir/", flat.map(|one| named(&one, "app:1")).into()),
    ];
    for (prefix, manifests) in forms {
        let node = Node::new();
        let imported = node.import(&layout.tar(prefix, &manifests)).unwrap();
        assert_eq!((imported.images.len(), imported.warnings), (1, Vec::new()));
        assert_eq!(node.read("app:1", "arch"), native);
        assert_eq!(
            node.read(
                &format!("app@{}", manifests.last().unwrap()["digest"].as_str().unwrap()),
                "arch"
            ),
            native
        );
    }
    let node = Node::new();
    tar::Archive::new(&layout.tar("dir/", &[outer])[..]).unpack(node.directory.path()).unwrap();
    node.run(Source::Path(&node.directory.path().join("dir")), Some("given:1")).unwrap();
    assert_eq!(node.read("given:1", "arch"), native);
}

#[test]
#[ignore = "needs root"]
fn oci_layout_with_docker_manifest_gets_its_repo_tags() {
    let mut layout = Layout::default();
    let image = layout.image(Platform::native_architecture());
    let manifest = json!([{
        "Config": layout.0[0].0,
        "RepoTags": ["app:1", "app:2"],
        "Layers": [layout.0[1].0],
    }]);
    layout.0.push(("manifest.json".to_owned(), manifest.to_string().into()));
    for manifests in [vec![named(&image, "1")], Vec::new()] {
        let imported = Node::new().import(&layout.tar("", &manifests)).unwrap();
        assert_eq!((imported.images.len(), imported.warnings), (1, Vec::new()));
        assert_eq!(imported.images[0].tags, ["docker.io/library/app:1", "docker.io/library/app:2"]);
    }
}

#[test]
#[ignore = "needs root"]
fn foreign_and_unnamed_images_are_imported_with_a_warning() {
    let mut layout = Layout::default();
    let foreign = layout.image("s390x");
    let local = layout.image(Platform::native_architecture());
    for (manifest, warning) in [
        (named(&foreign, "app:1"), "linux/s390x"),
        (named(&local, "latest"), "--tag"),
        (local, "has no name"),
    ] {
        let node = Node::new();
        let ImportResult { images, warnings } = node.import(&layout.tar("", &[manifest])).unwrap();
        assert!(warnings.len() == 1 && warnings[0].contains(warning), "{warnings:?}");
        assert!(node.store.find(&images[0].id).is_some());
    }
}

#[test]
#[ignore = "needs root"]
fn file_under_a_symlinked_directory_is_stored_at_the_link_target() {
    let base = Tar::new().file("usr/bin/sh", b"shell").symlink("bin", "usr/bin").finish();
    let layer = archive(&[("bin/tool", b"tool")]);
    let node = Node::new();
    let manifest =
        br#"[{"Config":"c.json","RepoTags":["tool:1"],"Layers":["base.tar","layer.tar"]}]"#;
    let config = config("", &[&base, &layer]);
    node.import(&archive(&[
        ("c.json", &config),
        ("base.tar", &base),
        ("layer.tar", &layer),
        ("manifest.json", manifest),
    ]))
    .unwrap();
    assert_eq!(node.read("tool:1", "usr/bin/tool"), "tool");
    let upper = node.store.layer(&node.store.find("tool:1").unwrap().layers[1]);
    assert!(
        !upper.join("bin").exists(),
        "a bin directory in the upper layer would hide the symlink"
    );
    node.store.remove("tool:1").unwrap();
    assert_eq!(fs::read_dir(node.store.root().join("layers")).unwrap().count(), 0);
}

#[test]
#[ignore = "needs root"]
fn stream_is_imported_into_all_stores_and_digest_mismatch_is_rejected() {
    let layer = archive(&[("hello", b"world")]);
    let false_layer = archive(&[("hello", b"other")]);
    let nodes = [(); 4].map(|()| Node::new());
    let stores = nodes.each_ref().map(|node| Arc::clone(&node.store));
    let import = |stores: &[Arc<ImageStore>], file: &[u8]| {
        let bytes = archive(&[
            ("c.json", &config("", &[&layer])),
            ("l.tar", file),
            ("manifest.json", MANIFEST),
        ]);
        Import { stores, tag: None, progress: &|_| {} }.run(Source::Stream(&mut &bytes[..]))
    };
    import(&stores[..3], &layer).unwrap();
    assert!(import(&stores, &false_layer).unwrap_err().to_string().contains("digest mismatch"));
    assert!(
        nodes[..3].iter().all(|node| node.read("hello:1", "hello") == "world")
            && stores[3].list().is_empty()
    );
}

#[test]
fn invalid_archives_are_rejected() {
    let mut layout = Layout::default();
    let image = layout.image("amd64");
    let absent = Layout::default().image("arm64");
    let cases = [
        (Vec::new(), "it is empty"),
        (b"FROM busybox\n".repeat(100), "expected a tar file"),
        (archive(&[("other", b"x")]), "neither index.json"),
        (archive(&[(".dockerenv", b""), ("etc/hosts", b"")]), "docker export"),
        (archive(&[("repositories", b"{}")]), "before 1.10"),
        (archive(&[("manifest.json", b"[]")]), "no container image"),
        (archive(&[("manifest.json", b"{")]), "manifest.json is not valid JSON"),
        (
            archive(&[("manifest.json", br#"[{"Config":"../../etc/passwd","Layers":[]}]"#)]),
            "etc/passwd is missing",
        ),
        (
            archive(&[("manifest.json", MANIFEST), ("c.json", &config("", &[b"layer"]))]),
            "l.tar is missing",
        ),
        (
            layout.tar("", &[named(&image, "a:1"), named(&absent, "b:1")]),
            "image b:1: blobs/sha256/",
        ),
    ];
    let node = Node::new();
    for (bytes, message) in cases {
        let error = node.import(&bytes).unwrap_err().to_string();
        assert!(error.contains(message) && node.store.list().is_empty(), "{message}: {error}");
    }
}
