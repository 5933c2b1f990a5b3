//! Detects whether AppArmor is enabled on this machine and which profiles are loaded.
//!
//! <https://kubernetes.io/docs/tutorials/security/apparmor/>

use std::fs;

/// Lists the loaded profiles, one per line, such as `name (enforce)`.
const PROFILES: &str = "/sys/kernel/security/apparmor/profiles";

/// Whether AppArmor is enabled in the kernel.
pub fn is_enabled() -> bool {
    fs::read_to_string("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with('Y'))
}

/// Fails if the profile is not loaded. If the list is unreadable, a missing profile is only detected when it is applied.
pub fn ensure_loaded(profile: &str) -> anyhow::Result<()> {
    match fs::read_to_string(PROFILES) {
        Ok(loaded) if !is_loaded(&loaded, profile) => anyhow::bail!("apparmor profile not found {profile}"),
        _ => Ok(()),
    }
}

fn is_loaded(loaded: &str, profile: &str) -> bool {
    loaded.lines().any(|line| line.rsplit_once(" (").is_some_and(|(name, _)| name == profile))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_are_found_by_their_whole_name() {
        let loaded = "/usr/bin/man (enforce)\ndocker default (complain)\n";
        assert!(is_loaded(loaded, "docker default") && !is_loaded(loaded, "docker"));
    }
}
