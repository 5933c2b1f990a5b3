//! Applies the files in a server's `manifests` directory with server-side apply: when they change,
//! and periodically.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use http::Method;
use kontiki_apiserver::handlers::yaml;
use kontiki_client::Client;
use kontiki_node::sleep_with_jitter;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use crate::server::ServerContext;

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Unchanged files are applied again this often, which restores objects that were edited or
/// deleted.
const RESYNC_INTERVAL: Duration = Duration::from_secs(15);
/// Retry interval after a failure. An object may depend on a namespace or CRD that a later file
/// creates.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
const QUERY: &str = "fieldManager=kontiki-manifests&force=true&fieldValidation=Strict";
const TASK: &str = "apply the manifests";

pub async fn run(context: Arc<ServerContext>) {
    let directory = context.server.options.directory().join("manifests");
    let mut applied = BTreeMap::new();
    let mut next_apply_at = Instant::now();
    loop {
        match scan(&directory) {
            Err(error) => context.report_result(TASK, Err(error)),
            Ok(files) if files == applied && Instant::now() < next_apply_at => {}
            Ok(files) => {
                let mut problems = Vec::new();
                for path in files.keys() {
                    let errors = apply_file(&context.client, path).await;
                    problems.extend(
                        errors
                            .iter()
                            .map(|error| format!("cannot apply {}: {error:#}", path.display())),
                    );
                }
                applied = files;
                next_apply_at = Instant::now()
                    + if problems.is_empty() { RESYNC_INTERVAL } else { RETRY_INTERVAL };
                context.report_problems(TASK, problems);
            }
        }
        sleep_with_jitter(SCAN_INTERVAL).await;
    }
}

/// The manifest files in order of their names, each with a stamp that changes with its contents.
fn scan(directory: &Path) -> Result<BTreeMap<PathBuf, Option<kontiki_store::tls::Stamp>>> {
    let entries =
        fs::read_dir(directory).with_context(|| format!("read {}", directory.display()))?;
    let is_manifest = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        !name.starts_with('.')
            && [".yaml", ".yml", ".json"].iter().any(|extension| name.ends_with(extension))
    };
    let paths = entries.flatten().map(|entry| entry.path()).filter(is_manifest);
    Ok(paths.map(|path| (path.clone(), kontiki_store::tls::stamp(&path))).collect())
}

/// Applies each object in a file and returns the errors. A file that cannot be parsed is not
/// applied at all.
async fn apply_file(client: &Client, path: &Path) -> Vec<anyhow::Error> {
    let objects = match fs::read(path).map_err(anyhow::Error::from).and_then(|text| parse(&text)) {
        Ok(objects) => objects,
        Err(error) => return vec![error],
    };
    let mut errors = Vec::new();
    for (document_number, object) in objects {
        errors.extend(
            apply(client, &object)
                .await
                .with_context(|| format!("document {document_number}"))
                .err(),
        );
    }
    errors
}

/// The objects of a file, each with the number of its document. Like kubectl, it splits at lines
/// that start with `---`.
fn parse(text: &[u8]) -> Result<Vec<(usize, Value)>> {
    let text = yaml::to_utf8(text).map_err(anyhow::Error::msg)?;
    let mut documents = vec![Vec::new()];
    for line in text.split_inclusive(|byte| *byte == b'\n') {
        if line
            .strip_prefix(b"---")
            .is_some_and(|rest| rest.first().is_none_or(u8::is_ascii_whitespace))
        {
            documents.push(Vec::new());
        }
        documents.last_mut().into_iter().for_each(|document| document.extend_from_slice(line));
    }
    let mut objects = Vec::new();
    let mut document_number = 0;
    for document in documents {
        let mut value = yaml::decode(&document)
            .map_err(|error| anyhow!("document {}: {error}", document_number + 1))?
            .value;
        if value.is_null() {
            continue;
        }
        document_number += 1;
        let is_list = value["kind"].as_str().is_some_and(|kind| kind.ends_with("List"))
            && value["items"].is_array();
        match value.get_mut("items").filter(|_| is_list).and_then(Value::as_array_mut) {
            Some(items) => objects.extend(items.drain(..).map(|item| (document_number, item))),
            None => objects.push((document_number, value)),
        }
    }
    Ok(objects)
}

async fn apply(client: &Client, object: &Value) -> Result<()> {
    let field = |pointer: &str| {
        object.pointer(pointer).and_then(Value::as_str).filter(|text| !text.is_empty())
    };
    let (Some(version), Some(kind), Some(name)) =
        (field("/apiVersion"), field("/kind"), field("/metadata/name"))
    else {
        bail!("an object needs apiVersion, kind and metadata.name");
    };
    let unknown_kind_error = || anyhow!("the cluster has no kind {kind} in {version}");
    if !version.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"./-".contains(&byte)) {
        return Err(unknown_kind_error());
    }
    let base = format!("/{}/{version}", if version.contains('/') { "apis" } else { "api" });
    let discovery: Value = match client.request(Method::GET, base.clone(), "", Bytes::new()).await {
        Err(error) if error.is_not_found() => return Err(unknown_kind_error()),
        response => serde_json::from_slice(&response?)?,
    };
    let mut resources = discovery["resources"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|resource| resource["kind"] == kind);
    let matching = resources.find_map(|resource| {
        Some((resource["name"].as_str().filter(|name| !name.contains('/'))?, resource))
    });
    let (plural, resource) = matching.ok_or_else(unknown_kind_error)?;
    let encode = |segment| utf8_percent_encode(segment, NON_ALPHANUMERIC);
    let scope = if resource["namespaced"] == true {
        format!("/namespaces/{}", encode(field("/metadata/namespace").unwrap_or("default")))
    } else {
        String::new()
    };
    let path = format!("{base}{scope}/{plural}/{}?{QUERY}", encode(name));
    client
        .request(Method::PATCH, path, "application/apply-patch+yaml", object.to_string().into())
        .await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parsing_ignores_encoding_line_endings_and_comments() {
        let clean = "kind: A\nmode: 0644\n---\nkind: List\nitems:\n- kind: B\n";
        let expected = [(1, json!({ "kind": "A", "mode": 420 })), (2, json!({ "kind": "B" }))];
        let utf16: Vec<u8> =
            format!("\u{feff}{clean}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let commented = format!("# comment\n--- # first\n{clean}---\n# nothing\n---");
        for text in [
            clean.into(),
            format!("\u{feff}{}", clean.replace('\n', "\r\n")).into(),
            commented.into(),
            utf16,
        ] {
            assert_eq!(parse(&text).unwrap(), expected, "{}", String::from_utf8_lossy(&text));
        }
        assert_eq!(parse(b"# nothing\n").unwrap(), []);
        assert!(
            parse(b"kind: A\n---\nkind: [\n").unwrap_err().to_string().starts_with("document 2: ")
        );
    }
}
