//! The systemd unit: its text and paths, and parsers for its properties and log. Performs no I/O.

use std::path::{Path, PathBuf};

use crate::protocol::Role;

/// `tools/dist.sh` fills in the same template.
const TEMPLATE: &str = include_str!("kontiki.service");
pub(super) const MARKER: &str = "# Part of Kontiki:";
/// Path to which the binary is copied if it is not in a system directory.
pub(super) const PRIVATE_PROGRAM: &str = "/usr/local/lib/kontiki/kontiki";
const SYSTEM_DIRECTORIES: [&str; 5] =
    ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/local/sbin", "/opt/bin"];
/// The properties that [`Status::parse`] needs.
pub(super) const PROPERTIES: &str = "--property=ActiveState,SubState,UnitFileState,NRestarts,Job";
/// Number of log lines to show for a failure that has no error message.
const LOG_LINES: usize = 10;

pub(super) fn name(role: Role) -> String {
    format!("kontiki-{role}.service")
}

/// Where `kontiki install` writes the unit.
pub(super) fn path(role: Role) -> PathBuf {
    Path::new("/etc/systemd/system").join(name(role))
}

/// The unit's paths in the tarball and the Debian package, in systemd's order of precedence.
pub(super) fn packaged_paths(role: Role) -> [PathBuf; 2] {
    ["/usr/local/lib/systemd/system", "/usr/lib/systemd/system"]
        .map(|directory| Path::new(directory).join(name(role)))
}

pub(super) fn render(role: Role, program: &Path) -> String {
    TEMPLATE.replace("@ROLE@", &role.to_string()).replace("@PROGRAM@", &program.to_string_lossy())
}

/// Whether a unit file comes from [`render`].
pub(super) fn is_generated(text: &[u8]) -> bool {
    text.starts_with(MARKER.as_bytes())
}

/// The binary path to use in the unit. A binary outside the system directories runs from a copy,
/// because the original may be deleted or replaced by a non-root user.
pub(super) fn program(executable: &Path) -> &Path {
    let is_system = SYSTEM_DIRECTORIES
        .iter()
        .any(|directory| executable == Path::new(directory).join("kontiki"));
    if is_system { executable } else { Path::new(PRIVATE_PROGRAM) }
}

/// The startup phase of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Starting,
    /// The process has sent its readiness notification to systemd.
    Running,
    Exited,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Status {
    pub phase: Phase,
    pub is_enabled: bool,
    /// Whether the service runs, or systemd is about to start it.
    pub is_active: bool,
}

impl Status {
    /// Reads the output of `systemctl show`.
    pub fn parse(text: &str) -> Self {
        let property = |name: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix('='))
                .unwrap_or_default()
        };
        let is_zero = |name: &str| matches!(property(name), "" | "0");
        let is_active =
            !matches!(property("ActiveState"), "inactive" | "failed") || !is_zero("Job");
        let phase = match property("ActiveState") {
            _ if !is_active
                || !is_zero("NRestarts")
                || property("SubState").contains("auto-restart") =>
            {
                Phase::Exited
            }
            "active" => Phase::Running,
            _ => Phase::Starting,
        };
        Self { phase, is_enabled: property("UnitFileState") == "enabled", is_active }
    }

    pub fn is_installed(self) -> bool {
        self.is_enabled || self.is_active
    }
}

/// The error with which the process exited, or else the end of its log.
pub(super) fn failure_cause(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    let Some((index, error)) = lines
        .iter()
        .enumerate()
        .rev()
        .find_map(|(i, line)| Some((i, line.strip_prefix("kontiki: ")?)))
    else {
        return format!(
            "its log ends with:\n{}",
            lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
        );
    };
    let details = lines[index + 1..].iter().copied().take_while(|line| line.starts_with(' '));
    std::iter::once(error).chain(details).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_binary_in_a_system_directory_runs_in_place() {
        assert_eq!(program(Path::new("/usr/bin/kontiki")), Path::new("/usr/bin/kontiki"));
        assert_eq!(program(Path::new("/home/a b/.cargo/bin/kontiki")), Path::new(PRIVATE_PROGRAM));
        let text = render(Role::Agent, Path::new("/usr/bin/kontiki"));
        assert!(
            text.contains("\nExecStart=/usr/bin/kontiki agent --config /etc/kontiki/agent.yaml\n"),
            "{text}"
        );
        assert!(is_generated(text.as_bytes()) && !is_generated(b"[Unit]\n"));
    }

    #[test]
    fn unit_properties_map_to_startup_phase() {
        for (properties, phase) in [
            ("ActiveState=inactive SubState=dead NRestarts=0 Job=17", Phase::Starting),
            ("ActiveState=activating SubState=start NRestarts=0 Job=17", Phase::Starting),
            ("ActiveState=active SubState=running NRestarts=0 Job=", Phase::Running),
            ("ActiveState=activating SubState=auto-restart NRestarts=0 Job=", Phase::Exited),
            ("ActiveState=active SubState=running NRestarts=1 Job=", Phase::Exited),
            ("ActiveState=inactive SubState=dead NRestarts=0 Job=", Phase::Exited),
        ] {
            assert_eq!(Status::parse(&properties.replace(' ', "\n")).phase, phase, "{properties}");
        }
    }

    #[test]
    fn failure_cause_is_last_logged_error_or_log_tail() {
        let log = "Starting...\n\
                   kontiki: cannot listen on:\n  - 0.0.0.0:6443\n\
                   kontiki-server.service: Failed\n";
        assert_eq!(failure_cause(log), "cannot listen on:\n  - 0.0.0.0:6443");
        assert_eq!(
            failure_cause("Starting...\npanicked\n"),
            "its log ends with:\nStarting...\npanicked"
        );
    }
}
