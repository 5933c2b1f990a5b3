//! Warns if a KubeletConfiguration's `rotateCertificates` does not match whether the agent actually
//! renews its certificate.
//!
//! A mismatch is not an error, because kubeadm always sets the field and configurations that worked
//! with released versions must keep working.

use kontiki_apiserver::handlers::yaml;

use super::Options;

/// `renews_certificate` is whether the agent joined its cluster and therefore renews its
/// certificate.
pub fn warn_if_rotation_is_ignored(options: &Options, renews_certificate: bool) {
    // An invalid file is reported when the kubelet reads it.
    let Some(path) = &options.kubelet_config else { return };
    if let Some(warning) =
        std::fs::read(path).ok().and_then(|text| warning(&text, renews_certificate))
    {
        tracing::warn!("{}: {warning}", path.display());
    }
}

fn warning(configuration: &[u8], renews_certificate: bool) -> Option<&'static str> {
    match (
        yaml::decode(configuration).ok()?.value.get("rotateCertificates")?.as_bool()?,
        renews_certificate,
    ) {
        (true, false) => Some(
            "rotateCertificates: true has no effect with --cert-file: the agent does not renew \
             that certificate, and only reloads it when the file is replaced; an agent that was \
             started with --join renews its own",
        ),
        (false, true) => Some(
            "rotateCertificates: false has no effect: a node that joined its cluster always \
             renews its certificate",
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_only_if_rotate_certificates_is_ignored() {
        for renews_certificate in [false, true] {
            assert!(
                warning(
                    format!("rotateCertificates: {}", !renews_certificate).as_bytes(),
                    renews_certificate
                )
                .is_some()
            );
            assert!(
                warning(
                    format!("rotateCertificates: {renews_certificate}").as_bytes(),
                    renews_certificate
                )
                .is_none()
            );
            assert!(warning(b"maxPods: 10", renews_certificate).is_none());
        }
    }
}
