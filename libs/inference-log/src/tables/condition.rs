//! Translates the condition of `starling forget`, which erases logged rows, to SQL. `inputs.customer = 'c-17'`
//! also finds rows that store the value as a hash or in a column of another type.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema};
use datafusion::sql::sqlparser::ast::{
    AccessExpr, BinaryOperator, Expr, Ident, Subscript, UnaryOperator, Value, VisitMut, VisitorMut,
    visit_expressions,
};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;
use datafusion::sql::sqlparser::tokenizer::{Token, Tokenizer};
use starling_rows::RowsError;
use starling_rows::sink::delta::storable;
use starling_strings::{sql_identifier, sql_string};

use super::column_names::{ValueColumns, value_columns};
use super::requests::fields_of;

/// The column of routing keys, which may be recorded as hashes.
const KEY: &str = "key";
const PARAMETERS: &str = "parameters";
/// The name of a pass-through field begins with this.
pub(super) const KEPT_PREFIX: &str = "kept.";
/// Matches a hash, or a list that contains one: 16 bytes in URL-safe Base64, whose last character carries 2
/// bits. The mark of its key may come first.
const HASHED: &str = "(^| )(k[0-9a-f]{6}[.])?[A-Za-z0-9_-]{21}[AQgw]( |$)";
const MARKED: &str = "(^| )k[0-9a-f]{6}[.][A-Za-z0-9_-]{21}[AQgw]( |$)";

type Hash = dyn Fn(&[u8]) -> Vec<String> + Send + Sync;

pub struct RowCondition {
    expr: Expr,
    hash: Box<Hash>,
}

/// A condition translated to the columns of one table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TableCondition {
    pub sql: String,
    /// Columns in the condition that the table does not have. They count as NULL.
    pub missing: BTreeSet<String>,
    /// Text columns that the condition compares other than by `=` and IN, each with the SQL that finds hashes
    /// in them.
    pub hashes: Vec<(String, String)>,
    /// For each text column that is compared by `=` or IN, the SQL that finds hashes of an unknown key.
    pub lost_keys: Vec<String>,
    /// The parts of `sql` that test only request parameters, and therefore apply to all rows of a request.
    pub request_conditions: BTreeSet<String>,
    /// By name, the SQL of the columns of each input and pass-through field that is compared by `=` or IN.
    pub compared_fields: BTreeMap<String, Vec<String>>,
}

/// Parses a text that is one expression over the fields of the log.
pub(crate) fn parse_expression(sql: &str) -> Result<Expr, RowsError> {
    let invalid = |error: &dyn std::fmt::Display| RowsError::Refused(error.to_string());
    let mut tokens = Tokenizer::new(&GenericDialect {}, sql).tokenize().map_err(|error| invalid(&error))?;
    quote_field_names(&mut tokens);
    let mut parser = Parser::new(&GenericDialect {}).with_tokens(tokens);
    let expr = parser.parse_expr().map_err(|error| invalid(&error))?;
    match parser.peek_token().token {
        Token::EOF => Ok(expr),
        rest => Err(RowsError::Refused(format!("it should end before '{rest}'"))),
    }
}

impl RowCondition {
    /// Parses the SQL. `hash` returns the hashes of a value under all known keys.
    pub fn parse(
        sql: &str,
        hash: impl Fn(&[u8]) -> Vec<String> + Send + Sync + 'static,
    ) -> Result<Self, RowsError> {
        let invalid = |reason: String| {
            RowsError::Refused(format!(
                "the condition is not understood: {reason}; an example is inputs.customer_id = 'c-17'"
            ))
        };
        let mut expr = parse_expression(sql).map_err(|error| invalid(error.to_string()))?;
        if let ControlFlow::Break(part) = expr.visit(&mut PathNormalizer) {
            return Err(invalid(format!("{part} is not the name of a column or of a field")));
        }
        Ok(Self { expr, hash: Box::new(hash) })
    }

