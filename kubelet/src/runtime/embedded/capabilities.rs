//! Computes the Linux capabilities of a container's processes. Pure.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/security-context/#set-capabilities-for-a-container>

use super::seccomp;
use crate::runtime::ContainerConfig;

/// The default capabilities, matching containerd.
const DEFAULT_CAPABILITIES: [&str; 14] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FSETID",
    "CAP_FOWNER",
    "CAP_MKNOD",
    "CAP_NET_RAW",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETFCAP",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_SYS_CHROOT",
    "CAP_KILL",
    "CAP_AUDIT_WRITE",
];
/// All kernel capabilities, indexed by number (`linux/capability.h`).
const ALL_CAPABILITIES: [&str; 41] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_DAC_READ_SEARCH",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETPCAP",
    "CAP_LINUX_IMMUTABLE",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_BROADCAST",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_IPC_LOCK",
    "CAP_IPC_OWNER",
    "CAP_SYS_MODULE",
    "CAP_SYS_RAWIO",
    "CAP_SYS_CHROOT",
    "CAP_SYS_PTRACE",
    "CAP_SYS_PACCT",
    "CAP_SYS_ADMIN",
    "CAP_SYS_BOOT",
    "CAP_SYS_NICE",
    "CAP_SYS_RESOURCE",
    "CAP_SYS_TIME",
    "CAP_SYS_TTY_CONFIG",
    "CAP_MKNOD",
    "CAP_LEASE",
    "CAP_AUDIT_WRITE",
    "CAP_AUDIT_CONTROL",
    "CAP_SETFCAP",
    "CAP_MAC_OVERRIDE",
    "CAP_MAC_ADMIN",
    "CAP_SYSLOG",
    "CAP_WAKE_ALARM",
    "CAP_BLOCK_SUSPEND",
    "CAP_AUDIT_READ",
    "CAP_PERFMON",
    "CAP_BPF",
    "CAP_CHECKPOINT_RESTORE",
];

/// The capabilities of a container. `grantable` is the bitmask of those that the node can grant.
/// Unknown names are ignored.
pub fn capabilities(config: &ContainerConfig, grantable: u64) -> Vec<String> {
    let all_grantable = || {
        ALL_CAPABILITIES
            .iter()
            .enumerate()
            .filter(move |(number, _)| grantable & (1 << number) != 0)
            .map(|(_, name)| *name)
    };
    if config.privileged {
        return all_grantable().map(str::to_owned).collect();
    }
    let is_all = |name: &String| name.eq_ignore_ascii_case("all");
    let resolve = |names: &[String]| -> Vec<&'static str> {
        let is_same = |grantable: &str, name: &str| {
            grantable.eq_ignore_ascii_case(name) || grantable[4..].eq_ignore_ascii_case(name)
        };
        names
            .iter()
            .filter_map(|name| {
                ALL_CAPABILITIES.into_iter().find(|grantable| is_same(grantable, name))
            })
            .collect()
    };
    // Dropping `ALL` overrides adding `ALL`: only explicitly added capabilities remain.
    let mut granted: Vec<&str> = if config.capabilities_drop.iter().any(is_all) {
        Vec::new()
    } else if config.capabilities_add.iter().any(is_all) {
        all_grantable().collect()
    } else {
        DEFAULT_CAPABILITIES.to_vec()
    };
    for name in resolve(&config.capabilities_add) {
        if !granted.contains(&name) {
            granted.push(name);
        }
    }
    let dropped = resolve(&config.capabilities_drop);
    granted.into_iter().filter(|name| !dropped.contains(name)).map(str::to_owned).collect()
}

/// Capabilities of the container's process before `execve`: `granted`, plus `CAP_SYS_ADMIN` if a
/// seccomp filter must be installed without `no_new_privs`. `execve` drops the extra capability.
pub fn pre_exec_capabilities(
    config: &ContainerConfig,
    granted: &[String],
    has_seccomp_filter: bool,
    grantable: u64,
) -> Vec<String> {
    let mut pre_exec = granted.to_vec();
    let is_grantable = ALL_CAPABILITIES
        .iter()
        .position(|name| *name == seccomp::SYS_ADMIN)
        .is_some_and(|bit| grantable & (1 << bit) != 0);
    if has_seccomp_filter
        && is_grantable
        && may_gain_privileges(config)
        && !pre_exec.iter().any(|name| name == seccomp::SYS_ADMIN)
    {
        pre_exec.push(seccomp::SYS_ADMIN.to_owned());
    }
    pre_exec
}

/// Whether the process may gain privileges through `execve`.
pub fn may_gain_privileges(config: &ContainerConfig) -> bool {
    config.privileged || config.allow_privilege_escalation
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strings(list: &[&str]) -> Vec<String> {
        list.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn capabilities_are_added_and_dropped() {
        let with = |add: &[&str], drop: &[&str]| {
            let config = ContainerConfig {
                capabilities_add: strings(add),
                capabilities_drop: strings(drop),
                ..ContainerConfig::default()
            };
            capabilities(&config, 0xffff_feff_ffff)
        };
        assert_eq!(with(&[], &[]).len(), DEFAULT_CAPABILITIES.len());
        assert_eq!(with(&["NET_ADMIN"], &["ALL"]), ["CAP_NET_ADMIN"]);
        assert!(!with(&[], &["CAP_CHOWN"]).contains(&"CAP_CHOWN".to_owned()));
        assert_eq!(
            with(&["net_admin", "cap_kill", "FLY"], &["all"]),
            ["CAP_NET_ADMIN", "CAP_KILL"]
        );
        assert_eq!(with(&["ALL", "CHOWN"], &["ALL"]), ["CAP_CHOWN"]);
        assert_eq!(with(&["ALL"], &["KILL"]).len(), with(&["ALL"], &[]).len() - 1);
        let all = with(&["ALL"], &[]);
        assert!(all.contains(&"CAP_SYS_ADMIN".to_owned()));
        assert!(
            !all.contains(&"CAP_SYS_RESOURCE".to_owned()),
            "a capability that the node lacks is not granted"
        );
    }
}
