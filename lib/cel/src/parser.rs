//! The parser: builds an expression tree from tokens.
//!
//! <https://github.com/google/cel-spec/blob/master/doc/langdef.md#syntax>

use crate::{
    ast::{Expr, Kind, ListElement, MapEntry, ObjectField},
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

/// Parses an expression. `allows_bind` enables the `cel.bind` macro.
pub fn parse(source: &str, allows_bind: bool) -> Result<Expr, Issue> {
    let mut parser = Parser { tokens: lexer::tokens(source)?, next: 0, depth: 0, allows_bind };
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
    allows_bind: bool,
}

impl Parser {
    fn peek(&self) -> &Token {
        &self.tokens[self.next].token
    }

    fn offset(&self) -> usize {
        self.tokens[self.next].offset
    }

    fn advance(&mut self) -> Token {
        let token = self.tokens[self.next].token.clone();
        if self.next + 1 < self.tokens.len() {
            self.next += 1;
        }
        token
    }

    fn accept(&mut self, symbol: &'static str) -> bool {
        let found = matches!(self.peek(), Token::Symbol(found) if *found == symbol);
        if found {
            self.advance();
        }
        found
    }

    fn expect(&mut self, symbol: &'static str) -> Result<(), Issue> {
        if self.accept(symbol) {
            Ok(())
        } else {
            Err(self.unexpected(&self.peek().clone(), &format!("'{symbol}'")))
        }
    }

    fn unexpected(&self, token: &Token, expected: &str) -> Issue {
        // cel-go's ANTLR parser reports "extraneous" if the expected token follows the unexpected
        // one.
        let is_last = self.next + 2 == self.tokens.len();
        let kind = if expected == "<EOF>" && is_last { "extraneous" } else { "mismatched" };
        let message = format!("Syntax error: {kind} input '{}' expecting {expected}", token.text());
        Issue { offset: self.offset(), message }
    }

    /// Enters a bracket or unary operator. Each level uses stack space, so the functions on the
    /// recursive path are kept small.
    fn enter_nesting(&mut self) -> Result<(), Issue> {
        self.depth += 1;
        if self.depth <= DEPTH_MAX {
            return Ok(());
        }
        Err(Issue {
            offset: self.offset(),
            message: format!("expression recursion limit exceeded: {DEPTH_MAX}"),
        })
    }

    fn expression(&mut self) -> Result<Expr, Issue> {
        self.enter_nesting()?;
        let mut expression = self.logical_or()?;
        if matches!(self.peek(), Token::Symbol("?")) {
            expression = self.conditional(expression)?;
        }
        self.depth -= 1;
        Ok(expression)
    }

    fn conditional(&mut self, condition: Expr) -> Result<Expr, Issue> {
        let offset = self.offset();
        self.advance();
        let if_true = self.logical_or()?;
        self.expect(":")?;
        let if_false = self.expression()?;
        call(offset, "_?_:_", vec![condition, if_true, if_false])
    }

    /// Terms joined by `||`.
    fn logical_or(&mut self) -> Result<Expr, Issue> {
        let first = self.logical_and()?;
        if matches!(self.peek(), Token::Symbol("||")) {
            self.logical_chain(first, "||", Self::logical_and)
        } else {
            Ok(first)
        }
    }

    /// Terms joined by `&&`.
    fn logical_and(&mut self) -> Result<Expr, Issue> {
        let first = self.binary(0)?;
        if matches!(self.peek(), Token::Symbol("&&")) {
            self.logical_chain(first, "&&", |parser| parser.binary(0))
        } else {
            Ok(first)
        }
    }

    fn logical_chain(
        &mut self,
        first: Expr,
        symbol: &'static str,
        term: fn(&mut Self) -> Result<Expr, Issue>,
    ) -> Result<Expr, Issue> {
        let mut terms = Vec::new();
        loop {
            let offset = self.offset();
            if !self.accept(symbol) {
                return balanced_tree(&format!("_{symbol}_"), first, terms);
            }
            terms.push((offset, term(self)?));
        }
    }

    /// Parses left-associative binary operators of precedence `min_precedence` or higher.
    fn binary(&mut self, min_precedence: usize) -> Result<Expr, Issue> {
        let mut left = self.unary()?;
        while let Some((level, function)) = self.operator(min_precedence) {
            left = self.operation(left, level, function)?;
        }
        Ok(left)
    }

    /// Peeks at the next operator, if its precedence is `min_precedence` or higher.
    fn operator(&self, min_precedence: usize) -> Option<(usize, &'static str)> {
        let Token::Symbol(symbol) = self.peek() else { return None };
        let find_in_level = |(level, operators): (usize, &&[(&str, &'static str)])| {
            operators
                .iter()
                .find(|(candidate, _)| candidate == symbol)
                .map(|(_, function)| (level, *function))
        };
        OPERATORS.iter().enumerate().skip(min_precedence).find_map(find_in_level)
    }

    fn operation(
        &mut self,
        left: Expr,
        level: usize,
        function: &'static str,
    ) -> Result<Expr, Issue> {
        let offset = self.offset();
        self.advance();
        let right = self.binary(level + 1)?;
        call(offset, function, vec![left, right])
    }

    fn unary(&mut self) -> Result<Expr, Issue> {
        let operand = match self.peek() {
            Token::Symbol("!") => return self.prefix_operation("!_"),
            Token::Symbol("-") => match self.negative_literal() {
                Some(number) => number?,
                None => return self.prefix_operation("-_"),
            },
            Token::Symbol("(") => self.parenthesized()?,
            _ => self.primary()?,
        };
        self.member(operand)
    }

    fn prefix_operation(&mut self, function: &'static str) -> Result<Expr, Issue> {
        let offset = self.offset();
        self.advance();
        self.enter_nesting()?;
        let operand = self.unary()?;
        self.depth -= 1;
        call(offset, function, vec![operand])
    }

    /// Parses a negative number literal, if one comes next.
    fn negative_literal(&mut self) -> Option<Result<Expr, Issue>> {
        let offset = self.offset();
        let value = match &self.tokens.get(self.next + 1)?.token {
            Token::Literal(Value::Int(i64::MIN)) => Value::Int(i64::MIN),
            Token::Literal(Value::Int(number)) => Value::Int(-number),
            Token::Literal(Value::Double(number)) => Value::Double(-number),
            _ => return None,
        };
        self.advance();
        self.advance();
        Some(Expr::new(offset, Kind::Literal(value)))
    }

    fn parenthesized(&mut self) -> Result<Expr, Issue> {
        self.advance();
        let inner = self.expression()?;
        self.expect(")")?;
        Ok(inner)
    }

    fn member(&mut self, mut operand: Expr) -> Result<Expr, Issue> {
        loop {
            operand = match self.peek() {
                Token::Symbol(".") if self.is_member_call() => self.member_call(operand)?,
                Token::Symbol("." | ".?") => self.selection(operand)?,
                Token::Symbol("[" | "[?") => self.index(operand)?,
                Token::Symbol("{") => match qualified_name(&operand) {
                    Some(name) => self.object(name)?,
                    None => return Ok(operand),
                },
                _ => return Ok(operand),
            }
        }
    }

    /// Whether the next tokens are `.name(`.
    fn is_member_call(&self) -> bool {
        self.tokens.get(self.next + 2).is_some_and(|next| matches!(next.token, Token::Symbol("(")))
    }

    /// `.function(arguments)`.
    fn member_call(&mut self, target: Expr) -> Result<Expr, Issue> {
        self.advance();
        let function = self.field()?;
        let open_offset = self.offset();
        self.advance();
        let arguments = self.arguments(")")?;
        if self.allows_bind && macros::is_bind(&target, &function, &arguments) {
            return macros::bind(open_offset, arguments);
        }
        macros::call(open_offset, Some(target), function, arguments)
    }

    /// `.field` and `.?field`.
    fn selection(&mut self, operand: Expr) -> Result<Expr, Issue> {
        let offset = self.offset();
        let optional = matches!(self.advance(), Token::Symbol(".?"));
        let field = self.field()?;
        Expr::new(offset, Kind::Select { operand: Box::new(operand), field, test: false, optional })
    }

    fn index(&mut self, operand: Expr) -> Result<Expr, Issue> {
        let offset = self.offset();
        let optional = matches!(self.advance(), Token::Symbol("[?"));
        let index = Box::new(self.expression()?);
        self.expect("]")?;
        Expr::new(offset, Kind::Index { operand: Box::new(operand), index, optional })
    }

    fn object(&mut self, name: String) -> Result<Expr, Issue> {
        let offset = self.offset();
        self.advance();
        let fields = self.fields()?;
        Expr::new(offset, Kind::Object { name, fields })
    }

    fn field(&mut self) -> Result<String, Issue> {
        match self.advance() {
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

    fn fields(&mut self) -> Result<Vec<ObjectField>, Issue> {
        let mut fields = Vec::new();
        while !self.accept("}") {
            let optional = self.accept("?");
            let name = self.field()?;
            self.expect(":")?;
            fields.push(ObjectField { name, value: self.expression()?, optional });
            if !self.accept(",") {
                self.expect("}")?;
                break;
            }
        }
        Ok(fields)
    }

    fn primary(&mut self) -> Result<Expr, Issue> {
        let offset = self.offset();
        match self.advance() {
            // The lexer's token for 2^63, which is valid only after a minus sign.
            Token::Literal(Value::Int(i64::MIN)) => {
                Err(Issue { offset, message: "invalid int literal".to_owned() })
            }
            Token::Literal(value) => Expr::new(offset, Kind::Literal(value)),
            Token::Symbol(bracket @ ("[" | "[?")) => self.list(offset, bracket == "[?"),
            Token::Symbol("{") => self.map(offset),
            // A leading dot selects the root scope. It has no effect, because no CEL container is
            // set.
            Token::Symbol(".") => {
                let name = self.field()?;
                self.identifier_or_call(offset, name)
            }
            Token::Ident(name) => self.identifier_or_call(offset, name),
            other => {
                self.next -= usize::from(!matches!(other, Token::End));
                let expected = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', \
                                NUM_FLOAT, NUM_INT, NUM_UINT, STRING, BYTES, IDENTIFIER}";
                Err(self.unexpected(&other, expected))
            }
        }
    }

    fn identifier_or_call(&mut self, offset: usize, name: String) -> Result<Expr, Issue> {
        if names::is_reserved(&name) {
            return Err(Issue { offset, message: format!("reserved identifier: {name}") });
        }
        let open_offset = self.offset();
        if self.accept("(") {
            let arguments = self.arguments(")")?;
            return macros::call(open_offset, None, name, arguments);
        }
        Expr::new(offset, Kind::Ident(name))
    }

    fn list(&mut self, offset: usize, mut optional: bool) -> Result<Expr, Issue> {
        let mut items = Vec::new();
        while !self.accept("]") {
            optional |= self.accept("?");
            items.push(ListElement { value: self.expression()?, optional });
            optional = false;
            if !self.accept(",") {
                self.expect("]")?;
                break;
            }
        }
        Expr::new(offset, Kind::List(items))
    }

    fn map(&mut self, offset: usize) -> Result<Expr, Issue> {
        let mut entries = Vec::new();
        while !self.accept("}") {
            let optional = self.accept("?");
            let key = self.expression()?;
            self.expect(":")?;
            entries.push(MapEntry { key, value: self.expression()?, optional });
            if !self.accept(",") {
                self.expect("}")?;
                break;
            }
        }
        Expr::new(offset, Kind::Map(entries))
    }
}

fn call(offset: usize, function: &str, arguments: Vec<Expr>) -> Result<Expr, Issue> {
    Expr::new(offset, Kind::Call { target: None, function: function.to_owned(), arguments })
}

/// Joins terms into a balanced tree, since there may be thousands. `terms` pairs each term with the
/// position of the preceding operator.
fn balanced_tree(
    function: &str,
    first: Expr,
    mut terms: Vec<(usize, Expr)>,
) -> Result<Expr, Issue> {
    let mut after = terms.split_off(terms.len() / 2).into_iter();
    let Some((offset, middle)) = after.next() else { return Ok(first) };
    call(
        offset,
        function,
        vec![
            balanced_tree(function, first, terms)?,
            balanced_tree(function, middle, after.collect())?,
        ],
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