    /// The path and the values of each `PATH = VALUE` and `PATH IN (VALUES)` that alone makes the condition true.
    /// For `a = 1 OR (b = 2 AND c = 3)`, that is only `a` with 1.
    pub fn ids(&self) -> Vec<(String, Vec<String>)> {
        let mut parts = vec![&self.expr];
        let mut ids = Vec::new();
        while let Some(part) = parts.pop() {
            match (part, equality(part)) {
                (Expr::Nested(inner), _) => parts.push(inner),
                (Expr::BinaryOp { left, op: BinaryOperator::Or, right }, _) => {
                    parts.extend([&**right, &**left])
                }
                (_, Some((path, values))) => {
                    ids.push((dotted_name(path), values.iter().flat_map(Literal::texts).collect()))
                }
                (_, None) => {}
            }
        }
        ids
    }

    /// Translates the condition for a table. Fails if it compares a column that has values of several types
    /// other than by `=` and IN.
    pub(super) fn for_table(&self, table: &Schema) -> Result<TableCondition, RowsError> {
        self.with_parts(table, &BTreeMap::new())
    }

    /// Like [`Self::for_table`], but `parts` maps some parts of the condition to replacement SQL.
    pub(super) fn with_parts(
        &self,
        table: &Schema,
        parts: &BTreeMap<String, String>,
    ) -> Result<TableCondition, RowsError> {
        let mut predicate = TableCondition::default();
        let sql = self.translate(&self.expr, table, parts, &mut predicate)?;
        Ok(TableCondition { sql, ..predicate })
    }

    /// SQL for the rows that would match if the `absent` pass-through fields had the wanted values. `None` if the other
    /// fields are enough to search the rows.
    pub(super) fn assuming(
        &self,
        table: &Schema,
        absent: &BTreeSet<String>,
    ) -> Result<Option<String>, RowsError> {
        let mut expr = self.expr.clone();
        if assume_matching(&mut expr, absent) != Some(false) {
            return Ok(None);
        }
        self.translate(&expr, table, &BTreeMap::new(), &mut TableCondition::default()).map(Some)
    }

    fn translate(
        &self,
        expr: &Expr,
        table: &Schema,
        parts: &BTreeMap<String, String>,
        predicate: &mut TableCondition,
    ) -> Result<String, RowsError> {
        match expr {
            Expr::Nested(inner) => self.translate(inner, table, parts, predicate),
            Expr::BinaryOp { left, op: op @ (BinaryOperator::And | BinaryOperator::Or), right } => {
                let left = self.translate(left, table, parts, predicate)?;
                Ok(format!("({left} {op} {})", self.translate(right, table, parts, predicate)?))
            }
            _ => {
                let sql = self.translate_part(expr, table, predicate)?;
                if names_only_parameters(expr) && table.field_with_name(PARAMETERS).is_ok() {
                    predicate.request_conditions.insert(sql.clone());
                }
                Ok(parts.get(&sql).cloned().unwrap_or(sql))
            }
        }
    }

    fn translate_part(
        &self,
        expr: &Expr,
        table: &Schema,
        predicate: &mut TableCondition,
    ) -> Result<String, RowsError> {
        match equality(expr) {
            Some((path, values)) if may_have_variants(path) => {
                let counterpart_columns = counterpart_path(path)
                    .map(|counterpart_path| columns(table, &counterpart_path))
                    .unwrap_or_default();
                let columns = [columns(table, path), counterpart_columns].concat();
                if columns.is_empty() {
                    predicate.missing.insert(dotted_name(path));
                }

                let hashes = (self.hash)(b"");
                let marks = hashes.iter().filter_map(|hash| Some(hash.split_once('.')?.0));
                predicate.lost_keys.extend(columns.iter().filter_map(Column::texts).map(|texts| {
                    let is_marked = format!("regexp_like({texts}, '{MARKED}')");
                    marks
                        .clone()
                        .fold(is_marked, |sql, mark| format!("{sql} AND strpos({texts}, '{mark}.') = 0"))
                }));

                let column_condition = |Column { sql, field, preferred_columns }: &Column<'_>| {
                    let equal = equal(sql, &storable(field.data_type()), &values, &*self.hash)?;
                    Some(
                        preferred_columns
                            .iter()
                            .fold(equal, |sql, own| format!("(({sql}) AND {own} IS NULL)")),
                    )
                };
                let all: Vec<String> = columns.iter().filter_map(column_condition).collect();
                let sql = if all.is_empty() { "FALSE".to_owned() } else { format!("({})", all.join(" OR ")) };

                if counterpart_path(path).is_some() {
                    let columns = Vec::from_iter(columns.iter().map(|column| column.sql.clone()));
                    predicate.compared_fields.insert(dotted_name(path), columns);
                }

                Ok(sql)
            }
            _ => {
                let mut expr = expr.clone();
                match expr.visit(&mut FallbackTranslator { table, predicate }) {
                    ControlFlow::Break(refusal) => Err(refusal),
                    ControlFlow::Continue(()) => Ok(format!("({expr})")),
                }
            }
        }
    }
}

