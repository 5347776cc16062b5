//! Converts columns to the tensors that a model takes. A row is refused if one of its values cannot be converted
//! without loss.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use datafusion::arrow::array::{
    Array, ArrayRef, ArrowPrimitiveType, AsArray, BinaryArray, BinaryBuilder, Float64Builder, ListBuilder,
    PrimitiveArray, RecordBatch, StringArray, StringBuilder, StructArray, UInt8Array,
};
use datafusion::arrow::buffer::{Buffer, ScalarBuffer};
use datafusion::arrow::compute::kernels::cmp::distinct;
use datafusion::arrow::compute::{CastOptions, cast, cast_with_options};
use datafusion::arrow::datatypes::{
    ArrowNativeType, DataType, Float16Type, Float32Type, Float64Type, Int8Type, Int16Type, Int32Type,
    Int64Type, UInt8Type, UInt16Type, UInt32Type, UInt64Type,
};
use datafusion::arrow::util::display::array_value_to_string;
use half::{bf16, f16};
use starling_reason::Reason;
use starling_tensors::missing::MISSING_TEXT;
use starling_tensors::{EXACT_BELOW, bytes_elements, matrix, table_cells};

use super::{InputColumns, categories, from_text};
use crate::RowsError;
use crate::column::written_as;
use crate::model::{ColumnSpec, Element, Tensor};
use crate::typing::{ColumnType, shortened};

/// Rows that do not fit, each with the column at fault and the reason.
pub type InvalidRows = BTreeMap<usize, (String, String)>;

pub struct InputValues<'a> {
    pub spec: &'a ColumnSpec,
    /// Number of strings that are not among the categories of the input.
    pub unknown_categories: u64,
    /// The columns, converted to the type of the input.
    columns: Vec<ColumnValues>,
    /// Set if the input takes missing values, and its own type cannot hold some of the values.
    widened: Option<WidenedColumns>,
    /// Shape of the value of each row; `None` if the rows may differ.
    common_shape: Option<Vec<i64>>,
}

/// The columns of an integer or boolean input as FP64.
struct WidenedColumns {
    columns: Vec<ColumnValues>,
    /// The rows with missing values or fractions, in ascending order.
    rows_needing_fp64: Vec<usize>,
    /// The rows with integers that FP64 would round, in ascending order. They never share a tensor with those above.
    too_large: Vec<usize>,
}

/// Values of one column, in one type and without nulls.
struct ColumnValues {
    elements: ArrayRef,
    /// For each level of lists, the offsets into the next level. Empty if each row has one element.
    levels: Vec<Vec<usize>>,
}

/// Converts all columns that feed inputs. If some rows do not fit, returns only those. Adds the number of
/// values such as `?`, which mean missing numbers, to `missing`.
pub fn convert<'a>(
    batch: &RecordBatch,
    inputs: &'a [ColumnSpec],
    feeds: &[InputColumns],
    missing: &mut usize,
) -> Result<Result<Vec<InputValues<'a>>, InvalidRows>, RowsError> {
    let mut invalid = InvalidRows::new();
    let mut converted = Vec::new();
    for (spec, feed) in inputs.iter().zip(feeds) {
        let substituted = match (feed, &spec.absent_as) {
            (InputColumns::Default, None) => continue,
            (InputColumns::Default, Some(substitute)) => {
                let cells = StringArray::from_iter(std::iter::repeat_n(substitute.cell(), batch.num_rows()));
                let column = RecordBatch::try_from_iter([(&spec.name, Arc::new(cells) as ArrayRef)])?;
                Some((column, InputColumns::Column(spec.name.clone())))
            }
            _ => None,
        };
        let (batch, feed) = substituted.as_ref().map_or((batch, feed), |(column, feed)| (column, feed));

        let (mut columns, mut invalid_rows) = input_values(batch, spec, feed.columns(), missing)?;
        let fields = feed.columns().iter().filter_map(|name| batch.schema_ref().field_with_name(name).ok());
        let resolve =
            |(values, field): (&mut ColumnValues, _)| categories::resolve(&mut values.elements, field, spec);
        let unknown_categories =
            if spec.categories.is_some() { columns.iter_mut().zip(fields).map(resolve).sum() } else { 0 };
        let may_widen = spec.takes_gaps && !spec.element.is_float() && spec.element != Element::Bytes;
        let widened = if may_widen && !invalid_rows.is_empty() {
            Some(widen(batch, spec, feed.columns(), &mut invalid_rows)?)
        } else {
            None
        };

        for (row, reason) in invalid_rows {
            invalid.entry(row).or_insert(reason);
        }

        let mut values = InputValues { spec, unknown_categories, columns, widened, common_shape: None };
        values.common_shape = values.shape_of_all(batch.num_rows());

        let rows_to_check = if values.common_shape.is_none() { batch.num_rows() } else { 0 };
        for row in 0..rows_to_check {
            if !invalid.contains_key(&row)
                && let Err(reason) = values.shape(row)
            {
                invalid.insert(row, (feed.columns().join(", "), reason));
            }
        }

        converted.push(values);
    }

    Ok(if invalid.is_empty() { Ok(converted) } else { Err(invalid) })
}

