//! The `write` and `verify` of a write probe: an HTTP request or a command, with placeholders for
//! the IDs of the writes.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use serde::Deserialize;

use super::probe::parse_service_url;

/// Stands for one ID.
const ID: &str = "{id}";
/// Stands for several IDs, separated by commas.
const IDS: &str = "{ids}";
/// The number of IDs in [`IDS`]. They fit into common limits on URLs and into a command's output.
const BATCH_SIZE: usize = 100;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Operation {
    http: Option<String>,
    method: Option<String>,
    headers: BTreeMap<String, String>,
    body: Option<String>,
    exec: Option<Vec<String>>,
}

/// An operation whose placeholders are replaced.
pub enum Rendered {
    Request(Box<http::Request<String>>),
    Command(Vec<String>),
}

impl Operation {
    /// The URL, or the command's program.
    pub fn name(&self) -> &str {
        let program = self.exec.iter().flatten().next();
        self.http.as_ref().or(program).map_or("", String::as_str)
    }

    pub const fn is_command(&self) -> bool {
        self.exec.is_some()
    }

    /// A URI whose host is the Service. `None` for a command.
    pub fn service(&self) -> Result<Option<Uri>> {
        self.http.as_ref().map(|url| parse_service_url(&substitute(url, &[0]))).transpose()
    }

    /// How many IDs one execution reads. Without a placeholder, the response lists all of them.
    pub fn batch_size(&self) -> Option<usize> {
        if self.contains(ID) { Some(1) } else { self.contains(IDS).then_some(BATCH_SIZE) }
    }

    fn contains(&self, placeholder: &str) -> bool {
        let mut texts = (self.http.iter().chain(&self.body))
            .chain(self.headers.values())
            .chain(self.exec.iter().flatten());
        texts.any(|text| text.contains(placeholder))
    }

    /// `default_method` applies to a request without `method`.
    pub fn render(&self, ids: &[u64], default_method: Method) -> Result<Rendered> {
        match (&self.http, &self.exec) {
            (Some(url), None) => {
                let body = substitute(self.body.as_deref().unwrap_or_default(), ids);
                let mut request = http::Request::new(body);
                *request.uri_mut() = parse_service_url(&substitute(url, ids)).context("http")?;
                *request.method_mut() = self.method()?.unwrap_or(default_method);
                *request.headers_mut() = self.headers(ids)?;
                Ok(Rendered::Request(Box::new(request)))
            }
            (None, Some(command)) => {
                ensure!(
                    command.first().is_some_and(|program| !program.is_empty()),
                    "exec: needs a program"
                );
                ensure!(
                    self.method.is_none() && self.headers.is_empty() && self.body.is_none(),
                    "method, headers and body apply only to http"
                );
                Ok(Rendered::Command(command.iter().map(|text| substitute(text, ids)).collect()))
            }
            _ => bail!("exactly one of http and exec is required"),
        }
    }

    fn method(&self) -> Result<Option<Method>> {
        let parse = |name: &String| {
            // HTTP's methods are case-sensitive, and servers know only the upper-case ones.
            name.to_ascii_uppercase().parse().with_context(|| format!("method: {name:?}"))
        };
        self.method.as_ref().map(parse).transpose()
    }

    fn headers(&self, ids: &[u64]) -> Result<HeaderMap> {
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            let context = || format!("headers: {name:?}");
            let name = HeaderName::try_from(name).with_context(context)?;
            let value = HeaderValue::try_from(substitute(value, ids)).with_context(context)?;
            headers.try_append(name, value).with_context(context)?;
        }
        Ok(headers)
    }

    fn validate(&self) -> Result<()> {
        self.render(&[0], Method::GET)?;
        let host = self.http.as_deref().and_then(|url| url.split('/').nth(2)).unwrap_or_default();
        let host = host.split('?').next().unwrap_or_default();
        ensure!(!host.contains('{'), "http: the Service's name must not contain a placeholder");
        Ok(())
    }

    pub(super) fn validate_write(&self) -> Result<()> {
        self.validate()?;
        ensure!(self.contains(ID), "must contain {ID}, which identifies the write");
        ensure!(!self.contains(IDS), "{IDS} applies only to verify");
        Ok(())
    }

    pub(super) fn validate_verify(&self) -> Result<()> {
        self.validate()?;
        ensure!(!(self.contains(ID) && self.contains(IDS)), "must not contain both {ID} and {IDS}");
        ensure!(
            !self.is_command() || self.batch_size().is_some(),
            "exec: must contain {ID} or {IDS}, because a command's output is limited"
        );
        Ok(())
    }
}

fn substitute(text: &str, ids: &[u64]) -> String {
    if !text.contains(ID) && !text.contains(IDS) {
        return text.to_owned();
    }
    let list = ids.iter().map(u64::to_string).collect::<Vec<_>>().join(",");
    text.replace(ID, &list).replace(IDS, &list)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Operation {
        kontiki_yaml::from_slice_strict(text.as_bytes()).unwrap()
    }

    #[test]
    fn placeholders_are_replaced_in_every_part_of_a_request() {
        let operation = parse(
            r#"{http: "http://a/{id}", method: put, headers: {Key: "{id}"}, body: '{"id": {id}}'}"#,
        );
        let Rendered::Request(request) = operation.render(&[7], Method::POST).unwrap() else {
            panic!("not a request");
        };
        assert_eq!(request.method(), Method::PUT);
        assert_eq!(request.uri(), "http://a/7");
        assert_eq!(request.headers()["key"], "7");
        assert_eq!(request.body(), r#"{"id": 7}"#);
    }

    #[test]
    fn command_keeps_its_argument_boundaries() {
        let operation = parse("exec: [psql, -c, 'select id where id in ({ids})']");
        let Rendered::Command(command) = operation.render(&[1, 2], Method::GET).unwrap() else {
            panic!("not a command");
        };
        assert_eq!(command, ["psql", "-c", "select id where id in (1,2)"]);
    }

    #[test]
    fn invalid_operations_are_rejected() {
        let write = |text| parse(text).validate_write();
        let verify = |text| parse(text).validate_verify();
        for (result, expected) in [
            (write("http: http://a/"), "must contain {id}"),
            (write("http: 'http://a/{id}/{ids}'"), "{ids} applies"),
            (write("http: 'http://a{id}/'"), "http: the Service"),
            (write("{http: 'http://a/{id}', method: 'P T'}"), "method:"),
            (write(r#"{http: 'http://a/{id}', headers: {a: "b\r\nc: d"}}"#), "headers:"),
            (write("{exec: [a, '{id}'], body: b}"), "method, headers and body"),
            (write("exec: []"), "exec: needs"),
            (write("{}"), "exactly one"),
            (verify("exec: [cat, /data]"), "exec: must contain"),
            (verify("exec: [a, '{id}', '{ids}']"), "must not contain both"),
        ] {
            let error = format!("{:#}", result.unwrap_err());
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
