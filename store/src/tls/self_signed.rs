//! The self-signed certificate for `--auto-tls` and `--peer-auto-tls`: generated once and stored in
//! the data directory.

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::{TlsError, TlsFiles};

/// Returns the certificate stored in `folder`, generating one for `hosts` if none exists.
pub fn keep(folder: &Path, hosts: &[String], years: u32) -> Result<TlsFiles, TlsError> {
    let cert = folder.join("cert.pem");
    let key = folder.join("key.pem");
    let files = TlsFiles {
        cert: cert.clone(),
        key: key.clone(),
        trusts_anyone: true,
        ..TlsFiles::default()
    };
    if cert.exists() && key.exists() {
        return Ok(files);
    }
    std::fs::create_dir_all(folder)?;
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
    let mut secret =
        File::options().write(true).create(true).truncate(true).mode(0o600).open(&key)?;
    secret.write_all(pair.serialize_pem().as_bytes())?;
    std::fs::write(&cert, certificate.pem())?;
    Ok(files)
}
