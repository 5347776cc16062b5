//! Parses the SQL of a custom metric. Only a fixed set of expressions is accepted, so a formula can read nothing
//! but its own row.

use std::cmp::Ordering;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, CastKind, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, UnaryOperator, Value,
};
use starling_statistics::quality::RatioTerm;
use starling_statistics::quality::class_names::are_same;

use super::expression::{Cell, Column, Fault, Node};
use crate::tables::condition::parse_expression;

const CHARACTERS_MAX: usize = 1_000;
const NODES_MAX: usize = 100;
const DEPTH_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormulaError {
    #[error("the SQL has more than {CHARACTERS_MAX} characters, {NODES_MAX} terms or {DEPTH_MAX} levels")]
    TooLarge,
    #[error("the SQL is not understood: {0}")]
    Syntax(String),
    #[error(
        "the SQL must be avg(X) or a ratio of sums and counts, such as sum(X) / count(*), without DISTINCT or OVER"
    )]
    NoRatio,
    #[error("`{0}` is unknown; the names are label, prediction, score, inputs.NAME and kept.NAME")]
    UnknownName(String),
    #[error(
        "`{0}` is not allowed; use literals, + - * / %, comparisons, AND, OR, NOT, IS NULL, IN lists, BETWEEN, CASE, abs, least, greatest, coalesce, nullif, ln, sqrt, power, and casts to DOUBLE or of a condition to INT"
    )]
    NotAllowed(String),
}

/// `avg(X)` or `sum(X) / sum(Y)`. Counts, filters and constant factors are rewritten into X and Y.
#[derive(Debug)]
pub struct Formula {
    numerator: Node,
    /// `None` for `avg`.
    denominator: Option<Node>,
    /// The fields that the formula reads, such as `inputs.amount`.
    pub(super) fields: Vec<String>,
    pub(super) columns: Vec<Column>,
    /// The string literals that `label` or `prediction` is compared with.
    pub(super) classes: Vec<String>,
    /// The string literals.
    strings: Vec<String>,
}

impl Formula {
    pub fn parse(sql: &str) -> Result<Self, FormulaError> {
        // A long chain of operators parses into a deep tree, and printing that tree could overflow the stack.
        if sql.chars().count() > CHARACTERS_MAX
            || sql.matches(|sign: char| "+-*/%|&^<>=".contains(sign)).count() > NODES_MAX
        {
            return Err(FormulaError::TooLarge);
        }
        let parsed = parse_expression(sql).map_err(|error| FormulaError::Syntax(error.to_string()))?;
        let mut translator = Translator::default();
        let (numerator, denominator) = translator.ratio(&parsed)?;
        Ok(Self {
            numerator,
            denominator,
            fields: translator.fields,
            columns: translator.columns,
            classes: translator.classes,
            strings: translator.strings,
        })
    }

    /// Spells one of a version's `classes` as the SQL does. Otherwise `label = 'fraud'` would never be true for a
    /// version whose class is `Fraud`.
    pub(super) fn spell<'a>(&'a self, class: &'a str, classes: &[String]) -> &'a str {
        let is_exact = self.strings.iter().any(|text| text == class);
        let similar = self.strings.iter().find(|text| are_same(text, class) && !classes.contains(text));
        if is_exact { class } else { similar.map_or(class, String::as_str) }
    }

    pub(super) fn term(&self, row: &impl Fn(Column) -> Cell) -> Result<RatioTerm, Fault> {
        let numerator = self.numerator.number(row)?;
        let denominator = match &self.denominator {
            Some(denominator) => denominator.number(row)?.unwrap_or(0.0),
            None => f64::from(numerator.is_some()),
        };
        Ok(RatioTerm { numerator, denominator })
    }
}

fn without_parentheses(expr: &Expr) -> &Expr {
    if let Expr::Nested(inner) = expr { without_parentheses(inner) } else { expr }
}

