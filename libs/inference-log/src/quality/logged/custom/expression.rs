//! The expression of a custom metric, and its value for one row, with SQL's rules for NULL. Does no I/O.

use std::cmp::Ordering;
use std::sync::Arc;

use starling_statistics::quality::class_names::as_flag;

/// A value in an expression. True and false are the numbers 1 and 0.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Cell {
    Null,
    Number(f64),
    /// One of two classes such as `No` and `Yes`. It acts as this number, but can also be compared with text
    /// that names a class.
    Flag(f64),
    /// A logged integer that a float may have rounded, such as an id. Only `IS NULL` can use it.
    LongInteger,
    Text(Arc<str>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Column {
    Label,
    Prediction,
    Score,
    /// An index into the formula's fields.
    Field(usize),
}

#[derive(Debug)]
pub(super) enum Node {
    Literal(Cell),
    Column(Column),
    Unary(fn(f64) -> f64, Box<Node>),
    Binary(fn(f64, f64) -> f64, Box<[Node; 2]>),
    Compare(fn(Ordering) -> bool, Box<[Node; 2]>),
    /// `OR` or `AND`. The `bool` is the operand value that decides the result: true for `OR`, and false for `AND`.
    Logic(bool, Vec<Node>),
    IsNull(Box<Node>),
    /// Conditions with their results, and the default.
    Case(Vec<[Node; 2]>, Box<Node>),
    Coalesce(Vec<Node>),
    /// `least` or `greatest`, which skip NULL.
    Extreme(Ordering, Vec<Node>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    TextAsNumber,
    LongInteger,
    NotFinite,
}

impl Cell {
    fn from_flag(flag: Option<bool>) -> Self {
        flag.map_or(Self::Null, |flag| Self::Number(f64::from(flag)))
    }

    fn from_result(number: Option<f64>) -> Result<Self, Fault> {
        match number {
            Some(number) if !number.is_finite() => Err(Fault::NotFinite),
            _ => Ok(number.map_or(Self::Null, Self::Number)),
        }
    }

    pub(super) fn compare(&self, other: &Self) -> Result<Option<Ordering>, Fault> {
        match (self, other) {
            (Self::Null, _) | (_, Self::Null) => Ok(None),
            (Self::LongInteger, _) | (_, Self::LongInteger) => Err(Fault::LongInteger),
            (Self::Number(one) | Self::Flag(one), Self::Number(other) | Self::Flag(other)) => {
                Ok(one.partial_cmp(other))
            }
            (Self::Flag(number), Self::Text(text)) => {
                let flag = as_flag(text).ok_or(Fault::TextAsNumber)?;
                Ok(Some((*number > 0.0).cmp(&flag)))
            }
            (Self::Text(_), Self::Flag(_)) => Ok(other.compare(self)?.map(Ordering::reverse)),
            (Self::Text(one), Self::Text(other)) => Ok(Some(one.cmp(other))),
            _ => Err(Fault::TextAsNumber),
        }
    }
}

impl Node {
    pub(super) fn number(&self, row: &impl Fn(Column) -> Cell) -> Result<Option<f64>, Fault> {
        match self.evaluate(row)? {
            Cell::Null => Ok(None),
            Cell::Number(number) | Cell::Flag(number) => Ok(Some(number)),
            Cell::LongInteger => Err(Fault::LongInteger),
            Cell::Text(_) => Err(Fault::TextAsNumber),
        }
    }

    fn flag(&self, row: &impl Fn(Column) -> Cell) -> Result<Option<bool>, Fault> {
        Ok(self.number(row)?.map(|number| number != 0.0))
    }

    /// Whether this node is a literal that equals `cell` once rounded to `float32`. This makes `x = 0.3` true for a
    /// `float32` input that was sent as 0.3. It does not apply to integers, which are compared exactly.
    fn rounds_to(&self, cell: &Cell) -> bool {
        let (Self::Literal(Cell::Number(literal)), Cell::Number(number)) = (self, cell) else { return false };
        *number == f64::from(*literal as f32) && number.fract() != 0.0
    }

    fn evaluate(&self, row: &impl Fn(Column) -> Cell) -> Result<Cell, Fault> {
        match self {
            Self::Literal(cell) => Ok(cell.clone()),
            Self::Column(column) => Ok(row(*column)),
            Self::Unary(function, operand) => Cell::from_result(operand.number(row)?.map(function)),
            Self::Binary(function, operands) => {
                let numbers = operands[0].number(row)?.zip(operands[1].number(row)?);
                Cell::from_result(numbers.map(|(left, right)| function(left, right)))
            }
            Self::Compare(holds, operands) => {
                let left = operands[0].evaluate(row)?;
                let right = operands[1].evaluate(row)?;
                let is_rounded = operands[0].rounds_to(&right) || operands[1].rounds_to(&left);
                let order = if is_rounded { Some(Ordering::Equal) } else { left.compare(&right)? };
                Ok(Cell::from_flag(order.map(holds)))
            }
            Self::Logic(decisive, operands) => {
                let mut result = Some(!decisive);
                for operand in operands {
                    match operand.flag(row)? {
                        Some(flag) if flag == *decisive => return Ok(Cell::from_flag(Some(flag))),
                        Some(_) => {}
                        None => result = None,
                    }
                }
                Ok(Cell::from_flag(result))
            }
            Self::IsNull(operand) => Ok(Cell::from_flag(Some(operand.evaluate(row)? == Cell::Null))),
            Self::Case(branches, default) => {
                for [condition, result] in branches {
                    if condition.flag(row)? == Some(true) {
                        return result.evaluate(row);
                    }
                }
                default.evaluate(row)
            }
            Self::Coalesce(operands) => operands
                .iter()
                .map(|operand| operand.evaluate(row))
                .find(|cell| *cell != Ok(Cell::Null))
                .unwrap_or(Ok(Cell::Null)),
            Self::Extreme(side, operands) => operands.iter().try_fold(Cell::Null, |best, operand| {
                let cell = operand.evaluate(row)?;
                Ok(if best == Cell::Null || cell.compare(&best)? == Some(*side) { cell } else { best })
            }),
        }
    }
}