/// Replaces the comparisons of `absent` pass-through fields by TRUE. Returns whether the condition can be searched
/// without the absent fields: AND needs both sides, and OR needs one. `None` if it compares no field.
fn assume_matching(expr: &mut Expr, absent: &BTreeSet<String>) -> Option<bool> {
    match expr {
        Expr::Nested(inner) => assume_matching(inner, absent),
        Expr::BinaryOp { left, op: op @ (BinaryOperator::And | BinaryOperator::Or), right } => {
            match (assume_matching(left, absent), assume_matching(right, absent)) {
                (Some(left), Some(right)) if *op == BinaryOperator::And => Some(left && right),
                (Some(left), Some(right)) => Some(left || right),
                (left, right) => left.or(right),
            }
        }
        _ => {
            let (path, _) = equality(expr).filter(|(path, _)| counterpart_path(path).is_some())?;
            let name = dotted_name(path);
            let is_absent = absent.contains(&name);
            if is_absent && name.starts_with(KEPT_PREFIX) {
                *expr = Expr::value(Value::Boolean(true));
            }
            Some(!is_absent)
        }
    }
}

fn names_only_parameters(expr: &Expr) -> bool {
    let mut has_parameter = false;
    let other = visit_expressions(expr, |part| match path(part) {
        Some([parent, ..]) if parent.value != PARAMETERS => ControlFlow::Break(()),
        found => {
            has_parameter |= found.is_some();
            ControlFlow::Continue(())
        }
    });
    has_parameter && other.is_continue()
}

/// Refuses a condition that would miss rows, and suggests what to write instead.
pub(super) fn refusal(column: &str, reason: &str) -> RowsError {
    RowsError::Refused(format!(
        "{column} {reason}, and this condition would leave such rows; write {column} = 'VALUE' or {column} IN ('VALUE', …), also joined with AND and OR"
    ))
}

/// A word after a dot names a field, even if it is an SQL keyword, such as `user` or `null`.
fn quote_field_names(tokens: &mut [Token]) {
    let mut follows_dot = false;
    for token in tokens.iter_mut().filter(|token| !matches!(token, Token::Whitespace(_))) {
        if follows_dot && let Token::Word(word) = token {
            *token = Token::make_word(&word.value, Some('"'));
        }
        follows_dot = *token == Token::Period;
    }
}

/// Writes `inputs['age']` as `inputs.age`. Stops at any path other than a column or one of its fields, because its
/// values could be hashes.
struct PathNormalizer;

impl VisitorMut for PathNormalizer {
    type Break = String;

    fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<String> {
        if let Expr::CompoundFieldAccess { root, access_chain } = expr
            && let Some(mut path) = path(root).map(<[Ident]>::to_vec)
        {
            let names: Vec<Ident> = access_chain.iter().map_while(accessed).collect();
            access_chain.drain(..names.len());
            path.extend(names);
            match (path.len(), access_chain.is_empty()) {
                (3.., _) => return ControlFlow::Break(dotted_name(&path)),
                (1, _) => {}
                (_, true) => *expr = Expr::CompoundIdentifier(path),
                (_, false) => **root = Expr::CompoundIdentifier(path),
            }
        }
        match expr {
            Expr::CompoundIdentifier(path) if path.len() > 2 => ControlFlow::Break(dotted_name(path)),
            Expr::Function(function) if function.name.0.len() > 1 => {
                ControlFlow::Break(function.name.to_string())
            }
            Expr::CompoundFieldAccess { access_chain, .. }
                if access_chain.iter().any(|access| matches!(access, AccessExpr::Dot(_))) =>
            {
                ControlFlow::Break(expr.to_string())
            }
            _ => ControlFlow::Continue(()),
        }
    }
}

