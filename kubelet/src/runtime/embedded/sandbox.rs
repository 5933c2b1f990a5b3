//! Creates, restores, stops and removes pod sandboxes.

use std::{
    fs::{self, Permissions},
    io,
    net::IpAddr,
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
    time::Duration,
};

use anyhow::Context;
use jiff::Timestamp;
use kontiki_shim::protocol::{Request, SOCKET, Settings};

use super::{
    Embedded, RESYNC_PERIOD, blocking, failed, names,
    records::{self, ContainerRecord, SandboxRecord},
    rootfs,
    shim::Shim,
    users,
};
use crate::{
    cgroups::table,
    lasting_failures,
    network::{host_ports, pod},
    runtime::{RuntimeError, SandboxConfig},
};

/// How long a shim may take to exit after a shutdown request.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Accepted RuntimeClass handlers. Manifests written for other runtimes use `runc` for ordinary
/// containers.
const HANDLERS: [&str; 3] = ["", "kontiki", "runc"];

pub(super) fn now() -> i64 {
    i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX)
}

impl Embedded {
    pub(super) fn shim(&self, sandbox: &str) -> Shim {
        Shim::new(self.shared.options.sandbox_dir(sandbox))
    }

    /// Creates a sandbox, rolling back on failure.
    pub(super) async fn create_sandbox(
        &self,
        config: SandboxConfig,
    ) -> Result<String, RuntimeError> {
        let runs_processes = config.runtime_handler == crate::runtime::PROCESS_HANDLER;
        if runs_processes {
            super::process::hidden_paths(&self.shared.options)
                .map_err(|error| failed("failed to get sandbox runtime", error))?;
        } else if !HANDLERS.contains(&config.runtime_handler.as_str()) {
            let message = format!("no runtime for {:?} is configured", config.runtime_handler);
            return Err(failed("failed to get sandbox runtime", message));
        }
        let id = names::random_id();
        let first_host_id =
            if config.has_user_namespace { Some(self.allocate_id_range()?) } else { None };
        let uses_cni = !config.host_network && self.has_external_network();
        let addresses = if config.host_network || uses_cni {
            Ok(Vec::new())
        } else {
            self.allocate_addresses(&id)
        };
        let addresses = addresses.inspect_err(|_| self.release_id_range(first_host_id))?;
        let mut record = SandboxRecord {
            id: id.clone(),
            pod_uid: config.pod_uid.clone(),
            pod_name: config.pod_name.clone(),
            pod_namespace: config.pod_namespace.clone(),
            attempt: config.attempt,
            runs_processes,
            hostname: config.hostname.clone(),
            host_network: config.host_network,
            address: addresses.first().copied(),
            second_address: addresses.get(1).copied(),
            uses_cni,
            cgroup: config.cgroup_parent.clone(),
            log_directory: config.log_directory.clone(),
            created_at: now(),
            shim_pid: 0,
            host_ports: config.host_ports.clone(),
            first_host_id,
        };
        match self.build_sandbox(&mut record, &config).await {
            Ok(()) => Ok(id),
            Err(error) => {
                if let Err(cleanup_error) = self.clean_up_sandbox(&record).await {
                    tracing::warn!(
                        sandbox = record.id,
                        error = %cleanup_error,
                        "cannot clean up after a failed sandbox creation",
                    );
                }
                Err(error)
            }
        }
    }

    async fn build_sandbox(
        &self,
        record: &mut SandboxRecord,
        config: &SandboxConfig,
    ) -> Result<(), RuntimeError> {
        let directory = self.shared.options.sandbox_dir(&record.id);
        let runtime = self.clone();
        let initial_record = record.clone();
        let resources = config.resources.clone();
        let host_ipc = config.host_ipc;
        let path = directory.clone();
        blocking("create sandbox", move || {
            fs::create_dir_all(path.join("containers"))
                .context("create the sandbox's directory")?;
            restrict_access(&path, initial_record.first_host_id)
                .context("restrict access to the sandbox's directory")?;
            records::write(&path, &initial_record)?;
            fs::create_dir_all(&initial_record.log_directory)
                .context("create the pod's log directory")?;
            let hierarchies = &runtime.shared.options.hierarchies;
            hierarchies.create(
                &initial_record.cgroup,
                &table::limits(hierarchies.version(), &resources),
            )?;
            hierarchies.limit_huge_pages(&initial_record.cgroup, &resources.huge_pages)?;
            if host_ipc {
                std::os::unix::fs::symlink("/dev/shm", path.join("shm"))
                    .context("link the node's /dev/shm")?;
                return Ok(());
            }
            rootfs::mount_shared_memory(&path.join("shm"))
        })
        .await?;
        let settings = Settings {
            hostname: config.hostname.clone(),
            host_network: config.host_network,
            sysctls: config.sysctls.clone(),
            host_ipc: config.host_ipc,
            share_processes: config.share_processes,
            first_host_id: record.first_host_id,
        };
        let state = self.shared.state.clone();
        let id = record.id.clone();
        let started = self
            .shim(&record.id)
            .start(&self.shared.options.shim, &settings, move || state.record_shim_exit(&id))
            .await;
        record.shim_pid = started.map_err(|error| failed("start shim", error))?;
        self.connect_network(record, config).await?;
        let final_record = record.clone();
        blocking("create sandbox", move || Ok(records::write(&directory, &final_record)?)).await?;
        let id = record.id.clone();
        let has_ports = !record.host_ports.is_empty();
        self.shared.state.add_sandbox(record.clone(), true);
        if has_ports {
            self.sync_host_ports(Some(record.clone())).await?;
        }
        self.watch_shim(id);
        Ok(())
    }

