//! Publishes the built-in pod network as a CNI configuration, to which installers such as istio-cni
//! append their plugins.
//!
//! The list's first plugin has no executable: the runtime connects the pod itself, and passes the
//! result to the second.

use std::{
    fs,
    io::ErrorKind,
    net::IpAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use kontiki_host::files::{PUBLIC_FILE_MODE, remove_if_exists, write_atomically};
use serde_json::{Value, json};

use super::{
    config::{Network, Version},
    netns,
};
use crate::network::pod;

/// Installers choose the first file in lexical order, so this name sorts before those that other
/// networks leave behind.
const FILE: &str = "00-kontiki.conflist";
const NAME: &str = "kontiki";
/// Old plugins reject later versions, and new plugins still accept this one.
const VERSION: Version = Version(0, 3, 1);

fn contents() -> String {
    format!(
        "{:#}\n",
        json!({ "cniVersion": VERSION.to_string(), "name": NAME, "plugins": [{ "type": NAME }] })
    )
}

/// Creates the configuration unless it exists.
pub(super) fn publish(directory: &Path) -> Result<()> {
    let path = directory.join(FILE);
    if path.symlink_metadata().is_ok() {
        return Ok(());
    }
    let staged = path.with_extension("new");
    write_atomically(&staged, contents().as_bytes(), PUBLIC_FILE_MODE)?;
    // Unlike a rename, a link cannot replace a file that an installer has just written.
    let linked = fs::hard_link(&staged, &path);
    remove_if_exists(&staged)?;
    linked.with_context(|| format!("create {}", path.display()))
}

/// Removes the configuration, which would hide that of another network. A modified one is renamed;
/// its new path is returned.
pub fn withdraw(directory: &Path) -> Result<Option<PathBuf>> {
    let path = directory.join(FILE);
    match fs::read(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(None)
        }
        Ok(existing) if existing == contents().as_bytes() => remove_if_exists(&path).map(|()| None),
        _ => {
            let disabled = path.with_extension("disabled");
            fs::rename(&path, &disabled).with_context(|| format!("rename {}", path.display()))?;
            Ok(Some(disabled))
        }
    }
}

/// The appended plugins, which may be none. Other configurations in the directory are ignored.
pub(super) fn load(directory: &Path) -> Result<Network> {
    let path = directory.join(FILE);
    if !path.is_file() {
        return Ok(Network {
            name: NAME.to_owned(),
            version: VERSION,
            disable_check: false,
            plugins: Vec::new(),
        });
    }
    let mut network =
        Network::read(directory, &path).with_context(|| path.display().to_string())?;
    let first = network.plugins.remove(0);
    ensure!(
        first.kind() == NAME,
        "{}: the first plugin must be {NAME:?}; another network needs --cni-conf-dir",
        path.display()
    );
    Ok(network)
}

/// The result of ADD for a sandbox that [`pod::connect`] has connected.
pub(super) fn result(version: Version, sandbox: &str, addresses: &[IpAddr]) -> Value {
    let mut ips = Vec::new();
    let mut routes = Vec::new();
    for address in addresses {
        let (family, prefix, default) =
            if address.is_ipv4() { ("4", 32, "0.0.0.0/0") } else { ("6", 128, "::/0") };
        let gateway = pod::gateway(*address);
        let mut ip =
            json!({ "address": format!("{address}/{prefix}"), "gateway": gateway, "interface": 1 });
        if version < Version(1, 0, 0) {
            ip["version"] = json!(family);
        }
        ips.push(ip);
        routes.push(json!({ "dst": default, "gw": gateway }));
    }
    let interfaces = json!([
        { "name": pod::host_interface(sandbox) },
        { "name": pod::INTERFACE, "sandbox": netns::path(sandbox) },
    ]);
    json!({
        "cniVersion": version.to_string(),
        "interfaces": interfaces,
        "ips": ips,
        "routes": routes,
        "dns": {},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_appended_plugins_are_loaded_and_edits_are_kept() {
        let directory = tempfile::tempdir().unwrap();
        let (directory, path) = (directory.path(), directory.path().join(FILE));
        fs::write(directory.join("0.conf"), "{").unwrap();
        publish(directory).unwrap();
        assert!(path.exists() && load(directory).unwrap().plugins.is_empty());
        assert_eq!(withdraw(directory).unwrap(), None);
        assert!(!path.exists() && load(directory).unwrap().plugins.is_empty());

        let list = |first: &str| {
            json!({
                "cniVersion": "1.0.0",
                "name": NAME,
                "plugins": [{ "type": first }, { "type": "mesh" }],
            })
        };
        fs::write(&path, list("bridge").to_string()).unwrap();
        assert!(load(directory).unwrap_err().to_string().contains("the first plugin must be"));
        fs::write(&path, list(NAME).to_string()).unwrap();
        publish(directory).unwrap();
        assert!(matches!(
            load(directory).unwrap().plugins.as_slice(),
            [plugin] if plugin.kind() == "mesh",
        ));
        assert!(withdraw(directory).unwrap().unwrap().exists() && !path.exists());
    }

    #[test]
    fn result_has_the_format_of_its_version() {
        let addresses: [IpAddr; 2] = ["10.244.0.2", "fd00::2"].map(|text| text.parse().unwrap());
        let [old, new] =
            [VERSION, Version::STATUS].map(|version| result(version, "abc", &addresses));
        assert_eq!(
            old["ips"][1],
            json!({
                "version": "6",
                "address": "fd00::2/128",
                "gateway": "fe80::1",
                "interface": 1,
            })
        );
        assert_eq!(
            new["ips"][0],
            json!({ "address": "10.244.0.2/32", "gateway": "169.254.1.1", "interface": 1 })
        );
    }
}