/// The lower-case name and the arguments of a function call; `None` if it has a modifier such as `DISTINCT`.
fn plain_call(expr: &Expr) -> Option<(String, Vec<&Expr>)> {
    let Expr::Function(function) = expr else { return None };
    let FunctionArguments::List(list) = &function.args else { return None };
    let arguments = Vec::from_iter(list.args.iter().filter_map(|argument| match argument {
        FunctionArg::Unnamed(FunctionArgExpr::Expr(argument)) => Some(argument),
        _ => None,
    }));
    // Any modifier makes the call print differently from its name and arguments alone.
    let plain = format!(
        "{}({})",
        function.name,
        Vec::from_iter(arguments.iter().map(ToString::to_string)).join(", ")
    );
    (plain == function.to_string()).then(|| (function.name.to_string().to_lowercase(), arguments))
}

fn not(operand: Node) -> Node {
    Node::Unary(|flag| f64::from(flag == 0.0), Box::new(operand))
}

fn times(operand: Node, factor: f64) -> Node {
    Node::Binary(|left, right| left * right, Box::new([operand, Node::Literal(Cell::Number(factor))]))
}

fn constant(expr: &Expr) -> Option<f64> {
    match without_parentheses(expr) {
        Expr::Value(literal) if matches!(literal.value, Value::Number(..)) => {
            literal.to_string().parse().ok()
        }
        Expr::UnaryOp { op: UnaryOperator::Minus, expr } => Some(-constant(expr)?),
        _ => None,
    }
}

/// Splits an expression into an operand and a constant factor. A cast that keeps the value has the factor 1.
fn scaled(expr: &Expr) -> Option<(&Expr, f64)> {
    match without_parentheses(expr) {
        Expr::BinaryOp { left, op: BinaryOperator::Multiply, right } => {
            constant(left).map(|factor| (&**right, factor)).or_else(|| Some((left, constant(right)?)))
        }
        Expr::BinaryOp { left, op: BinaryOperator::Divide, right } => Some((left, constant(right)?.recip())),
        other => Some((cast_operand(other)?, 1.0)),
    }
}

/// The operand of a cast to a float, or of a condition to an integer. Other casts would round or parse.
fn cast_operand(expr: &Expr) -> Option<&Expr> {
    let Expr::Cast { kind: CastKind::Cast | CastKind::DoubleColon, expr: operand, data_type, .. } = expr
    else {
        return None;
    };
    let keeps_value = match data_type.to_string().to_uppercase().as_str() {
        "DOUBLE" | "DOUBLE PRECISION" | "FLOAT" | "FLOAT4" | "FLOAT8" | "FLOAT64" | "REAL" => true,
        "INT" | "INTEGER" | "BIGINT" | "SMALLINT" | "TINYINT" | "INT4" | "INT8" | "INT64" => {
            is_condition(operand)
        }
        _ => false,
    };
    keeps_value.then_some(operand)
}

fn is_condition(expr: &Expr) -> bool {
    use BinaryOperator::{And, Eq, Gt, GtEq, Lt, LtEq, NotEq, Or};
    matches!(
        without_parentheses(expr),
        Expr::BinaryOp { op: And | Or | Eq | NotEq | Lt | LtEq | Gt | GtEq, .. }
            | Expr::UnaryOp { op: UnaryOperator::Not, .. }
            | Expr::IsNull(_)
            | Expr::IsNotNull(_)
            | Expr::InList { .. }
            | Expr::Between { .. }
    )
}

#[derive(Default)]
struct Translator {
    fields: Vec<String>,
    columns: Vec<Column>,
    strings: Vec<String>,
    classes: Vec<String>,
    nodes: usize,
    depth: usize,
}

impl Translator {
    /// Returns what each row adds to the numerator and to the denominator, which an average does not have.
    fn ratio(&mut self, expr: &Expr) -> Result<(Node, Option<Node>), FormulaError> {
        if let Some((operand, factor)) = scaled(expr) {
            let (numerator, denominator) = self.ratio(operand)?;
            return Ok((times(numerator, factor), denominator));
        }

        match without_parentheses(expr) {
            Expr::BinaryOp { left, op: BinaryOperator::Divide, right } => {
                Ok((self.total(left, false)?, Some(self.total(right, true)?)))
            }
            other => Ok((self.aggregate(other, &["avg"])?, None)),
        }
    }