    /// Syncs the hostPort rules with the ready sandboxes. `added` is the newly created sandbox, if
    /// any.
    async fn sync_host_ports(&self, added: Option<SandboxRecord>) -> Result<(), RuntimeError> {
        let runtime = self.clone();
        blocking("set up host ports", move || {
            // Serialize updates, so that the newest state is applied last.
            let _guard = runtime.shared.host_ports_lock.lock();
            let ports = runtime.shared.state.host_ports();
            let options = &runtime.shared.options;
            let ruleset = runtime.host_port_rules(&ports);
            if ports.is_empty() {
                host_ports::apply(&ruleset)
            } else {
                host_ports::apply_with_digest(host_ports::IPV4_TABLE, &ruleset)
            }?;
            // Enable loopback routing only after applying the rules that block the pod's access to
            // the node's loopback addresses.
            if let Some(added) = added {
                if added.has_veth() {
                    host_ports::allow_loopback(&pod::host_interface(&added.id))?;
                }
                (options.flush_conntrack)(&ports);
            }
            Ok(())
        })
        .await
    }

    fn host_port_rules(&self, ports: &[(IpAddr, host_ports::HostPort)]) -> String {
        let options = &self.shared.options;
        host_ports::ruleset(
            ports,
            options.node_addresses.iter().any(IpAddr::is_ipv6),
            options.cluster_dns,
            options.load_balancers,
        )
    }

    /// Whether the kernel's hostPort rules exactly match the current host ports. Performs blocking
    /// I/O.
    fn has_host_port_rules(&self) -> anyhow::Result<bool> {
        let _lock = self.shared.host_ports_lock.lock();
        let ports = self.shared.state.host_ports();
        if ports.is_empty() {
            Ok(!host_ports::is_installed()?)
        } else {
            host_ports::is_current(host_ports::IPV4_TABLE, &self.host_port_rules(&ports))
        }
    }

    /// Restores the hostPort table if it is missing or outdated, at startup and after an external
    /// flush.
    pub(super) async fn maintain_host_ports(self) {
        let mut flushes = self.shared.options.flushes.clone();
        let mut may_be_stale = true;
        loop {
            let runtime = self.clone();
            if (may_be_stale || !self.shared.state.host_ports().is_empty())
                && matches!(
                    blocking("check host ports", move || runtime.has_host_port_rules()).await,
                    Ok(false)
                )
            {
                let restored = self.sync_host_ports(None).await;
                lasting_failures::HOST_PORTS.record("", &restored);
                match restored {
                    Ok(()) => tracing::info!(
                        "restored the hostPort rules, which were missing or outdated"
                    ),
                    Err(error) => tracing::warn!(%error, "cannot restore the hostPort rules"),
                }
            } else {
                lasting_failures::HOST_PORTS.resolve("");
            }
            may_be_stale = tokio::select! {
                Ok(()) = flushes.changed() => true,
                () = tokio::time::sleep(RESYNC_PERIOD) => false,
            };
        }
    }

    /// Spawns a task that receives the shim's events until it exits.
    fn watch_shim(&self, id: String) {
        let shim = self.shim(&id);
        let state = self.shared.state.clone();
        let cni = self.shared.cni.clone();
        tokio::spawn(async move {
            if let Err(error) = shim.watch(|status| state.update_status(status)).await {
                tracing::debug!(
                    sandbox = id,
                    error = format!("{error:#}"),
                    "the shim closed the connection"
                );
            }
            state.record_shim_exit(&id);
            // Release the CNI resources here, because the kubelet does not stop the sandbox of a
            // terminated pod whose shim has died.
            cni.release(&id).await;
        });
    }

