//! User namespaces for pods: root in the pod's containers is unprivileged on the node.
//!
//! Given the pod's first host UID, creates namespaces owned by a user namespace that maps only the
//! pod's range. The shim joins them but remains root on the node, because it performs privileged
//! operations. libcontainer moves containers into the user namespace, but not exec commands; this
//! module moves each command just before `exec`.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/user-namespaces/>

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::Arc,
};

use anyhow::Context;
use caps::CapSet;
use kontiki_shim::protocol::{IDS_PER_POD, USER_NAMESPACE};
use nix::{
    sched::{CloneFlags, setns},
    sys::{
        signal::{Signal, kill},
        wait::waitpid,
    },
    unistd::{Gid, Pid, Uid, pipe, setgroups, setresgid, setresuid},
};
use serde_json::{Value, json};

use crate::{pause, sandbox, seccomp::Filter};

/// Creates the namespaces and joins the network, UTS and IPC ones. With `share_processes`, also
/// creates a PID namespace and returns its pause process.
pub fn enter(
    first_host_id: u32,
    namespaces: CloneFlags,
    share_processes: bool,
) -> anyhow::Result<Option<Pid>> {
    let (reader, writer) = pipe()?;
    let mut clone_flags = namespaces | CloneFlags::CLONE_NEWUSER;
    clone_flags.set(CloneFlags::CLONE_NEWPID, share_processes);
    let process = pause::start(clone_flags, Some(reader.into()))?;
    let directory = Path::new("/proc").join(process.to_string());
    for map in ["uid_map", "gid_map"] {
        fs::write(directory.join(map), format!("0 {first_host_id} {IDS_PER_POD}"))
            .with_context(|| format!("cannot write {map}"))?;
    }
    for (name, namespace) in [
        ("net", CloneFlags::CLONE_NEWNET),
        ("uts", CloneFlags::CLONE_NEWUTS),
        ("ipc", CloneFlags::CLONE_NEWIPC),
    ] {
        if namespaces.contains(namespace) {
            setns(File::open(directory.join("ns").join(name))?, namespace)
                .with_context(|| format!("cannot enter the {name} namespace"))?;
        }
    }
    sandbox::pin_namespace(&directory.join("ns/user"), USER_NAMESPACE)?;
    if share_processes {
        File::from(writer).write_all(b"1")?;
        return Ok(Some(process));
    }
    kill(process, Signal::SIGKILL)?;
    waitpid(process, None)?;
    Ok(None)
}

/// The credentials of an exec command in a pod with a user namespace.
#[derive(Clone)]
pub struct Credentials {
    namespace: Arc<File>,
    user: Uid,
    group: Gid,
    groups: Vec<Gid>,
    /// The capability bounding set.
    bounding: Vec<String>,
    no_new_privileges: bool,
}

impl Credentials {
    /// Extracts the credentials from `process`, and replaces them with those needed to enter the
    /// user namespace. `None` if the pod has no user namespace.
    pub fn extract(namespaces: &Value, process: &mut Value) -> io::Result<Option<Self>> {
        let is_user_namespace = |namespace: &Value| namespace["type"] == "user";
        if !namespaces.as_array().is_some_and(|namespaces| namespaces.iter().any(is_user_namespace))
        {
            return Ok(None);
        }
        let id = |value: &Value| {
            value.as_u64().and_then(|id| u32::try_from(id).ok()).unwrap_or_default()
        };
        let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
        let capabilities = &process["capabilities"];
        let identity = Self {
            namespace: Arc::new(File::open(USER_NAMESPACE)?),
            user: Uid::from_raw(id(&process["user"]["uid"])),
            group: Gid::from_raw(id(&process["user"]["gid"])),
            groups: list(&process["user"]["additionalGids"])
                .iter()
                .map(|group| Gid::from_raw(id(group)))
                .collect(),
            bounding: list(&capabilities["bounding"])
                .iter()
                .filter_map(Value::as_str)
                .map(str::to_owned)
                .collect(),
            no_new_privileges: process["noNewPrivileges"] == true,
        };
        let needed = ["CAP_SYS_ADMIN", "CAP_DAC_OVERRIDE"];
        process["capabilities"] =
            json!({"bounding": needed, "effective": needed, "permitted": needed});
        process["user"] = json!({"uid": 0, "gid": 0});
        process["noNewPrivileges"] = json!(false);
        Ok(Some(identity))
    }

    /// Enters the user namespace, switches to these credentials and installs `filter`. The kernel
    /// accepts a filter only from the namespace's root or with `no_new_privs`, which determines the
    /// order.
    pub fn apply(&self, filter: Option<&Filter>) -> anyhow::Result<()> {
        setns(&*self.namespace, CloneFlags::CLONE_NEWUSER)?;
        let current = caps::read(None, CapSet::Bounding)?;
        let dropped = current
            .into_iter()
            .filter(|capability| !self.bounding.contains(&capability.to_string()));
        for capability in dropped {
            caps::drop(None, CapSet::Bounding, capability)?;
        }
        let become_user = |user: Uid| setresuid(user, user, user);
        setgroups(&self.groups)?;
        setresgid(self.group, self.group, self.group)?;
        become_user(Uid::from_raw(0))?;
        if !self.no_new_privileges {
            filter.map_or(Ok(()), Filter::install)?;
            return Ok(become_user(self.user)?);
        }
        become_user(self.user)?;
        nix::sys::prctl::set_no_new_privs()?;
        Ok(filter.map_or(Ok(()), Filter::install)?)
    }
}
