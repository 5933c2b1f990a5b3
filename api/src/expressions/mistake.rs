//! Why an expression cannot be used, in kube-apiserver's words.

use kontiki_cel::{Environment, Program, Type};

use crate::{
    field::{ErrorType, FieldError},
    kinds::{check::At, kind::Errors},
};

/// What is wrong with an expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{words}")]
pub struct Mistake {
    words: String,
    /// What kube-apiserver finds only when it makes a program of the expression, it calls a failure of its own.
    is_internal: bool,
}

impl Mistake {
    /// Adds it to the mistakes of the object in which the expression stands.
    pub fn tell(&self, expression: &At<'_>, errors: &mut Errors) {
        if self.is_internal {
            let (type_, field) = (ErrorType::Internal, expression.path.to_string());
            errors.push(FieldError { type_, field, value: String::new(), detail: self.words.clone() });
        } else {
            expression.invalid(&self.words, errors);
        }
    }
}

/// Compiles an expression whose value is of a type that `judge` takes.
pub fn compile(source: &str, environment: &Environment, judge: impl Fn(&Type) -> Result<(), String>) -> Result<Program, Mistake> {
    let mistake = |words: String| Mistake { words, is_internal: false };
    let program = Program::compile(source, environment).map_err(|issues| mistake(format!("compilation failed: {issues}")))?;
    judge(program.type_()).map_err(mistake)?;
    match program.instantiate() {
        Ok(()) => Ok(program),
        Err(why) => Err(Mistake { words: format!("program instantiation failed: {why}"), is_internal: true }),
    }
}