/// Converts the columns of an input to FP64, and leaves in `invalid_rows` the rows that fit neither type.
fn widen(
    batch: &RecordBatch,
    spec: &ColumnSpec,
    names: &[String],
    invalid_rows: &mut InvalidRows,
) -> Result<WidenedColumns, RowsError> {
    let floats = ColumnSpec { element: Element::Fp64, ..spec.clone() };
    let (columns, still_invalid) = input_values(batch, &floats, names, &mut 0)?;
    let mut rows_needing_fp64 = Vec::new();
    let mut too_large = Vec::new();
    for row in 0..batch.num_rows() {
        let mut numbers = columns.iter().flat_map(|column| {
            &column.elements.as_primitive::<Float64Type>().values()[column.range(row..row + 1)]
        });
        let is_single_value = numbers.clone().nth(1).is_none();
        let is_large = numbers.any(|number| number.is_finite() && number.abs() >= EXACT_BELOW);
        // A row that fits only FP64 stays invalid if it has several values, of which FP64 may round one.
        if !invalid_rows.contains_key(&row) {
            too_large.extend(is_large.then_some(row));
        } else if !still_invalid.contains_key(&row) && (is_single_value || !is_large) {
            invalid_rows.remove(&row);
            rows_needing_fp64.push(row);
        }
    }
    Ok(WidenedColumns { columns, rows_needing_fp64, too_large })
}

/// The first of these ascending rows that is `from` or later.
fn first_from(rows: &[usize], from: usize) -> Option<usize> {
    rows.get(rows.partition_point(|row| *row < from)).copied()
}

/// Converts the columns of one input.
fn input_values(
    batch: &RecordBatch,
    spec: &ColumnSpec,
    names: &[String],
    missing: &mut usize,
) -> Result<(Vec<ColumnValues>, InvalidRows), RowsError> {
    let mut columns = Vec::with_capacity(names.len());
    let mut invalid = InvalidRows::new();
    for name in names {
        let (index, field) = batch
            .schema_ref()
            .fields()
            .find(name)
            .ok_or_else(|| RowsError::Refused(format!("the rows have no column '{name}'")))?;
        let column = batch.column(index);
        let kind = written_as(field);
        let (values, reasons) =
            column_values(column, kind, spec, names.len(), missing).map_err(|reason| {
                RowsError::Unusable(
                    Reason::quoting("it cannot be converted to the model's input", reason)
                        .map(|text| format!("column '{name}': {text}")),
                )
            })?;

        for (row, reason) in reasons {
            invalid.entry(row).or_insert_with(|| (name.clone(), reason));
        }

        let required_rows = if spec.optional && !spec.takes_gaps { column.len() } else { 0 };
        for row in (0..required_rows).filter(|row| column.is_null(*row)) {
            let reason = "the value is missing; the model has a default for it, which applies only if the entire column is left out";
            invalid.entry(row).or_insert_with(|| (name.clone(), reason.to_owned()));
        }

        columns.push(values);
    }

    Ok((columns, invalid))
}

