//! The accumulator of a comprehension, which folds the values of the loop body into the result.

use std::collections::BTreeMap;

use super::Result;
use crate::{
    ast::ComprehensionKind,
    error::EvalError,
    operators,
    value::{Key, Value},
};

pub(super) struct Accumulator {
    kind: ComprehensionKind,
    error: Option<EvalError>,
    matches: usize,
    list: Vec<Value>,
    keyed_items: Vec<(Value, Value)>,
    map: BTreeMap<Key, Value>,
}

impl Accumulator {
    pub(super) fn new(kind: ComprehensionKind) -> Self {
        Self {
            kind,
            error: None,
            matches: 0,
            list: Vec::new(),
            keyed_items: Vec::new(),
            map: BTreeMap::new(),
        }
    }

    /// Adds the body's value for one item. Returns true if the loop can exit early.
    pub(super) fn add(
        &mut self,
        key: Value,
        item: Value,
        body: Result,
    ) -> std::result::Result<bool, EvalError> {
        match self.kind {
            ComprehensionKind::All | ComprehensionKind::Exists => {
                match body {
                    Ok(Value::Bool(value)) if value == (self.kind == ComprehensionKind::Exists) => {
                        self.matches += 1;
                        return Ok(true);
                    }
                    Ok(Value::Bool(_)) => {}
                    Ok(_) => self.error = Some(EvalError::no_such_overload()),
                    Err(error) => self.error = Some(error),
                }
                return Ok(false);
            }
            ComprehensionKind::ExistsOne => self.matches += usize::from(is_true(&body?)?),
            ComprehensionKind::Filter => {
                if is_true(&body?)? {
                    self.list.push(item);
                }
            }
            ComprehensionKind::Map => self.list.push(body?),
            ComprehensionKind::SortBy => self.keyed_items.push((body?, item)),
            ComprehensionKind::TransformMap => {
                let key = key.as_key().ok_or_else(EvalError::no_such_overload)?;
                self.map.insert(key, body?);
            }
            ComprehensionKind::TransformMapEntry => {
                let Value::Map(entries) = body? else { return Err(EvalError::no_such_overload()) };
                for (key, value) in entries.iter() {
                    if self.map.insert(key.clone(), value.clone()).is_some() {
                        return Err(EvalError::new(format!(
                            "insert failed: key {} already exists",
                            key.to_value()
                        )));
                    }
                }
            }
        }
        Ok(false)
    }

    pub(super) fn finish(mut self) -> Result {
        match self.kind {
            ComprehensionKind::All | ComprehensionKind::Exists => match self.error {
                _ if self.matches > 0 => Ok(Value::Bool(self.kind == ComprehensionKind::Exists)),
                Some(error) => Err(error),
                None => Ok(Value::Bool(self.kind == ComprehensionKind::All)),
            },
            ComprehensionKind::ExistsOne => Ok(Value::Bool(self.matches == 1)),
            ComprehensionKind::Filter | ComprehensionKind::Map => Ok(Value::list(self.list)),
            ComprehensionKind::TransformMap | ComprehensionKind::TransformMapEntry => {
                Ok(Value::map(self.map))
            }
            ComprehensionKind::SortBy => {
                if self
                    .keyed_items
                    .windows(2)
                    .any(|pair| operators::compare(&pair[0].0, &pair[1].0).is_none())
                {
                    return Err(EvalError::no_such_overload());
                }
                self.keyed_items.sort_by(|left, right| operators::sort_order(&left.0, &right.0));
                Ok(Value::list(self.keyed_items.into_iter().map(|(_, item)| item).collect()))
            }
        }
    }
}

fn is_true(value: &Value) -> std::result::Result<bool, EvalError> {
    if let Value::Bool(value) = value { Ok(*value) } else { Err(EvalError::no_such_overload()) }
}