    /// Returns what each row adds to a sum or a count.
    fn total(&mut self, expr: &Expr, is_denominator: bool) -> Result<Node, FormulaError> {
        let expr = without_parentheses(expr);
        // A ratio has no value if its denominator is 0, with or without `nullif`.
        let guarded = plain_call(expr).and_then(|(name, arguments)| match (name.as_str(), &arguments[..]) {
            ("nullif", [operand, zero]) if is_denominator && constant(zero) == Some(0.0) => {
                Some((*operand, 1.0))
            }
            _ => None,
        });
        let Some((operand, factor)) = guarded.or_else(|| scaled(expr)) else {
            return self.aggregate(expr, &["sum", "count"]);
        };

        Ok(times(self.total(operand, is_denominator)?, factor))
    }

    /// Translates a call of one of the `allowed` aggregates, with its `FILTER`.
    fn aggregate(&mut self, expr: &Expr, allowed: &[&str]) -> Result<Node, FormulaError> {
        let Expr::Function(mut function) = expr.clone() else { return Err(FormulaError::NoRatio) };
        let filter = function.filter.take();
        let call = Expr::Function(function);
        let name = call.to_string().to_lowercase();
        let is_count = name.starts_with("count(");

        let value = match plain_call(&call) {
            None if name == "count(*)" && allowed.contains(&"count") => Node::Literal(Cell::Number(1.0)),
            Some((name, arguments)) if allowed.contains(&name.as_str()) && arguments.len() == 1 => {
                let value = self.node(arguments[0])?;
                if is_count { not(Node::IsNull(Box::new(value))) } else { value }
            }
            _ => return Err(FormulaError::NoRatio),
        };

        let Some(filter) = filter else { return Ok(value) };
        let otherwise = Node::Literal(if is_count { Cell::Number(0.0) } else { Cell::Null });
        Ok(Node::Case(vec![[self.node(&filter)?, value]], Box::new(otherwise)))
    }

    fn node(&mut self, expr: &Expr) -> Result<Node, FormulaError> {
        self.nodes += 1;
        self.depth += 1;
        if self.nodes > NODES_MAX || self.depth > DEPTH_MAX {
            return Err(FormulaError::TooLarge);
        }
        let node = self.translate(without_parentheses(expr))?;
        self.depth -= 1;
        node.ok_or_else(|| FormulaError::NotAllowed(expr.to_string()))
    }

    fn pair(&mut self, left: &Expr, right: &Expr) -> Result<Box<[Node; 2]>, FormulaError> {
        let pair = [self.node(left)?, self.node(right)?];
        if let [Node::Column(column), Node::Literal(Cell::Text(class))]
        | [Node::Literal(Cell::Text(class)), Node::Column(column)] = &pair
            && matches!(column, Column::Label | Column::Prediction)
        {
            self.classes.push(class.to_string());
        }
        Ok(Box::new(pair))
    }

    fn equal(&mut self, left: &Expr, right: &Expr) -> Result<Node, FormulaError> {
        Ok(Node::Compare(Ordering::is_eq, self.pair(left, right)?))
    }

    fn list(&mut self, operands: &[&Expr]) -> Result<Vec<Node>, FormulaError> {
        operands.iter().map(|operand| self.node(operand)).collect()
    }

