//! The sandbox image of a local cluster, which must work without a registry.
//!
//! Its program is generated: a static executable that ignores SIGCHLD, so that the kernel reaps the
//! orphans of a pod with a shared PID namespace, and then sleeps. containerd ends a sandbox with
//! SIGKILL.

use anyhow::{Result, bail};
use kontiki_kubelet::images::docker_archive;
use serde_json::json;
use sha2::{Digest, Sha256};

/// The image name is under `localhost`, so that containerd never pulls it from a third-party
/// registry.
pub const IMAGE: &str = "localhost/kontiki/pause:1";
/// The archive's file name, chosen to sort before the archives of imported images.
pub const ARCHIVE: &str = "0-pause1.tar";

const X86_64: [&[u8]; 11] = [
    &[0x31, 0xd2],             // xor edx, edx
    &[0x52, 0x52, 0x52],       // push rdx, three times: sa_mask, sa_restorer, sa_flags
    &[0x6a, 1],                // push SIG_IGN
    &[0x48, 0x89, 0xe6],       // mov rsi, rsp
    &[0xbf, 17, 0, 0, 0],      // mov edi, SIGCHLD
    &[0x41, 0xba, 8, 0, 0, 0], // mov r10d, size of sa_mask
    &[0xb8, 13, 0, 0, 0],      // mov eax, SYS_rt_sigaction
    &[0x0f, 0x05],             // syscall
    &[0xb8, 34, 0, 0, 0],      // sleep: mov eax, SYS_pause
    &[0x0f, 0x05],             // syscall
    &[0xeb, 0xf7],             // jmp sleep
];

const AARCH64: [u32; 15] = [
    0xd280_0024, // mov x4, SIG_IGN
    0xa9bf_7fff, // stp xzr, xzr, [sp, -16]!
    0xa9bf_7fe4, // stp x4, xzr, [sp, -16]!
    0xd280_0220, // mov x0, SIGCHLD
    0x9100_03e1, // mov x1, sp
    0xd280_0002, // mov x2, 0
    0xd280_0103, // mov x3, size of sa_mask
    0xd280_10c8, // mov x8, SYS_rt_sigaction
    0xd400_0001, // svc 0
    0xd280_0000, // sleep: mov x0, 0
    0xd280_0001, // mov x1, 0
    0xd280_0003, // mov x3, 0
    0xd280_0928, // mov x8, SYS_ppoll
    0xd400_0001, // svc 0
    0x17ff_fffb, // b sleep
];

/// Builds a 64-bit little-endian ELF executable whose single segment maps the whole file.
fn build_executable(machine: u16, code: &[u8]) -> Vec<u8> {
    const LOAD_ADDRESS: u64 = 0x40_0000;
    const FILE_HEADER_BYTES: u16 = 64;
    const PROGRAM_HEADER_BYTES: u16 = 56;
    let header_bytes = u64::from(FILE_HEADER_BYTES + PROGRAM_HEADER_BYTES);
    let size_bytes = header_bytes + code.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01\0\0\0\0\0\0\0\0\0".to_vec();
    // Type ET_EXEC and machine; version; entry point and offsets of the header tables; flags; sizes
    // and counts.
    file.extend([2, machine].into_iter().flat_map(u16::to_le_bytes));
    file.extend(1_u32.to_le_bytes());
    file.extend(
        [LOAD_ADDRESS + header_bytes, FILE_HEADER_BYTES.into(), 0]
            .into_iter()
            .flat_map(u64::to_le_bytes),
    );
    file.extend(0_u32.to_le_bytes());
    file.extend(
        [FILE_HEADER_BYTES, PROGRAM_HEADER_BYTES, 1, 0, 0, 0]
            .into_iter()
            .flat_map(u16::to_le_bytes),
    );
    // PT_LOAD, readable and executable; offset, addresses, sizes and alignment.
    file.extend([1, 5].into_iter().flat_map(u32::to_le_bytes));
    file.extend(
        [0, LOAD_ADDRESS, LOAD_ADDRESS, size_bytes, size_bytes, 0x1_0000]
            .into_iter()
            .flat_map(u64::to_le_bytes),
    );
    file.extend(code);
    file
}

/// The image as a Docker archive.
pub fn build_archive() -> Result<Vec<u8>> {
    let (architecture, program) = match std::env::consts::ARCH {
        "x86_64" => ("amd64", build_executable(62, &X86_64.concat())),
        "aarch64" => ("arm64", build_executable(183, &AARCH64.map(u32::to_le_bytes).concat())),
        other => bail!("--runtime containerd supports x86_64 and aarch64, not {other}"),
    };
    let layer = docker_archive::executable_layer(&[("pause".to_owned(), program)])?;
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "config": { "Entrypoint": ["/pause"], "User": "65535:65535" },
        "rootfs": {
            "type": "layers",
            "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))],
        },
    });
    let mut archive = docker_archive::Writer::new(Vec::new());
    archive.add_layer(layer.len() as u64, layer.as_slice())?;
    Ok(archive.finish(config.to_string().as_bytes(), &[IMAGE.to_owned()])?)
}
