//! Macros: `has`, comprehensions, `cel.bind` and `optMap`.

use crate::{
    ast::{Comprehension, ComprehensionKind, Expr, Kind},
    error::Issue,
    parser::qualified_name,
};

/// Builds a call node, or expands the call if it matches a macro.
pub fn call(
    offset: usize,
    target: Option<Expr>,
    function: String,
    arguments: Vec<Expr>,
) -> Result<Expr, Issue> {
    let Some(target) = target else {
        if function == "has" && arguments.len() == 1 {
            return has(offset, arguments);
        }
        return Expr::new(offset, Kind::Call { target: None, function, arguments });
    };
    if matches!(function.as_str(), "optMap" | "optFlatMap") && arguments.len() == 2 {
        let flat = function == "optFlatMap";
        let [variable, body] = into_array(arguments, offset)?;
        let name = identifier(&variable)?;
        return Expr::new(
            offset,
            Kind::OptionalMap { operand: Box::new(target), name, body: Box::new(body), flat },
        );
    }
    let argument_count = arguments.len();
    let shape = (function.as_str(), argument_count);
    let kind = match shape {
        ("all", 2 | 3) => ComprehensionKind::All,
        ("exists", 2 | 3) => ComprehensionKind::Exists,
        ("exists_one", 2 | 3) | ("existsOne", 3) => ComprehensionKind::ExistsOne,
        ("filter", 2) => ComprehensionKind::Filter,
        ("map", 2 | 3) | ("transformList", 3 | 4) => ComprehensionKind::Map,
        ("transformMap", 3 | 4) => ComprehensionKind::TransformMap,
        ("transformMapEntry", 3 | 4) => ComprehensionKind::TransformMapEntry,
        ("sortBy", 2) => ComprehensionKind::SortBy,
        _ => {
            return Expr::new(
                offset,
                Kind::Call { target: Some(Box::new(target)), function, arguments },
            );
        }
    };
    // The arguments are one or two loop variables, an optional filter, and the body.
    let has_two_variables = matches!(shape, ("all" | "exists" | "exists_one" | "existsOne", 3))
        || function.starts_with("transform");
    let variables = if has_two_variables { 2 } else { 1 };
    let mut arguments = arguments.into_iter();
    let mut next = || {
        arguments.next().ok_or_else(|| Issue { offset, message: "argument is missing".to_owned() })
    };
    let first = identifier(&next()?)?;
    let second = if has_two_variables { Some(identifier(&next()?)?) } else { None };
    let filter = if argument_count == variables + 2 { Some(next()?) } else { None };
    let body = next()?;
    Expr::new(
        offset,
        Kind::Comprehension(Box::new(Comprehension {
            kind,
            range: target,
            first,
            second,
            filter,
            body,
        })),
    )
}

fn into_array<const N: usize>(arguments: Vec<Expr>, offset: usize) -> Result<[Expr; N], Issue> {
    arguments
        .try_into()
        .map_err(|_| Issue { offset, message: "wrong number of arguments".to_owned() })
}

fn identifier(expression: &Expr) -> Result<String, Issue> {
    match &expression.kind {
        Kind::Ident(name) => Ok(name.clone()),
        _ => Err(Issue {
            offset: expression.offset,
            message: "argument must be a simple name".to_owned(),
        }),
    }
}

fn has(offset: usize, arguments: Vec<Expr>) -> Result<Expr, Issue> {
    let [argument] = into_array(arguments, offset)?;
    match argument.kind {
        Kind::Select { operand, field, test: false, optional: false } => {
            Expr::new(offset, Kind::Select { operand, field, test: true, optional: false })
        }
        _ => Err(Issue {
            offset: argument.offset,
            message: "invalid argument to has() macro".to_owned(),
        }),
    }
}

/// Whether a call is the `cel.bind` macro.
pub fn is_bind(target: &Expr, function: &str, arguments: &[Expr]) -> bool {
    function == "bind"
        && arguments.len() == 3
        && matches!(&target.kind, Kind::Ident(name) if name == "cel")
}

/// Expands `cel.bind`.
pub fn bind(offset: usize, arguments: Vec<Expr>) -> Result<Expr, Issue> {
    let [variable, value, body] = into_array(arguments, offset)?;
    let name = qualified_name(&variable).filter(|name| !name.contains('.'));
    let name = name.ok_or_else(|| Issue {
        offset: variable.offset,
        message: "cel.bind() variable names must be simple identifiers".to_owned(),
    })?;
    Expr::new(offset, Kind::Bind { name, value: Box::new(value), body: Box::new(body) })
}
