//! kubectl's object arguments: `TYPE NAME...`, `TYPE/NAME...`, `TYPE1,TYPE2`, and the flags that
//! select objects.

use anyhow::{Result, bail, ensure};
use kontiki_proto::api;

use crate::discovery::ResourceType;

/// Objects per page of a list.
const PAGE_SIZE: i64 = 500;

/// The objects that a command line selects, before the types are resolved.
#[derive(Clone, Debug, Default)]
pub struct Query {
    /// The positional arguments.
    pub arguments: Vec<String>,
    /// `--selector`.
    pub label_selector: String,
    /// `--field-selector`.
    pub field_selector: String,
    /// Whether a type without names or selectors means all of its objects; otherwise it is an
    /// error.
    pub all: bool,
    /// `--all-namespaces`.
    pub all_namespaces: bool,
}

impl Query {
    /// A query in which a bare name refers to an object of `resource`.
    #[must_use]
    pub fn default_type(
        arguments: impl IntoIterator<Item = impl AsRef<str>>,
        resource: &str,
    ) -> Self {
        let qualify = |name: &str| {
            if name.contains('/') { name.to_owned() } else { format!("{resource}/{name}") }
        };
        let mut arguments: Vec<String> =
            arguments.into_iter().map(|argument| qualify(argument.as_ref())).collect();
        if arguments.is_empty() {
            arguments.push(resource.to_owned());
        }
        Self { arguments, ..Self::default() }
    }

    /// Returns pairs of a type and a name; no name means a list.
    pub fn parse(&self) -> Result<Vec<(&str, Option<&str>)>> {
        let Some((first, names)) = self.arguments.split_first() else {
            bail!("You must provide one or more resources by argument or filename.");
        };
        let has_selector = !self.label_selector.is_empty() || !self.field_selector.is_empty();
        if self.arguments.iter().any(|argument| argument.contains('/')) {
            ensure!(
                first.contains('/'),
                "there is no need to specify a resource type as a separate argument when passing \
                 arguments in resource/name form (e.g. 'kontiki get resource/<resource_name>' \
                 instead of 'kontiki get resource resource/<resource_name>')"
            );
            ensure!(
                !has_selector,
                "selectors and the all flag cannot be used when passing resource/name arguments"
            );
            return self
                .arguments
                .iter()
                .map(|argument| split(argument).map(|(kind, name)| (kind, Some(name))))
                .collect();
        }
        let mut types: Vec<&str> = Vec::new();
        for kind in first.split(',').filter(|kind| !kind.is_empty()) {
            if !types.contains(&kind) {
                types.push(kind);
            }
        }
        ensure!(!types.is_empty(), "you must specify at least one resource");
        if names.is_empty() {
            ensure!(
                self.all || has_selector,
                "resource(s) were provided, but no name was specified"
            );
            return Ok(types.into_iter().map(|kind| (kind, None)).collect());
        }
        ensure!(!has_selector, "name cannot be provided when a selector is specified");
        ensure!(names.iter().all(|name| !name.is_empty()), "resource name may not be empty");
        Ok(types
            .into_iter()
            .flat_map(|kind| names.iter().map(move |name| (kind, Some(name.as_str()))))
            .collect())
    }
}

/// Rejects a blank selector, such as the result of an unset shell variable, because it would select
/// every object.
pub fn reject_blank(flag: &str, selector: Option<&str>) -> Result<()> {
    let is_blank =
        selector.is_some_and(|selector| selector.split(',').all(|term| term.trim().is_empty()));
    ensure!(!is_blank, "{flag} is blank, which would select everything");
    Ok(())
}

/// Splits `TYPE/NAME`.
pub fn split(argument: &str) -> Result<(&str, &str)> {
    let Some((kind, name)) = argument.split_once('/') else {
        bail!("arguments in resource/name form must have a single resource and name");
    };
    ensure!(
        !name.contains('/'),
        "arguments in resource/name form may not have more than one slash"
    );
    ensure!(
        !kind.is_empty() && !name.is_empty() && !kind.contains(','),
        "arguments in resource/name form must have a single resource and name"
    );
    Ok((kind, name))
}

/// One object, or a list of objects of one resource.
#[derive(Clone, Debug)]
pub struct Target {
    /// The resolved API group, version and resource.
    pub resource: ResourceType,
    /// Empty for all namespaces, and for a cluster-scoped resource.
    pub namespace: String,
    /// `None` for a list.
    pub name: Option<String>,
    /// Empty matches every object.
    pub label_selector: String,
    /// Empty matches every object.
    pub field_selector: String,
}

impl Target {
    /// All objects of `resource` in `namespace`.
    #[must_use]
    pub fn all(resource: &ResourceType, namespace: &str) -> Self {
        Self {
            resource: resource.clone(),
            namespace: if resource.namespaced { namespace.to_owned() } else { String::new() },
            name: None,
            label_selector: String::new(),
            field_selector: String::new(),
        }
    }

    /// The single object called `name`. A cluster-scoped resource ignores `namespace`.
    #[must_use]
    pub fn named(resource: &ResourceType, namespace: &str, name: &str) -> Self {
        Self { name: Some(name.to_owned()), ..Self::all(resource, namespace) }
    }

    /// The request for the first page. A name becomes a field selector.
    #[must_use]
    pub fn list_request(&self) -> api::ListRequest {
        api::ListRequest {
            resource: self.resource.resource_ref(&self.namespace),
            label_selector: self.label_selector.clone(),
            field_selector: self.fields(),
            limit: PAGE_SIZE,
            ..Default::default()
        }
    }

    /// The request for the changes after `resource_version`. A name becomes a field selector.
    #[must_use]
    pub fn watch_request(&self, resource_version: &str) -> api::WatchRequest {
        api::WatchRequest {
            resource: self.resource.resource_ref(&self.namespace),
            label_selector: self.label_selector.clone(),
            field_selector: self.fields(),
            resource_version: resource_version.to_owned(),
            ..Default::default()
        }
    }

    fn fields(&self) -> String {
        match &self.name {
            Some(name) => field_equals("metadata.name", name),
            None => self.field_selector.clone(),
        }
    }
}

/// One term of a field selector, with `value` escaped.
#[must_use]
pub fn field_equals(field: &str, value: &str) -> String {
    format!("{field}={}", value.replace('\\', "\\\\").replace(',', "\\,").replace('=', "\\="))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn query(line: &str) -> Query {
        Query {
            arguments: line.split_whitespace().map(str::to_owned).collect(),
            all: true,
            ..Query::default()
        }
    }

    #[test]
    fn each_argument_form_parses_into_types_and_names() {
        assert_eq!(query("po,svc,po").parse().unwrap(), [("po", None), ("svc", None)]);
        assert_eq!(query("po,svc a").parse().unwrap(), [("po", Some("a")), ("svc", Some("a"))]);
        assert_eq!(query("po/a svc/b").parse().unwrap(), [("po", Some("a")), ("svc", Some("b"))]);
        assert_eq!(
            Query::default_type(["a", "svc/b"], "pods").parse().unwrap(),
            [("pods", Some("a")), ("svc", Some("b"))]
        );
    }

    #[test]
    fn ambiguous_arguments_are_rejected() {
        for line in ["", ",", "po po/a", "po/a b", "po/a/b", "po/", "/a", "po,svc/a"] {
            assert!(query(line).parse().is_err(), "{line}");
        }
        assert!(Query { all: false, ..query("pods") }.parse().is_err());
        assert!(Query { label_selector: "a=b".into(), ..query("pods a") }.parse().is_err());
    }
}
