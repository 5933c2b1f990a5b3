//! Finds containerd, an OCI runtime and the CNI plugins on the host.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use kontiki_host::environment;
use kontiki_host::files::{PUBLIC_FILE_MODE, write_atomically};
use serde::{Deserialize, Serialize};

use crate::{paths::Paths, spec::Mount};

/// Supported OCI runtimes. Each installed runtime becomes a containerd runtime handler, and the
/// first installed one is the default.
const RUNTIMES: [&str; 2] = ["runc", "crun"];
const PLUGINS: [&str; 4] = ["loopback", "ptp", "host-local", "portmap"];
/// Searched after the directories in `CNI_PATH`.
const PLUGIN_DIRECTORIES: [&str; 3] = ["/usr/lib/cni", "/usr/libexec/cni", "/opt/cni/bin"];

/// Host paths of the required binaries. The programs are mounted into nodes at the same paths, and
/// the CNI plugins are copied.
#[derive(Debug, Serialize, Deserialize)]
pub struct Programs {
    pub containerd: PathBuf,
    pub ctr: PathBuf,
    shim: PathBuf,
    /// The handler name and path of each OCI runtime, with the default runtime first.
    pub runtimes: Vec<(String, PathBuf)>,
    pub plugins: BTreeMap<String, PathBuf>,
}

fn programs_path(paths: &Paths) -> PathBuf {
    super::shared_directory(paths).join("programs.json")
}

impl Programs {
    /// Searches `PATH` and `CNI_PATH`, then the directories recorded at the cluster's last start.
    /// The error lists every missing program.
    pub fn find(paths: &Paths) -> Result<Self> {
        let previous = Self::read(paths).ok();
        let split = |list: OsString| {
            std::env::split_paths(&list)
                .filter(|directory| directory.is_absolute())
                .collect::<Vec<_>>()
        };
        let mut programs = split(environment::search_path());
        let mut plugins = split(std::env::var_os("CNI_PATH").unwrap_or_default());
        programs.extend(previous.iter().flat_map(Self::program_directories));
        let previous_plugins = previous
            .iter()
            .flat_map(|recorded| recorded.plugins.values())
            .filter_map(|path| Some(path.parent()?.into()));
        plugins.extend(PLUGIN_DIRECTORIES.map(PathBuf::from).into_iter().chain(previous_plugins));
        Self::search(&programs, &plugins)
    }

    fn search(program_directories: &[PathBuf], plugin_directories: &[PathBuf]) -> Result<Self> {
        let locate = |directories: &[PathBuf], name: &str| {
            directories.iter().find_map(|directory| {
                fs::canonicalize(directory.join(name)).ok().filter(|path| path.is_file())
            })
        };
        let mut missing: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        let mut require = |directories: &[PathBuf], name: &'static str, package: &'static str| {
            locate(directories, name).unwrap_or_else(|| {
                missing.entry(package).or_default().push(name);
                PathBuf::new()
            })
        };
        let [containerd, ctr, shim] = ["containerd", "ctr", "containerd-shim-runc-v2"]
            .map(|name| require(program_directories, name, "containerd"));
        let plugins = PLUGINS
            .map(|name| {
                (name.to_owned(), require(plugin_directories, name, "containernetworking-plugins"))
            })
            .into();
        // The portmap plugin needs iptables.
        require(program_directories, "iptables", "iptables");
        let runtimes: Vec<_> = RUNTIMES
            .iter()
            .filter_map(|name| Some(((*name).to_owned(), locate(program_directories, name)?)))
            .collect();
        if runtimes.is_empty() {
            missing.insert("runc", vec!["runc or crun"]);
        }
        let line = |(package, names): (&&str, &Vec<&str>)| {
            format!("{} (Debian and Ubuntu: apt-get install {package})", names.join(", "))
        };
        ensure!(
            missing.is_empty(),
            "--runtime containerd needs programs that this machine lacks:\n  - {}\n\
             Programs are searched in PATH, and CNI plugins in CNI_PATH and {}.",
            missing.iter().map(line).collect::<Vec<_>>().join("\n  - "),
            PLUGIN_DIRECTORIES.join(", ")
        );
        Ok(Self { containerd, ctr, shim, runtimes, plugins })
    }

    pub fn store(&self, paths: &Paths) -> Result<()> {
        write_atomically(&programs_path(paths), &serde_json::to_vec_pretty(self)?, PUBLIC_FILE_MODE)
    }

    /// The programs that the last `kontiki up` found.
    pub fn read(paths: &Paths) -> Result<Self> {
        let read = || anyhow::Ok(serde_json::from_slice(&fs::read(programs_path(paths))?)?);
        read().with_context(|| format!("read {}", programs_path(paths).display()))
    }

    fn program_directories(&self) -> BTreeSet<PathBuf> {
        let binaries = [&self.containerd, &self.ctr, &self.shim]
            .into_iter()
            .chain(self.runtimes.iter().map(|(_, path)| path));
        binaries.filter_map(|path| path.parent()).map(Path::to_owned).collect()
    }

    /// Read-only mounts of the host directories that contain the programs.
    pub fn mounts(&self) -> Vec<Mount> {
        let mount = |from: PathBuf| Mount {
            to: from.clone(),
            from,
            read_only: true,
            propagates_from_host: false,
        };
        self.program_directories().into_iter().map(mount).collect()
    }

    /// containerd's `PATH`, in which it finds its shim.
    pub fn search_path(&self) -> OsString {
        let mut path = self.shim.parent().unwrap_or(Path::new("/")).as_os_str().to_owned();
        path.push(":");
        path.push(environment::search_path());
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_programs_are_listed_with_their_packages() {
        let directory = tempfile::tempdir().unwrap();
        for name in
            ["containerd", "containerd-shim-runc-v2", "iptables", "crun", "loopback", "host-local"]
        {
            fs::write(directory.path().join(name), "").unwrap();
        }
        let directories = [directory.path().to_owned()];
        let error = Programs::search(&directories, &directories).unwrap_err().to_string();
        let expected = "lacks:\n  - ctr (Debian and Ubuntu: apt-get install containerd)\n  - ptp, \
                        portmap (Debian and Ubuntu: apt-get install containernetworking-plugins)\n\
                        Programs";
        assert!(error.contains(expected), "{error}");
    }
}
