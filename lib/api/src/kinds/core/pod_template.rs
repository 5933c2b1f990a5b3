//! The strategy for PodTemplate objects.

use serde_json::json;

use crate::check::At;
use crate::kinds::{
    common::{NAME, column, format_map, items, join_or_none, name},
    kind::Kind,
    pod::{set_template_defaults, validate_template, warnings},
};
use crate::object::{Pointer, text};

pub static POD_TEMPLATE: Kind = Kind {
    defaults: |object| {
        if let Some(template) = object.get_mut("template") {
            set_template_defaults(template);
        }
    },
    validate: |object, errors| errors.extend(validate_template(&object["template"], "template")),
    warnings: |object, _| warnings::for_pod_template(&At::root(object).get("template")),
    columns: &[
        NAME,
        column("Containers", "string", 0, "Names of the template's containers."),
        column("Images", "string", 0, "Images of the template's containers."),
        column("Pod Labels", "string", 0, "Labels of its pods."),
    ],
    cells: |object, _now| {
        let containers = |field: &str| {
            join_or_none(
                items(object, "/template/spec/containers")
                    .map(|container| text(container, field).to_owned()),
            )
        };
        let labels = format_map(object.at("/template/metadata/labels"));
        vec![name(object), json!(containers("/name")), json!(containers("/image")), json!(labels)]
    },
    ..Kind::WITH_GENERATION
};
