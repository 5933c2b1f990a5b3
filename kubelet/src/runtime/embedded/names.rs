//! Identifiers and paths of sandboxes and containers.

use std::path::{Path, PathBuf};

use rand::RngCore;

use super::Options;

/// Length of the ID prefix that names a sandbox's directory. Unix socket paths must be short.
const DIRECTORY_DIGITS: usize = 24;

/// A random ID of 64 hexadecimal digits, as in other runtimes.
pub fn random_id() -> String {
    let mut bytes = [0_u8; 32];
    rand::rng().fill_bytes(&mut bytes);
    hex::encode(bytes)
}

pub fn sandbox_directory(run_dir: &Path, id: &str) -> PathBuf {
    run_dir.join("sandboxes").join(&id[..id.len().min(DIRECTORY_DIGITS)])
}

impl Options {
    /// A sandbox's directory. It does not survive a reboot.
    pub(super) fn sandbox_dir(&self, id: &str) -> PathBuf {
        sandbox_directory(&self.run, id)
    }

    /// A container's bundle directory, inside its sandbox's directory.
    pub(super) fn bundle_dir(&self, sandbox: &str, id: &str) -> PathBuf {
        self.sandbox_dir(sandbox).join("containers").join(id)
    }

    /// The on-disk directory of a container's writable layer.
    pub(super) fn writable_dir(&self, id: &str) -> PathBuf {
        self.data.join("containers").join(id)
    }
}

/// C libraries reserve the lower real-time signals.
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;

/// Parses an image's stop signal, given by name or number. Defaults to SIGTERM if it is empty or
/// invalid.
pub fn stop_signal(name: &str) -> i32 {
    let terminate = nix::libc::SIGTERM;
    if let Ok(number) = name.parse::<i32>() {
        return if (1..=64).contains(&number) { number } else { terminate };
    }
    let name = name.to_ascii_uppercase();
    let full_name = match name.strip_prefix("SIG").unwrap_or(&name) {
        "IOT" => "SIGABRT".to_owned(),
        "CLD" => "SIGCHLD".to_owned(),
        "POLL" => "SIGIO".to_owned(),
        short => format!("SIG{short}"),
    };
    if let Some(number) = real_time_signal(&full_name) {
        return number;
    }
    full_name.parse::<nix::sys::signal::Signal>().map_or(terminate, |signal| signal as i32)
}

/// Parses `SIGRTMIN`, `SIGRTMIN+3`, `SIGRTMAX` or `SIGRTMAX-3`, which nix does not support.
fn real_time_signal(name: &str) -> Option<i32> {
    let offset = |rest: &str, sign| {
        if rest.is_empty() { Some(0) } else { rest.strip_prefix(sign)?.parse::<u8>().ok() }
    };
    let number = match name.strip_prefix("SIGRTMIN") {
        Some(rest) => SIGRTMIN + i32::from(offset(rest, '+')?),
        None => SIGRTMAX - i32::from(offset(name.strip_prefix("SIGRTMAX")?, '-')?),
    };
    (SIGRTMIN..=SIGRTMAX).contains(&number).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_signal_is_parsed_by_name_or_number() {
        let cases = [
            ("SIGQUIT", 3),
            ("QUIT", 3),
            ("sigint", 2),
            ("iot", 6),
            ("15", 15),
            ("", 15),
            ("nonsense", 15),
            ("900", 15),
        ];
        let real_time = [
            ("SIGRTMIN+3", 37),
            ("RTMIN", 34),
            ("SIGRTMAX", 64),
            ("RTMAX-14", 50),
            ("SIGRTMIN+31", 15),
            ("SIGRTMAX+1", 15),
        ];
        for (name, number) in cases.into_iter().chain(real_time) {
            assert_eq!(stop_signal(name), number, "{name}");
        }
    }

    #[test]
    fn identifiers_are_64_digits() {
        assert_eq!(random_id().len(), 64);
        assert_ne!(random_id(), random_id());
    }
}
