//! Content negotiation: selects the representation and media type of a response from the `Accept`
//! header.
//!
//! Entries are tried by q-value and then in header order. The first one that this server supports
//! is used.
//! <https://kubernetes.io/docs/reference/using-api/api-concepts/#alternate-representations-of-resources>

use http::{HeaderMap, HeaderValue, header};
use kontiki_api::{protobuf, registry::Resource, status::Status};

/// Supported response media types, in order of preference.
const MEDIA_TYPES: [&str; 3] = ["application/json", "application/yaml", protobuf::MEDIA_TYPE];
/// Supported media types of a watch.
const STREAM_MEDIA_TYPES: [&str; 2] =
    ["application/json;stream=watch", "application/vnd.kubernetes.protobuf;stream=watch"];

/// The representation selected by the `as` parameter of `Accept`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Representation {
    /// The object itself.
    #[default]
    Object,
    /// A Table, in this version of `meta.k8s.io`.
    Table(String),
    /// PartialObjectMetadata, in this version of `meta.k8s.io`.
    Partial(String),
}

/// The serialization format of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Encoding {
    #[default]
    Json,
    Yaml,
    /// `application/vnd.kubernetes.protobuf`.
    Protobuf,
}

impl Encoding {
    #[must_use]
    pub fn media_type(self) -> HeaderValue {
        HeaderValue::from_static(match self {
            Self::Json => MEDIA_TYPES[0],
            Self::Yaml => MEDIA_TYPES[1],
            Self::Protobuf => MEDIA_TYPES[2],
        })
    }
}

/// The result of content negotiation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Accepted {
    pub representation: Representation,
    pub encoding: Encoding,
    /// Whether JSON is pretty-printed.
    pub pretty: bool,
}

impl Accepted {
    /// Whether the object's cached JSON can be sent unchanged.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.representation == Representation::Object
            && self.encoding == Encoding::Json
            && !self.pretty
    }
}

/// Negotiates the response format for a resource. Defaults to JSON if `Accept` is empty.
///
/// # Errors
/// 406 if no listed media type is supported.
pub fn accept(headers: &HeaderMap, resource: &Resource) -> Result<Accepted, Status> {
    let supported = |entry: &Entry| entry.is_supported(resource).then(|| entry.accepted.clone());
    choose(headers, supported).ok_or_else(|| Status::not_acceptable(&MEDIA_TYPES))
}

/// Like [`accept`], for responses that have no Table or metadata-only representation.
///
/// # Errors
/// 406 if no listed media type is supported.
pub fn accept_without_tables(headers: &HeaderMap) -> Result<Accepted, Status> {
    let plain = |entry: &Entry| {
        (entry.accepted.representation == Representation::Object).then(|| entry.accepted.clone())
    };
    choose(headers, plain).ok_or_else(|| Status::not_acceptable(&MEDIA_TYPES))
}

/// Like [`accept`], for a watch.
///
/// # Errors
/// 406 if no listed media type is supported, or the preferred one cannot be streamed.
pub fn accept_stream(headers: &HeaderMap, resource: &Resource) -> Result<Accepted, Status> {
    let accepted = accept(headers, resource)?;
    if accepted.encoding == Encoding::Yaml {
        Err(Status::not_acceptable(&STREAM_MEDIA_TYPES))
    } else {
        Ok(accepted)
    }
}

/// Negotiates the encoding of an error response, ignoring Table and metadata-only `Accept` entries.
/// Falls back to JSON.
#[must_use]
pub fn accept_status(headers: &HeaderMap) -> Accepted {
    accept_without_tables(headers).unwrap_or_default()
}

/// Whether `Accept-Encoding` allows gzip.
#[must_use]
pub fn accepts_gzip(headers: &HeaderMap) -> bool {
    let listed =
        headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|line| line.to_str().ok());
    listed.flat_map(|line| line.split(',')).any(|entry| {
        let mut parts = entry.split(';').map(str::trim);
        let is_gzip = matches!(parts.next(), Some("gzip" | "*"));
        is_gzip && quality(parts) > 0.0
    })
}

struct Entry {
    quality: f32,
    /// Specificity: 2 for an exact media type, 1 for `application/*`, 0 for `*/*`.
    specificity: u8,
    accepted: Accepted,
}

impl Entry {
    /// Whether the resource supports this entry. Custom resources support protobuf only for
    /// metadata.
    fn is_supported(&self, resource: &Resource) -> bool {
        let Accepted { representation: form, encoding, .. } = &self.accepted;
        *encoding != Encoding::Protobuf
            || *form != Representation::Object
            || resource.strategy.custom().is_none()
    }
}

fn choose(headers: &HeaderMap, select: impl Fn(&Entry) -> Option<Accepted>) -> Option<Accepted> {
    let lines: Vec<&str> =
        headers.get_all(header::ACCEPT).iter().filter_map(|line| line.to_str().ok()).collect();
    let listed =
        || lines.iter().flat_map(|line| line.split(',')).filter(|entry| !entry.trim().is_empty());
    if listed().next().is_none() {
        return Some(Accepted::default());
    }
    let mut entries: Vec<Entry> = listed().filter_map(parse).collect();
    entries.sort_by(|left, right| {
        let quality = right.quality.total_cmp(&left.quality);
        quality.then_with(|| right.specificity.cmp(&left.specificity))
    });
    entries.iter().find_map(select)
}

fn quality<'a>(parameters: impl Iterator<Item = &'a str>) -> f32 {
    let pairs = parameters.filter_map(|part| part.split_once('='));
    let mut values = pairs
        .filter(|(name, _)| name.trim() == "q")
        .filter_map(|(_, value)| value.trim().parse().ok());
    values.next().unwrap_or(1.0)
}

