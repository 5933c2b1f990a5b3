//! An image registry for the nodes. It runs in its own network namespace, attached to the cluster's
//! bridge.

use std::{
    fs::File,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result};

use crate::cluster::checked_stdout;

/// An address on the cluster network that no node uses.
const ADDRESS: &str = "10.89.0.250";
const PORT: u16 = 5000;
/// Port that serves the same images with basic authentication.
const PRIVATE_PORT: u16 = 5001;
/// The user of the private registry.
pub const USER: &str = "carol";
/// The password of [`USER`]. `PASSWORD_FILE` holds its bcrypt hash.
pub const PASSWORD: &str = "secret";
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
    checked_stdout(&Command::new("ip").args(arguments).output().context("run ip")?)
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
pub const ALLOW_NODES_FILE: &str = "nodes-may";

/// The credential provider returns credentials for ServiceAccounts with this annotation. Nodes must
/// be authorized to request ServiceAccount tokens for the audience `registry`.
pub const PULL_ANNOTATION: &str = "example.com/pulls";

/// Writes two image credential providers: one gated by [`ALLOW_NODES_FILE`], one by the
/// [`PULL_ANNOTATION`] annotation. Returns the environment variables that configure kubelets to use
/// them.
pub fn provider(directory: &Path) -> Result<Vec<(&'static str, String)>> {
    let configuration = directory.join("credentials.yaml");
    let version = "credentialprovider.kubelet.k8s.io/v1";
    let host = private_host();
    let allow_file = directory.join(ALLOW_NODES_FILE);
    let login = format!(r#""{host}": {{"username": "{USER}", "password": "{PASSWORD}"}}"#);
    let response = |auth: &str| {
        format!(
            r#"{{"kind": "CredentialProviderResponse", "apiVersion": "{version}", "cacheKeyType": "Image", "cacheDuration": "0s", "auth": {{{auth}}}}}"#
        )
    };
    let with_credentials = response(&login);
    let without_credentials = response("");
    let has_annotated_token =
        format!("grep '\"{PULL_ANNOTATION}\":\"yes\"' | grep -q '\"serviceAccountToken\":\"ey'");
    for (name, condition) in [
        ("credentials", format!("[ -e '{}' ]", allow_file.display())),
        ("accounts", has_annotated_token),
    ] {
        let program = directory.join(name);
        std::fs::write(
            &program,
            format!(
                "#!/bin/sh\n\
                 if {condition}; then echo '{with_credentials}'; else echo \
                 '{without_credentials}'; fi\n"
            ),
        )?;
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755))?;
    }
    let provider = |name: &str, extra_config: &str| {
        format!(
            "{{name: {name}, apiVersion: {version}, matchImages: ['{host}'], \
             defaultCacheDuration: 0s{extra_config}}}"
        )
    };
    let attributes = format!(
        ", tokenAttributes: {{serviceAccountTokenAudience: registry, cacheType: ServiceAccount, \
         requireServiceAccount: true, requiredServiceAccountAnnotationKeys: [{PULL_ANNOTATION}]}}"
    );
    let providers = [provider("credentials", ""), provider("accounts", &attributes)].join(", ");
    let head = "apiVersion: kubelet.config.k8s.io/v1\nkind: CredentialProviderConfig\n";
    std::fs::write(&configuration, format!("{head}providers: [{providers}]\n"))?;
    Ok(vec![
        ("KONTIKI_IMAGE_CREDENTIAL_PROVIDER_CONFIG", configuration.display().to_string()),
        ("KONTIKI_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR", directory.display().to_string()),
    ])
}

/// Starts one registry. `extra_config` is appended to its configuration file.
fn serve(
    files: &Path,
    directory: &Path,
    namespace: &str,
    name: &str,
    port: u16,
    extra_config: &str,
) -> Result<Child> {
    let config = directory.join(format!("{name}.yml"));
    let images = files.join("registry");
    let settings = format!(
        "version: 0.1\n\
         log: {{level: info}}\n\
         storage: {{filesystem: {{rootdirectory: {}}}}}\n\
         http: {{addr: \"{ADDRESS}:{port}\"}}\n\
         {extra_config}",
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
        let bridge_namespace = format!("kontiki-{cluster}");
        // Remove any leftover from a killed run.
        let _ = ip(&["netns", "delete", &namespace]);
        ip(&["netns", "add", &namespace])?;
        ip(&[
            "-n",
            &bridge_namespace,
            "link",
            "add",
            "registry",
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            &namespace,
        ])?;
        ip(&["-n", &bridge_namespace, "link", "set", "registry", "master", "nodes", "up"])?;
        ip(&["-n", &namespace, "address", "add", &format!("{ADDRESS}/24"), "dev", "eth0"])?;
        ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
        let passwords = directory.join("registry.htpasswd");
        std::fs::write(&passwords, PASSWORD_FILE)?;
        let auth =
            format!("auth: {{htpasswd: {{realm: private, path: {}}}}}\n", passwords.display());
        let serve = |name: &str, port: u16, extra_config: &str| {
            serve(files, directory, &namespace, name, port, extra_config)
        };
        let processes =
            [serve("registry", PORT, "")?, serve("private-registry", PRIVATE_PORT, &auth)?];
        Ok(Self { namespace, processes, log: directory.join("registry.log") })
    }

    /// Returns the client addresses that have requested nginx blobs.
    pub fn pulled_by(&self) -> Result<Vec<String>> {
        let log = std::fs::read_to_string(&self.log).context("read the registry's log")?;
        let pulls = log.lines().filter(|line| line.contains("/v2/library/nginx/blobs/"));
        let mut clients: Vec<String> = pulls
            .filter_map(|line| line.split_whitespace().next()?.split(':').next().map(str::to_owned))
            .collect();
        clients.sort();
        clients.dedup();
        Ok(clients)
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