    /// `None` if the form is not allowed.
    fn translate(&mut self, expr: &Expr) -> Result<Option<Node>, FormulaError> {
        Ok(Some(match expr {
            Expr::Identifier(_) | Expr::CompoundIdentifier(_) => {
                let column = self.column(expr).ok_or_else(|| FormulaError::UnknownName(expr.to_string()))?;
                self.columns.push(column);
                Node::Column(column)
            }
            Expr::Value(literal) => {
                if let Value::SingleQuotedString(text) = &literal.value {
                    self.strings.push(text.clone());
                }
                return Ok(literal_of(&literal.value).map(Node::Literal));
            }
            Expr::UnaryOp { op: UnaryOperator::Plus, expr } => self.node(expr)?,
            Expr::UnaryOp { op: UnaryOperator::Minus, expr } => match self.node(expr)? {
                Node::Literal(Cell::Number(number)) => Node::Literal(Cell::Number(-number)),
                operand => Node::Unary(|number| -number, Box::new(operand)),
            },
            Expr::UnaryOp { op: UnaryOperator::Not, expr } => not(self.node(expr)?),
            Expr::BinaryOp { left, op, right } => return Ok(operation(op, self.pair(left, right)?)),
            Expr::IsNull(operand) => Node::IsNull(Box::new(self.node(operand)?)),
            Expr::IsNotNull(operand) => not(Node::IsNull(Box::new(self.node(operand)?))),
            Expr::InList { expr, list, negated } => {
                // `x IN (a, b)` becomes `x = a OR x = b`.
                let any = Node::Logic(
                    true,
                    list.iter().map(|item| self.equal(expr, item)).collect::<Result<_, _>>()?,
                );
                if *negated { not(any) } else { any }
            }
            Expr::Between { expr, negated, low, high } => {
                let above = Node::Compare(Ordering::is_ge, self.pair(expr, low)?);
                let below = Node::Compare(Ordering::is_le, self.pair(expr, high)?);
                let both = Node::Logic(false, vec![above, below]);
                if *negated { not(both) } else { both }
            }
            Expr::Cast { .. } => {
                let Some(operand) = cast_operand(expr) else { return Ok(None) };
                times(self.node(operand)?, 1.0)
            }
            Expr::Case { operand, conditions, else_result, .. } => {
                let mut branches = Vec::new();
                for branch in conditions {
                    let condition = match operand {
                        Some(operand) => self.equal(operand, &branch.condition)?,
                        None => self.node(&branch.condition)?,
                    };
                    branches.push([condition, self.node(&branch.result)?]);
                }
                let default = else_result.as_ref().map(|default| self.node(default)).transpose()?;
                Node::Case(branches, Box::new(default.unwrap_or(Node::Literal(Cell::Null))))
            }
            _ => return self.call(expr),
        }))
    }

    fn call(&mut self, expr: &Expr) -> Result<Option<Node>, FormulaError> {
        let Some((name, arguments)) = plain_call(expr) else { return Ok(None) };
        Ok(Some(match (name.as_str(), &arguments[..]) {
            ("abs", [operand]) => Node::Unary(f64::abs, Box::new(self.node(operand)?)),
            ("ln", [operand]) => Node::Unary(f64::ln, Box::new(self.node(operand)?)),
            ("sqrt", [operand]) => Node::Unary(f64::sqrt, Box::new(self.node(operand)?)),
            ("power", [base, exponent]) => Node::Binary(f64::powf, self.pair(base, exponent)?),
            ("least", [_, ..]) => Node::Extreme(Ordering::Less, self.list(&arguments)?),
            ("greatest", [_, ..]) => Node::Extreme(Ordering::Greater, self.list(&arguments)?),
            ("nullif", [value, other]) => {
                let branch = [self.equal(value, other)?, Node::Literal(Cell::Null)];
                Node::Case(vec![branch], Box::new(self.node(value)?))
            }
            ("coalesce", [_, ..]) => Node::Coalesce(self.list(&arguments)?),
            _ => return Ok(None),
        }))
    }

    fn column(&mut self, expr: &Expr) -> Option<Column> {
        let parts = match expr {
            Expr::Identifier(name) => std::slice::from_ref(name),
            Expr::CompoundIdentifier(parts) => parts,
            _ => return None,
        };
        let (first, rest) = parts.split_first()?;
        match (first.value.to_lowercase().as_str(), rest) {
            ("label", []) => Some(Column::Label),
            ("prediction", []) => Some(Column::Prediction),
            ("score", []) => Some(Column::Score),
            (prefix @ ("inputs" | "kept"), [name]) => {
                let field = format!("{prefix}.{}", name.value);
                if !self.fields.contains(&field) {
                    self.fields.push(field.clone());
                }
                self.fields.iter().position(|known| *known == field).map(Column::Field)
            }
            _ => None,
        }
    }
}