fn accessed(access: &AccessExpr) -> Option<Ident> {
    match access {
        AccessExpr::Dot(Expr::Identifier(name)) => Some(name.clone()),
        AccessExpr::Subscript(Subscript::Index { index: Expr::Value(value) }) => {
            value.clone().into_string().map(|name| Ident::with_quote('"', name))
        }
        _ => None,
    }
}

fn path(expr: &Expr) -> Option<&[Ident]> {
    match expr {
        Expr::Identifier(name) => Some(std::slice::from_ref(name)),
        Expr::CompoundIdentifier(path) => Some(path),
        Expr::Nested(inner) => path(inner),
        _ => None,
    }
}

fn dotted_name(path: &[Ident]) -> String {
    path.iter().map(|part| part.value.as_str()).collect::<Vec<_>>().join(".")
}

/// Whether the path names an input, output, parameter or routing key. Only these may be hashed or have
/// columns for several types.
fn may_have_variants(path: &[Ident]) -> bool {
    match path {
        [name] => name.value == KEY,
        [_, _] => true,
        _ => false,
    }
}

/// `kept.x` for `inputs.x`, and the reverse. A field can be an input at one time and a pass-through field at another.
fn counterpart_path(path: &[Ident]) -> Option<[Ident; 2]> {
    let [parent, name] = path else { return None };
    let other = match parent.value.as_str() {
        "inputs" => "kept",
        "kept" => "inputs",
        _ => return None,
    };
    Some([Ident::new(other), name.clone()])
}

#[derive(Clone)]
struct Column<'a> {
    sql: String,
    field: &'a FieldRef,
    /// A column with another spelling of the name counts only in rows where these columns, written as SQL, are NULL.
    preferred_columns: Vec<String>,
}

impl Column<'_> {
    /// SQL for the strings of the column, those of a list joined by spaces. `None` for other types.
    fn texts(&self) -> Option<String> {
        let mut kind = storable(self.field.data_type());
        let is_list = matches!(kind, DataType::List(_));
        while let DataType::List(element) = &kind {
            kind = element.data_type().clone();
        }
        let sql = if is_list { format!("array_to_string({}, ' ')", self.sql) } else { self.sql.clone() };
        (kind == DataType::Utf8).then_some(sql)
    }
}

/// The columns that hold this value, one for each of its types and spellings.
fn columns<'a>(table: &'a Schema, path: &[Ident]) -> Vec<Column<'a>> {
    match path {
        [name] => {
            let found = table.fields().iter().filter(|field| *field.name() == name.value);
            found
                .map(|field| Column {
                    sql: sql_identifier(field.name()),
                    field,
                    preferred_columns: Vec::new(),
                })
                .collect()
        }
        [parent, name] => {
            let ValueColumns { own, respelled } = value_columns(fields_of(table, &parent.value), &name.value);
            let sql = |field: &FieldRef| {
                format!("{}.{}", sql_identifier(&parent.value), sql_identifier(field.name()))
            };
            let preferred_columns: Vec<String> = own.iter().map(|field| sql(field)).collect();
            let own = own.into_iter().map(|field| (field, Vec::new()));
            let all = own.chain(respelled.into_iter().map(|field| (field, preferred_columns.clone())));
            all.map(|(field, preferred_columns)| Column { sql: sql(field), field, preferred_columns })
                .collect()
        }
        _ => Vec::new(),
    }
}

/// A value in the condition.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Literal {
    text: String,
    is_number: bool,
}

impl Literal {
    fn new(expr: &Expr) -> Option<Self> {
        match expr {
            Expr::Nested(inner) => Self::new(inner),
            Expr::UnaryOp { op: UnaryOperator::Minus, expr } => {
                let number = Self::new(expr).filter(|value| value.is_number)?;
                Some(Self { text: format!("-{}", number.text), is_number: true })
            }
            Expr::Value(value) => match &value.value {
                Value::Number(number, _) => {
                    let has_exponent = number.contains(['e', 'E']);
                    let text =
                        if has_exponent { number.parse::<f64>().ok()?.to_string() } else { number.clone() };
                    Some(Self { text, is_number: true })
                }
                Value::Boolean(value) => Some(Self { text: value.to_string(), is_number: false }),
                Value::SingleQuotedString(text) => Some(Self { text: text.clone(), is_number: false }),
                _ => None,
            },
            _ => None,
        }
    }

