//! Turns a YAML 1.2 document into interpolated JSON. Every scalar becomes a string, because a
//! variable can stand for any of them.

use anyhow::{Context, Error, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Map, Value};
use serde_norway::{Deserializer, Value as Yaml};

use crate::{dotenv, interpolation::Scope};

/// Parses the documents of a file that are not empty.
pub fn parse(bytes: &[u8]) -> Result<Vec<Yaml>> {
    let text = dotenv::decode(bytes)?;
    let text = kontiki_yaml::prepare(text.as_bytes()).map_err(Error::msg)?;
    let mut documents =
        Deserializer::from_slice(&text).map(Yaml::deserialize).collect::<Result<Vec<_>, _>>()?;
    documents.retain(|document| !document.is_null());
    ensure!(documents.iter().all(Yaml::is_mapping), "expected a mapping with the key `services`");
    Ok(documents)
}

pub fn scalar(node: &Yaml) -> Option<String> {
    match node {
        Yaml::String(text) => Some(text.clone()),
        Yaml::Bool(flag) => Some(flag.to_string()),
        Yaml::Number(number) if number.is_f64() => number.as_f64().map(|number| number.to_string()),
        Yaml::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Converts the node at `path`. Adds the paths that have the tag `!reset` or `!override` to
/// `replaced`.
pub fn resolve(
    node: &Yaml,
    path: &[String],
    scope: Scope<'_>,
    replaced: &mut Vec<Vec<String>>,
) -> Result<Value> {
    let child_path = |key: &str| [path, &[key.to_owned()]].concat();
    Ok(match node {
        Yaml::Sequence(items) => {
            let item = |(index, item): (usize, &Yaml)| {
                resolve(item, &child_path(&index.to_string()), scope, replaced)
            };
            Value::Array(items.iter().enumerate().map(item).collect::<Result<_>>()?)
        }
        Yaml::Mapping(entries) => {
            let mut map = Map::new();
            let bases = entries.get("<<").map(|bases| {
                bases.as_sequence().map_or(std::slice::from_ref(bases), Vec::as_slice)
            });
            for base in bases.unwrap_or_default().iter().rev() {
                let Value::Object(base) = resolve(base, path, scope, replaced)? else {
                    bail!("{}: << needs a mapping or a list of mappings", path.join("."));
                };
                map.extend(base);
            }
            for (key, value) in entries.iter().filter(|(key, _)| key.as_str() != Some("<<")) {
                let key = scalar(key)
                    .with_context(|| format!("{}: a key must be a string", path.join(".")))?;
                let path = child_path(&key);
                if matches!(value, Yaml::Tagged(tagged) if tagged.tag == "reset") {
                    map.remove(&key);
                    replaced.push(path);
                } else {
                    map.insert(key, resolve(value, &path, scope, replaced)?);
                }
            }
            Value::Object(map)
        }
        Yaml::Tagged(tagged) => {
            ensure!(
                tagged.tag == "override",
                "{}: unexpected YAML tag; quote a value that starts with !",
                path.join(".")
            );
            replaced.push(path.to_vec());
            resolve(&tagged.value, path, scope, replaced)?
        }
        // A file mode that is a string is octal, whereas YAML has already evaluated a number such
        // as 0o440.
        Yaml::Number(number)
            if matches!(
                path,
                [_, _, list, _, key] if key == "mode" && list != "ports",
            ) =>
        {
            number.as_u64().map_or_else(|| number.to_string(), |mode| format!("{mode:o}")).into()
        }
        _ => scalar(node)
            .map(|text| scope.expand(&text))
            .transpose()
            .with_context(|| path.join("."))?
            .into(),
    })
}
