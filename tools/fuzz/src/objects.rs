//! Targets for the encodings of objects and the languages that query or change them.

use std::{
    collections::BTreeMap,
    sync::{Arc, LazyLock},
};

use anyhow::{Context, Error, Result, ensure};
use kontiki_api::{
    decode::FieldValidation,
    jsonpath::{JsonPath, Template},
    patch::{PatchType, apply},
    protobuf::{decode, encode::encode_any},
    schema,
    selector::{FieldSelector, LabelSelector},
};
use kontiki_cel::{
    Budget, DeclaredSize, Environment, NoTypes, Program, Type, VariableSizes, from_json, to_json,
};
use serde_json::Value;

use crate::Seeds;

const POD_JSON: &str = include_str!("../seeds/pod.json");
static POD: LazyLock<Value> = LazyLock::new(|| serde_json::from_str(POD_JSON).unwrap_or_default());

pub fn yaml(input: &[u8]) -> Result<()> {
    let document = kontiki_yaml::decode(input).map_err(Error::msg)?;
    drop(kontiki_yaml::encode(&document.value));
    drop(kontiki_yaml::from_slice_strict::<BTreeMap<String, Option<Vec<String>>>>(input));
    Ok(())
}

/// Transcodes protobuf or JSON in both directions.
pub fn protobuf(input: &[u8]) -> Result<()> {
    let object = decode(input).or_else(|_| serde_json::from_slice::<Value>(input))?;
    decode(&encode_any(&object).context("no protobuf encoding")?)?;
    Ok(())
}

pub fn protobuf_seeds() -> Seeds {
    let mut seeds = Vec::new();
    for json in [POD_JSON, include_str!("../seeds/crd.json")] {
        let encoded =
            encode_any(&serde_json::from_str::<Value>(json)?).context("no protobuf encoding")?;
        seeds.extend([Vec::from(json), encoded.to_vec()]);
    }
    Ok(seeds)
}

/// Also evaluates what the type checker rejects, because `dyn` lets any value reach any function.
pub fn cel(input: &[u8]) -> Result<()> {
    let source = str::from_utf8(input)?;
    let environment =
        Environment::new(Arc::new(NoTypes)).with_variable("self", Type::Dyn).with_bindings();
    let program = match Program::compile(source, &environment) {
        Ok(program) => {
            let _ = program.cost(
                &environment,
                VariableSizes::Uniform(&DeclaredSize { size: 100, ..DeclaredSize::default() }),
            );
            program
        }
        Err(issues) => Program::parse(source).context(issues.to_string())?,
    };
    program.instantiate().map_err(Error::msg)?;
    let variables = BTreeMap::from([("self".to_owned(), from_json(&POD, &Type::Dyn, &NoTypes))]);
    drop(to_json(&program.evaluate(&variables, &mut Budget::new(2000))?));
    Ok(())
}

pub fn patch(input: &[u8]) -> Result<()> {
    let pod = schema::find("io.k8s.api.core.v1.Pod").context("no schema")?;
    let types = [PatchType::Json, PatchType::Merge, PatchType::Strategic];
    let accepted =
        types.map(|patch_type| apply(patch_type, &POD, input, pod, FieldValidation::Warn).is_ok());
    ensure!(accepted.contains(&true), "not a patch");
    Ok(())
}

pub fn selector(input: &[u8]) -> Result<()> {
    let text = str::from_utf8(input)?;
    let structured =
        serde_json::from_str::<Value>(text).map(|value| LabelSelector::from_value(&value));
    let labels = structured.or_else(|_| LabelSelector::parse(text));
    let labels =
        labels.map(|selector| (selector.to_string(), selector.matches(&POD["metadata"]["labels"])));
    let fields = FieldSelector::parse(text).map(|selector| selector.matches(|_| "web"));
    ensure!(labels.is_ok() || fields.is_ok(), "not a selector");
    Ok(())
}

pub fn jsonpath(input: &[u8]) -> Result<()> {
    let text = str::from_utf8(input)?;
    let path = JsonPath::parse(text).map(|path| path.find(&POD).len());
    let template = Template::parse(text).map_err(Error::msg)?;
    // Each of these multiplies the output. A template runs only in its author's client, which does
    // not limit that.
    if text.matches(',').count() + text.matches("..").count() <= 6 {
        template.evaluate(&POD, true).map(|chunks| chunks.len()).or(path).map_err(Error::msg)?;
    }
    Ok(())
}
