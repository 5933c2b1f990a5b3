//! A real S3 server, SeaweedFS, in a [`Host`]'s network namespace. `tools/seaweedfs.sh` fetches it.

use std::{fs::File, path::PathBuf, process::Command};

use anyhow::{Context, Result};

use crate::{
    cluster::{checked_stdout, eventually},
    host::{Host, WAIT_TIMEOUT},
    machine::GATEWAY,
    process::ChildGuard,
};

/// SeaweedFS's default port for S3 over HTTP.
pub const PORT: u16 = 8333;
const ACCESS_KEY: &str = "test-access-key";
const SECRET_KEY: &str = "test-secret-key";

/// The directory in `KONTIKI_TEST_SEAWEEDFS`, if it is absolute and contains the `weed` binary.
#[must_use]
pub fn seaweedfs() -> Option<PathBuf> {
    std::env::var_os("KONTIKI_TEST_SEAWEEDFS")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute() && path.join("weed").is_file())
}

/// A running S3 server that verifies request signatures.
pub struct S3 {
    endpoint: String,
    _process: ChildGuard,
}

impl S3 {
    /// Starts an empty S3 server on [`GATEWAY`]. That address exists only after the first machine
    /// has been created.
    pub fn start(host: &Host) -> Result<Self> {
        // SeaweedFS uses fixed socket names in /tmp, so mount a private /tmp, which also holds its
        // data.
        let script = format!(
            "mount -t tmpfs tmpfs /tmp
            exec ./weed server -dir=/tmp -ip=127.0.0.1 -master.peers=none -master.telemetry=false -master.volumeSizeLimitMB=64 \
              -volume.max=32 -volume.minFreeSpace=0 -s3 -s3.ip.bind={GATEWAY} -s3.port.iceberg=0"
        );
        let log = host.directory().join("seaweedfs.log");
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-ec", &script])
            .current_dir(seaweedfs().context("no SeaweedFS: run `make end-to-end`")?);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default());
        command
            .env("AWS_ACCESS_KEY_ID", ACCESS_KEY)
            .env("AWS_SECRET_ACCESS_KEY", SECRET_KEY)
            .stderr(File::create(&log)?);
        let server = Self {
            endpoint: format!("http://{GATEWAY}:{PORT}"),
            _process: ChildGuard::start(&mut command)?,
        };
        eventually(WAIT_TIMEOUT, "SeaweedFS responds", || server.request("GET", "", "").map(Some))
            .with_context(|| std::fs::read_to_string(&log).unwrap_or_default())?;
        Ok(server)
    }

    /// Environment variables with the endpoint and credentials for an S3 client.
    #[must_use]
    pub fn environment(&self) -> Vec<(&'static str, String)> {
        let credentials =
            [("AWS_ACCESS_KEY_ID", ACCESS_KEY), ("AWS_SECRET_ACCESS_KEY", SECRET_KEY)];
        credentials
            .into_iter()
            .chain([("AWS_ENDPOINT_URL", &*self.endpoint)])
            .map(|(name, value)| (name, value.to_owned()))
            .collect()
    }

    /// Sends a signed request for `BUCKET` or `BUCKET/KEY`, and returns the body of a successful
    /// response.
    pub fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args([
            "-fsS",
            "--noproxy",
            "*",
            "--max-time",
            "30",
            "-X",
            method,
            "--aws-sigv4",
            "aws:amz:us-east-1:s3",
        ]);
        curl.args([
            "--user",
            &format!("{ACCESS_KEY}:{SECRET_KEY}"),
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
        ]);
        if !body.is_empty() {
            curl.args(["--data-raw", body]);
        }
        checked_stdout(&curl.arg(format!("{}/{path}", self.endpoint)).output().context("run curl")?)
            .with_context(|| format!("{method} /{path}"))
    }
}
