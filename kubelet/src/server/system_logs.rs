//! `/logs/`: serves the files in the node's log directory, and directory listings with links.
//!
//! Nothing outside the directory is served. Otherwise a pod that can write there could use a
//! symbolic link to expose files that only root may read.

use std::{
    io,
    path::{Path, PathBuf},
};

use bytes::{Bytes, BytesMut};
use futures::stream::try_unfold;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use tokio::{
    fs,
    io::{AsyncRead, AsyncReadExt},
};

use super::{Body, text};

/// Size of each read.
const CHUNK_BYTES: usize = 64 << 10;
/// Characters that are percent-encoded in links.
const RESERVED: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'&')
    .add(b':')
    .add(b'<')
    .add(b'>')
    .add(b'?');

/// The directory to serve: the parent of `pod_logs` if that is named `pods`, otherwise `pod_logs`
/// itself.
pub fn log_directory(pod_logs: &Path) -> &Path {
    let is_standard_layout = pod_logs.file_name().is_some_and(|name| name == "pods");
    pod_logs.parent().filter(|_| is_standard_layout).unwrap_or(pod_logs)
}

/// Serves a path such as `/logs/pods/`.
pub async fn serve(directory: &Path, path: &str) -> Response<Body> {
    let resolved = match find(directory, path).await {
        Ok(resolved) => resolved,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return text(StatusCode::FORBIDDEN, "403 Forbidden\n");
        }
        Err(_) => return text(StatusCode::NOT_FOUND, "404 page not found\n"),
    };
    let is_directory = resolved.is_dir();
    if is_directory != path.ends_with('/') {
        // Redirect, because relative links resolve against the URL's last slash.
        let name = path.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let location = if is_directory { format!("{name}/") } else { format!("../{name}") };
        let mut response = text(StatusCode::MOVED_PERMANENTLY, "");
        if let Ok(location) = HeaderValue::from_str(&location) {
            response.headers_mut().insert(header::LOCATION, location);
        }
        return response;
    }
    let result = if is_directory { list(&resolved).await } else { file(&resolved).await };
    result.unwrap_or_else(|error| text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

async fn find(directory: &Path, path: &str) -> io::Result<PathBuf> {
    let relative_path = percent_decode_str(path.strip_prefix("/logs").unwrap_or(path))
        .decode_utf8_lossy()
        .into_owned();
    resolve_within(directory, relative_path.trim_matches('/')).await
}

/// Canonicalizes `relative_path` relative to `directory`. Fails with `NotFound` if it resolves
/// outside.
pub(super) async fn resolve_within(directory: &Path, relative_path: &str) -> io::Result<PathBuf> {
    let directory = fs::canonicalize(directory).await?;
    let resolved = fs::canonicalize(directory.join(relative_path)).await?;
    if resolved.starts_with(&directory) {
        Ok(resolved)
    } else {
        Err(io::ErrorKind::NotFound.into())
    }
}

async fn list(directory: &Path) -> io::Result<Response<Body>> {
    let mut entries = fs::read_dir(directory).await?;
    let mut names = Vec::new();
    while let Some(entry) = entries.next_entry().await? {
        let suffix = if entry.file_type().await?.is_dir() { "/" } else { "" };
        names.push(format!("{}{suffix}", entry.file_name().to_string_lossy()));
    }
    names.sort();
    let link = |name: &String| {
        let escaped = name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        let href = utf8_percent_encode(name, RESERVED);
        format!("<a href=\"{href}\">{escaped}</a>\n")
    };
    let page =
        format!("<!doctype html>\n<pre>\n{}</pre>\n", names.iter().map(link).collect::<String>());
    let mut response = text(StatusCode::OK, page);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    Ok(response)
}

/// Streams a file, since a log may not fit in memory.
async fn file(path: &Path) -> io::Result<Response<Body>> {
    Ok(stream(Box::new(fs::File::open(path).await?)))
}

/// The source of a streamed response.
pub(super) type Reader = Box<dyn AsyncRead + Send + Unpin>;

/// Builds a response that streams `reader` until EOF.
pub(super) fn stream(reader: Reader) -> Response<Body> {
    let chunks = try_unfold(reader, async |mut reader: Reader| {
        let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
        let read = reader.read_buf(&mut chunk).await?;
        io::Result::Ok((read > 0).then(|| (Frame::data(Bytes::from(chunk)), reader)))
    });
    let mut response = text(StatusCode::OK, "");
    *response.body_mut() = StreamBody::new(chunks).boxed_unsync();
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[tokio::test]
    async fn serves_listings_and_files_only_within_log_directory() {
        let root = tempfile::tempdir().unwrap();
        let logs = root.path().join("log");
        std::fs::create_dir_all(logs.join("pods/a b")).unwrap();
        std::fs::write(logs.join("pods/a b/0.log"), "said").unwrap();
        std::fs::write(root.path().join("secret"), "hidden").unwrap();
        std::os::unix::fs::symlink(root.path().join("secret"), logs.join("link")).unwrap();
        let directory = log_directory(&logs.join("pods")).to_owned();
        assert_eq!(directory, logs);
        for (path, code, body) in [
            (
                "/logs/",
                200,
                "<!doctype html>\n\
                 <pre>\n\
                 <a href=\"link\">link</a>\n\
                 <a href=\"pods/\">pods/</a>\n\
                 </pre>\n",
            ),
            ("/logs/pods/", 200, "<!doctype html>\n<pre>\n<a href=\"a%20b/\">a b/</a>\n</pre>\n"),
            ("/logs/pods/a%20b/0.log", 200, "said"),
            ("/logs/pods", 301, ""),
            ("/logs/link", 404, "404 page not found\n"),
            ("/logs/../secret", 404, "404 page not found\n"),
            ("/logs/%2e%2e/secret", 404, "404 page not found\n"),
            ("/logs/none", 404, "404 page not found\n"),
        ] {
            let serve = serve(&directory, path).await;
            assert_eq!(serve.status().as_u16(), code, "{path}");
            assert_eq!(serve.into_body().collect().await.unwrap().to_bytes(), body, "{path}");
        }
    }
}