    /// Parses only plain decimal notation, so that a string id such as `'1e5'` is not read as a number.
    fn as_number<T: std::str::FromStr>(&self) -> Option<T> {
        let digits = self.text.strip_prefix('-').unwrap_or(&self.text);
        let is_decimal = digits.chars().all(|letter| letter.is_ascii_digit() || letter == '.');
        if is_decimal { self.text.parse().ok() } else { None }
    }

    fn as_integer(&self) -> Option<i128> {
        // One version may record `17.0` where another records 17.
        let integer = self.text.split_once('.').filter(|(_, rest)| rest.chars().all(|digit| digit == '0'));
        let integer = integer.map(|(integer, _)| Self { text: integer.to_owned(), is_number: true });
        integer.as_ref().unwrap_or(self).as_number()
    }

    /// All ways in which a number may have been written before it was hashed. Integers are never rounded,
    /// because the result could be the id of another person.
    fn number_spellings(&self) -> BTreeSet<String> {
        let mut number_spellings = BTreeSet::from([self.text.clone()]);
        match self.as_integer() {
            Some(integer) => drop(number_spellings.insert(integer.to_string())),
            None => {
                number_spellings.extend(self.as_number::<f64>().map(|number| number.to_string()));
                number_spellings.extend(self.as_number::<f32>().map(|number| number.to_string()));
            }
        }
        number_spellings
    }

    fn texts(&self) -> BTreeSet<String> {
        if self.is_number { self.number_spellings() } else { BTreeSet::from([self.text.clone()]) }
    }

    /// The value in SQL, for a column of this type. Empty if the column cannot hold the value.
    fn for_type(&self, kind: &DataType, hash: &Hash) -> Vec<String> {
        let text = |text: String| sql_string(&text);
        let bytes = |text: String| format!("X'{}'", hex::encode(text));
        let double = |value: Option<f64>| {
            value.filter(|value| value.is_finite()).map(|value| format!("{value:?}")).into_iter().collect()
        };
        match kind {
            DataType::Utf8 => {
                let hashes = self.number_spellings().into_iter().flat_map(|form| hash(form.as_bytes()));
                self.texts().into_iter().chain(hashes).map(text).collect()
            }
            DataType::Binary => self.texts().into_iter().map(bytes).collect(),
            DataType::Boolean => {
                let value = self.text.to_ascii_lowercase().parse::<bool>();
                value.iter().map(ToString::to_string).collect()
            }
            DataType::Int8 | DataType::Int16 | DataType::Int32 | DataType::Int64 => {
                let value = self.as_integer().and_then(|value| i64::try_from(value).ok());
                value.iter().map(ToString::to_string).collect()
            }
            DataType::Decimal128(..) => {
                let value = self.as_integer().and_then(|value| u64::try_from(value).ok());
                value.iter().map(ToString::to_string).collect()
            }
            // SQL compares these columns as doubles.
            DataType::Float32 => double(self.as_number::<f32>().map(f64::from)),
            DataType::Float64 => double(self.as_number()),
            _ => Vec::new(),
        }
    }
}

/// Column and values of `PATH = VALUE` or `PATH IN (VALUES)`.
fn equality(expr: &Expr) -> Option<(&[Ident], Vec<Literal>)> {
    match expr {
        Expr::BinaryOp { left, op: BinaryOperator::Eq, right } => {
            let (path, value) = match path(left) {
                Some(path) => (path, right),
                None => (path(right)?, left),
            };
            Some((path, vec![Literal::new(value)?]))
        }
        Expr::InList { expr, list, negated: false } => {
            Some((path(expr)?, list.iter().map(Literal::new).collect::<Option<Vec<_>>>()?))
        }
        _ => None,
    }
}

/// SQL that is true if a column has one of the values, or a list with one. `None` if the column cannot hold
/// any of them.
fn equal(column: &str, kind: &DataType, values: &[Literal], hash: &Hash) -> Option<String> {
    let mut column = column.to_owned();
    let mut kind = kind;
    let mut depth = 0;
    while let DataType::List(element) = kind {
        kind = element.data_type();
        depth += 1;
    }
    let values: BTreeSet<String> = values.iter().flat_map(|value| value.for_type(kind, hash)).collect();
    if values.is_empty() {
        return None;
    }
    let values: Vec<String> = values.into_iter().collect();
    if depth == 0 {
        return Some(format!("{column} IN ({})", values.join(", ")));
    }
    for _ in 1..depth {
        column = format!("flatten({column})");
    }
    let has: Vec<String> = values.iter().map(|value| format!("array_has({column}, {value})")).collect();
    Some(has.join(" OR "))
}

