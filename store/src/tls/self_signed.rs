//! The self-signed certificate for `--auto-tls` and `--peer-auto-tls`: generated once and stored in
//! the data directory.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::{TlsError, TlsFiles};

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::load_or_generate as keep;

/// Returns the certificate stored in `directory`, generating one for `hosts` if none exists.
pub fn load_or_generate(
    directory: &Path,
    hosts: &[String],
    years: u32,
) -> Result<TlsFiles, TlsError> {
    let cert = directory.join("cert.pem");
    let key = directory.join("key.pem");
    let files = TlsFiles {
        cert: cert.clone(),
        key: key.clone(),
        trusts_anyone: true,
        ..TlsFiles::default()
    };
    if cert.exists() && key.exists() {
        return Ok(files);
    }
    std::fs::create_dir_all(directory)?;
    let pair = rcgen::KeyPair::generate()?;
    let mut params = rcgen::CertificateParams::new(hosts.to_vec())?;
    params.distinguished_name.push(rcgen::DnType::OrganizationName, "etcd");
    let today = jiff::Timestamp::now().to_zoned(jiff::tz::TimeZone::UTC).date();
    let month = today.month().unsigned_abs();
    let day = today.day().unsigned_abs();
    // Clamp the day: February 29 may not exist in the expiry year.
    params.not_before = rcgen::date_time_ymd(i32::from(today.year()), month, day.min(28));
    params.not_after = rcgen::date_time_ymd(
        i32::from(today.year()).saturating_add_unsigned(years),
        month,
        day.min(28),
    );
    let certificate = params.self_signed(&pair)?;
    let mut key_file =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&key)?;
    key_file.write_all(pair.serialize_pem().as_bytes())?;
    std::fs::write(&cert, certificate.pem())?;
    Ok(files)
}
