//! The accumulator of a comprehension, which folds the values of the loop body into the result.

use std::collections::BTreeMap;

use super::Result;
use crate::{
    ast::LoopKind,
    error::EvalError,
    operators,
    value::{Key, Value},
};

pub(super) struct Accumulator {
    kind: LoopKind,
    error: Option<EvalError>,
    found: usize,
    list: Vec<Value>,
    sorted: Vec<(Value, Value)>,
    map: BTreeMap<Key, Value>,
}

impl Accumulator {
    pub(super) fn new(kind: LoopKind) -> Self {
        Self {
            kind,
            error: None,
            found: 0,
            list: Vec::new(),
            sorted: Vec::new(),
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
            LoopKind::All | LoopKind::Exists => {
                match body {
                    Ok(Value::Bool(value)) if value == (self.kind == LoopKind::Exists) => {
                        self.found += 1;
                        return Ok(true);
                    }
                    Ok(Value::Bool(_)) => {}
                    Ok(_) => self.error = Some(EvalError::no_such_overload()),
                    Err(error) => self.error = Some(error),
                }
                return Ok(false);
            }
            LoopKind::ExistsOne => self.found += usize::from(is_true(&body?)?),
            LoopKind::Filter => {
                if is_true(&body?)? {
                    self.list.push(item);
                }
            }
            LoopKind::Map => self.list.push(body?),
            LoopKind::SortBy => self.sorted.push((body?, item)),
            LoopKind::TransformMap => {
                let key = key.as_key().ok_or_else(EvalError::no_such_overload)?;
                self.map.insert(key, body?);
            }
            LoopKind::TransformMapEntry => {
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
            LoopKind::All | LoopKind::Exists => match self.error {
                _ if self.found > 0 => Ok(Value::Bool(self.kind == LoopKind::Exists)),
                Some(error) => Err(error),
                None => Ok(Value::Bool(self.kind == LoopKind::All)),
            },
            LoopKind::ExistsOne => Ok(Value::Bool(self.found == 1)),
            LoopKind::Filter | LoopKind::Map => Ok(Value::list(self.list)),
            LoopKind::TransformMap | LoopKind::TransformMapEntry => Ok(Value::map(self.map)),
            LoopKind::SortBy => {
                if self
                    .sorted
                    .windows(2)
                    .any(|pair| operators::compare(&pair[0].0, &pair[1].0).is_none())
                {
                    return Err(EvalError::no_such_overload());
                }
                self.sorted.sort_by(|left, right| operators::sort_order(&left.0, &right.0));
                Ok(Value::list(self.sorted.into_iter().map(|(_, item)| item).collect()))
            }
        }
    }
}

fn is_true(value: &Value) -> std::result::Result<bool, EvalError> {
    if let Value::Bool(value) = value { Ok(*value) } else { Err(EvalError::no_such_overload()) }
}
