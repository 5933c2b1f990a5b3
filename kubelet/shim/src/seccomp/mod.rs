//! Seccomp filters, which restrict the system calls of a container's processes.
//!
//! Compiles `linux.seccomp` from the bundle's OCI `config.json` to a BPF program ([`program`],
//! pure) and installs it just before `exec`. libcontainer would delegate this to a C library, and
//! omits it for commands executed in a running container. Without `no_new_privs`, installing a
//! filter requires CAP_SYS_ADMIN. That capability is not in the bounding set, so the process loses
//! it at `exec`. The filter therefore does not change which privileges setuid programs can gain.
//!
//! The compiler is custom because the Rust seccomp crates do not support several actions in one
//! filter, which OCI profiles need.

mod numbers;
mod program;

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail};
use libcontainer::oci_spec::runtime::{
    LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompFilterFlag,
    LinuxSeccompOperator, LinuxSyscall,
};
use nix::{
    errno::Errno,
    libc::{self, c_ulong, sock_filter, sock_fprog},
};
use serde_json::Value;

use self::program::{Comparison, Condition, Profile, Rule};

/// A compiled seccomp filter.
#[derive(Clone)]
pub struct Filter {
    program: Vec<sock_filter>,
    flags: c_ulong,
}

/// Compiles a bundle's seccomp profile, if it has one. The error message is shown to the user.
pub fn compile_from_config(config: &Value) -> Result<Option<Filter>> {
    let Some(seccomp) = config.pointer("/linux/seccomp") else { return Ok(None) };
    let seccomp: LinuxSeccomp =
        serde_json::from_value(seccomp.clone()).context("cannot parse the seccomp profile")?;
    let profile = resolve_profile(&seccomp, &numbers::by_name())?;
    let program =
        program::compile(&profile).context("the seccomp profile is too long for the kernel")?;
    let flag = |flag: &LinuxSeccompFilterFlag| match flag {
        LinuxSeccompFilterFlag::SeccompFilterFlagLog => libc::SECCOMP_FILTER_FLAG_LOG,
        LinuxSeccompFilterFlag::SeccompFilterFlagSpecAllow => libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW,
        // Not needed: the process is single-threaded, and user-space notification is not supported.
        LinuxSeccompFilterFlag::SeccompFilterFlagTsync
        | LinuxSeccompFilterFlag::SeccompFilterFlagWaitKillableRecv => 0,
    };
    let flags = seccomp
        .flags()
        .iter()
        .flatten()
        .map(flag)
        .fold(0, |flags_so_far, flag| flags_so_far | flag);
    Ok(Some(Filter { program, flags }))
}

/// Indexes the rules by system call number, skipping calls that this architecture lacks.
fn resolve_profile(seccomp: &LinuxSeccomp, numbers: &BTreeMap<&str, u32>) -> Result<Profile> {
    let action = seccomp.default_action();
    let mut profile = Profile {
        rules: BTreeMap::new(),
        default_action: return_value(action, seccomp.default_errno_ret())?,
        newer_syscall_action: newer_syscall_action(seccomp)?,
    };
    for syscall in seccomp.syscalls().iter().flatten() {
        let rules = rules(syscall)?;
        for number in syscall.names().iter().filter_map(|name| numbers.get(name.as_str())) {
            profile.rules.entry(*number).or_default().extend(rules.iter().cloned());
        }
    }
    Ok(profile)
}

