//! Substitutes `$NAME` and `${NAME}`, with the operators `-`, `+` and `?` and their forms with a
//! colon.

use anyhow::{Context, Result, bail, ensure};

use crate::{BYTES_MAX, Variables, field::Diagnostics};

const NESTING_MAX: usize = 32;

/// The variables in scope. The first set that has a name wins.
#[derive(Clone, Copy)]
pub struct Scope<'a> {
    pub sets: &'a [&'a Variables],
    pub diagnostics: &'a Diagnostics,
}

impl<'a> Scope<'a> {
    pub fn get(self, name: &str) -> Option<&'a str> {
        self.sets.iter().find_map(|set| set.get(name)).map(String::as_str)
    }

    pub fn expand(self, mut text: &str) -> Result<String> {
        let mut expanded = String::new();
        while let Some((before, after)) = text.split_once('$') {
            expanded.push_str(before);
            let (expression, rest) = match after.strip_prefix('{') {
                Some(inner) => split_braces(inner)?,
                None => split_name(after),
            };
            if rest.len() == after.len() {
                expanded.push('$');
                text = after.strip_prefix('$').unwrap_or(after);
            } else {
                expanded.push_str(&self.evaluate(expression)?);
                text = rest;
            }
            ensure!(expanded.len() <= BYTES_MAX, "the value is larger than 1 MiB");
        }
        Ok(expanded + text)
    }

    fn evaluate(self, expression: &str) -> Result<String> {
        let (name, operation) = split_name(expression);
        let value =
            self.get(name).filter(|value| !(value.is_empty() && operation.starts_with(':')));
        let invalid =
            || format!("invalid interpolation ${{{expression}}}; write $$ for a literal $");
        ensure!(!name.is_empty(), invalid());
        if operation.is_empty() {
            if value.is_none() {
                self.diagnostics.warn(format!(
                    "the variable {name} is not set, and is replaced with an empty string"
                ));
            }
            return Ok(value.unwrap_or_default().to_owned());
        }
        match (operation.strip_prefix(':').unwrap_or(operation).split_at_checked(1), value) {
            (Some(("-" | "?", _)), Some(value)) => Ok(value.to_owned()),
            (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => self.expand(word),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", word)), None) => {
                bail!("the required variable {name} has no value: {}", self.expand(word)?)
            }
            _ => bail!(invalid()),
        }
    }
}

fn split_name(text: &str) -> (&str, &str) {
    let is_part = |(index, byte): &(usize, u8)| {
        *byte == b'_' || byte.is_ascii_alphabetic() || (*index > 0 && byte.is_ascii_digit())
    };
    text.split_at(text.bytes().enumerate().take_while(is_part).count())
}

/// Splits the text after `${` at the matching brace, or else at the last one.
fn split_braces(text: &str) -> Result<(&str, &str)> {
    let mut depth = 1;
    for (index, brace) in text.match_indices(['{', '}']) {
        depth = if brace == "{" { depth + 1 } else { depth - 1 };
        ensure!(depth <= NESTING_MAX, "variables are nested too deeply");
        if depth == 0 {
            return Ok((&text[..index], &text[index + 1..]));
        }
    }
    text.rsplit_once('}').context("a variable lacks its closing brace; write $$ for a literal $")
}