/// Parses one `Accept` entry; `None` if it is unsupported.
fn parse(entry: &str) -> Option<Entry> {
    let mut parts = entry.split(';').map(str::trim);
    let (encoding, specificity) = match parts.next()? {
        "application/json" => (Encoding::Json, 2),
        "application/yaml" => (Encoding::Yaml, 2),
        protobuf::MEDIA_TYPE => (Encoding::Protobuf, 2),
        "application/*" => (Encoding::Json, 1),
        "*/*" => (Encoding::Json, 0),
        _ => return None,
    };
    let mut form = "";
    let mut group = "";
    let mut version = "";
    let mut pretty = false;
    for (name, value) in parts.clone().filter_map(|part| part.split_once('=')) {
        match name {
            "as" => form = value,
            "g" => group = value,
            "v" => version = value,
            "pretty" => pretty = value == "1",
            "stream" if !value.is_empty() && (encoding == Encoding::Yaml || value != "watch") => {
                return None;
            }
            _ => {}
        }
    }
    let is_meta_group = group == "meta.k8s.io" && matches!(version, "v1" | "v1beta1");
    let form = match form {
        "" if group.is_empty() && version.is_empty() => Representation::Object,
        "Table" if is_meta_group && encoding != Encoding::Protobuf => {
            Representation::Table(version.to_owned())
        }
        "PartialObjectMetadata" | "PartialObjectMetadataList" if is_meta_group => {
            Representation::Partial(version.to_owned())
        }
        _ => return None,
    };
    Some(Entry {
        quality: quality(parts),
        specificity,
        accepted: Accepted { representation: form, encoding, pretty },
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn headers(text: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::ACCEPT, HeaderValue::from_str(text).unwrap())])
    }

    #[test]
    fn negotiation_picks_the_best_supported_accept_entry() {
        const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";
        let pods = kontiki_api::registry::find("", "v1", "pods").unwrap();
        for (accepts, encoding, form) in [
            ("", Encoding::Json, Representation::Object),
            (
                "application/json;as=Table;v=v1;g=meta.k8s.io,application/json",
                Encoding::Json,
                Representation::Table("v1".into()),
            ),
            (
                "application/json;as=Table;v=v2;g=meta.k8s.io,application/json",
                Encoding::Json,
                Representation::Object,
            ),
            (
                "application/vnd.kubernetes.protobuf,application/json",
                Encoding::Protobuf,
                Representation::Object,
            ),
            (
                "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io,*/*",
                Encoding::Json,
                Representation::Object,
            ),
            (
                "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;\
                 v=v1",
                Encoding::Protobuf,
                Representation::Partial("v1".into()),
            ),
            ("application/yaml", Encoding::Yaml, Representation::Object),
            (
                "application/cbor, application/yaml;q=0.2, application/json;q=0.1",
                Encoding::Yaml,
                Representation::Object,
            ),
            ("*/*, application/yaml", Encoding::Yaml, Representation::Object),
            ("text/html, */*;q=0.8", Encoding::Json, Representation::Object),
        ] {
            let found = accept(&headers(accepts), pods).unwrap();
            assert_eq!((found.encoding, found.representation), (encoding, form), "{accepts}");
        }
        for rejected in [
            "application/json;g=meta.k8s.io;v=v1",
            "application/json;stream=other",
            "application/json;as=Service;v=v1",
        ] {
            assert_eq!(accept(&headers(rejected), pods).unwrap_err().code, 406, "{rejected}");
        }
        let rejected = accept(&headers("application/cbor"), pods).unwrap_err();
        assert_eq!(rejected.code, 406);
        assert_eq!(
            rejected.message,
            format!(
                "only the following media types are accepted: application/json, application/yaml, \
                 {PROTOBUF}"
            )
        );
        assert_eq!(
            accept_without_tables(&headers("application/json;as=Table;v=v1;g=meta.k8s.io"))
                .unwrap_err()
                .code,
            406
        );
        let streamed = |accepts: &str| {
            accept_stream(&headers(accepts), pods).map_err(|rejected| rejected.message)
        };
        for (accepts, offered) in [
            ("application/yaml;as=Table;v=v1;g=meta.k8s.io", STREAM_MEDIA_TYPES.as_slice()),
            ("application/yaml, application/json", STREAM_MEDIA_TYPES.as_slice()),
            (
                "application/vnd.kubernetes.protobuf;as=Table;v=v1;g=meta.k8s.io",
                MEDIA_TYPES.as_slice(),
            ),
        ] {
            let message =
                format!("only the following media types are accepted: {}", offered.join(", "));
            assert_eq!(streamed(accepts).unwrap_err(), message, "{accepts}");
        }
        assert_eq!(
            accept_stream(&headers("application/vnd.kubernetes.protobuf;stream=watch"), pods)
                .unwrap()
                .encoding,
            Encoding::Protobuf
        );
    }

    #[test]
    fn gzip_requires_accept_encoding() {
        for (accepts, expected) in
            [("gzip", true), ("deflate, gzip;q=0.5", true), ("gzip;q=0", false), ("br", false)]
        {
            let headers = HeaderMap::from_iter([(
                header::ACCEPT_ENCODING,
                HeaderValue::from_static(accepts),
            )]);
            assert_eq!(accepts_gzip(&headers), expected, "{accepts}");
        }
        assert!(!accepts_gzip(&HeaderMap::new()));
    }
}
