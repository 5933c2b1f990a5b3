//! Sets the kernel parameters that pods rely on, regardless of the machine's defaults.
//!
//! Writes the files below `/proc/sys`, or with `protectKernelDefaults` only reports the values that
//! differ. A kubelet outside the initial PID namespace, such as a local cluster's node, leaves the
//! host's settings unchanged.
//!
//! <https://kubernetes.io/docs/reference/config-api/kubelet-config.v1beta1/>

use std::{fs, path::Path};

use anyhow::{Result, ensure};

/// Sysctl names and values, as in Kubernetes.
const SYSCTLS: [(&str, &str); 6] = [
    // Always overcommit: pod limits already bound memory use, and a large process, such as a
    // database taking a snapshot, must be able to fork regardless of free memory.
    ("vm/overcommit_memory", "1"),
    ("vm/panic_on_oom", "0"),
    // Reboot automatically after a kernel panic or oops.
    ("kernel/panic", "10"),
    ("kernel/panic_on_oops", "1"),
    // Root in all containers is the same user to the kernel and shares one key quota.
    ("kernel/keys/root_maxkeys", "1000000"),
    ("kernel/keys/root_maxbytes", "25000000"),
];
/// ID of the initial PID namespace. A kubelet in any other namespace is assumed not to own the
/// machine.
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";

/// Sets the kernel parameters. With `is_protected`, changes nothing and fails if any differ.
pub fn configure(is_protected: bool) -> Result<()> {
    let is_in_initial_namespace = || {
        fs::read_link("/proc/self/ns/pid")
            .is_ok_and(|namespace| namespace.as_os_str() == INITIAL_PID_NAMESPACE)
    };
    if is_protected || is_in_initial_namespace() {
        apply("/proc/sys".as_ref(), is_protected)
    } else {
        Ok(())
    }
}

fn apply(directory: &Path, is_protected: bool) -> Result<()> {
    let mut mismatches = Vec::new();
    for (name, expected) in SYSCTLS {
        let file = directory.join(name);
        let actual = match fs::read_to_string(&file) {
            Ok(actual) if actual.trim() == expected => continue,
            Ok(actual) => actual.trim().to_owned(),
            Err(error) => error.to_string(),
        };
        if is_protected {
            mismatches.push(format!(
                "invalid kernel flag: {name}, expected value: {expected}, actual value: {actual}"
            ));
        } else if let Err(error) = fs::write(&file, expected) {
            tracing::warn!(
                name,
                expected, actual,
                %error,
                "cannot set a kernel parameter",
            );
        }
    }
    ensure!(mismatches.is_empty(), "{}", mismatches.join(", "));
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn sysctls_are_set_or_only_validated_when_protected() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str| directory.path().join(name);
        for (name, value) in SYSCTLS {
            fs::create_dir_all(file(name).parent().unwrap()).unwrap();
            fs::write(file(name), format!("{value}\n")).unwrap();
        }
        fs::write(file("vm/overcommit_memory"), "0\n").unwrap();
        let expected =
            "invalid kernel flag: vm/overcommit_memory, expected value: 1, actual value: 0";
        assert_eq!(apply(directory.path(), true).unwrap_err().to_string(), expected);
        apply(directory.path(), false).unwrap();
        apply(directory.path(), true).unwrap();
    }
}
