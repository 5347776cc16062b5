//! Gives queries one field for each logged name. The log stores a value in further fields if its type or spelling has
//! changed, such as `amount_float64`. These stay readable, and the plain name gets the rows of all of them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::catalog::TableProvider;
use datafusion::functions::expr_fn::{abs, coalesce, get_field, isnan, named_struct, trunc};
use datafusion::logical_expr::binary::binary_numeric_coercion;
use datafusion::logical_expr::{Expr, cast, ident, lit, try_cast, when};
use datafusion::prelude::DataFrame;
use indexmap::IndexMap;
use starling_rows::RowsError;
use starling_tensors::EXACT_BELOW;
use starling_tensors::names::letters;

use super::column_names::{ValueColumns, decode_suffixed, suffixed, value_columns};
use super::joined_tables::JoinedTables;
use super::labels::has_any;
use super::layout::logical_columns_among;

const COLUMNS: [&str; 3] = ["inputs", "outputs", "kept"];

pub(super) struct MergedTable {
    pub table: Arc<dyn TableProvider>,
    /// Leaves out the fields whose values are also in another one, so that `inputs.*` has each value once.
    pub listed: SchemaRef,
    pub notes: Vec<String>,
}

/// `None` if the query reads no name with several fields. With `keeps_types`, only numbers are merged, because the rows
/// go to a model or to drift detection.
pub(super) async fn merge(
    rows: DataFrame,
    sql: &str,
    keeps_types: bool,
) -> Result<Option<MergedTable>, RowsError> {
    let mut selected = Vec::new();
    let mut hidden = HashMap::new();
    let mut notes = Vec::new();
    for column in rows.schema().fields() {
        let name = column.name().as_str();
        selected.push(ident(name));
        let DataType::Struct(fields) = column.data_type() else { continue };
        if !COLUMNS.contains(&name) || !sql.contains(name) && !sql.contains('*') {
            continue;
        }

        let mut merger =
            Merger { rows: &rows, column: name, sql, keeps_types, hidden: HashSet::new(), notes: &mut notes };
        let merged = merger.merge_all(fields).await?;
        if !merged.is_empty() {
            let value =
                |field: &FieldRef| merged.get(field.name()).cloned().unwrap_or_else(|| merger.read(field));
            let parts = fields.iter().flat_map(|field| [lit(field.name().as_str()), value(field)]);
            selected.pop();
            selected.push(named_struct(parts.collect()).alias(name));
            hidden.insert(name.to_owned(), merger.hidden);
        }
    }
    if hidden.is_empty() && notes.is_empty() {
        return Ok(None);
    }

    let view = rows.select(selected)?.into_view();
    let schema = view.schema();
    let listed = schema.fields().iter().map(|column| match (column.data_type(), hidden.get(column.name())) {
        (DataType::Struct(fields), Some(hidden)) => {
            let visible = fields.iter().filter(|field| !hidden.contains(field.name())).cloned();
            Arc::new(Field::new_struct(column.name(), Vec::from_iter(visible), true))
        }
        _ => Arc::clone(column),
    });
    let listed = Arc::new(Schema::new(Vec::from_iter(listed)));
    Ok(Some(MergedTable { table: Arc::new(JoinedTables { schema, tables: vec![view] }), listed, notes }))
}

/// Merges the fields of one struct column.
struct Merger<'a> {
    rows: &'a DataFrame,
    column: &'a str,
    sql: &'a str,
    keeps_types: bool,
    hidden: HashSet<String>,
    notes: &'a mut Vec<String>,
}

