//! Fits scored rows to their destination: converts the model's outputs, orders the columns and adds the missing ones.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, AsArray, RecordBatch, StringArray, new_null_array};
use datafusion::arrow::compute::{CastOptions, cast, cast_with_options};
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Float32Type, Float64Type, Schema, SchemaRef};
use starling_reason::Reason;

use super::{Kind, OutputTypes, messages};
use crate::RowsError;
use crate::convert::{LossyConversion, convert_all};
use crate::mapping::from_tensors::OUTPUT_PREFIX;

/// Where a written column gets its values. The numbers are indexes of columns in the scored rows.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Copied(usize),
    Converted(usize),
    /// FP64 becomes FP32. The columns that are kept from the input are never rounded.
    Rounded(usize),
    /// A float is rounded to the scale of a decimal.
    Decimal(usize),
    Null,
}

pub struct OutputLayout {
    destination: String,
    schema: SchemaRef,
    /// One for each column of the schema; empty if the rows fit as they are.
    origins: Vec<Origin>,
    /// Warnings about outputs that differ from those in earlier folders.
    pub warnings: Vec<Reason>,
}

impl OutputLayout {
    /// `kept` is the number of columns that the mapping copies from the input. They precede the model's outputs.
    /// `first` is the first batch of a part, which is empty only if the whole part is.
    pub fn new(types: &OutputTypes, first: &RecordBatch, kept: usize) -> Result<Self, RowsError> {
        let rows = first.schema_ref().as_ref();
        let is_delta = matches!(types.kind, Kind::Delta | Kind::NewDelta);
        // Without rows, the model's outputs are only a guess, so they must not decide the columns of a table.
        if first.num_rows() == 0 && is_delta && !types.existing.is_empty() {
            return Ok(Self::from_table(types));
        }

        let kept = kept.saturating_sub(types.left_out.len());
        if let Some(name) = displaced_output(types, rows, kept) {
            return Err(RowsError::file(&types.destination, messages::displaced(name)));
        }
        let column = |(index, field): (usize, &FieldRef)| {
            if index < kept {
                (Arc::clone(field), Origin::Copied(index))
            } else {
                output_column(types, rows, index)
            }
        };
        let mut columns = Vec::from_iter(rows.fields().iter().enumerate().map(column));
        let warnings =
            types.differences(columns.iter().skip(kept).map(|(it, _)| (it.name(), it.data_type())), true);
        if !types.optional.is_empty() {
            // Adds the missing columns as nulls, unless a name differs only in case from one that is present.
            // Readers that ignore case would confuse the two.
            let mut present: HashSet<String> =
                columns.iter().map(|(field, _)| field.name().to_lowercase()).collect();
            let missing = types
                .existing
                .iter()
                .filter(|(name, _)| types.optional.contains(*name) && present.insert(name.to_lowercase()));
            columns.extend(
                missing.map(|(name, it)| (Arc::new(Field::new(name, it.clone(), true)), Origin::Null)),
            );
            columns.sort_by_key(|(field, _)| types.existing.get_index_of(field.name()).unwrap_or(usize::MAX));
        }
        if first.num_rows() == 0 && matches!(types.kind, Kind::Database { .. }) {
            // Only these columns are named, because others may be generated ones, which accept no values.
            columns
                .retain(|(field, _)| types.existing.keys().any(|it| it.eq_ignore_ascii_case(field.name())));
        }
        if columns.is_empty() {
            columns = rows.fields().iter().enumerate().map(column).collect();
        }
        let (fields, mut origins): (Vec<FieldRef>, Vec<Origin>) = columns.into_iter().unzip();
        if fields[..] == rows.fields()[..] {
            origins.clear();
        }
        let schema = Arc::new(Schema::new_with_metadata(fields, rows.metadata().clone()));
        Ok(Self { destination: types.destination.clone(), schema, origins, warnings })
    }

    /// Has the columns of the destination, all of them null.
    fn from_table(types: &OutputTypes) -> Self {
        let fields = types.existing.iter().map(|(name, data_type)| Field::new(name, data_type.clone(), true));
        Self {
            destination: types.destination.clone(),
            schema: Arc::new(Schema::new(Vec::from_iter(fields))),
            origins: vec![Origin::Null; types.existing.len()],
            warnings: Vec::new(),
        }
    }

    pub fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    /// `None` if no value is rounded.
    pub fn notice(&self) -> Option<String> {
        let notices = self.schema.fields().iter().zip(&self.origins).filter_map(|(field, origin)| {
            let Origin::Decimal(_) = origin else { return None };
            Some(format!(
                "the destination has {} for {}, so the model's float is rounded",
                field.data_type(),
                field.name()
            ))
        });
        let rounded =
            self.schema.fields().iter().zip(&self.origins).filter(|(_, it)| matches!(it, Origin::Rounded(_)));
        let names = Vec::from_iter(rounded.map(|(field, _)| field.name().as_str()));
        let to_fp32 = (!names.is_empty()).then(|| {
            format!("the destination has FP32 for {}, so the model's FP64 is rounded", names.join(", "))
        });
        Some(Vec::from_iter(to_fp32.into_iter().chain(notices)).join("; ")).filter(|it| !it.is_empty())
    }

