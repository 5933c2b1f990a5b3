//! The final steps in a container process: find the executable, reset signals, install the seccomp
//! filter and call `exec`.
//!
//! Takes the OCI process and does not return on success. Error messages match those of other
//! container runtimes.

use std::{
    convert::Infallible,
    ffi::{CString, OsString},
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use anyhow::{Result, anyhow};
use libcontainer::{
    oci_spec::runtime::Spec,
    workload::{Executor, ExecutorError, ExecutorValidationError},
};
use nix::{
    errno::Errno,
    sys::signal::{SigHandler, SigSet, SigmaskHow, Signal, signal, sigprocmask},
    unistd::{AccessFlags, access, execvpe},
};

use crate::{seccomp::Filter, users::Credentials};

/// Executes the process of an OCI spec.
#[derive(Clone)]
pub struct ShimExecutor {
    /// The seccomp filter to install before `exec`.
    pub filter: Option<Filter>,
    /// The user namespace and credentials to switch to before `exec`, when libcontainer does not do
    /// so.
    pub credentials: Option<Credentials>,
}

impl Executor for ShimExecutor {
    fn exec(&self, spec: &Spec) -> Result<(), ExecutorError> {
        reset_signals();
        if let Some(identity) = &self.credentials {
            let rejection = |error| {
                ExecutorError::Execution(
                    format!("cannot enter the pod's user namespace: {error:#}").into(),
                )
            };
            identity.apply(self.filter.as_ref()).map_err(rejection)?;
        } else if let Some(filter) = &self.filter {
            let rejection = |errno| {
                ExecutorError::Execution(
                    format!("cannot install the seccomp filter: {errno}").into(),
                )
            };
            filter.install().map_err(rejection)?;
        }
        match exec_program(spec) {
            Ok(never) => match never {},
            Err(error) => Err(ExecutorError::Execution(error)),
        }
    }

    fn validate(&self, spec: &Spec) -> Result<(), ExecutorValidationError> {
        let process = spec.process().as_ref();
        let arguments = process.and_then(|process| process.args().as_ref());
        let program = arguments
            .and_then(|arguments| arguments.first())
            .map(String::as_str)
            .unwrap_or_default();
        let environment = process.and_then(|process| process.env().as_ref());
        let path = environment
            .and_then(|environment| {
                environment.iter().find_map(|entry| entry.strip_prefix("PATH="))
            })
            .unwrap_or_default();
        find_executable(program, path)
            .map(drop)
            .map_err(|error| ExecutorValidationError::ArgValidationError(format!("{error:#}")))
    }
}

/// Resolves `program` against the search path and checks that it is executable.
fn find_executable(program: &str, path: &str) -> Result<PathBuf> {
    if program.contains('/') {
        return check_executable(Path::new(program)).map_err(|errno| match errno {
            Errno::ENOENT => {
                anyhow!("exec: \"{program}\": stat {program}: no such file or directory")
            }
            errno => anyhow!("exec: \"{program}\": {}", errno.desc().to_lowercase()),
        });
    }
    let not_found = || anyhow!("exec: \"{program}\": executable file not found in $PATH");
    if program.is_empty() {
        return Err(not_found());
    }
    path.split(':')
        .find_map(|directory| check_executable(&Path::new(directory).join(program)).ok())
        .ok_or_else(not_found)
}

fn check_executable(path: &Path) -> Result<PathBuf, Errno> {
    let metadata = std::fs::metadata(path)
        .map_err(|error| Errno::from_raw(error.raw_os_error().unwrap_or(0)))?;
    if metadata.is_dir() {
        return Err(Errno::EACCES);
    }
    access(path, AccessFlags::X_OK)?;
    Ok(path.to_owned())
}

/// Resets the signal mask and dispositions. The shim blocks SIGCHLD for its signalfd, Rust ignores
/// SIGPIPE, and a shell's background jobs ignore SIGINT and SIGQUIT. The container would inherit
/// that state, and a shell cannot trap a signal that was ignored when it started.
#[allow(unsafe_code)]
fn reset_signals() {
    // No call can fail with these arguments.
    let _ = sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::empty()), None);
    for catchable in Signal::iterator()
        .filter(|catchable| !matches!(catchable, Signal::SIGKILL | Signal::SIGSTOP))
    {
        // SAFETY: this sets the default disposition and installs no handler; the process is
        // single-threaded and about to `exec`. The standard library has no safe wrapper.
        let _ = unsafe { signal(catchable, SigHandler::SigDfl) };
    }
}

/// Sorts environment variables into the order of the OCI spec. libcontainer sets them in random
/// order, which affects programs that print or hash them.
fn sort_environment(
    spec_env: &[String],
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Vec<OsString> {
    let name = |entry: &String| entry.split('=').next().unwrap_or_default().to_owned();
    let names: Vec<String> = spec_env.iter().map(name).collect();
    let mut variables: Vec<_> = variables.collect();
    variables.sort_by_key(|(name, _)| {
        names.iter().position(|spec_env| name.to_str() == Some(spec_env)).unwrap_or(names.len())
    });
    let entry = |(mut name, value): (OsString, OsString)| {
        name.push("=");
        name.push(value);
        name
    };
    variables.into_iter().map(entry).collect()
}

/// Executes the program; returns only on error.
fn exec_program(spec: &Spec) -> Result<Infallible, Box<dyn std::error::Error + Send + Sync>> {
    let process = spec.process().as_ref();
    let arguments = process.and_then(|process| process.args().clone()).unwrap_or_default();
    let spec_env = process.and_then(|process| process.env().clone()).unwrap_or_default();
    let environment = sort_environment(&spec_env, std::env::vars_os())
        .into_iter()
        .map(|entry| CString::new(entry.into_vec()));
    let environment = environment.collect::<Result<Vec<_>, _>>()?;
    let arguments = arguments.into_iter().map(CString::new).collect::<Result<Vec<_>, _>>()?;
    let program = arguments.first().ok_or("no command")?;
    Ok(execvpe(program, &arguments, &environment)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn environment_keeps_spec_order() {
        let spec_env = ["B=1", "A=2", "PATH=/bin"].map(str::to_owned);
        let set = [("PATH", "/bin"), ("A", "2"), ("LISTEN_PID", "1"), ("B", "1")];
        let set = set.into_iter().map(|(name, value)| (name.into(), value.into()));
        assert_eq!(sort_environment(&spec_env, set), ["B=1", "A=2", "PATH=/bin", "LISTEN_PID=1"]);
    }

    #[test]
    fn lookup_error_states_why_program_cannot_run() {
        let cases = [
            ("sh", "/usr/bin:/bin", None),
            (
                "no-such-program",
                "/usr/bin",
                Some("exec: \"no-such-program\": executable file not found in $PATH"),
            ),
            ("/no/such", "", Some("exec: \"/no/such\": stat /no/such: no such file or directory")),
            ("/usr", "", Some("exec: \"/usr\": permission denied")),
            ("", "/bin", Some("exec: \"\": executable file not found in $PATH")),
        ];
        for (program, path, error) in cases {
            assert_eq!(
                find_executable(program, path).err().map(|error| format!("{error:#}")).as_deref(),
                error,
                "{program}"
            );
        }
    }
}
