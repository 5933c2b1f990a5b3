//! Enables IP forwarding under `/proc/sys/net` for the node's address families. Most systems
//! disable it by default, and without it pods cannot reach anything beyond their node.

use std::{fs, io, net::IpAddr, path::Path};

/// The directory of network sysctls.
pub const SYSCTL_ROOT: &str = "/proc/sys/net";

/// Enables IP forwarding for the families of `addresses`.
pub fn enable(sysctl_root: &Path, addresses: &[IpAddr]) -> io::Result<()> {
    if addresses.iter().any(IpAddr::is_ipv4) {
        set(&sysctl_root.join("ipv4/ip_forward"), "1")?;
    }
    if addresses.iter().any(IpAddr::is_ipv6) {
        let interfaces = sysctl_root.join("ipv6/conf");
        for interface in fs::read_dir(&interfaces)? {
            let interface = interface?;
            // Pods must not become the node's default router. Skip their interfaces, and `default`,
            // which new interfaces inherit.
            if interface.file_name() == "default"
                || interface.file_name().to_string_lossy().starts_with("veth")
            {
                continue;
            }
            let accept_ra = interface.path().join("accept_ra");
            // With forwarding on, the kernel ignores router advertisements unless `accept_ra` is 2,
            // so the node would lose its default route.
            if fs::read_to_string(&accept_ra).is_ok_and(|value| value.trim() == "1") {
                set(&accept_ra, "2")?;
            }
        }
        set(&interfaces.join("all/forwarding"), "1")?;
    }
    Ok(())
}

/// Writes a sysctl only if it differs, so that a correct value needs no write permission.
fn set(file: &Path, value: &str) -> io::Result<()> {
    if fs::read_to_string(file).is_ok_and(|current| current.trim() == value) {
        Ok(())
    } else {
        fs::write(file, value)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn forwarding_is_enabled_and_uplinks_still_accept_router_advertisements() {
        let sysctl_root = tempfile::tempdir().unwrap();
        let files = [
            ("ipv4/ip_forward", "0"),
            ("ipv6/conf/all/forwarding", "0"),
            ("ipv6/conf/eth0/accept_ra", "1"),
            ("ipv6/conf/eth1/accept_ra", "0"),
            ("ipv6/conf/default/accept_ra", "1"),
            ("ipv6/conf/veth0123/accept_ra", "1"),
        ];
        for (file, value) in files {
            let file = sysctl_root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{value}\n")).unwrap();
        }
        let current = || {
            files.map(|(file, _)| {
                fs::read_to_string(sysctl_root.path().join(file)).unwrap().trim().to_owned()
            })
        };
        enable(sysctl_root.path(), &["10.0.0.1".parse().unwrap()]).unwrap();
        assert_eq!(current(), ["1", "0", "1", "0", "1", "1"]);
        enable(sysctl_root.path(), &["10.0.0.1".parse().unwrap(), "fd00::1".parse().unwrap()])
            .unwrap();
        assert_eq!(
            current(),
            ["1", "1", "2", "0", "1", "1"],
            "accept_ra is raised only on uplinks, not on pod interfaces"
        );
    }
}
