//! Device access control under cgroup v2, which has no interface file for it and uses an eBPF
//! program instead.
//!
//! Rules in the syntax of the v1 device controller, such as `c 1:3 rwm`, are compiled to a program
//! ([`program`], pure) that stays attached for the lifetime of the cgroup. Without it, root in a
//! container could create device nodes for the node's disks.
//!
//! <https://docs.kernel.org/admin-guide/cgroup-v2.html#device-controller>

use std::{
    fs::{self, File},
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
    path::Path,
};

use nix::{
    libc::{self, c_long},
    sys::resource::{RLIM_INFINITY, Resource, setrlimit},
};

/// Commands, program type, attach type and flag for `bpf(2)`, from `linux/bpf.h`.
const BPF_PROG_LOAD: c_long = 5;
const BPF_PROG_ATTACH: c_long = 8;
const CGROUP_DEVICE_PROGRAM: u32 = 15;
const CGROUP_DEVICE: u32 = 6;
const ALLOW_MULTI: u32 = 2;

/// eBPF opcodes. An instruction has an opcode, two registers, an offset and an immediate.
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x54;
const SHIFT_RIGHT: u8 = 0x74;
const MOVE_REGISTER: u8 = 0xbc;
const MOVE: u8 = 0xb7;
const JUMP_NOT_EQUAL: u8 = 0x55;
const JUMP_NOT_EQUAL_REGISTER: u8 = 0x5d;
const EXIT: u8 = 0x95;
/// Registers: the return value, the context pointer (later scratch), and the fields of the access
/// request.
const RETURN_VALUE: u8 = 0;
const CONTEXT: u8 = 1;
const DEVICE_TYPE: u8 = 2;
const ACCESS: u8 = 3;
const MAJOR: u8 = 4;
const MINOR: u8 = 5;

fn instruction(code: u8, destination: u8, source: u8, offset: i16, immediate: i32) -> [u8; 8] {
    let offset = offset.to_ne_bytes();
    let immediate = immediate.to_ne_bytes();
    let registers = if cfg!(target_endian = "little") {
        source << 4 | destination
    } else {
        destination << 4 | source
    };
    [code, registers, offset[0], offset[1], immediate[0], immediate[1], immediate[2], immediate[3]]
}

/// A device rule, with the values of `struct bpf_cgroup_dev_ctx`.
struct Rule {
    device_type: i32,
    /// A bitmask.
    access: i32,
    /// `None` for the wildcard.
    major: Option<i32>,
    /// `None` for the wildcard.
    minor: Option<i32>,
}

fn parse(rule: &str) -> Option<Rule> {
    let mut fields = rule.split(' ');
    let device_type = if fields.next()? == "b" { 1 } else { 2 };
    let (major, minor) = fields.next()?.split_once(':')?;
    let access = fields.next()?.bytes().map(|flag| match flag {
        b'm' => 1,
        b'r' => 2,
        _ => 4,
    });
    let number = |text: &str| if text == "*" { Some(None) } else { text.parse().ok().map(Some) };
    Some(Rule {
        device_type,
        access: access.fold(0, |mask, bit| mask | bit),
        major: number(major)?,
        minor: number(minor)?,
    })
}

/// Compiles a program that allows an access if any rule matches.
fn program<'a>(rules: impl Iterator<Item = &'a str>) -> Vec<[u8; 8]> {
    let mut program = vec![
        instruction(LOAD_WORD, DEVICE_TYPE, CONTEXT, 0, 0),
        instruction(MOVE_REGISTER, ACCESS, DEVICE_TYPE, 0, 0),
        instruction(AND, DEVICE_TYPE, 0, 0, 0xffff),
        instruction(SHIFT_RIGHT, ACCESS, 0, 0, 16),
        instruction(LOAD_WORD, MAJOR, CONTEXT, 4, 0),
        instruction(LOAD_WORD, MINOR, CONTEXT, 8, 0),
    ];
    for Rule { device_type, access, major, minor } in rules.filter_map(parse) {
        let numbers = [(MAJOR, major), (MINOR, minor)]
            .into_iter()
            .filter_map(|(register, number)| Some((register, number?)));
        let numbers: Vec<_> = numbers.collect();
        // Jump offset to the next rule: three instructions for the access check, one per device
        // number, and two to return.
        let mut jump_offset = 5 + i16::try_from(numbers.len()).unwrap_or_default();
        program.push(instruction(JUMP_NOT_EQUAL, DEVICE_TYPE, 0, jump_offset, device_type));
        program.push(instruction(MOVE_REGISTER, CONTEXT, ACCESS, 0, 0));
        program.push(instruction(AND, CONTEXT, 0, 0, access));
        jump_offset -= 3;
        program.push(instruction(JUMP_NOT_EQUAL_REGISTER, CONTEXT, ACCESS, jump_offset, 0));
        for (register, number) in numbers {
            jump_offset -= 1;
            program.push(instruction(JUMP_NOT_EQUAL, register, 0, jump_offset, number));
        }
        program.extend([instruction(MOVE, RETURN_VALUE, 0, 0, 1), instruction(EXIT, 0, 0, 0, 0)]);
    }
    program.extend([instruction(MOVE, RETURN_VALUE, 0, 0, 0), instruction(EXIT, 0, 0, 0, 0)]);
    program
}

