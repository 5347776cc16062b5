//! Parses the SQL of a custom metric. Only a fixed set of expressions is accepted, so a formula can read nothing
//! but its own row.

use std::cmp::Ordering;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, UnaryOperator, Value,
};
use starling_statistics::quality::RatioTerm;
use starling_statistics::quality::class_names::are_same;

use super::expression::{Cell, Column, Fault, Node};
use crate::inference_log::condition::parse_expression;

const CHARACTERS_MAX: usize = 1_000;
const NODES_MAX: usize = 100;
const DEPTH_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormulaError {
    #[error("the SQL has more than {CHARACTERS_MAX} characters, {NODES_MAX} terms or {DEPTH_MAX} levels")]
    TooLarge,
    #[error("the SQL is not understood: {0}")]
    Syntax(String),
    #[error("the SQL must be avg(X) or sum(X) / sum(Y), without DISTINCT, FILTER or OVER")]
    NoRatio,
    #[error("`{0}` is unknown; the names are label, prediction, score, inputs.NAME and kept.NAME")]
    UnknownName(String),
    #[error(
        "`{0}` is not allowed; use literals, + - * / %, comparisons, AND, OR, NOT, IS NULL, IN lists, CASE, abs, least, greatest, coalesce, ln, sqrt and power"
    )]
    NotAllowed(String),
}

/// `avg(X)` or `sum(X) / sum(Y)`.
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
        let mut aggregate = |wanted: &str, expr: &Expr| match plain_call(without_parentheses(expr)) {
            Some((name, arguments)) if name == wanted && arguments.len() == 1 => {
                translator.node(arguments[0])
            }
            _ => Err(FormulaError::NoRatio),
        };
        let (numerator, denominator) = match without_parentheses(&parsed) {
            Expr::BinaryOp { left, op: BinaryOperator::Divide, right } => {
                (aggregate("sum", left)?, Some(aggregate("sum", right)?))
            }
            other => (aggregate("avg", other)?, None),
        };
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
            ("avg(label) FILTER (WHERE score > 0)", "must be avg(X)"),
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
