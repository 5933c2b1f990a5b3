//! Parses `.env` and the files of `env_file`. Errors name a line but not its contents, which may be
//! secret.

use anyhow::{Context, Error, Result, bail, ensure};

use crate::{Variables, field::Diagnostics, interpolation::Scope};

/// Decodes UTF-8 or UTF-16, without a byte order mark and with line feeds only.
pub fn decode(bytes: &[u8]) -> Result<String> {
    let bytes = kontiki_yaml::to_utf8(bytes).map_err(Error::msg)?;
    Ok(str::from_utf8(&bytes)
        .context("the file is not in UTF-8")?
        .replace("\r\n", "\n")
        .replace('\r', "\n"))
}

/// Adds a file's variables to `variables`. Values can refer to `inherited` and to `variables`. A
/// raw file has no quoting or interpolation.
pub fn parse(
    bytes: &[u8],
    is_raw: bool,
    inherited: &Variables,
    variables: &mut Variables,
    diagnostics: &Diagnostics,
) -> Result<()> {
    let text = decode(bytes)?;
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        let variable = parse_statement(
            &mut rest,
            is_raw,
            Scope { sets: &[inherited, &*variables], diagnostics },
        )
        .with_context(|| format!("line {}", text[..start].matches('\n').count() + 1))?;
        variables.extend(variable);
        rest = rest.trim_start();
    }
    Ok(())
}

/// Consumes a comment or an assignment.
fn parse_statement(
    rest: &mut &str,
    is_raw: bool,
    scope: Scope<'_>,
) -> Result<Option<(String, String)>> {
    let text = *rest;
    let line = text.lines().next().unwrap_or_default();
    *rest = &text[line.len()..];
    if line.starts_with('#') {
        return Ok(None);
    }
    let (name, value) =
        line.split_once(['=', ':']).map_or((line, None), |(name, value)| (name, Some(value)));
    let name = name
        .strip_prefix("export")
        .filter(|name| name.starts_with([' ', '\t']))
        .unwrap_or(name)
        .trim();
    ensure!(
        !name.is_empty() && name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)),
        "expected NAME=VALUE"
    );
    let Some(raw) = value else {
        return Ok(scope.get(name).map(|value| (name.to_owned(), value.to_owned())));
    };
    let value = raw.trim_start();
    let value = match value.chars().next() {
        _ if is_raw => raw.to_owned(),
        Some(quote @ ('"' | '\'')) => {
            let (value, after) = unquote(&text[line.len() - value.len() + 1..], quote)?;
            *rest = after;
            if quote == '"' { scope.expand(&value)? } else { value }
        }
        _ => scope.expand(value.split_once(" #").map_or(value, |(value, _)| value).trim_end())?,
    };
    Ok(Some((name.to_owned(), value)))
}

/// Returns the value up to the closing quote, and the text after it.
fn unquote(text: &str, quote: char) -> Result<(String, &str)> {
    let mut value = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character == quote {
            return Ok((value, characters.as_str()));
        }
        let escaped = if character == '\\' { characters.next() } else { None };
        match (quote, escaped) {
            (_, None) => value.push(character),
            (_, Some(escaped)) if escaped == quote => value.push(quote),
            ('"', Some('$')) => value.push_str("$$"),
            (_, Some(escaped)) => match "abfnrtv\\".find(escaped).filter(|_| quote == '"') {
                Some(index) => value.push(char::from(b"\x07\x08\x0c\n\r\t\x0b\\"[index])),
                None => value.extend(['\\', escaped]),
            },
        }
    }
    bail!("the closing quote is missing")
}