/// The action for system calls newer than the profile. As in runc, a denying profile returns ENOSYS
/// for them: a C library falls back to an older call on ENOSYS, but fails on EPERM.
fn newer_syscall_action(seccomp: &LinuxSeccomp) -> Result<u32> {
    match seccomp.default_action() {
        action @ (LinuxSeccompAction::ScmpActAllow
        | LinuxSeccompAction::ScmpActLog
        | LinuxSeccompAction::ScmpActTrace) => return_value(action, seccomp.default_errno_ret()),
        _ => Ok(libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
    }
}

fn return_value(action: LinuxSeccompAction, errno: Option<u32>) -> Result<u32> {
    if action == LinuxSeccompAction::ScmpActNotify {
        bail!("the seccomp profile uses SCMP_ACT_NOTIFY, which is not supported");
    }
    Ok(action.as_u32(errno.map(|errno| errno & libc::SECCOMP_RET_DATA)))
}

fn rules(syscall: &LinuxSyscall) -> Result<Vec<Rule>> {
    let action_value = return_value(syscall.action(), syscall.errno_ret())?;
    let conditions = syscall
        .args()
        .iter()
        .flatten()
        .map(condition)
        .collect::<Option<Vec<_>>>()
        .context("a system call has at most six arguments")?;
    let has_repeated_argument = (0..6).any(|argument| {
        conditions.iter().filter(|condition| condition.argument == argument).count() > 1
    });
    if has_repeated_argument {
        // As in runc, the conditions are ORed if several apply to the same argument.
        return Ok(conditions
            .into_iter()
            .map(|condition| Rule { conditions: vec![condition], action_value })
            .collect());
    }
    Ok(vec![Rule { conditions, action_value }])
}

fn condition(argument: &LinuxSeccompArg) -> Option<Condition> {
    let value = argument.value();
    let comparison = match argument.op() {
        LinuxSeccompOperator::ScmpCmpNe => Comparison::NotEqual(value),
        LinuxSeccompOperator::ScmpCmpLt => Comparison::Less(value),
        LinuxSeccompOperator::ScmpCmpLe => Comparison::LessOrEqual(value),
        LinuxSeccompOperator::ScmpCmpEq => Comparison::Equal(value),
        LinuxSeccompOperator::ScmpCmpGe => Comparison::GreaterOrEqual(value),
        LinuxSeccompOperator::ScmpCmpGt => Comparison::Greater(value),
        LinuxSeccompOperator::ScmpCmpMaskedEq => {
            Comparison::Masked { mask: value, value: argument.value_two().unwrap_or_default() }
        }
    };
    let argument = u32::try_from(argument.index()).ok().filter(|index| *index < 6)?;
    Some(Condition { argument, comparison })
}

impl Filter {
    /// Installs the filter for this process and its descendants.
    #[allow(unsafe_code)]
    pub fn install(&self) -> Result<(), Errno> {
        let program = sock_fprog {
            len: u16::try_from(self.program.len()).map_err(|_| Errno::E2BIG)?,
            filter: self.program.as_ptr().cast_mut(),
        };
        // SAFETY: the call reads `len` instructions through a pointer that is valid until it
        // returns, and does not retain it; the kernel verifies the program. Neither the standard
        // library nor nix has a safe wrapper.
        let result = unsafe {
            libc::syscall(
                libc::SYS_seccomp,
                libc::SECCOMP_SET_MODE_FILTER,
                self.flags,
                &raw const program,
            )
        };
        Errno::result(result).map(drop)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn oci_profile_is_converted_to_rules() {
        let config = json!({
            "linux": {
                "seccomp": {
                    "defaultAction": "SCMP_ACT_ERRNO",
                    "defaultErrnoRet": 13,
                    "syscalls": [
                        {"names": ["one", "nobody-knows"], "action": "SCMP_ACT_ALLOW"},
                        {
                            "names": ["two"],
                            "action": "SCMP_ACT_ERRNO",
                            "errnoRet": 38,
                            "args": [
                                {"index": 0, "value": 1, "op": "SCMP_CMP_EQ"},
                                {"index": 0, "value": 3, "op": "SCMP_CMP_EQ"},
                            ],
                        },
                    ],
                },
            },
        });
        let seccomp: LinuxSeccomp =
            serde_json::from_value(config["linux"]["seccomp"].clone()).unwrap();
        let profile = resolve_profile(&seccomp, &BTreeMap::from([("one", 1), ("two", 2)])).unwrap();
        assert_eq!(
            (profile.default_action, profile.newer_syscall_action),
            (0x5_0000 | 13, 0x5_0000 | 38)
        );
        assert_eq!(
            profile.rules[&1],
            [Rule { conditions: Vec::new(), action_value: libc::SECCOMP_RET_ALLOW }]
        );
        assert_eq!(
            profile.rules[&2].len(),
            2,
            "conditions on the same argument become alternative rules"
        );
        assert!(compile_from_config(&config).unwrap().is_some());
        assert!(compile_from_config(&json!({"linux": {}})).unwrap().is_none());
    }

    #[test]
    fn unsupported_or_invalid_profile_is_rejected() {
        let rejection = |seccomp: Value| {
            compile_from_config(&json!({"linux": {"seccomp": seccomp}}))
                .err()
                .map(|error| format!("{error:#}"))
                .unwrap_or_default()
        };
        assert!(rejection(json!({"defaultAction": "SCMP_ACT_NOTIFY"})).contains("NOTIFY"));
        assert!(rejection(json!({"defaultAction": "SCMP_ACT_MAYBE"})).contains("cannot parse"));
        let argument = json!([{"index": 6, "value": 1, "op": "SCMP_CMP_EQ"}]);
        let syscalls = json!([{"names": ["read"], "action": "SCMP_ACT_KILL", "args": argument}]);
        assert!(
            rejection(json!({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": syscalls}))
                .contains("six arguments")
        );
    }

    #[test]
    fn every_system_call_number_has_a_name() {
        // The gaps are unassigned, or on x86-64 the module calls that Linux 2.6 removed.
        let assigned = if cfg!(target_arch = "aarch64") {
            vec![0..=243, 260..=294]
        } else {
            vec![0..=173, 175..=176, 179..=334]
        };
        let named: Vec<u32> = numbers::by_name().into_values().collect();
        for number in assigned.into_iter().flatten().chain(424..=469) {
            assert!(named.contains(&number), "{number}");
        }
    }

    #[test]
    fn syscall_names_resolve_to_target_architecture_numbers() {
        let numbers = numbers::by_name();
        assert_eq!(numbers["execve"], u32::try_from(libc::SYS_execve).unwrap());
        assert_eq!(numbers["fchmodat2"], 452);
        assert!(!numbers.contains_key("nobody-knows"));
    }
}
