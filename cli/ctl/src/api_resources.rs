//! `kontiki api-resources`: lists the resources that the server serves, each in its preferred
//! version.

use std::process::ExitCode;

use anyhow::Result;

use crate::{discovery::ResourceType, session::Session, table::Table};

#[derive(clap::Args)]
pub struct Arguments {
    /// Only the resources of this API group; empty for the core group
    #[arg(long, value_name = "GROUP")]
    api_group: Option<String>,
    /// Only namespaced resources or, if false, only cluster-scoped ones
    #[arg(
        long,
        value_name = "BOOL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    namespaced: Option<bool>,
    /// Only resources that support all of these verbs
    #[arg(long, value_delimiter = ',')]
    verbs: Vec<String>,
    /// Only resources that are in all of these categories
    #[arg(long, value_delimiter = ',')]
    categories: Vec<String>,
    /// Sort by this column instead of the API group
    #[arg(long, value_name = "COLUMN", value_parser = ["name", "kind"])]
    sort_by: Option<String>,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", value_parser = ["wide", "name"])]
    output: Option<String>,
    /// Omit the line of column headers
    #[arg(long)]
    no_headers: bool,
}

impl Arguments {
    fn accepts(&self, resource: &ResourceType) -> bool {
        !resource.verbs.is_empty()
            && self.api_group.as_ref().is_none_or(|group| resource.group == *group)
            && self.namespaced.is_none_or(|namespaced| resource.namespaced == namespaced)
            && self.verbs.iter().all(|verb| resource.supports(verb))
            && self.categories.iter().all(|category| resource.categories.contains(category))
    }
}

pub async fn run(arguments: &Arguments, session: &Session) -> Result<ExitCode> {
    let mut resources: Vec<_> = session
        .discovery()
        .await?
        .preferred()
        .filter(|resource| arguments.accepts(resource))
        .collect();
    resources.sort_by_key(|&resource| match arguments.sort_by.as_deref() {
        Some("name") => (&resource.resource, &resource.resource),
        Some(_) => (&resource.kind, &resource.resource),
        None => (&resource.group, &resource.resource),
    });
    let mut table = Table::default();
    if arguments.output.as_deref() == Some("name") {
        resources.iter().for_each(|resource| table.row([resource.qualified_resource()]));
        return table.print().map(|()| ExitCode::SUCCESS);
    }
    let columns = if arguments.output.is_some() { 7 } else { 5 };
    if !arguments.no_headers {
        table.row(
            &["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND", "VERBS", "CATEGORIES"]
                [..columns],
        );
    }
    for resource in resources {
        let cells = [
            resource.resource.clone(),
            resource.short_names.join(","),
            resource.api_version(),
            resource.namespaced.to_string(),
            resource.kind.clone(),
            resource.verbs.join(","),
            resource.categories.join(","),
        ];
        table.row(&cells[..columns]);
    }
    table.print().map(|()| ExitCode::SUCCESS)
}