impl InputValues<'_> {
    /// Shape of the first row, if the lists of all rows have the same lengths.
    fn shape_of_all(&self, rows: usize) -> Option<Vec<i64>> {
        let has_one_length = |offsets: &Vec<usize>| {
            let length = offsets.get(1).copied().unwrap_or_default();
            offsets.iter().enumerate().all(|(index, offset)| *offset == index * length)
        };
        let are_compatible = self.columns.iter().all(|values| values.levels.iter().all(has_one_length));
        if are_compatible && rows > 0 { self.shape(0).ok() } else { None }
    }

    /// Shape of a row's value, without the batch axis.
    pub fn shape(&self, row: usize) -> Result<Vec<i64>, String> {
        if let Some(shape) = &self.common_shape {
            return Ok(shape.clone());
        }
        let count: usize = self.columns.iter().map(|values| values.range(row..row + 1).len()).sum();
        let nesting = match &self.columns[..] {
            [only] => only.nesting(row),
            several => vec![several.len()],
        };
        if self.columns.iter().any(|values| values.is_ragged(row)) {
            return Err("its lists have different lengths".to_owned());
        }
        fit(self.spec, count, &nesting)
    }

    /// Number of rows from `row` on that can share a tensor with it, itself included.
    pub fn same_shape_from(&self, row: usize, rows: usize) -> usize {
        // The tensor must end before it has both a row that needs FP64 and a row that FP64 would round.
        let conflict = self.widened.as_ref().and_then(|widened| {
            Some(first_from(&widened.rows_needing_fp64, row)?.max(first_from(&widened.too_large, row)?))
        });
        let rows = conflict.map_or(rows, |conflict| conflict.min(rows));
        if self.common_shape.is_some() {
            return rows - row;
        }
        let first = self.shape(row);
        (row..rows).take_while(|next| self.shape(*next) == first).count()
    }

    /// The tensor for these rows, which must be able to share a tensor. It is FP64 only if one of them needs
    /// that.
    pub fn tensor(&self, rows: Range<usize>) -> Tensor {
        let inner = self.shape(rows.start).unwrap_or_default();
        let has_row_axis = self.spec.row_axes().len() < self.spec.shape.len() || self.spec.shape.is_empty();
        let shape = if has_row_axis { [&[rows.len() as i64], &inner[..]].concat() } else { inner };
        let is_needed = |widened: &&WidenedColumns| {
            first_from(&widened.rows_needing_fp64, rows.start).is_some_and(|row| row < rows.end)
        };
        let (element, columns) = match self.widened.as_ref().filter(is_needed) {
            Some(widened) => (Element::Fp64, &widened.columns),
            None => (self.spec.element, &self.columns),
        };
        let raw = match &columns[..] {
            [only] => raw(&only.elements, element, only.range(rows)),
            several => {
                let columns: Vec<Bytes> = several
                    .iter()
                    .map(|values| raw(&values.elements, element, values.range(rows.clone())))
                    .collect();
                matrix::join(element, &columns)
            }
        };
        Tensor { name: self.spec.name.clone(), element, shape, raw, classes: None, is_json: false }
    }
}

