//! Certificates for in-process members: a test CA and one identity that all members share.

use std::path::{Path, PathBuf};

use kontiki_store::TlsFiles;

/// Generates a CA and a client and server certificate for the user `root`, valid for these host
/// names, socket names and addresses.
pub fn certificates(directory: &Path, names: &[impl ToString]) -> TlsFiles {
    let ca_key = rcgen::KeyPair::generate().unwrap();
    let mut ca = rcgen::CertificateParams::new(vec![]).unwrap();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let ca_cert = ca.self_signed(&ca_key).unwrap();
    let issuer = rcgen::Issuer::new(ca, ca_key);
    let key = rcgen::KeyPair::generate().unwrap();
    let mut member =
        rcgen::CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>())
            .unwrap();
    member.distinguished_name.push(rcgen::DnType::CommonName, "root");
    let cert = member.signed_by(&key, &issuer).unwrap();
    let write = |name: &str, pem: String| -> PathBuf {
        let path = directory.join(name);
        std::fs::write(&path, pem).unwrap();
        path
    };
    let cert = write("cert.pem", cert.pem());
    let key = write("key.pem", key.serialize_pem());
    TlsFiles::mutual(cert, key, write("ca.pem", ca_cert.pem()))
}