/// Translates the parts of a condition other than `=` and IN on a logged value.
struct FallbackTranslator<'a> {
    table: &'a Schema,
    predicate: &'a mut TableCondition,
}

impl FallbackTranslator<'_> {
    /// Refuses a field that is stored in several columns, and notes a text column that may contain hashes.
    fn check_field(&mut self, path: &[Ident]) -> Result<(), RowsError> {
        let columns = columns(self.table, path);
        if columns.len() > 1 {
            let all: Vec<String> = columns.iter().map(|column| column.sql.replace('"', "")).collect();
            let kinds = if columns.iter().all(|column| column.preferred_columns.is_empty()) {
                "types"
            } else {
                "spellings"
            };
            return Err(refusal(
                &dotted_name(path),
                &format!("has values of several {kinds} ({})", all.join(", ")),
            ));
        }
        for texts in columns.iter().filter_map(Column::texts) {
            self.predicate.hashes.push((dotted_name(path), format!("regexp_like({texts}, '{HASHED}')")));
        }
        Ok(())
    }

    fn column(&mut self, expr: &mut Expr) -> Result<(), RowsError> {
        if matches!(expr, Expr::Nested(_)) {
            return Ok(());
        }
        let Some(path) = path(expr).map(<[Ident]>::to_vec) else {
            return Ok(());
        };

        let known = self.table.field_with_name(&path[0].value).map(Field::data_type);
        match (&path[..], known) {
            // The condition names the entire struct, so all its fields are checked.
            ([parent], Ok(DataType::Struct(fields))) => {
                for field in fields {
                    self.check_field(&[parent.clone(), Ident::with_quote('"', field.name())])?;
                }
            }
            ([name], Ok(_)) if name.value != KEY => {}
            ([_] | [_, _], _) => match &columns(self.table, &path)[..] {
                [] => {
                    self.predicate.missing.insert(dotted_name(&path));
                    *expr = Expr::value(Value::Null);
                }
                found => {
                    // The table may spell the name differently.
                    if let ([parent, _], [Column { field, .. }]) = (&path[..], found) {
                        let name = Ident::with_quote('"', field.name());
                        *expr = Expr::CompoundIdentifier(vec![parent.clone(), name]);
                    }
                    self.check_field(&path)?;
                }
            },
            _ => {}
        }
        Ok(())
    }
}