/// Returns the raw contents of each column for these rows without copying them, if all columns have one float of
/// the same type in each row.
pub fn float_columns(inputs: &[InputValues<'_>], rows: Range<usize>) -> Option<(Element, Vec<Bytes>)> {
    let element = inputs.first().map(|first| first.spec.element)?;
    let columns = || inputs.iter().flat_map(|input| &input.columns);
    let fits = matches!(element, Element::Fp32 | Element::Fp64)
        && inputs.iter().all(|input| input.spec.element == element)
        && columns().all(|values| values.levels.is_empty());
    fits.then(|| (element, columns().map(|values| raw(&values.elements, element, rows.clone())).collect()))
}

impl ColumnValues {
    /// Range of the elements that belong to these rows.
    fn range(&self, rows: Range<usize>) -> Range<usize> {
        self.levels.iter().fold(rows, |range, offsets| offsets[range.start]..offsets[range.end])
    }

    /// Whether lists at the same level have different lengths.
    fn is_ragged(&self, row: usize) -> bool {
        let mut within = row..row + 1;
        self.levels.iter().any(|offsets| {
            let lengths = within.clone().map(|index| offsets[index + 1] - offsets[index]);
            let lengths = lengths.collect::<std::collections::BTreeSet<_>>();
            within = offsets[within.start]..offsets[within.end];
            lengths.len() > 1
        })
    }

    /// Lengths of the lists in a row, the outermost first.
    fn nesting(&self, row: usize) -> Vec<usize> {
        let mut first = row;
        let lengths = self.levels.iter().map(|offsets| {
            let length = offsets.get(first + 1).map_or(0, |end| end - offsets[first]);
            first = offsets[first];
            length
        });
        lengths.collect()
    }
}

/// Shape for `count` elements in lists of the lengths `nesting`, if it fits the input.
fn fit(spec: &ColumnSpec, count: usize, nesting: &[usize]) -> Result<Vec<i64>, String> {
    table_cells::row_shape(&spec.shape, count, nesting).ok_or_else(|| {
        let axes = spec.row_axes();
        format!("it has {count} values, and the input '{}' takes {axes:?} from each row", spec.name)
    })
}

pub(super) type Reasons = Vec<(usize, String)>;

/// Converts one column. `kind` is the type of the values, if the column holds the text of a file.
/// `column_count` is the number of columns that feed the input together.
fn column_values(
    column: &ArrayRef,
    kind: Option<ColumnType>,
    spec: &ColumnSpec,
    column_count: usize,
    missing: &mut usize,
) -> Result<(ColumnValues, Reasons), String> {
    let kind = kind.unwrap_or(ColumnType::Text);
    let mut column = plain(column)?;
    let mut invalid = Reasons::new();
    let values_wanted = spec.row_axes().iter().product::<i64>();
    if column.data_type() == &DataType::Utf8
        && spec.element != Element::Bytes
        && kind == ColumnType::Text
        && column_count == 1
        && values_wanted != 1
    {
        // In a CSV file, a list can only be written as text.
        let (lists, reasons) = written_lists(column.as_string::<i32>(), spec.element);
        column = lists;
        invalid = reasons;
    }

    let mut levels = Vec::new();
    let is_single_element =
        |column: &ArrayRef| spec.element == Element::Bytes && column.data_type() == &DataType::Binary;
    while let Some((offsets, values)) = if is_single_element(&column) { None } else { lists(&column) } {
        if column_count > 1 {
            return Err("it has lists, and feeds an input together with other columns".to_owned());
        }
        let missing = (0..column.len()).filter(|row| column.is_null(*row));
        if levels.is_empty() {
            invalid.extend(missing.map(|row| (row, "the list is missing".to_owned())));
        }
        levels.push(offsets);
        column = plain(&values)?;
    }

    let (elements, reasons) = exactly(&column, spec, missing)?;
    let values = ColumnValues { elements, levels };
    if reasons.is_empty() {
        return Ok((values, invalid));
    }

    let rows = values.levels.first().map_or_else(|| values.elements.len(), |offsets| offsets.len() - 1);

    // `reasons` has the indexes of elements, so find the row of each.
    let mut reasons = reasons.into_iter().peekable();
    for row in 0..rows {
        let end = values.range(row..row + 1).end;
        while let Some((_, reason)) = reasons.next_if(|(index, _)| *index < end) {
            invalid.push((row, reason));
        }
    }

    Ok((values, invalid))
}

/// Converts the variants of a type, such as dictionaries or `LargeUtf8`, to the basic type.
fn plain(column: &ArrayRef) -> Result<ArrayRef, String> {
    let target = match column.data_type() {
        DataType::Dictionary(_, values) => (**values).clone(),
        DataType::RunEndEncoded(_, values) => values.data_type().clone(),
        DataType::LargeUtf8 | DataType::Utf8View => DataType::Utf8,
        DataType::LargeBinary | DataType::BinaryView => DataType::Binary,
        DataType::ListView(element) => DataType::List(Arc::clone(element)),
        DataType::LargeListView(element) => DataType::LargeList(Arc::clone(element)),
        _ => return Ok(Arc::clone(column)),
    };
    let column = cast(column, &target).map_err(|error| error.to_string())?;
    plain(&column)
}

/// Offsets of the lists, with the end of the last one, and the values in them.
fn lists(column: &ArrayRef) -> Option<(Vec<usize>, ArrayRef)> {
    let (offsets, values): (Vec<usize>, ArrayRef) = match column.data_type() {
        DataType::List(_) => {
            let lists = column.as_list::<i32>();
            (
                lists.value_offsets().iter().map(|offset| *offset as usize).collect(),
                Arc::clone(lists.values()),
            )
        }
        DataType::LargeList(_) => {
            let lists = column.as_list::<i64>();
            (
                lists.value_offsets().iter().map(|offset| *offset as usize).collect(),
                Arc::clone(lists.values()),
            )
        }
        DataType::FixedSizeList(_, length) => {
            let lists = column.as_fixed_size_list();
            let offsets = (0..=lists.len()).map(|row| row * *length as usize).collect();
            (offsets, Arc::clone(lists.values()))
        }
        DataType::Binary => {
            let texts = column.as_binary::<i32>();
            let bytes = UInt8Array::new(texts.values().clone().into(), None);
            (texts.value_offsets().iter().map(|offset| *offset as usize).collect(), Arc::new(bytes))
        }
        _ => return None,
    };

    let first = offsets.first().copied()?;
    let last = offsets.last().copied()?;
    let offsets = offsets.into_iter().map(|offset| offset - first).collect();
    Some((offsets, values.slice(first, last - first)))
}

fn written_lists(texts: &StringArray, element: Element) -> (ArrayRef, Reasons) {
    let mut invalid = Reasons::new();
    let lists = texts.iter().map(Option::unwrap_or_default).enumerate().map(|(row, text)| {
        table_cells::written_list(text).unwrap_or_else(|| {
            invalid.push((row, format!("'{}' is not a list of numbers", shortened(text))));
            Vec::new()
        })
    });
    // A float would round large integers, so they stay text until they are parsed in the input's type.
    let lists = if matches!(element, Element::Int64 | Element::Uint64) {
        let mut built = ListBuilder::new(StringBuilder::new());
        lists.for_each(|list| built.append_value(list.iter().map(|number| Some(number.to_string()))));
        built.finish()
    } else {
        let mut built = ListBuilder::new(Float64Builder::new());
        lists.for_each(|list| built.append_value(list.iter().map(|number| Some(number.nearest))));
        built.finish()
    };
    (Arc::new(lists), invalid)
}

/// Decodes `{"b64": …}`, which is how JSON holds bytes. `texts` is that field of the `objects`.
fn from_base64(objects: &StructArray, texts: &StringArray) -> (ArrayRef, Reasons) {
    let mut bytes = BinaryBuilder::new();
    let mut invalid = Reasons::new();
    for (row, text) in texts.iter().enumerate() {
        let decoded = if objects.is_valid(row) { text.map(|text| STANDARD.decode(text)) } else { None };
        if matches!(decoded, Some(Err(_))) {
            invalid.push((row, "its field b64 is not valid base64".to_owned()));
        }
        bytes.append_option(decoded.and_then(Result::ok));
    }
    (Arc::new(bytes.finish()), invalid)
}

/// Converts the values to the input's element type, and fills in missing floats and texts. Also returns the index
/// of each value that cannot be converted without loss, with the reason.
fn exactly(column: &ArrayRef, spec: &ColumnSpec, missing: &mut usize) -> Result<(ArrayRef, Reasons), String> {
    let element = spec.element;
    let wants_text = element == Element::Bytes;
    let source = column.data_type();
    if wants_text {
        if let Some(objects) = column.as_struct_opt().filter(|objects| objects.column_names() == ["b64"])
            && let Some(texts) = plain(objects.column(0))?.as_string_opt()
        {
            let (bytes, invalid) = from_base64(objects, texts);
            return Ok((exactly(&bytes, spec, missing)?.0, invalid));
        }

        let is_convertible = source.is_integer()
            || matches!(
                source,
                DataType::Utf8 | DataType::Binary | DataType::Boolean | DataType::Null | DataType::Date32
            )
            || spec.takes_gaps && matches!(source, DataType::Timestamp(..) | DataType::Date64);

        if !is_convertible {
            return Err(format!(
                "it is {source}, and the model wants text; write it with CAST(… AS VARCHAR) in --query"
            ));
        }

        let as_text =
            |column| cast(column, &DataType::Utf8).and_then(|texts| cast(&texts, &DataType::Binary));
        let bytes = if source == &DataType::Binary { Ok(Arc::clone(column)) } else { as_text(column) };
        let bytes = bytes.map_err(|error| error.to_string())?;

        // ONNX has no missing text. The imputers of scikit-learn look for an empty one.
        let bytes = bytes.as_binary::<i32>();
        let gap = if spec.takes_gaps { MISSING_TEXT } else { &[] };
        let filled = BinaryArray::from_iter_values(bytes.iter().map(|text| text.unwrap_or(gap)));
        return Ok((Arc::new(filled), Vec::new()));
    }

    let (column, mut invalid) = match source {
        DataType::Utf8 => {
            let numbers = from_text::read(column.as_string::<i32>(), element);
            *missing += numbers.missing;
            (numbers.values, numbers.invalid)
        }
        DataType::Null | DataType::Boolean => (Arc::clone(column), Vec::new()),
        numbers if numbers.is_numeric() => (Arc::clone(column), Vec::new()),
        other => {
            return Err(format!(
                "it is {other}, and the model wants {}; --query can convert it to numbers",
                element.name()
            ));
        }
    };

    let target = arrow_type(element);
    let options = CastOptions { safe: true, ..CastOptions::default() };
    let values = match (column.data_type(), &target) {
        // The general conversion checks each value, although all of them have a nearest float.
        (DataType::Float64, DataType::Float32) => rounded::<Float64Type>(&column, |value| value as f32),
        (DataType::Int64, DataType::Float32) => rounded::<Int64Type>(&column, |value| value as f32),
        _ => cast_with_options(&column, &target, &options).map_err(|error| error.to_string())?,
    };

    let known_invalid: Vec<usize> = invalid.iter().map(|(index, _)| *index).collect();
    let is_new = |index: &usize| known_invalid.binary_search(index).is_err();
    for index in changed(&column, &values).into_iter().filter(is_new) {
        let value = array_value_to_string(&column, index).unwrap_or_default();
        invalid.push((index, format!("{value} does not fit {} without loss", element.name())));
    }

    let values = if element.is_float() {
        nulls_to_nan(&values)
    } else {
        let nulls = (0..column.len()).filter(|index| values.null_count() > 0 && column.is_null(*index));
        invalid.extend(nulls.filter(is_new).map(|index| {
            (index, format!("the value is missing, and {} cannot represent missing values", element.name()))
        }));
        values
    };

    invalid.sort_by_key(|(index, _)| *index);
    Ok((values, invalid))
}

fn rounded<T: ArrowPrimitiveType>(column: &ArrayRef, round: impl Fn(T::Native) -> f32) -> ArrayRef {
    Arc::new(column.as_primitive::<T>().unary::<_, Float32Type>(round))
}

fn arrow_type(element: Element) -> DataType {
    match element {
        Element::Bool => DataType::Boolean,
        Element::Uint8 => DataType::UInt8,
        Element::Uint16 => DataType::UInt16,
        Element::Uint32 => DataType::UInt32,
        Element::Uint64 => DataType::UInt64,
        Element::Int8 => DataType::Int8,
        Element::Int16 => DataType::Int16,
        Element::Int32 => DataType::Int32,
        Element::Int64 => DataType::Int64,
        Element::Fp16 => DataType::Float16,
        Element::Bf16 | Element::Fp32 => DataType::Float32,
        Element::Fp64 => DataType::Float64,
        Element::Bytes => DataType::Binary,
    }
}

/// Indexes of the values that the conversion has changed. Floats may be rounded, as they are in training;
/// integers must stay the same.
fn changed(before: &ArrayRef, after: &ArrayRef) -> Vec<usize> {
    let source = before.data_type();
    let target = after.data_type();
    if source == target || source == &DataType::Null {
        return Vec::new();
    }

    let was_lost = |index: &usize| before.is_valid(*index) && after.is_null(*index);
    let as_numbers = |array: &ArrayRef| cast(array, &DataType::Float64).ok();
    let is_rounded = target.is_floating();
    if is_rounded && !has_infinities(after) {
        return Vec::new();
    }

    if is_rounded || source.is_floating() || source.is_decimal() {
        let (Some(old), Some(new)) = (as_numbers(before), as_numbers(after)) else { return Vec::new() };
        let old = old.as_primitive::<Float64Type>();
        let new = new.as_primitive::<Float64Type>();
        let differs = |index: &usize| {
            let old = old.value(*index);
            let new = new.value(*index);
            if is_rounded { old.is_finite() && !new.is_finite() } else { old != new }
        };
        return (0..before.len())
            .filter(|index| was_lost(index) || (before.is_valid(*index) && differs(index)))
            .collect();
    }

    // An integer that fits an integer type keeps its value. For flags, only 0 and 1 are valid.
    let back = if target == &DataType::Boolean { cast(after, source).ok() } else { None };
    let differing = back.and_then(|back| distinct(&back, before).ok());
    let differs = |index: &usize| differing.as_ref().is_some_and(|differing| differing.value(*index));
    (0..before.len()).filter(|index| was_lost(index) || differs(index)).collect()
}

fn has_infinities(values: &ArrayRef) -> bool {
    match values.data_type() {
        DataType::Float16 => {
            values.as_primitive::<Float16Type>().values().iter().any(|value| value.is_infinite())
        }
        // Unlike `any`, `fold` does not stop early, so the compiler can vectorize it.
        DataType::Float32 => {
            let values = values.as_primitive::<Float32Type>().values();
            values.iter().fold(false, |found, value| found | value.is_infinite())
        }
        _ => false,
    }
}

/// Replaces nulls by NaN.
fn nulls_to_nan(values: &ArrayRef) -> ArrayRef {
    fn filled<T: ArrowPrimitiveType>(values: &ArrayRef, gap: T::Native) -> ArrayRef {
        let values = values.as_primitive::<T>().iter().map(|value| value.unwrap_or(gap));
        Arc::new(PrimitiveArray::<T>::from_iter_values(values))
    }
    if values.null_count() == 0 {
        return Arc::clone(values);
    }
    match values.data_type() {
        DataType::Float16 => filled::<Float16Type>(values, f16::NAN),
        DataType::Float32 => filled::<Float32Type>(values, f32::NAN),
        DataType::Float64 => filled::<Float64Type>(values, f64::NAN),
        _ => Arc::clone(values),
    }
}

/// Little-endian bytes, as the protocol requires. All supported machines are little-endian, so most element
/// types need no copy.
fn raw(elements: &ArrayRef, element: Element, range: Range<usize>) -> Bytes {
    macro_rules! bytes {
        ($kind:ty) => {
            shared(elements.as_primitive::<$kind>().values().slice(range.start, range.len()))
        };
    }

    match element {
        Element::Bool => {
            let flags = elements.as_boolean();
            range.map(|position| u8::from(flags.value(position))).collect()
        }
        Element::Uint8 => bytes!(UInt8Type),
        Element::Uint16 => bytes!(UInt16Type),
        Element::Uint32 => bytes!(UInt32Type),
        Element::Uint64 => bytes!(UInt64Type),
        Element::Int8 => bytes!(Int8Type),
        Element::Int16 => bytes!(Int16Type),
        Element::Int32 => bytes!(Int32Type),
        Element::Int64 => bytes!(Int64Type),
        Element::Fp16 => bytes!(Float16Type),
        Element::Fp32 => bytes!(Float32Type),
        Element::Fp64 => bytes!(Float64Type),
        Element::Bf16 => {
            let values = &elements.as_primitive::<Float32Type>().values()[range];
            values.iter().flat_map(|value| bf16::from_f32(*value).to_le_bytes()).collect()
        }
        Element::Bytes => {
            let texts = elements.as_binary::<i32>();
            let mut raw = Vec::new();
            range.for_each(|index| bytes_elements::push(&mut raw, texts.value(index)));
            raw.into()
        }
    }
}

/// The bytes of the values, without a copy.
fn shared<T: ArrowNativeType>(values: ScalarBuffer<T>) -> Bytes {
    Bytes::from_owner(ScalarBuffer::<u8>::from(Buffer::from(values)))
}

#[cfg(test)]
mod tests;