#[repr(C)]
#[derive(Default)]
struct LoadAttributes {
    program_type: u32,
    instructions: u32,
    program: u64,
    license: u64,
    log: [u64; 2],
    kernel_version: u32,
    flags: u32,
    name: [u8; 16],
    interface: u32,
    expected_attach_type: u32,
}

#[repr(C)]
struct AttachAttributes {
    target: u32,
    program: u32,
    attach_type: u32,
    flags: u32,
}

/// Restricts a cgroup's processes to the devices in `rules`.
pub fn restrict<'a>(cgroup: &Path, rules: impl Iterator<Item = &'a str>) -> io::Result<()> {
    match attach(&File::open(cgroup)?, &program(rules)) {
        // Root in a user namespace cannot create device nodes anyway.
        Err(error)
            if error.kind() == io::ErrorKind::PermissionDenied && !is_initial_user_namespace() =>
        {
            Ok(())
        }
        result => result,
    }
}

fn is_initial_user_namespace() -> bool {
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| map.trim_end().ends_with(" 4294967295"))
}

fn attach(cgroup: &File, program: &[[u8; 8]]) -> io::Result<()> {
    let load = LoadAttributes {
        program_type: CGROUP_DEVICE_PROGRAM,
        instructions: u32::try_from(program.len()).map_err(io::Error::other)?,
        program: program.as_ptr() as u64,
        license: c"Apache-2.0".as_ptr() as u64,
        expected_attach_type: CGROUP_DEVICE,
        ..LoadAttributes::default()
    };
    let loaded = match bpf(BPF_PROG_LOAD, &load) {
        // Before Linux 5.11, programs count against `RLIMIT_MEMLOCK`, whose default suffices for
        // only a dozen containers.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && raise_memlock_limit() => {
            bpf(BPF_PROG_LOAD, &load)
        }
        loaded => loaded,
    };
    let loaded = take_ownership(loaded?);
    let number = |descriptor: i32| u32::try_from(descriptor).map_err(io::Error::other);
    let target = number(cgroup.as_raw_fd())?;
    let program = number(loaded.as_raw_fd())?;
    bpf(
        BPF_PROG_ATTACH,
        &AttachAttributes { target, program, attach_type: CGROUP_DEVICE, flags: ALLOW_MULTI },
    )
    .map(drop)
}

/// Removes this process's `RLIMIT_MEMLOCK`; returns whether that succeeded.
fn raise_memlock_limit() -> bool {
    setrlimit(Resource::RLIMIT_MEMLOCK, RLIM_INFINITY, RLIM_INFINITY).is_ok()
}

#[allow(unsafe_code)]
fn bpf<T>(command: c_long, attributes: &T) -> io::Result<i32> {
    // SAFETY: the kernel reads `size_of::<T>()` bytes of the attributes, and through them a program
    // and a license string that outlive the call. It writes nothing, because no log is requested.
    // Neither nix nor rustix wraps this call.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, std::ptr::from_ref(attributes), size_of::<T>())
    };
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        i32::try_from(result).map_err(io::Error::other)
    }
}

#[allow(unsafe_code)]
fn take_ownership(number: i32) -> OwnedFd {
    // SAFETY: the kernel has just returned this descriptor, so it is open and has no other owner.
    unsafe { OwnedFd::from_raw_fd(number) }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::process::Command;

    use nix::{
        mount::{MsFlags, mount},
        sched::{CloneFlags, unshare},
    };

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn cgroup_can_access_only_allowed_devices() {
        let tried = std::thread::spawn(|| {
            // A private mount namespace, which is destroyed with the thread.
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            let nothing = None::<&str>;
            mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_PRIVATE, nothing).unwrap();
            let directory = tempfile::tempdir().unwrap();
            mount(Some("none"), directory.path(), Some("cgroup2"), MsFlags::empty(), nothing)
                .unwrap();
            let cgroup = directory.path().join(format!("devices-{}", std::process::id()));
            fs::create_dir(&cgroup).unwrap();
            restrict(&cgroup, ["b *:* m", "c 1:3 rwm", "c 1:5 w", "c 5:* rwm"].into_iter())
                .unwrap();
            let can = |command: &str| {
                let script = format!("echo $$ > {}/cgroup.procs && {command}", cgroup.display());
                Command::new("sh").args(["-c", &script]).output().unwrap().status.success()
            };
            let found =
                [": < /dev/null", ": > /dev/zero", ": < /dev/zero", ": < /dev/urandom"].map(can);
            fs::remove_dir(&cgroup).unwrap();
            nix::mount::umount(directory.path()).unwrap();
            found
        });
        assert_eq!(tried.join().unwrap(), [true, true, false, false]);
    }
}
