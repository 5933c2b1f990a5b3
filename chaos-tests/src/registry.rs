//! An image registry for the nodes. It runs in its own network namespace, attached to the cluster's
//! bridge.

use std::{
    fs::File,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};

use crate::cluster::text;

/// An address on the cluster network that no node uses.
const ADDRESS: &str = "10.89.0.250";
const PORT: u16 = 5000;
/// Port that serves the same images with basic authentication.
const PRIVATE_PORT: u16 = 5001;
/// Username and password for the private registry. `PASSWORD_FILE` holds the bcrypt hash.
pub const USER: (&str, &str) = ("carol", "secret");
const PASSWORD_FILE: &str = "carol:$2b$05$YiDiRypDZ3R/Donx00ioKelbQux5LtdHhioC/.Ja6tmU3MEXxRBpW\n";

/// The directory populated by `tools/test-files.sh`: `KONTIKI_TEST_FILES`, which `make end-to-end`
/// sets.
#[must_use]
pub fn test_files() -> Option<PathBuf> {
    std::env::var_os("KONTIKI_TEST_FILES")
        .map(PathBuf::from)
        .filter(|path| path.join("complete").is_file())
}

/// A running registry.
pub struct Registry {
    namespace: String,
    processes: [Child; 2],
    log: PathBuf,
}

fn ip(arguments: &[&str]) -> Result<String> {
    text(&Command::new("ip").args(arguments).output().context("run ip")?)
        .with_context(|| format!("ip {arguments:?}"))
}

/// Returns a registries.yaml that makes this registry the mirror for docker.io.
#[must_use]
pub fn mirrors() -> String {
    let private = private_host();
    format!(
        "mirrors:\n  docker.io:\n    endpoint: [\"http://{ADDRESS}:{PORT}\"]\n  {private:?}:\n    \
         endpoint: [\"http://{private}\"]\n"
    )
}

/// `host:port` of the registry that requires a password.
#[must_use]
pub fn private_host() -> String {
    format!("{ADDRESS}:{PRIVATE_PORT}")
}

/// While this file exists in the cluster's directory, the credential provider returns credentials
/// to nodes.
pub const NODES_MAY: &str = "nodes-may";

/// The credential provider returns credentials for ServiceAccounts with this annotation. Nodes must
/// be authorized to request ServiceAccount tokens for the audience `registry`.
pub const PULLS: &str = "example.com/pulls";

/// Writes two image credential providers: one gated by [`NODES_MAY`], one by the [`PULLS`]
/// annotation. Returns the environment variables that configure kubelets to use them.
pub fn provider(directory: &Path) -> Result<Vec<(&'static str, String)>> {
    let configuration = directory.join("credentials.yaml");
    let version = "credentialprovider.kubelet.k8s.io/v1";
    let host = private_host();
    let (user, password) = USER;
    let may = directory.join(NODES_MAY);
    let login = format!(r#""{host}": {{"username": "{user}", "password": "{password}"}}"#);
    let answer = |auth: &str| {
        format!(
            r#"{{"kind": "CredentialProviderResponse", "apiVersion": "{version}", "cacheKeyType": "Image", "cacheDuration": "0s", "auth": {{{auth}}}}}"#
        )
    };
    let yes = answer(&login);
    let no = answer("");
    let is_known = format!("grep '\"{PULLS}\":\"yes\"' | grep -q '\"serviceAccountToken\":\"ey'");
    for (name, condition) in
        [("credentials", format!("[ -e '{}' ]", may.display())), ("accounts", is_known)]
    {
        let program = directory.join(name);
        std::fs::write(
            &program,
            format!("#!/bin/sh\nif {condition}; then echo '{yes}'; else echo '{no}'; fi\n"),
        )?;
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))?;
    }
    let provider = |name: &str, more: &str| {
        format!(
            "{{name: {name}, apiVersion: {version}, matchImages: ['{host}'], \
             defaultCacheDuration: 0s{more}}}"
        )
    };
    let attributes = format!(
        ", tokenAttributes: {{serviceAccountTokenAudience: registry, cacheType: ServiceAccount, \
         requireServiceAccount: true, requiredServiceAccountAnnotationKeys: [{PULLS}]}}"
    );
    let providers = [provider("credentials", ""), provider("accounts", &attributes)].join(", ");
    let head = "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\n";
    std::fs::write(&configuration, format!("{head}providers: [{providers}]\n"))?;
    Ok(vec![
        ("KONTIKI_IMAGE_CREDENTIAL_PROVIDER_CONFIG", configuration.display().to_string()),
        ("KONTIKI_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR", directory.display().to_string()),
    ])
}

/// Starts one registry. `more` is appended to its configuration file.
fn serve(
    files: &Path,
    directory: &Path,
    namespace: &str,
    name: &str,
    port: u16,
    more: &str,
) -> Result<Child> {
    let config = directory.join(format!("{name}.yml"));
    let images = files.join("registry");
    let settings = format!(
        "version: 0.1\n\
         log: {{level: info}}\n\
         storage: {{filesystem: {{rootdirectory: {}}}}}\n\
         http: {{addr: \"{ADDRESS}:{port}\"}}\n\
         {more}",
        images.display()
    );
    std::fs::write(&config, settings)?;
    let output = File::create(directory.join(format!("{name}.log")))?;
    Command::new("ip")
        .args(["netns", "exec", namespace])
        .arg(files.join("tools/usr/bin/docker-registry"))
        .arg("serve")
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output)
        .spawn()
        .with_context(|| format!("start the {name}"))
}

impl Registry {
    /// Starts the registry on the network of a running cluster.
    pub fn start(files: &Path, cluster: &str, directory: &Path) -> Result<Self> {
        let namespace = format!("registry-{cluster}");
        let link = format!("kontiki-{cluster}");
        // Remove any leftover from a killed run.
        let _ = ip(&["netns", "delete", &namespace]);
        ip(&["netns", "add", &namespace])?;
        ip(&[
            "-n", &link, "link", "add", "registry", "type", "veth", "peer", "name", "eth0",
            "netns", &namespace,
        ])?;
        ip(&["-n", &link, "link", "set", "registry", "master", "nodes", "up"])?;
        ip(&["-n", &namespace, "address", "add", &format!("{ADDRESS}/24"), "dev", "eth0"])?;
        ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
        let passwords = directory.join("registry.htpasswd");
        std::fs::write(&passwords, PASSWORD_FILE)?;
        let auth =
            format!("auth: {{htpasswd: {{realm: private, path: {}}}}}\n", passwords.display());
        let serve = |name: &str, port: u16, more: &str| {
            serve(files, directory, &namespace, name, port, more)
        };
        let processes =
            [serve("registry", PORT, "")?, serve("private-registry", PRIVATE_PORT, &auth)?];
        Ok(Self { namespace, processes, log: directory.join("registry.log") })
    }

    /// Returns the client addresses that have requested nginx blobs.
    pub fn pulled_by(&self) -> Result<Vec<String>> {
        let log = std::fs::read_to_string(&self.log).context("read the registry's log")?;
        let pulls = log.lines().filter(|line| line.contains("/v2/library/nginx/blobs/"));
        let mut from: Vec<String> = pulls
            .filter_map(|line| line.split_whitespace().next()?.split(':').next().map(str::to_owned))
            .collect();
        from.sort();
        from.dedup();
        Ok(from)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        // Errors are ignored: a child process may already have exited.
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
        if let Err(error) = ip(&["netns", "delete", &self.namespace]) {
            eprintln!("{} is left: {error:#}", self.namespace);
        }
    }
}