    fn allocate_id_range(&self) -> Result<u32, RuntimeError> {
        let mut in_use = self.shared.id_ranges.lock();
        let range_start = users::find_free_range(&in_use, rand::random());
        let range_start = range_start.ok_or_else(|| {
            failed("create sandbox", "the node has no free user ID range for the pod")
        })?;
        in_use.insert(range_start);
        Ok(range_start)
    }

    fn release_id_range(&self, range_start: Option<u32>) {
        if let Some(range_start) = range_start {
            self.shared.id_ranges.lock().remove(&range_start);
        }
    }

    /// Allocates one address from each of the node's pod CIDRs.
    fn allocate_addresses(&self, sandbox: &str) -> Result<Vec<IpAddr>, RuntimeError> {
        let ranges = self.shared.options.pod_ranges.borrow().clone();
        if ranges.is_empty() {
            return Err(failed("set up the pod network", "the node has no pod CIDR yet"));
        }
        let allocated = self.shared.addresses.lock().allocate(&ranges, sandbox);
        allocated
            .ok_or_else(|| failed("set up the pod network", "the node has no free pod address"))
    }

    /// Kills a sandbox's processes and tears down its network.
    pub(super) async fn terminate_sandbox(&self, id: &str) -> Result<(), RuntimeError> {
        let Some(record) = self.shared.state.sandbox(id) else { return Ok(()) };
        if self.shared.state.is_ready(id) {
            // An unresponsive shim and its containers are killed below.
            if let Err(error) = self.shim(id).call(Request::Shutdown, Vec::new()).await {
                tracing::debug!(sandbox = id, %error, "the shim does not respond");
            }
            let exited = self.wait_for_shim(id);
            if tokio::time::timeout(STOP_TIMEOUT, exited).await.is_err() {
                kill_shim(&record, &self.shared.options.sandbox_dir(id));
            }
        }
        self.shared.state.record_shim_exit(id);
        if !record.host_ports.is_empty() {
            self.sync_host_ports(None).await?;
        }
        self.release_network_and_processes(&record).await
    }

    async fn wait_for_shim(&self, id: &str) {
        let mut events = self.shared.state.events();
        while self.shared.state.is_ready(id) {
            // A lag error also triggers a recheck.
            let _ = events.recv().await;
        }
    }

    /// Tears down the network and kills the processes in the containers' cgroups. Keeps the
    /// records.
    async fn release_network_and_processes(
        &self,
        record: &SandboxRecord,
    ) -> Result<(), RuntimeError> {
        if record.has_veth() {
            // Chained plugins need the pod's interface for DEL, and its address must not be reused
            // before then.
            self.shared.cni.release(&record.id).await;
        }
        let runtime = self.clone();
        let id = &record.id;
        let record = record.clone();
        blocking("stop sandbox", move || {
            if record.has_veth() {
                pod::disconnect(pod::host_interface(&record.id))?;
            }
            // Kill any processes that the shim left behind.
            for container in runtime.shared.state.sandbox_containers(&record.id) {
                runtime.shared.options.hierarchies.kill(&container.cgroup);
            }
            runtime.shared.addresses.lock().release(record.addresses(), &record.id);
            Ok(())
        })
        .await?;
        self.shared.cni.release(id).await;
        Ok(())
    }

    /// Removes a stopped sandbox and its containers.
    pub(super) async fn delete_sandbox(&self, id: &str) -> Result<(), RuntimeError> {
        let Some(record) = self.shared.state.sandbox(id) else { return Ok(()) };
        for container in self.shared.state.sandbox_containers(id) {
            self.delete_container(&container.id).await?;
        }
        self.clean_up_sandbox(&record).await?;
        self.shared.state.remove_sandbox(id);
        Ok(())
    }

    /// Removes all resources of a sandbox, even a partially created one.
    async fn clean_up_sandbox(&self, record: &SandboxRecord) -> Result<(), RuntimeError> {
        let directory = self.shared.options.sandbox_dir(&record.id);
        kill_shim(record, &directory);
        self.release_network_and_processes(record).await?;
        let runtime = self.clone();
        let record = record.clone();
        // Another sandbox of the pod may be using the pod's cgroup.
        let shared = self
            .shared
            .state
            .sandboxes()
            .iter()
            .any(|other| other.pod_uid == record.pod_uid && other.id != record.id);
        blocking("remove sandbox", move || {
            rootfs::unmount_below(&directory)?;
            if !shared {
                runtime.shared.options.hierarchies.remove(&record.cgroup)?;
            }
            rootfs::remove_directory(&directory)?;
            runtime.release_id_range(record.first_host_id);
            Ok(())
        })
        .await
    }

