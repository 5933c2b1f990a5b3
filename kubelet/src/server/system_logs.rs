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
pub fn folder(pod_logs: &Path) -> &Path {
    let is_usual = pod_logs.file_name().is_some_and(|name| name == "pods");
    pod_logs.parent().filter(|_| is_usual).unwrap_or(pod_logs)
}

/// Serves a path such as `/logs/pods/`.
pub async fn answer(directory: &Path, path: &str) -> Response<Body> {
    let found = match find(directory, path).await {
        Ok(found) => found,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return text(StatusCode::FORBIDDEN, "403 Forbidden\n");
        }
        Err(_) => return text(StatusCode::NOT_FOUND, "404 page not found\n"),
    };
    let is_directory = found.is_dir();
    if is_directory != path.ends_with('/') {
        // Redirect, because relative links resolve against the URL's last slash.
        let name = path.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let place = if is_directory { format!("{name}/") } else { format!("../{name}") };
        let mut response = text(StatusCode::MOVED_PERMANENTLY, "");
        if let Ok(place) = HeaderValue::from_str(&place) {
            response.headers_mut().insert(header::LOCATION, place);
        }
        return response;
    }
    let shown = if is_directory { list(&found).await } else { file(&found).await };
    shown.unwrap_or_else(|error| text(StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")))
}

async fn find(directory: &Path, path: &str) -> io::Result<PathBuf> {
    let place = percent_decode_str(path.strip_prefix("/logs").unwrap_or(path))
        .decode_utf8_lossy()
        .into_owned();
    inside(directory, place.trim_matches('/')).await
}

/// Canonicalizes `place` relative to `directory`. Fails with `NotFound` if it resolves outside.
pub(super) async fn inside(directory: &Path, place: &str) -> io::Result<PathBuf> {
    let directory = fs::canonicalize(directory).await?;
    let found = fs::canonicalize(directory.join(place)).await?;
    if found.starts_with(&directory) { Ok(found) } else { Err(io::ErrorKind::NotFound.into()) }
}

async fn list(directory: &Path) -> io::Result<Response<Body>> {
    let mut entries = fs::read_dir(directory).await?;
    let mut names = Vec::new();
    while let Some(entry) = entries.next_entry().await? {
        let end = if entry.file_type().await?.is_dir() { "/" } else { "" };
        names.push(format!("{}{end}", entry.file_name().to_string_lossy()));
    }
    names.sort();
    let link = |name: &String| {
        let shown = name.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        let place = utf8_percent_encode(name, RESERVED);
        format!("<a href=\"{place}\">{shown}</a>\n")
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
        let place = tempfile::tempdir().unwrap();
        let logs = place.path().join("log");
        std::fs::create_dir_all(logs.join("pods/a b")).unwrap();
        std::fs::write(logs.join("pods/a b/0.log"), "said").unwrap();
        std::fs::write(place.path().join("secret"), "hidden").unwrap();
        std::os::unix::fs::symlink(place.path().join("secret"), logs.join("link")).unwrap();
        let directory = folder(&logs.join("pods")).to_owned();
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
            let answer = answer(&directory, path).await;
            assert_eq!(answer.status().as_u16(), code, "{path}");
            assert_eq!(answer.into_body().collect().await.unwrap().to_bytes(), body, "{path}");
        }
    }
}
