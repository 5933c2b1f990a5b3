//! Warnings for overlapping file paths within one volume, where the last file wins.

use crate::check::At;

/// A file's path within its volume, and its source. The source is empty unless the volume is
/// projected.
struct VolumeFile<'a> {
    path: &'a str,
    source: String,
}

impl VolumeFile<'_> {
    fn describe(&self) -> String {
        if self.source.is_empty() {
            format!("{:?}", self.path)
        } else {
            format!("{:?} ({})", self.path, self.source)
        }
    }

    /// Whether the paths are equal or one is an ancestor directory of the other.
    fn overlaps(&self, other: &Self) -> bool {
        let contains = |directory: &str, file: &str| {
            file.strip_prefix(directory)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        !self.path.is_empty()
            && !other.path.is_empty()
            && (contains(self.path, other.path) || contains(other.path, self.path))
    }
}

/// Adds warnings for overlapping paths and empty projected sources in a volume.
pub(super) fn check(volume: &At<'_>, warnings: &mut Vec<String>) {
    for field in ["configMap", "secret", "downwardAPI"] {
        let source = volume.get(field);
        let files = item_files(&source, "").collect();
        warn_overlaps(volume, &describe_source(field, &source), files, warnings);
    }
    for _ in volume.items("projected.sources").filter(At::is_empty) {
        warnings.push(format!(
            "volume {:?} (Projected) has no sources provided",
            volume.get("name").text()
        ));
    }
    let files =
        volume.items("projected.sources").flat_map(|source| projected_files(&source)).collect();
    warn_overlaps(volume, "Projected", files, warnings);
}

fn warn_overlaps(
    volume: &At<'_>,
    volume_type: &str,
    files: Vec<VolumeFile<'_>>,
    warnings: &mut Vec<String>,
) {
    for (index, file) in files.iter().enumerate() {
        for other in files[..index].iter().filter(|other| file.overlaps(other)) {
            let name = volume.get("name").text();
            let pair = format!("{} with {}", file.describe(), other.describe());
            warnings.push(format!("volume {name:?} ({volume_type}): overlapping paths: {pair}"));
        }
    }
}

fn describe_source(field: &str, source: &At<'_>) -> String {
    match field {
        "configMap" => format!("ConfigMap {:?}", source.get("name").text()),
        // A Secret volume uses `secretName`, whereas a projected source uses `name`.
        "secret" => format!(
            "Secret {:?}",
            [source.get("secretName").text(), source.get("name").text()].concat()
        ),
        _ => "DownwardAPI".to_owned(),
    }
}

fn file<'a>(path: &At<'a>, source: &str) -> VolumeFile<'a> {
    VolumeFile { path: path.text().trim_end_matches('/'), source: source.to_owned() }
}

fn item_files<'a>(
    source: &At<'a>,
    description: &str,
) -> impl Iterator<Item = VolumeFile<'a>> + use<'a> {
    let description = description.to_owned();
    source.items("items").map(move |item| file(&item.get("path"), &description))
}

/// The files of one source of a projected volume.
fn projected_files<'a>(projection: &At<'a>) -> Vec<VolumeFile<'a>> {
    let mut files = Vec::new();
    for field in ["configMap", "secret", "downwardAPI"] {
        let source = projection.get(field);
        files.extend(item_files(&source, &describe_source(field, &source)));
    }
    let bundle = projection.get("clusterTrustBundle");
    let signer = [bundle.get("name").text(), bundle.get("signerName").text()]
        .into_iter()
        .find(|name| !name.is_empty());
    let others = [
        ("serviceAccountToken.path", "ServiceAccountToken".to_owned()),
        ("clusterTrustBundle.path", format!("ClusterTrustBundle {:?}", signer.unwrap_or_default())),
        ("podCertificate.certificateChainPath", "PodCertificate chain".to_owned()),
        ("podCertificate.keyPath", "PodCertificate key".to_owned()),
        ("podCertificate.credentialBundlePath", "PodCertificate credential bundle".to_owned()),
    ];
    let set_paths = others
        .into_iter()
        .map(|(field, description)| (projection.get(field), description))
        .filter(|(path, _)| !path.is_empty());
    files.extend(set_paths.map(|(path, description)| file(&path, &description)));
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn warnings_for(volume: &Value) -> Vec<String> {
        let mut warnings = Vec::new();
        check(&At::root(volume), &mut warnings);
        warnings
    }

    #[test]
    fn overlapping_paths_produce_warnings() {
        let items = |paths: &[&str]| {
            paths.iter().map(|path| json!({"key": "k", "path": path})).collect::<Vec<_>>()
        };
        assert_eq!(
            warnings_for(&json!({
                "name": "v",
                "configMap": {"name": "m", "items": items(&["a/b", "a/bc"])},
            })),
            [""; 0]
        );
        assert_eq!(
            warnings_for(&json!({
                "name": "v",
                "secret": {"secretName": "s", "items": items(&["a", "a/b/"])},
            })),
            ["volume \"v\" (Secret \"s\"): overlapping paths: \"a/b\" with \"a\""]
        );
        let sources = json!([
            {"configMap": {"name": "m", "items": items(&["token"])}},
            {"serviceAccountToken": {"path": "token"}},
        ]);
        assert_eq!(
            warnings_for(&json!({"name": "v", "projected": {"sources": sources}})),
            ["volume \"v\" (Projected): overlapping paths: \"token\" (ServiceAccountToken) with \
              \"token\" (ConfigMap \"m\")"]
        );
        assert_eq!(
            warnings_for(&json!({"name": "v", "projected": {"sources": [{}]}})),
            ["volume \"v\" (Projected) has no sources provided"]
        );
    }
}
