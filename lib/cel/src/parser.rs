//! The parser: builds an expression tree from tokens.
//!
//! <https://github.com/google/cel-spec/blob/master/doc/langdef.md#syntax>

use crate::{
    ast::{Expr, Kind},
    error::Issue,
    lexer::{self, Spanned, Token},
    macros, names,
    value::Value,
};

/// Maximum nesting depth of brackets and unary operators, as in cel-go.
const DEPTH_MAX: usize = 250;
/// Binary operators and their function names, from lowest to highest precedence.
const OPERATORS: [&[(&str, &str)]; 3] = [
    &[
        ("==", "_==_"),
        ("!=", "_!=_"),
        ("<=", "_<=_"),
        (">=", "_>=_"),
        ("<", "_<_"),
        (">", "_>_"),
        ("in", "@in"),
    ],
    &[("+", "_+_"), ("-", "_-_")],
    &[("*", "_*_"), ("/", "_/_"), ("%", "_%_")],
];

/// Parses an expression. `binds` enables the `cel.bind` macro.
pub fn parse(source: &str, binds: bool) -> Result<Expr, Issue> {
    let mut parser = Parser { tokens: lexer::tokens(source)?, next: 0, depth: 0, binds };
    let expression = parser.expression()?;
    match parser.peek() {
        Token::End => Ok(expression),
        other => Err(parser.unexpected(&other.clone(), "<EOF>")),
    }
}

struct Parser {
    tokens: Vec<Spanned>,
    next: usize,
    depth: usize,
    binds: bool,
}

impl Parser {
    fn peek(&self) -> &Token {
        &self.tokens[self.next].token
    }

    fn at(&self) -> usize {
        self.tokens[self.next].at
    }

    fn take(&mut self) -> Token {
        let token = self.tokens[self.next].token.clone();
        if self.next + 1 < self.tokens.len() {
            self.next += 1;
        }
        token
    }

    fn accept(&mut self, sign: &'static str) -> bool {
        let found = matches!(self.peek(), Token::Sign(found) if *found == sign);
        if found {
            self.take();
        }
        found
    }

    fn expect(&mut self, sign: &'static str) -> Result<(), Issue> {
        if self.accept(sign) {
            Ok(())
        } else {
            Err(self.unexpected(&self.peek().clone(), &format!("'{sign}'")))
        }
    }

    fn unexpected(&self, token: &Token, expected: &str) -> Issue {
        // cel-go's ANTLR parser reports "extraneous" if the expected token follows the unexpected
        // one.
        let is_last = self.next + 2 == self.tokens.len();
        let kind = if expected == "<EOF>" && is_last { "extraneous" } else { "mismatched" };
        let message = format!("Syntax error: {kind} input '{}' expecting {expected}", token.text());
        Issue { at: self.at(), message }
    }

    /// Enters a bracket or unary operator. Each level uses stack space, so the functions on the
    /// recursive path are kept small.
    fn nest(&mut self) -> Result<(), Issue> {
        self.depth += 1;
        if self.depth <= DEPTH_MAX {
            return Ok(());
        }
        Err(Issue {
            at: self.at(),
            message: format!("expression recursion limit exceeded: {DEPTH_MAX}"),
        })
    }

    fn expression(&mut self) -> Result<Expr, Issue> {
        self.nest()?;
        let mut expression = self.either()?;
        if matches!(self.peek(), Token::Sign("?")) {
            expression = self.choice(expression)?;
        }
        self.depth -= 1;
        Ok(expression)
    }

    fn choice(&mut self, condition: Expr) -> Result<Expr, Issue> {
        let at = self.at();
        self.take();
        let yes = self.either()?;
        self.expect(":")?;
        let no = self.expression()?;
        call(at, "_?_:_", vec![condition, yes, no])
    }

    /// Terms joined by `||`.
    fn either(&mut self) -> Result<Expr, Issue> {
        let first = self.both()?;
        if matches!(self.peek(), Token::Sign("||")) {
            self.joined(first, "||", Self::both)
        } else {
            Ok(first)
        }
    }

    /// Terms joined by `&&`.
    fn both(&mut self) -> Result<Expr, Issue> {
        let first = self.binary(0)?;
        if matches!(self.peek(), Token::Sign("&&")) {
            self.joined(first, "&&", |parser| parser.binary(0))
        } else {
            Ok(first)
        }
    }