    /// Fails if the destination cannot hold an output.
    pub fn apply(&self, rows: RecordBatch) -> Result<RecordBatch, RowsError> {
        if self.origins.is_empty() {
            return Ok(rows);
        }

        let values = |index: usize| {
            rows.columns().get(index).ok_or_else(|| {
                RowsError::Model("it has fewer outputs for some rows than for others".to_owned())
            })
        };
        let mut columns = Vec::with_capacity(self.origins.len());
        for (field, origin) in self.schema.fields().iter().zip(&self.origins) {
            let to = field.data_type();
            columns.push(match *origin {
                Origin::Copied(index) => Arc::clone(values(index)?),
                Origin::Converted(index) => convert_all(values(index)?, to).map_err(|LossyConversion| {
                    RowsError::file(&self.destination, messages::too_narrow(field.name(), true, to))
                })?,
                Origin::Rounded(index) if is_beyond_fp32(values(index)?) => {
                    let problem =
                        "an output is too large for the FP32 that the destination has; write elsewhere";
                    return Err(RowsError::file(&self.destination, format!("'{}': {problem}", field.name())));
                }
                Origin::Rounded(index) => cast(values(index)?, to)?,
                Origin::Decimal(index) => to_decimal(values(index)?, to).ok_or_else(|| {
                    RowsError::file(&self.destination, messages::too_narrow(field.name(), true, to))
                })?,
                Origin::Null => new_null_array(to, rows.num_rows()),
            });
        }

        Ok(RecordBatch::try_new(self.schema(), columns)?)
    }
}

/// The name of an output whose column in the destination would be filled by a kept column of the same name. In
/// `rows`, such a model output has been renamed with `OUTPUT_PREFIX`, and the destination has no column for it.
fn displaced_output<'a>(types: &OutputTypes, rows: &'a Schema, kept: usize) -> Option<&'a str> {
    if types.kind == Kind::NewDelta {
        return None;
    }
    let exists = |name: &str| {
        types.existing.contains_key(name) || types.existing.keys().any(|it| it.eq_ignore_ascii_case(name))
    };
    let is_kept = |name: &str| rows.fields().find(name).is_some_and(|(index, _)| index < kept);
    let added = rows.fields().iter().skip(kept).filter(|field| !exists(field.name()));
    added
        .filter_map(|field| field.name().strip_prefix(OUTPUT_PREFIX))
        .find(|name| is_kept(name) && exists(name))
}

/// The field under which the model output at `index` is written, and how its values are converted.
fn output_column(types: &OutputTypes, rows: &Schema, index: usize) -> (FieldRef, Origin) {
    let mut field = Arc::clone(&rows.fields()[index]);
    // If an earlier run prefixed this output because an input column had its name, the output keeps the prefix.
    let prefixed = format!("{OUTPUT_PREFIX}{}", field.name());

    // Outputs come after the kept columns, so a prefixed column before the unprefixed one was an input.
    // A column that the destination lacks has the index `None`, which is less than any other.
    let is_output = types.existing.get_index_of(&prefixed) > types.existing.get_index_of(field.name());
    if is_output && types.optional.contains(&prefixed) && rows.fields().find(&prefixed).is_none() {
        field = Arc::new(Arc::unwrap_or_clone(field).with_name(prefixed));
    }
    let known = types.existing.get(field.name());
    let Some(to) = known.filter(|to| types.kind.needs_conversion(field.data_type(), to)) else {
        return (field, Origin::Copied(index));
    };

    match (types.kind, element(field.data_type()), element(to)) {
        (Kind::Delta | Kind::Folder { is_appended: true }, DataType::Float64, DataType::Float32) => {
            (with_element(&field, &DataType::Float32), Origin::Rounded(index))
        }
        (Kind::Delta, DataType::Float32 | DataType::Float64, _)
            if to.is_decimal() && field.data_type().is_floating() =>
        {
            (Arc::new(Field::new(field.name(), to.clone(), true)), Origin::Decimal(index))
        }
        (Kind::Folder { .. }, DataType::Float32, DataType::Float64) => {
            (with_element(&field, &DataType::Float64), Origin::Converted(index))
        }
        // Other conversions could fail for some values, and a folder must accept every row.
        (Kind::Folder { .. }, ..) => (field, Origin::Copied(index)),
        _ => (Arc::new(Field::new(field.name(), to.clone(), true)), Origin::Converted(index)),
    }
}

/// Rounds the shortest decimal text of each float, half away from zero. `None` if one is too large or not finite.
fn to_decimal(values: &ArrayRef, to: &DataType) -> Option<ArrayRef> {
    let DataType::Decimal128(_, scale) = to else { return None };
    // One digit beyond the scale decides the rounding, and Arrow cannot parse hundreds.
    let shortened = |mut text: String| {
        text.truncate(text.find('.').map_or(text.len(), |point| point + 2 + scale.unsigned_abs() as usize));
        text
    };
    let texts: StringArray = match values.as_primitive_opt::<Float32Type>() {
        Some(floats) => floats.iter().map(|it| Some(shortened(it?.to_string()))).collect(),
        None => values
            .as_primitive_opt::<Float64Type>()?
            .iter()
            .map(|it| Some(shortened(it?.to_string())))
            .collect(),
    };
    cast_with_options(&texts, to, &CastOptions { safe: false, ..CastOptions::default() }).ok()
}

fn element(data_type: &DataType) -> &DataType {
    if let DataType::List(inner) = data_type { element(inner.data_type()) } else { data_type }
}

fn with_element(field: &FieldRef, wanted: &DataType) -> FieldRef {
    let data_type = match field.data_type() {
        DataType::List(inner) => DataType::List(with_element(inner, wanted)),
        _ => wanted.clone(),
    };
    Arc::new((**field).clone().with_data_type(data_type))
}

fn is_beyond_fp32(values: &ArrayRef) -> bool {
    if let Some(lists) = values.as_list_opt::<i32>() {
        return is_beyond_fp32(lists.values());
    }
    let mut numbers = values.as_primitive_opt::<Float64Type>().into_iter().flatten().flatten();
    numbers.any(|number| number.is_finite() && (number as f32).is_infinite())
}
