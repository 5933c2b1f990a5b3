//! Names of a CSI volume while it is attached to a node. The attach/detach controller and the
//! kubelet, which waits for the attachment, must derive the same names.

use sha2::{Digest, Sha256};

/// A volume's name in a Node's `volumesAttached` and `volumesInUse`.
#[must_use]
pub fn volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// The name of the VolumeAttachment for a volume and a node.
#[must_use]
pub fn attachment_name(driver: &str, handle: &str, node: &str) -> String {
    format!("csi-{}", hex::encode(Sha256::digest(format!("{handle}{driver}{node}"))))
}

/// Whether a name has the format of `attachment_name`. VolumeAttachments with other names are
/// managed by users.
#[must_use]
pub fn is_attachment_name(name: &str) -> bool {
    let digest = name.strip_prefix("csi-").unwrap_or_default();
    digest.len() == 64
        && digest.bytes().all(|character| matches!(character, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_and_attachment_names_match_kubernetes() {
        assert_eq!(volume_name("d.example", "h"), "kubernetes.io/csi/d.example^h");
        assert!(
            is_attachment_name(&attachment_name("d.example", "h", "n"))
                && !is_attachment_name("csi-mine")
        );
        // `printf 'hd.examplen' | sha256sum`
        assert_eq!(
            attachment_name("d.example", "h", "n"),
            "csi-c9bcba1d279a5fa4fd20367ba087d6e8df4e8a5e822d1104a6acc787250602ba"
        );
    }
}