fn literal_of(value: &Value) -> Option<Cell> {
    match value {
        Value::Null => Some(Cell::Null),
        Value::Boolean(flag) => Some(Cell::Number(f64::from(*flag))),
        Value::Number(digits, _) => digits.parse().ok().map(Cell::Number),
        Value::SingleQuotedString(text) => Some(Cell::Text(text.as_str().into())),
        _ => None,
    }
}

fn operation(operator: &BinaryOperator, operands: Box<[Node; 2]>) -> Option<Node> {
    Some(match operator {
        BinaryOperator::Plus => Node::Binary(|left, right| left + right, operands),
        BinaryOperator::Minus => Node::Binary(|left, right| left - right, operands),
        BinaryOperator::Multiply => Node::Binary(|left, right| left * right, operands),
        BinaryOperator::Divide => Node::Binary(|left, right| left / right, operands),
        BinaryOperator::Modulo => Node::Binary(|left, right| left % right, operands),
        BinaryOperator::Eq => Node::Compare(Ordering::is_eq, operands),
        BinaryOperator::NotEq => Node::Compare(Ordering::is_ne, operands),
        BinaryOperator::Lt => Node::Compare(Ordering::is_lt, operands),
        BinaryOperator::LtEq => Node::Compare(Ordering::is_le, operands),
        BinaryOperator::Gt => Node::Compare(Ordering::is_gt, operands),
        BinaryOperator::GtEq => Node::Compare(Ordering::is_ge, operands),
        BinaryOperator::And => Node::Logic(false, Vec::from(*operands)),
        BinaryOperator::Or => Node::Logic(true, Vec::from(*operands)),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_float32_equals_the_literal_that_it_was_sent_as() {
        for (sql, value, expected) in [
            ("avg(inputs.x > 0.3)", 0.3_f32, 0.0),
            ("avg(0.7 <= score)", 0.7, 1.0),
            ("avg(inputs.x IN (-0.1))", -0.1, 1.0),
            ("avg(kept.id = 16777217)", 16_777_216.0, 0.0),
        ] {
            let term = Formula::parse(sql).unwrap().term(&|_| Cell::Number(f64::from(value))).unwrap();
            assert_eq!(term.numerator, Some(expected), "{sql}");
        }
    }

    #[test]
    fn a_custom_metric_is_refused_with_its_reason() {
        for (sql, reason) in [
            ("sum(label)", "must be avg(X)"),
            ("avg(DISTINCT label)", "must be avg(X)"),
            ("count(*)", "must be avg(X)"),
            ("sum(label) / count(DISTINCT label)", "must be avg(X)"),
            ("nullif(sum(label), 0) / count(*)", "must be avg(X)"),
            ("sum(label) / nullif(count(*), 1)", "must be avg(X)"),
            ("1 - avg(label)", "must be avg(X)"),
            ("avg(score::int)", "is not allowed"),
            ("avg(CAST(score AS DECIMAL(3, 1)))", "is not allowed"),
            ("avg(label) OVER ()", "must be avg(X)"),
            ("avg(label) FROM other", "should end before 'FROM'"),
            ("avg(label); DROP TABLE other", "should end before ';'"),
            ("avg(amount)", "`amount` is unknown"),
            ("avg(outputs.p)", "is unknown"),
            ("avg(inputs.x[1])", "is not allowed"),
            ("avg((SELECT 1 FROM other))", "is not allowed"),
            ("avg(label IN (SELECT 1))", "is not allowed"),
            ("avg(random())", "`random()` is not allowed"),
            ("avg(label - avg(label))", "`avg(label)` is not allowed"),
            (&format!("avg({}1)", "1+".repeat(16)), "16 levels"),
            (&format!("avg({}1)", "1+".repeat(490)), "16 levels"),
            (&format!("avg(least({}1))", "1,".repeat(100)), "100 terms"),
            (&format!("avg(1{})", " ".repeat(1_000)), "1000 characters"),
        ] {
            let error = Formula::parse(sql).unwrap_err().to_string();
            assert!(error.contains(reason), "{sql}: {error}");
        }
    }
}