impl Merger<'_> {
    fn read(&self, field: &FieldRef) -> Expr {
        get_field(ident(self.column), field.name().as_str())
    }

    /// The values of each field that gains some.
    async fn merge_all(&mut self, fields: &[FieldRef]) -> Result<HashMap<String, Expr>, RowsError> {
        // Comparing each pair of fields would be too slow for a wide model.
        let by_name: HashMap<&str, &FieldRef> = fields.iter().map(|it| (it.name().as_str(), it)).collect();
        let mut similar = IndexMap::<String, Vec<FieldRef>>::new();
        let mut without_type_suffix = HashSet::new();
        for ((name, _), field) in logical_columns_among(&Vec::from_iter(fields)) {
            similar.entry(letters(&own_name(name))).or_default().push(Arc::clone(by_name[field]));
            without_type_suffix.insert(name);
        }

        let mut merged = HashMap::new();
        for fields in similar.values().filter(|fields| fields.len() > 1) {
            for field in fields.iter().filter(|field| without_type_suffix.contains(field.name().as_str())) {
                let sources = self.sources(field, fields).await?;
                if sources == [field] {
                    continue;
                }
                let is_copy = |other: &&&FieldRef| {
                    !without_type_suffix.contains(other.name().as_str())
                        || suffixed(other.name()) == *field.name()
                };
                self.hidden.extend(sources.iter().filter(is_copy).map(|other| other.name().clone()));
                merged.insert(field.name().clone(), self.first_value(field, &sources).await?);
            }
        }
        Ok(merged)
    }

    /// The fields among the `similar` ones that have values of this field's name, in one shape.
    async fn sources<'f>(
        &mut self,
        field: &'f FieldRef,
        similar: &'f [FieldRef],
    ) -> Result<Vec<&'f FieldRef>, RowsError> {
        let ValueColumns { own: mut sources, mut respelled } =
            value_columns(similar, &own_name(field.name()));
        // Names that a request had side by side are different inputs.
        let both =
            self.any_of(&sources, |it| it.is_not_null()).and(self.any_of(&respelled, |it| it.is_not_null()));
        if !self.keeps_types && !respelled.is_empty() && !has_any(self.rows, both).await? {
            sources.append(&mut respelled);
        }

        // In logs of earlier releases, a rejected request could create the field with a shape that no served row has.
        let mut main = field;
        if sources.iter().any(|other| shape(other.data_type()) != shape(field.data_type())) {
            let mut served = Vec::new();
            for other in &sources {
                if has_any(self.rows, ident("outcome").eq(lit("OK")).and(self.read(other).is_not_null()))
                    .await?
                {
                    served.push(*other);
                }
            }
            if !served.contains(&field) {
                main = served.first().copied().unwrap_or(field);
            }
            if let Some(other) =
                served.iter().find(|other| shape(other.data_type()) != shape(main.data_type()))
            {
                let other = format!("{}.{}", self.column, other.name());
                self.note(
                    field,
                    &format!("lacks the rows in which it has another shape, which are in {other}"),
                );
            }
        }

        let keeps_its_type = |other: &DataType| {
            other == main.data_type() || other.is_numeric() && main.data_type().is_numeric()
        };
        sources.retain(|other| {
            shape(other.data_type()) == shape(main.data_type())
                && (!self.keeps_types || keeps_its_type(other.data_type()))
        });
        Ok(sources)
    }

    /// The value of the first of the `sources` that has one, in a type that holds all of them.
    async fn first_value(&mut self, field: &FieldRef, sources: &[&FieldRef]) -> Result<Expr, RowsError> {
        let of_kind = |is_kind: fn(&DataType) -> bool| {
            Vec::from_iter(sources.iter().copied().filter(|it| is_kind(element_type(it.data_type()))))
        };
        let floats = of_kind(DataType::is_floating);
        let integers = of_kind(|it| it.is_numeric() && !it.is_floating());
        let (depth, _) = shape(sources[0].data_type());
        let widest = |fields: &[&FieldRef]| {
            let types = fields.iter().map(|it| element_type(it.data_type()).clone());
            types.reduce(|one, other| binary_numeric_coercion(&one, &other).unwrap_or(DataType::Float64))
        };

        let mut merged = match (widest(&integers), widest(&floats)) {
            _ if sources.iter().all(|it| it.data_type() == sources[0].data_type()) => {
                return Ok(coalesce(sources.iter().map(|it| self.read(it)).collect()));
            }
            _ if !of_kind(DataType::is_string).is_empty() => {
                let name = format!("{}.{}", self.column, field.name());
                self.note(field, &format!("was logged as strings and in another type, so it has strings; TRY_CAST({name} AS DOUBLE) gives numbers"));
                DataType::Utf8
            }
            (Some(_), Some(_)) => DataType::Float64,
            (integer, float) => integer.or(float).unwrap_or(DataType::Utf8),
        };
        if merged == DataType::Float64 && depth == 0 && !integers.is_empty() {
            let is_large = |it| abs(cast(it, DataType::Float64)).gt_eq(lit(EXACT_BELOW));
            let is_no_integer = |it: Expr| {
                (!isnan(it.clone()))
                    .and(trunc(vec![it.clone()]).not_eq(it.clone()).or(abs(it).gt_eq(lit(i64::MAX as f64))))
            };
            if has_any(self.rows, self.any_of(&integers, is_large)).await?
                && !has_any(self.rows, self.any_of(&floats, is_no_integer)).await?
            {
                merged = widest(&integers).unwrap_or(merged);
            }
        }

        let keeps_nan = merged.is_floating() || depth > 0;
        let merged = (0..depth).fold(merged, |inner, _| DataType::new_list(inner, true));
        let mut values = Vec::new();
        for source in sources {
            let value = try_cast(self.read(source), merged.clone());
            let is_float = !keeps_nan && floats.contains(source);
            values.push(if is_float { when(!isnan(self.read(source)), value).end()? } else { value });
        }
        Ok(coalesce(values))
    }

    fn any_of(&self, fields: &[&FieldRef], condition: impl Fn(Expr) -> Expr) -> Expr {
        fields.iter().map(|field| condition(self.read(field))).fold(lit(false), Expr::or)
    }

    fn note(&mut self, field: &FieldRef, text: &str) {
        let name = own_name(field.name());
        if self.sql.contains(&name) || self.sql.contains(&format!("{}.*", self.column)) {
            self.notes.push(format!("{}.{name} {text}", self.column));
        }
    }
}

fn own_name(field: &str) -> String {
    decode_suffixed(field).unwrap_or_else(|| field.to_owned())
}

fn element_type(data_type: &DataType) -> &DataType {
    if let DataType::List(element) = data_type { element_type(element.data_type()) } else { data_type }
}

/// The depth of the lists, and whether the elements are bytes that are not text.
fn shape(data_type: &DataType) -> (usize, bool) {
    match data_type {
        DataType::List(element) => {
            let (depth, is_binary) = shape(element.data_type());
            (depth + 1, is_binary)
        }
        other => (0, other.is_binary()),
    }
}