impl VisitorMut for FallbackTranslator<'_> {
    type Break = RowsError;

    fn pre_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<RowsError> {
        match self.column(expr) {
            Ok(()) => ControlFlow::Continue(()),
            Err(refusal) => ControlFlow::Break(refusal),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// A table where `customer` was recorded as a number first, then as text, bytes and a list.
    fn table() -> Schema {
        let field = |name: &str, kind: DataType| Field::new(name, kind, true);
        let texts = DataType::List(Arc::new(field("element", DataType::Utf8)));
        let inputs = [
            field("customer", DataType::Int64),
            field("customer_text", DataType::Utf8),
            field("customer_binary", DataType::Binary),
            field("customer_texts", texts),
            field("plan", DataType::Utf8),
            field("age", DataType::Float32),
        ];
        let inputs = DataType::Struct(inputs.into_iter().collect());
        Schema::new(vec![
            field("decision", DataType::Utf8),
            field("key", DataType::Utf8),
            field("inputs", inputs),
        ])
    }

    fn predicate(condition: &str) -> Result<TableCondition, String> {
        let hash = |text: &[u8]| vec![format!("#{}", String::from_utf8_lossy(text))];
        let condition = RowCondition::parse(condition, hash).map_err(|error| error.to_string())?;
        condition.for_table(&table()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_value_is_looked_for_in_all_its_types_and_as_a_hash() {
        for (condition, expected) in [
            ("inputs.plan = 'a''b'", r#"("inputs"."plan" IN ('#a''b', 'a''b'))"#),
            ("'basic' = inputs['plan']", r#"("inputs"."plan" IN ('#basic', 'basic'))"#),
            ("key = 'k'", r#"("key" IN ('#k', 'k'))"#),
            ("inputs.age = 0.1", r#"("inputs"."age" IN (0.10000000149011612))"#),
            (
                "inputs.customer = 17",
                r#"("inputs"."customer" IN (17) OR "inputs"."customer_text" IN ('#17', '17') OR "inputs"."customer_binary" IN (X'3137') OR array_has("inputs"."customer_texts", '#17') OR array_has("inputs"."customer_texts", '17'))"#,
            ),
            (
                "inputs.customer_text IN ('1e5', 'x') AND (decision > 'D' OR key = 'k')",
                r##"(("inputs"."customer_text" IN ('#1e5', '#x', '1e5', 'x')) AND ((decision > 'D') OR ("key" IN ('#k', 'k'))))"##,
            ),
            ("inputs.age = 'old'", "FALSE"),
        ] {
            assert_eq!(predicate(condition).unwrap().sql, expected, "{condition}");
        }
    }

    #[test]
    fn a_field_may_be_named_like_any_word_of_sql() {
        for word in
            datafusion::sql::sqlparser::keywords::ALL_KEYWORDS.iter().filter(|word| !word.contains('-'))
        {
            let name = word.to_lowercase();
            let kept = DataType::Struct([Field::new(&name, DataType::Utf8, true)].into_iter().collect());
            let table = Schema::new(vec![Field::new("kept", kept, true)]);
            let predicate = |sql: String| {
                RowCondition::parse(&sql, |_| vec!["#".to_owned()]).unwrap().for_table(&table).unwrap()
            };
            assert_eq!(
                predicate(format!("kept.{name} = 'A'")).sql,
                format!(r#"("kept"."{name}" IN ('#', 'A'))"#)
            );
            assert_eq!(predicate(format!("kept . {word} LIKE 'A%'")).hashes.len(), 1, "{name}");
        }
    }

    #[test]
    fn a_path_is_understood_or_refused() {
        assert_eq!(predicate("inputs.customer_texts[1] = 'a'").unwrap().hashes.len(), 1);
        for condition in ["m.inputs.plan = 'a'", "inputs['plan']['x'] = 'a'", "inputs.lower(plan) = 'a'"] {
            let refusal = predicate(condition).map(|predicate| predicate.missing);
            assert!(
                refusal.is_err_and(|reason| reason.contains("is not the name of a column")),
                "{condition}"
            );
        }
    }

    #[test]
    fn an_integer_literal_is_never_respelled_as_another_number() {
        let literal = |text: &str| Literal { text: text.to_owned(), is_number: true };
        for (text, expected) in [
            ("16777217", vec!["16777217"]),
            ("017", vec!["017", "17"]),
            ("17.0", vec!["17", "17.0"]),
            ("0.10", vec!["0.1", "0.10"]),
        ] {
            let expected: BTreeSet<String> = expected.into_iter().map(str::to_owned).collect();
            assert_eq!(literal(text).number_spellings(), expected, "{text}");
        }
    }

    #[test]
    fn what_would_leave_rows_is_refused_with_what_works() {
        for (condition, expected) in [
            (
                "inputs.customer > 16",
                "inputs.customer has values of several types (inputs.customer, inputs.customer_text, inputs.customer_binary, inputs.customer_texts), and this condition would leave such rows; write inputs.customer = 'VALUE' or inputs.customer IN ('VALUE', …), also joined with AND and OR",
            ),
            (
                "inputs.plan = 'a' inputs",
                "the condition is not understood: it should end before 'inputs'; an example is inputs.customer_id = 'c-17'",
            ),
        ] {
            assert_eq!(predicate(condition).unwrap_err(), expected);
        }
        let other = predicate("lower(inputs.Plan) = 'basic' AND inputs.income > 3").unwrap();
        assert_eq!(other.sql, r#"((lower(inputs."plan") = 'basic') AND (NULL > 3))"#);
        assert_eq!(other.missing, BTreeSet::from(["inputs.income".to_owned()]));
        assert_eq!(
            other.hashes,
            [("inputs.Plan".to_owned(), format!(r#"regexp_like("inputs"."plan", '{HASHED}')"#))]
        );
    }
}
