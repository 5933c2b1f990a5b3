//! An ordinary user's cluster with real nodes.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Result, ensure};
use kontiki_chaos_tests::{host::Host, suites::Test, tiny_image::digest};
use serde_json::json;
use tar::{Builder, EntryType, Header};

use super::{
    COUNTER, DEMO, DEMO_ADDRESS, responds,
    user::{UID, User},
};
use crate::{safety::contains, wait};

pub const TESTS: &[(&str, Test)] = &[
    ("cluster_survives_faults_and_leaves_nothing", lifecycle),
    ("images_with_opaque_directories_and_devices_run", layers),
    ("missing_requirements_are_named_and_roots_cluster_needs_sudo", unsupported_setups),
];

fn user(host: &Host) -> Result<User<'_>> {
    let mut user = User::new(host)?;
    user.set_subordinate_ids("dev:200000:65536\n")?;
    user.delegate_cgroups()?;
    Ok(user)
}

fn lifecycle(host: &Host) -> Result<()> {
    let user = user(host)?;
    host.write("demo.yaml", DEMO)?;
    host.write("counter.yaml", COUNTER)?;
    let get = |path: &str| {
        user.shell(&format!("kontiki exec counter -- demo get http://counter.default/{path}"))
    };
    // After a restart, the Service has the pod's former address until its status is updated.
    let wait_for_counter =
        || wait("the counter responds", || contains(&get("")?, "Hello from counter"));
    let count = |expected: u32| {
        wait_for_counter()?;
        contains(&get("count")?, &format!("{expected} from counter"))
    };
    contains(&user.shell("kontiki doctor")?, "can run in the mode rootless")?;
    user.shell(
        "kontiki up --servers 1 --agents 2; kontiki apply -f demo.yaml -f counter.yaml --wait",
    )?;
    contains(&user.shell("kontiki list")?, "running    1         2        6443    rootless")?;
    responds(DEMO_ADDRESS, "Hello from demo-")?;
    count(1)?;
    // The user cannot listen on port 80.
    user.shell("kontiki create ingress counter --rule '/*=counter:80'")?;
    responds("127.0.0.1:18080", "Hello from counter")?;
    host.write(
        "compose.yaml",
        "services: {web: {image: 'localhost/kontiki/demo:1', ports: ['81:8080']}}",
    )?;
    contains(&user.expect_failure("kontiki compose up")?, "only root may listen on TCP port 81")?;
    user.shell(
        "kontiki expose deployment demo --name public --type LoadBalancer --port 81 --target-port \
         8080",
    )?;
    wait("status names the closed port", || {
        contains(&user.shell("kontiki status")?, "only root may listen on 127.25.43.1:81")
    })?;

    let directory = user.home().join(".local/share/kontiki/clusters").join(&host.name);
    ensure!(
        fs::metadata(&directory)?.mode() & 0o077 == 0,
        "other users can read the cluster's logs"
    );
    user.shell(&format!("kill -9 $(cat {}/supervisor.pid)", directory.display()))?;
    wait("a new supervisor adopts the nodes", || user.shell("kontiki up"))?;
    count(2)?;
    user.shell(
        "kontiki node kill agent-1; kontiki node isolate agent-2; kontiki node rejoin agent-2",
    )?;
    wait("the cluster recovers", || user.shell("kontiki status"))?;
    // A node is Ready before it has restarted its containers.
    wait_for_counter()?;
    contains(&user.shell("kontiki down --keep-data")?, "default/counter")?;
    user.shell("kontiki up")?;
    count(3)?;

    user.shell("kontiki down --keep-data; kontiki down")?;
    ensure!(
        !directory.exists() && user.shell(&format!("find home ! -user {UID}"))?.is_empty(),
        "files are left"
    );
    Ok(())
}

fn append(
    archive: &mut Builder<Vec<u8>>,
    name: &str,
    kind: EntryType,
    contents: &[u8],
) -> Result<()> {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(0o755);
    header.set_size(contents.len() as u64);
    header.set_device_major(1)?;
    header.set_device_minor(3)?;
    Ok(archive.append_data(&mut header, name, contents)?)
}

fn tar(entries: &[(&str, EntryType, &[u8])]) -> Result<Vec<u8>> {
    let mut archive = Builder::new(Vec::new());
    entries
        .iter()
        .try_for_each(|(name, kind, contents)| append(&mut archive, name, *kind, contents))?;
    Ok(archive.into_inner()?)
}

fn layers(host: &Host) -> Result<()> {
    const FILE: EntryType = EntryType::Regular;
    let user = user(host)?;
    let busybox = fs::read(kontiki_chaos_tests::tiny_image::busybox()?)?;
    let lower = tar(&[
        ("busybox", FILE, &busybox),
        ("opaque/old", FILE, b""),
        ("kept/old", FILE, b""),
        ("kept/other", FILE, b""),
    ])?;
    let upper = tar(&[
        ("opaque/.wh..wh..opq", FILE, b""),
        ("opaque/new", FILE, b""),
        ("kept/.wh.old", FILE, b""),
        ("kept/null", EntryType::Char, b""),
    ])?;
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let rootfs = json!({ "type": "layers", "diff_ids": [digest(&lower), digest(&upper)] });
    let config =
        json!({ "architecture": architecture, "os": "linux", "config": {}, "rootfs": rootfs })
            .to_string();
    let manifest =
        json!([{ "Config": "config", "RepoTags": ["layers:1"], "Layers": ["lower", "upper"] }])
            .to_string();
    let files =
        [("lower", FILE, &lower[..]), ("upper", FILE, &upper), ("config", FILE, config.as_bytes())];
    host.write(
        "layers.tar",
        tar(&[&files[..], &[("manifest.json", FILE, manifest.as_bytes())]].concat())?,
    )?;

    user.shell("kontiki up --servers 1 --agents 0; kontiki image import layers.tar")?;
    let script = "echo /opaque/* /kept/*; /busybox rm -r /kept; echo /kept*";
    let output = user.shell(&format!(
        "kontiki run list --attach --restart Never --image layers:1 -- /busybox sh -c '{script}'"
    ))?;
    contains(&output, "/opaque/new /kept/other\n/kept*\n")
}

fn unsupported_setups(host: &Host) -> Result<()> {
    let user = User::new(host)?;
    for command in ["kontiki doctor", "kontiki up"] {
        let output = user.expect_failure(command)?;
        contains(&output, "usermod --add-subuids")?;
        contains(&output, "a cgroup that is delegated")?;
    }
    contains(&user.expect_failure("kontiki up")?, "--simulate-nodes")?;
    ensure!(user.shell("ls -A home")?.is_empty(), "a refused start has written files");

    let as_root = |arguments: &[&str]| {
        kontiki_chaos_tests::cluster::checked_stdout(
            &host.command(arguments).env_remove("KONTIKI_STATE").output()?,
        )
    };
    as_root(&["up", "--servers", "1", "--agents", "0"])?;
    let checked = ["up", "down", "status"].into_iter().try_for_each(|command| {
        contains(
            &user.expect_failure(&format!("kontiki {command}"))?,
            "belongs to root: run this command with sudo",
        )
    });
    let listed = user.shell("kontiki list");
    as_root(&["down"])?;
    checked.and(contains(&listed?, "running    1         0        6443\n"))
}
