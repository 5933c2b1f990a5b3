//! Makes the binary self-contained: embeds the shim executable and links the C++ runtime
//! statically. Also records the commit for `kontiki --version`.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
};

fn main() {
    let out_dir = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    println!("cargo::rerun-if-env-changed=KONTIKI_SHIM");
    let shim = env::var_os("KONTIKI_SHIM")
        .map_or_else(|| build_shim(&out_dir.join("shim")), PathBuf::from);
    assert!(
        shim.is_file(),
        "{} is not a file; KONTIKI_SHIM must name the shim executable",
        shim.display()
    );
    println!("cargo::rerun-if-changed={}", shim.display());
    println!("cargo::rustc-env=KONTIKI_SHIM_FILE={}", shim.display());
    link_libstdcxx_statically(&out_dir.join("lib"));
    let commit = commit().unwrap_or_else(|| "unknown".to_owned());
    println!(
        "cargo::rustc-env=KONTIKI_VERSION_TEXT={} (commit {commit})",
        env!("CARGO_PKG_VERSION")
    );
}

/// The checked-out commit, or `None` in a source archive.
fn commit() -> Option<String> {
    let rev_parse = |arguments: &[&str]| {
        // With an explicit directory, git ignores enclosing repositories and accepts another user's
        // checkout, as under sudo.
        let output = Command::new("git")
            .args(["--git-dir=../.git", "rev-parse"])
            .args(arguments)
            .output()
            .ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let branch = rev_parse(&["--symbolic-full-name", "HEAD"])?;
    for name in ["HEAD", "logs/HEAD", &branch] {
        // Watch only existing files, because Cargo reruns the script on every build if a watched
        // file is missing.
        if let Some(file) = rev_parse(&["--git-path", name]).filter(|file| Path::new(file).exists())
        {
            println!("cargo::rerun-if-changed={file}");
        }
    }
    rev_parse(&["--short=8", "HEAD"])
}

/// Builds the shim with a nested Cargo invocation, so that `cargo install` works. Uses a separate
/// `target_dir` because the outer Cargo holds the lock on its target directory.
fn build_shim(target_dir: &Path) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    println!("cargo::rerun-if-changed={}", root.join("kubelet/shim").display());
    let target = env::var("TARGET").expect("Cargo sets TARGET");
    let status = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
        .args([
            "build",
            "--package",
            "kontiki-shim",
            "--profile",
            "shim",
            "--locked",
            "--target",
            &target,
            "--target-dir",
        ])
        .arg(target_dir)
        .current_dir(root)
        .env("CARGO_BUILD_BUILD_DIR", target_dir)
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .status();
    assert!(status.is_ok_and(|status| status.success()), "cannot build the shim");
    target_dir.join(target).join("shim/kontiki-shim")
}

/// RocksDB's build script passes `-lstdc++` explicitly, so `-static-libstdc++` has no effect.
/// Instead, this writes a linker script that selects the static library into `directory`, which the
/// linker searches before the system directories.
fn link_libstdcxx_statically(directory: &Path) {
    fs::create_dir_all(directory).expect("create a directory in OUT_DIR");
    fs::write(directory.join("libstdc++.so"), "INPUT(-l:libstdc++.a)\n")
        .expect("write a file in OUT_DIR");
    println!("cargo::rustc-link-search=native={}", directory.display());
}