    fn joined(
        &mut self,
        first: Expr,
        sign: &'static str,
        term: fn(&mut Self) -> Result<Expr, Issue>,
    ) -> Result<Expr, Issue> {
        let mut more = Vec::new();
        loop {
            let at = self.at();
            if !self.accept(sign) {
                return balanced(&format!("_{sign}_"), first, more);
            }
            more.push((at, term(self)?));
        }
    }

    /// Parses left-associative binary operators of precedence `least` or higher.
    fn binary(&mut self, least: usize) -> Result<Expr, Issue> {
        let mut left = self.unary()?;
        while let Some((level, function)) = self.operator(least) {
            left = self.operation(left, level, function)?;
        }
        Ok(left)
    }

    /// Peeks at the next operator, if its precedence is `least` or higher.
    fn operator(&self, least: usize) -> Option<(usize, &'static str)> {
        let Token::Sign(sign) = self.peek() else { return None };
        let of_level = |(level, operators): (usize, &&[(&str, &'static str)])| {
            operators
                .iter()
                .find(|(known, _)| known == sign)
                .map(|(_, function)| (level, *function))
        };
        OPERATORS.iter().enumerate().skip(least).find_map(of_level)
    }

    fn operation(
        &mut self,
        left: Expr,
        level: usize,
        function: &'static str,
    ) -> Result<Expr, Issue> {
        let at = self.at();
        self.take();
        let right = self.binary(level + 1)?;
        call(at, function, vec![left, right])
    }

    fn unary(&mut self) -> Result<Expr, Issue> {
        let operand = match self.peek() {
            Token::Sign("!") => return self.signed("!_"),
            Token::Sign("-") => match self.negative() {
                Some(number) => number?,
                None => return self.signed("-_"),
            },
            Token::Sign("(") => self.bracketed()?,
            _ => self.primary()?,
        };
        self.member(operand)
    }

    fn signed(&mut self, function: &'static str) -> Result<Expr, Issue> {
        let at = self.at();
        self.take();
        self.nest()?;
        let operand = self.unary()?;
        self.depth -= 1;
        call(at, function, vec![operand])
    }

    /// Parses a negative number literal, if one comes next.
    fn negative(&mut self) -> Option<Result<Expr, Issue>> {
        let at = self.at();
        let value = match &self.tokens.get(self.next + 1)?.token {
            Token::Literal(Value::Int(i64::MIN)) => Value::Int(i64::MIN),
            Token::Literal(Value::Int(number)) => Value::Int(-number),
            Token::Literal(Value::Double(number)) => Value::Double(-number),
            _ => return None,
        };
        self.take();
        self.take();
        Some(Expr::new(at, Kind::Literal(value)))
    }

    fn bracketed(&mut self) -> Result<Expr, Issue> {
        self.take();
        let inner = self.expression()?;
        self.expect(")")?;
        Ok(inner)
    }

    fn member(&mut self, mut operand: Expr) -> Result<Expr, Issue> {
        loop {
            operand = match self.peek() {
                Token::Sign(".") if self.is_called() => self.called(operand)?,
                Token::Sign("." | ".?") => self.selection(operand)?,
                Token::Sign("[" | "[?") => self.index(operand)?,
                Token::Sign("{") => match qualified_name(&operand) {
                    Some(name) => self.object(name)?,
                    None => return Ok(operand),
                },
                _ => return Ok(operand),
            }
        }
    }

    /// Whether the next tokens are `.name(`.
    fn is_called(&self) -> bool {
        self.tokens.get(self.next + 2).is_some_and(|next| matches!(next.token, Token::Sign("(")))
    }

    /// `.function(arguments)`.
    fn called(&mut self, target: Expr) -> Result<Expr, Issue> {
        self.take();
        let function = self.field()?;
        let open = self.at();
        self.take();
        let arguments = self.arguments(")")?;
        if self.binds && macros::is_bind(&target, &function, &arguments) {
            return macros::bind(open, arguments);
        }
        macros::call(open, Some(target), function, arguments)
    }

    /// `.field` and `.?field`.
    fn selection(&mut self, operand: Expr) -> Result<Expr, Issue> {
        let at = self.at();
        let optional = matches!(self.take(), Token::Sign(".?"));
        let field = self.field()?;
        Expr::new(at, Kind::Select { operand: Box::new(operand), field, test: false, optional })
    }

    fn index(&mut self, operand: Expr) -> Result<Expr, Issue> {
        let at = self.at();
        let optional = matches!(self.take(), Token::Sign("[?"));
        let index = Box::new(self.expression()?);
        self.expect("]")?;
        Expr::new(at, Kind::Index { operand: Box::new(operand), index, optional })
    }

    fn object(&mut self, name: String) -> Result<Expr, Issue> {
        let at = self.at();
        self.take();
        let fields = self.fields()?;
        Expr::new(at, Kind::Object { name, fields })
    }

    fn field(&mut self) -> Result<String, Issue> {
        match self.take() {
            Token::Ident(name) => Ok(name),
            other => {
                self.next -= usize::from(!matches!(other, Token::End));
                Err(self.unexpected(&other, "IDENTIFIER"))
            }
        }
    }

    fn arguments(&mut self, close: &'static str) -> Result<Vec<Expr>, Issue> {
        let mut arguments = Vec::new();
        while !self.accept(close) {
            arguments.push(self.expression()?);
            if !self.accept(",") {
                self.expect(close)?;
                break;
            }
        }
        Ok(arguments)
    }

    fn fields(&mut self) -> Result<Vec<(String, Expr, bool)>, Issue> {
        let mut fields = Vec::new();
        while !self.accept("}") {
            let optional = self.accept("?");
            let name = self.field()?;
            self.expect(":")?;
            fields.push((name, self.expression()?, optional));
            if !self.accept(",") {
                self.expect("}")?;
                break;
            }
        }
        Ok(fields)
    }

    fn primary(&mut self) -> Result<Expr, Issue> {
        let at = self.at();
        match self.take() {
            // The lexer's token for 2^63, which is valid only after a minus sign.
            Token::Literal(Value::Int(i64::MIN)) => {
                Err(Issue { at, message: "invalid int literal".to_owned() })
            }
            Token::Literal(value) => Expr::new(at, Kind::Literal(value)),
            Token::Sign(open @ ("[" | "[?")) => self.list(at, open == "[?"),
            Token::Sign("{") => self.map(at),
            // A leading dot selects the root scope. It has no effect, because no CEL container is
            // set.
            Token::Sign(".") => {
                let name = self.field()?;
                self.named(at, name)
            }
            Token::Ident(name) => self.named(at, name),
            other => {
                self.next -= usize::from(!matches!(other, Token::End));
                let expected = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', \
                                NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
                Err(self.unexpected(&other, expected))
            }
        }
    }

    fn named(&mut self, at: usize, name: String) -> Result<Expr, Issue> {
        if names::is_reserved(&name) {
            return Err(Issue { at, message: format!("reserved identifier: {name}") });
        }
        let open = self.at();
        if self.accept("(") {
            let arguments = self.arguments(")")?;
            return macros::call(open, None, name, arguments);
        }
        Expr::new(at, Kind::Ident(name))
    }

    fn list(&mut self, at: usize, mut optional: bool) -> Result<Expr, Issue> {
        let mut items = Vec::new();
        while !self.accept("]") {
            optional |= self.accept("?");
            items.push((self.expression()?, optional));
            optional = false;
            if !self.accept(",") {
                self.expect("]")?;
                break;
            }
        }
        Expr::new(at, Kind::List(items))
    }

    fn map(&mut self, at: usize) -> Result<Expr, Issue> {
        let mut entries = Vec::new();
        while !self.accept("}") {
            let optional = self.accept("?");
            let key = self.expression()?;
            self.expect(":")?;
            entries.push((key, self.expression()?, optional));
            if !self.accept(",") {
                self.expect("}")?;
                break;
            }
        }
        Expr::new(at, Kind::Map(entries))
    }
}

fn call(at: usize, function: &str, arguments: Vec<Expr>) -> Result<Expr, Issue> {
    Expr::new(at, Kind::Call { target: None, function: function.to_owned(), arguments })
}

/// Joins terms into a balanced tree, since there may be thousands. `more` pairs each term with the
/// position of the preceding operator.
fn balanced(function: &str, first: Expr, mut more: Vec<(usize, Expr)>) -> Result<Expr, Issue> {
    let mut after = more.split_off(more.len() / 2).into_iter();
    let Some((at, middle)) = after.next() else { return Ok(first) };
    call(
        at,
        function,
        vec![balanced(function, first, more)?, balanced(function, middle, after.collect())?],
    )
}

/// Returns the dotted name of an expression that consists only of field selections, such as
/// `a.b.c`.
pub fn qualified_name(expression: &Expr) -> Option<String> {
    match &expression.kind {
        Kind::Ident(name) => Some(name.clone()),
        Kind::Select { operand, field, test: false, optional: false } => {
            Some(format!("{}.{field}", qualified_name(operand)?))
        }
        _ => None,
    }
}
