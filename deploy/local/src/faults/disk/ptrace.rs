//! The ptrace requests that the tracer makes. nix's wrappers cannot represent real-time signals,
//! which glibc and Go send to their own threads.
//! <https://man7.org/linux/man-pages/man2/ptrace.2.html>
#![allow(unsafe_code, reason = "ptrace and waitpid are called through libc")]

use nix::{
    errno::Errno,
    libc::{self, c_long, c_uint},
};

/// The `AUDIT_ARCH_*` value of this program. A 32-bit program has other system call numbers.
const ARCHITECTURE: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };
/// The stop signal of a system call under `PTRACE_O_TRACESYSGOOD`. It is no valid signal, so the
/// kernel does not deliver it if the tracer exits during the stop.
const SYSCALL_STOP: i32 = libc::SIGTRAP | 0x80;

/// Why a thread has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    Exited,
    /// It enters or leaves a system call.
    Syscall,
    /// It is about to receive this signal.
    Signal(i32),
    /// A stop signal has suspended its process.
    Suspended,
    /// It was attached or continued, or has created a thread or a process.
    Other,
}

/// `struct ptrace_syscall_info`, up to the end of the fields for a call's entry.
#[repr(C)]
#[derive(Default)]
struct SyscallInfo {
    operation: u8,
    _padding: [u8; 3],
    architecture: u32,
    _pointers: [u64; 2],
    number: u64,
    arguments: [u64; 6],
}

/// Makes a request that does not access this process's memory.
fn request(request: c_uint, thread: i32, address: usize, data: usize) -> nix::Result<()> {
    // SAFETY: the callers pass only requests whose `address` and `data` are plain numbers.
    Errno::result(unsafe { libc::ptrace(request, thread, address, data) }).map(drop)
}

/// Attaches to a thread and to its future threads and children, without stopping it.
pub fn seize(thread: i32) -> nix::Result<()> {
    let options = libc::PTRACE_O_TRACESYSGOOD
        | libc::PTRACE_O_TRACECLONE
        | libc::PTRACE_O_TRACEFORK
        | libc::PTRACE_O_TRACEVFORK;
    request(libc::PTRACE_SEIZE, thread, 0, options as usize)
}

/// Makes a thread stop before it starts another system call.
pub fn interrupt(thread: i32) -> nix::Result<()> {
    request(libc::PTRACE_INTERRUPT, thread, 0, 0)
}

/// Resumes a thread until it enters or leaves a system call. `signal` is delivered unless it is 0.
pub fn resume_until_syscall(thread: i32, signal: i32) -> nix::Result<()> {
    request(libc::PTRACE_SYSCALL, thread, 0, signal as usize)
}

/// Leaves a suspended thread stopped until it receives SIGCONT.
pub fn listen(thread: i32) -> nix::Result<()> {
    request(libc::PTRACE_LISTEN, thread, 0, 0)
}

/// Returns a thread that has stopped, without waiting. Fails with `ECHILD` if no thread is traced.
pub fn next_stop() -> nix::Result<Option<(i32, Stop)>> {
    let mut status = 0;
    // SAFETY: `status` is valid for the call.
    let thread = unsafe { libc::waitpid(-1, &raw mut status, libc::__WALL | libc::WNOHANG) };
    Ok((Errno::result(thread)? != 0).then(|| (thread, decode_status(status))))
}

fn decode_status(status: i32) -> Stop {
    if !libc::WIFSTOPPED(status) {
        return Stop::Exited;
    }
    match (status >> 16, libc::WSTOPSIG(status)) {
        (0, SYSCALL_STOP) => Stop::Syscall,
        (0, signal) => Stop::Signal(signal),
        (libc::PTRACE_EVENT_STOP, signal) if signal != libc::SIGTRAP => Stop::Suspended,
        _ => Stop::Other,
    }
}

/// The number and arguments of the system call that a thread is entering. `None` if it is leaving
/// one, or runs a program of another architecture.
pub fn entered_syscall(thread: i32) -> nix::Result<Option<(c_long, [u64; 6])>> {
    let mut info = SyscallInfo::default();
    // SAFETY: the kernel writes at most the given size, and every bit pattern is a valid `info`.
    Errno::result(unsafe {
        libc::ptrace(libc::PTRACE_GET_SYSCALL_INFO, thread, size_of::<SyscallInfo>(), &raw mut info)
    })?;
    let is_native_entry =
        info.operation == libc::PTRACE_SYSCALL_INFO_ENTRY && info.architecture == ARCHITECTURE;
    Ok(is_native_entry.then_some((info.number as c_long, info.arguments)))
}

/// Replaces the system call that a thread is entering.
#[cfg(target_arch = "x86_64")]
pub fn set_syscall(thread: i32, number: c_long) -> nix::Result<()> {
    let offset = std::mem::offset_of!(libc::user_regs_struct, orig_rax);
    request(libc::PTRACE_POKEUSER, thread, offset, number as usize)
}

/// Sets the result of the system call that a thread is leaving.
#[cfg(target_arch = "x86_64")]
pub fn set_error(thread: i32, error: Errno) -> nix::Result<()> {
    let offset = std::mem::offset_of!(libc::user_regs_struct, rax);
    request(libc::PTRACE_POKEUSER, thread, offset, -(error as isize) as usize)
}

/// Replaces the system call that a thread is entering.
#[cfg(target_arch = "aarch64")]
pub fn set_syscall(thread: i32, number: c_long) -> nix::Result<()> {
    const NT_ARM_SYSTEM_CALL: usize = 0x404;
    set_first_register(thread, NT_ARM_SYSTEM_CALL, &(number as i32).to_ne_bytes())
}

/// Sets the result of the system call that a thread is leaving.
#[cfg(target_arch = "aarch64")]
pub fn set_error(thread: i32, error: Errno) -> nix::Result<()> {
    const NT_PRSTATUS: usize = 1;
    set_first_register(thread, NT_PRSTATUS, &(-(error as i64)).to_ne_bytes())
}

/// The other registers of the set keep their values.
#[cfg(target_arch = "aarch64")]
fn set_first_register(thread: i32, set: usize, value: &[u8]) -> nix::Result<()> {
    let mut vector =
        libc::iovec { iov_base: value.as_ptr().cast_mut().cast(), iov_len: value.len() };
    // SAFETY: the kernel only reads `value`, and `vector` is valid for the call.
    Errno::result(unsafe { libc::ptrace(libc::PTRACE_SETREGSET, thread, set, &raw mut vector) })
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_statuses_distinguish_signals_from_suspensions() {
        let stopped = |event: i32, signal: i32| decode_status(event << 16 | signal << 8 | 0x7f);
        assert_eq!(stopped(0, SYSCALL_STOP), Stop::Syscall);
        assert_eq!(stopped(0, 33), Stop::Signal(33));
        assert_eq!(stopped(0, libc::SIGSTOP), Stop::Signal(libc::SIGSTOP));
        assert_eq!(stopped(libc::PTRACE_EVENT_STOP, libc::SIGSTOP), Stop::Suspended);
        assert_eq!(stopped(libc::PTRACE_EVENT_STOP, libc::SIGTRAP), Stop::Other);
        assert_eq!(stopped(libc::PTRACE_EVENT_FORK, libc::SIGTRAP), Stop::Other);
        assert_eq!(decode_status(libc::SIGKILL), Stop::Exited);
    }
}
