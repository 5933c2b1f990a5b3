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
const SETTINGS: [(&str, &str); 6] = [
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
const FIRST_NAMESPACE: &str = "pid:[4026531836]";

/// Sets the kernel parameters. With `is_protected`, changes nothing and fails if any differ.
pub fn configure(is_protected: bool) -> Result<()> {
    let has_machine =
        || fs::read_link("/proc/self/ns/pid").is_ok_and(|own| own.as_os_str() == FIRST_NAMESPACE);
    if is_protected || has_machine() { apply("/proc/sys".as_ref(), is_protected) } else { Ok(()) }
}

fn apply(directory: &Path, is_protected: bool) -> Result<()> {
    let mut wrong = Vec::new();
    for (name, wanted) in SETTINGS {
        let file = directory.join(name);
        let found = match fs::read_to_string(&file) {
            Ok(found) if found.trim() == wanted => continue,
            Ok(found) => found.trim().to_owned(),
            Err(error) => error.to_string(),
        };
        if is_protected {
            wrong.push(format!(
                "invalid kernel flag: {name}, expected value: {wanted}, actual value: {found}"
            ));
        } else if let Err(error) = fs::write(&file, wanted) {
            tracing::warn!(
                name,
                expected = wanted,
                actual = found,
                %error,
                "cannot set a kernel parameter",
            );
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join(", "));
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
        for (name, wanted) in SETTINGS {
            fs::create_dir_all(file(name).parent().unwrap()).unwrap();
            fs::write(file(name), format!("{wanted}\n")).unwrap();
        }
        fs::write(file("vm/overcommit_memory"), "0\n").unwrap();
        let expected =
            "invalid kernel flag: vm/overcommit_memory, expected value: 1, actual value: 0";
        assert_eq!(apply(directory.path(), true).unwrap_err().to_string(), expected);
        apply(directory.path(), false).unwrap();
        apply(directory.path(), true).unwrap();
    }
}