    /// Restores the sandboxes and containers of the previous kubelet process.
    pub(super) async fn restore(&self) -> Result<(), RuntimeError> {
        let sandboxes = self.shared.options.run.join("sandboxes");
        let directories =
            fs::read_dir(&sandboxes).map_err(|error| failed("find sandboxes", error))?;
        for dir in directories.flatten().map(|entry| entry.path()) {
            let Ok(record) = records::read::<SandboxRecord>(&dir) else {
                // Creation was interrupted before the record was written, so only the directory
                // exists.
                if let Err(error) = rootfs::remove_directory(&dir) {
                    tracing::warn!(
                        directory = %dir.display(),
                        %error,
                        "cannot clean up a sandbox yet",
                    );
                }
                continue;
            };
            if record.shim_pid == 0 {
                match self.clean_up_sandbox(&record).await {
                    Ok(()) => continue,
                    // Cleanup is retried later, at the latest when the pod is removed.
                    Err(error) => {
                        tracing::warn!(
                            sandbox = record.id,
                            %error,
                            "cannot clean up a sandbox yet",
                        );
                    }
                }
            }
            self.shared
                .addresses
                .lock()
                .mark_allocated(&record.addresses().collect::<Vec<_>>(), &record.id);
            self.shared.id_ranges.lock().extend(record.first_host_id);
            let alive = dir.join(SOCKET).exists() && is_shim(record.shim_pid, &dir);
            let id = record.id.clone();
            self.shared.state.add_sandbox(record, alive);
            self.restore_containers(&dir);
            if alive {
                self.shared.cni.adopt(&id);
                self.watch_shim(id);
            } else {
                self.shared.state.record_shim_exit(&id);
            }
        }
        self.find_orphaned_layers()
    }

    fn restore_containers(&self, directory: &Path) {
        let containers = fs::read_dir(directory.join("containers")).into_iter().flatten().flatten();
        for container in containers.map(|entry| entry.path()) {
            if let Ok(record) = records::read::<ContainerRecord>(&container) {
                let status = fs::read(container.join("status.json")).ok();
                self.shared.state.add_container(
                    record,
                    status.and_then(|bytes| serde_json::from_slice(&bytes).ok()),
                );
            }
        }
    }

    /// Lists the writable layers that have no container record. Removing them later is safe,
    /// because IDs are never reused.
    fn find_orphaned_layers(&self) -> Result<(), RuntimeError> {
        let directories = fs::read_dir(self.shared.options.data.join("containers"));
        let directories =
            directories.map_err(|error| failed("remove old containers", error))?.flatten();
        let is_orphaned = |dir: &fs::DirEntry| {
            self.shared.state.container(&dir.file_name().to_string_lossy()).is_none()
        };
        *self.shared.orphaned_layers.lock() =
            directories.filter(is_orphaned).map(|dir| dir.path()).collect();
        Ok(())
    }
}

/// Denies other host users access to a pod's files, such as its environment. The root of the pod's
/// user namespace can still traverse the directory.
fn restrict_access(directory: &Path, first_host_id: Option<u32>) -> io::Result<()> {
    chown(directory, None, first_host_id)?;
    fs::set_permissions(
        directory,
        Permissions::from_mode(if first_host_id.is_some() { 0o710 } else { 0o700 }),
    )
}

/// Whether a process is the sandbox's shim. Guards against PID reuse.
fn is_shim(pid: u32, directory: &Path) -> bool {
    let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let directory = directory.as_os_str().as_encoded_bytes();
    arguments.split(|byte| *byte == 0).any(|argument| argument == directory)
}

fn kill_shim(record: &SandboxRecord, directory: &Path) {
    // The PID is not recorded if the kubelet crashed while starting the shim.
    let pid = if record.shim_pid == 0 {
        find_shim(directory)
    } else {
        Some(record.shim_pid).filter(|pid| is_shim(*pid, directory))
    };
    if let Some(pid) = pid.and_then(|pid| i32::try_from(pid).ok()) {
        // The shim may have exited already.
        let _ = nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(pid),
            nix::sys::signal::Signal::SIGKILL,
        );
    }
}

/// Scans /proc for the PID of a sandbox's shim.
fn find_shim(directory: &Path) -> Option<u32> {
    let processes = fs::read_dir("/proc").ok()?.flatten();
    processes
        .filter_map(|process| process.file_name().to_str()?.parse().ok())
        .find(|pid| is_shim(*pid, directory))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn sandbox_directory_is_inaccessible_to_other_users() {
        let directory = tempfile::tempdir().unwrap();
        let own = nix::unistd::getgid().as_raw();
        for (first_host_id, mode) in [(None, 0o700), (Some(own), 0o710)] {
            restrict_access(directory.path(), first_host_id).unwrap();
            let metadata = directory.path().metadata().unwrap();
            assert_eq!((metadata.mode() & 0o777, metadata.gid()), (mode, own));
        }
    }
}
