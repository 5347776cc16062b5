//! Converts columns between types that PostgreSQL has and Arrow does not, in both directions.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use datafusion::arrow::array::{
    Array as _, ArrayRef, AsArray as _, FixedSizeBinaryBuilder, ListArray, RecordBatch, StringArray,
    make_array,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{
    DECIMAL128_MAX_PRECISION, DataType, Date32Type, Field, FieldRef, Float64Type, Int64Type, Schema,
    SchemaRef, TimeUnit, TimestampMicrosecondType,
};
use datafusion::arrow::error::ArrowError;
use starling_reason::Reason;
use starling_strings::sql_identifier;
use uuid::Uuid;

use super::ExactType;
use crate::RowsError;
use crate::convert::Precision;
use crate::sink::delta;

/// Metadata key where the driver stores the PostgreSQL type of a column. A UUID that is read as text keeps
/// it, so that it is written back as a UUID.
const TYPE: &str = "POSTGRESQL:type";
/// Metadata key with the name of a type that the driver does not decode.
const UNDECODED: &str = "ADBC:postgresql:typname";
const EXTENSION: &str = "ARROW:extension:name";
const UUID: DataType = DataType::FixedSizeBinary(16);

/// The days from 1970 to 2000, from which PostgreSQL counts.
const EPOCH_DAYS: i32 = 10_957;
const EPOCH_MICROS: i64 = EPOCH_DAYS as i64 * 86_400_000_000;
/// `-infinity` and `infinity` as the driver returns them.
pub(super) const INFINITE_TIMES: (i64, i64) = (i64::MIN + EPOCH_MICROS, i64::MAX.wrapping_add(EPOCH_MICROS));
pub(super) const INFINITE_DATES: (i32, i32) = (i32::MIN + EPOCH_DAYS, i32::MAX.wrapping_add(EPOCH_DAYS));
/// The values that represent `infinity` in files, and how the server writes them.
pub(super) const LATEST_TIME: i64 = i64::MAX;
pub(super) const LATEST_DATE: i32 = 2_145_042_905;
const LATEST_TIME_TEXT: &str = "294247-01-10 04:00:54.775807+00";
const LATEST_DATE_TEXT: &str = "5874897-12-31";

/// Query that shows how the driver returns one unit of MONEY: as 100 if the server's `lc_monetary` has cents.
pub(super) const CENTS: &str = "SELECT 1::money";

/// The type of a column in the catalog.
pub(super) struct SqlType {
    /// Such as `character varying(3)`.
    pub declared: String,
    /// Without a length. An explicit cast to a type with a length would truncate silently, while the assignment fails.
    pub unbounded: String,
    /// `pg_type.typcategory`, such as `S` for strings and `A` for arrays.
    pub category: String,
    /// Separates the elements of an array.
    pub delimiter: String,
}

pub(super) fn type_of(field: &Field) -> &str {
    field.metadata().get(TYPE).map_or("", String::as_str)
}

/// The name of the type, if the driver returns its values in PostgreSQL's wire format.
pub(super) fn undecoded_type(field: &Field) -> Option<&str> {
    let name = field.metadata().get(UNDECODED)?;
    (field.data_type() == &DataType::Binary).then_some(name)
}

/// Marks a column of text as UUIDs.
pub(super) fn as_uuid(field: Field) -> Field {
    field.with_metadata(HashMap::from([(TYPE.to_owned(), "uuid".to_owned())]))
}

pub(super) fn is_uuid(field: &Field) -> bool {
    field.data_type() == &UUID && field.extension_type_name() == Some("arrow.uuid")
}

pub(super) fn is_money(field: &Field) -> bool {
    field.data_type() == &DataType::Int64 && type_of(field) == "money"
}

/// Marks a column as MONEY if its type is a domain (a user-defined type) based on MONEY. In the driver's schema, such
/// a column looks like an integer. `base_types` has the underlying SQL type by column name.
pub(super) fn with_money_domains(schema: &Schema, base_types: &BTreeMap<String, SqlType>) -> Schema {
    let mut fields = schema.fields().to_vec();
    for field in &mut fields {
        if base_types.get(field.name()).is_some_and(|it| it.unbounded == "money") {
            let metadata = HashMap::from([(TYPE.to_owned(), "money".to_owned())]);
            *field = Arc::new(Field::new(field.name(), DataType::Int64, true).with_metadata(metadata));
        }
    }
    Schema::new(fields)
}

/// The driver returns NUMERIC as text, because it may have more digits than any number type here.
pub(super) fn is_numeric(field: &Field) -> bool {
    // The key's value is not checked, because a domain over NUMERIC has its own type name. All other types with this
    // key are returned as binary.
    field.data_type().is_string() && field.metadata().contains_key(UNDECODED)
}

/// The schema in types that files and models accept.
pub(super) fn plain_schema(schema: &Schema) -> SchemaRef {
    let plain = |field: &FieldRef| {
        let plain = Field::new(field.name(), plain_type(field), true);
        if is_uuid(field) { as_uuid(plain) } else { plain }
    };
    Arc::new(Schema::new(schema.fields().iter().map(plain).collect::<Vec<_>>()))
}

/// Finds the NUMERIC columns that a float would change. They are read as decimals, or else as text.
#[derive(Default)]
pub(super) struct LongNumbers(BTreeMap<usize, Digits>);

/// The most digits that a column has before and after the point.
#[derive(Default)]
struct Digits {
    integer: usize,
    fraction: usize,
    is_changed_by_float: bool,
    /// The column has `NaN` or `Infinity`, which a decimal cannot hold.
    has_words: bool,
}

impl LongNumbers {
    pub(super) fn observe(&mut self, rows: &RecordBatch) {
        for (index, (field, column)) in rows.schema_ref().fields().iter().zip(rows.columns()).enumerate() {
            let Some(numbers) = column.as_string_opt::<i32>() else { continue };
            if !is_numeric(field) {
                continue;
            }
            let digits = self.0.entry(index).or_default();
            for text in numbers.iter().flatten().map(|text| text.trim_start_matches('-')) {
                let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
                digits.integer = digits.integer.max(integer.trim_start_matches('0').len());
                digits.fraction = digits.fraction.max(fraction.len());
                digits.has_words |= text.starts_with(char::is_alphabetic);
                digits.is_changed_by_float = digits.is_changed_by_float || is_changed_by_float(text);
            }
        }
    }

    /// Changes the types of such columns in a [`plain_schema`].
    pub(super) fn widen(&self, schema: &Schema) -> SchemaRef {
        let mut fields = schema.fields().to_vec();
        for (index, digits) in self.0.iter().filter(|(_, digits)| digits.is_changed_by_float) {
            let fits = digits.integer + digits.fraction <= usize::from(DECIMAL128_MAX_PRECISION)
                && !digits.has_words;
            let data_type = if fits {
                DataType::Decimal128(DECIMAL128_MAX_PRECISION, digits.fraction as i8)
            } else {
                DataType::Utf8
            };
            fields[*index] = Arc::new(Field::new(fields[*index].name(), data_type, true));
        }
        Arc::new(Schema::new(fields))
    }
}

/// Integers above 2^53 always count, so that identifiers get the same type on each day.
fn is_changed_by_float(text: &str) -> bool {
    let is_long_integer = || text.parse::<u128>().is_ok_and(|value| value > 1 << f64::MANTISSA_DIGITS);
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text };
    text.len() > f64::DIGITS as usize
        && (is_long_integer() || text.parse::<f64>().map(|it| it.to_string()).as_deref() != Ok(text))
}

fn plain_type(field: &Field) -> DataType {
    match field.data_type() {
        _ if is_uuid(field) => DataType::Utf8,
        _ if is_money(field) || is_numeric(field) => DataType::Float64,
        DataType::List(item) if is_uuid(item) || is_money(item) => DataType::new_list(plain_type(item), true),
        other => other.clone(),
    }
}

/// For a type in which PostgreSQL silently rounds or shifts values, describes the values that it stores unchanged.
/// `sql_type` is as `format_type` writes it, such as `numeric(10,2)` or `timestamp(3) with time zone`.
pub(super) fn exact_type(sql_type: &str, cents: i64) -> Option<ExactType> {
    const MONEY_DIGITS: i32 = 19;
    let mut parts = sql_type.split(['(', ',', ')', ' ']);
    let name = parts.next()?;
    let length: Option<i32> = parts.next().and_then(|it| it.parse().ok());
    let scale: Option<i32> = parts.next().and_then(|it| it.parse().ok());
    let has_zone = sql_type.ends_with("with time zone");
    // For times, `length` counts the decimals of a second: `timestamp(3)` has steps of 1,000 microseconds.
    let step =
        length.filter(|it| (0..6).contains(it)).map(|it| Precision::Microseconds(10_i64.pow(6 - it as u32)));
    let digits = |(total, fraction): (i32, i32)| Precision::Digits { integer: total - fraction, fraction };
    let (data_type, precision) = match name {
        _ if sql_type.ends_with("[]") => return None,
        "real" => (DataType::Float32, None),
        "double" => (DataType::Float64, None),
        "numeric" => (DataType::Utf8, Some(length.zip(scale).map_or(Precision::AnyNumber, digits))),
        "money" => (DataType::Utf8, Some(digits((MONEY_DIGITS, cents.checked_ilog10()? as i32)))),
        "date" => (DataType::Date32, None),
        "timestamp" => (DataType::Timestamp(TimeUnit::Microsecond, has_zone.then(|| "UTC".into())), step),
        "time" if !has_zone && step.is_some() => (DataType::Time64(TimeUnit::Microsecond), step),
        _ => return None,
    };
    Some(ExactType { data_type, precision })
}

/// `cents` is the number that the driver returns for one unit of MONEY.
pub(super) fn as_plain(rows: &RecordBatch, schema: &SchemaRef, cents: f64) -> Result<RecordBatch, RowsError> {
    let given = rows.schema();
    let fields = given.fields().iter().zip(schema.fields());
    let columns =
        rows.columns().iter().zip(fields).map(|(column, (from, to))| {
            plain_column(&with_latest_times(column)?, from, to.data_type(), cents)
        });
    Ok(RecordBatch::try_new(Arc::clone(schema), columns.collect::<Result<_, _>>()?)?)
}

/// The driver adds the distance between two epochs to `infinity`, which overflows into the distant past. It becomes
/// the latest time that the driver can write, and [`value`] turns that back.
fn with_latest_times(column: &ArrayRef) -> Result<ArrayRef, ArrowError> {
    if let Some(times) = column.as_primitive_opt::<TimestampMicrosecondType>() {
        let (_, overflowed) = INFINITE_TIMES;
        let times =
            times.unary::<_, TimestampMicrosecondType>(|it| if it == overflowed { LATEST_TIME } else { it });
        return Ok(Arc::new(times.with_data_type(column.data_type().clone())));
    }
    if let Some(dates) = column.as_primitive_opt::<Date32Type>() {
        let (_, overflowed) = INFINITE_DATES;
        return Ok(Arc::new(
            dates.unary::<_, Date32Type>(|it| if it == overflowed { LATEST_DATE } else { it }),
        ));
    }
    if !column.data_type().is_nested() {
        return Ok(Arc::clone(column));
    }

    let data = column.to_data();
    let children =
        data.child_data().iter().map(|child| Ok(with_latest_times(&make_array(child.clone()))?.to_data()));
    let children = children.collect::<Result<_, ArrowError>>()?;
    Ok(make_array(data.into_builder().child_data(children).build()?))
}

fn plain_column(column: &ArrayRef, from: &Field, to: &DataType, cents: f64) -> Result<ArrayRef, ArrowError> {
    if let Some(ids) = column.as_fixed_size_binary_opt()
        && is_uuid(from)
    {
        let texts = ids.iter().map(|id| Uuid::from_slice(id?).ok().map(|id| id.to_string()));
        return Ok(Arc::new(texts.collect::<StringArray>()));
    }
    if let Some(amounts) = column.as_primitive_opt::<Int64Type>()
        && is_money(from)
    {
        return Ok(Arc::new(amounts.unary::<_, Float64Type>(|amount| amount as f64 / cents)));
    }
    match (from.data_type(), to, column.as_list_opt::<i32>()) {
        (DataType::List(from), DataType::List(to), Some(lists)) if is_uuid(from) || is_money(from) => {
            let values = plain_column(lists.values(), from, to.data_type(), cents)?;
            let offsets = lists.offsets().clone();
            let nulls = lists.nulls().cloned();
            Ok(Arc::new(ListArray::try_new(Arc::clone(to), offsets, values, nulls)?))
        }
        _ => cast(column, to),
    }
}

fn uuid_bytes(text: &str) -> Option<[u8; 16]> {
    let digits = text.replace('-', "");
    let is_uuid = digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_uuid {
        return None;
    }
    u128::from_str_radix(&digits, 16).ok().map(u128::to_be_bytes)
}

/// Changes a column so that the driver creates the right type in PostgreSQL. Otherwise it would store the
/// upper half of UInt64 as negative numbers, and UUIDs as text, which cannot be joined with UUIDs.
pub(super) fn storable(field: &FieldRef) -> FieldRef {
    let is_text = matches!(field.data_type(), DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View);
    match field.data_type() {
        DataType::UInt64 => Arc::new(Field::new(field.name(), delta::storable(&DataType::UInt64), true)),
        _ if is_text && type_of(field) == "uuid" => {
            let note = HashMap::from([(EXTENSION.to_owned(), "arrow.uuid".to_owned())]);
            Arc::new(Field::new(field.name(), UUID, true).with_metadata(note))
        }
        _ => Arc::clone(field),
    }
}

/// Converts the values for a column from [`storable`].
pub(super) fn as_storable(column: &ArrayRef, to: &Field) -> Result<ArrayRef, RowsError> {
    if column.data_type() == to.data_type() || !is_uuid(to) {
        return Ok(cast(column, to.data_type())?);
    }
    let texts = cast(column, &DataType::Utf8)?;
    let mut ids = FixedSizeBinaryBuilder::with_capacity(texts.len(), 16);
    for text in texts.as_string::<i32>() {
        let Some(text) = text else {
            ids.append_null();
            continue;
        };
        let id = uuid_bytes(text).ok_or_else(|| {
            let name = to.name();
            let describe =
                |value: &str| format!("column '{name}' was read as UUIDs, and {value} is not a UUID");
            RowsError::Unusable(Reason::quoting(describe("a value"), describe(&format!("'{text}'"))))
        })?;
        ids.append_value(id)?;
    }
    Ok(Arc::new(ids.finish()))
}

/// SQL that converts a staged column to the type in the table. PostgreSQL converts all other types by itself.
pub(super) fn value(name: &str, staged: &str, target: Option<&SqlType>) -> String {
    let name = sql_identifier(name);
    let or_infinity = |latest: &str| format!("CASE WHEN {name} = '{latest}' THEN 'infinity' ELSE {name} END");
    let to = target.filter(|it| it.category != "S").map_or("", |it| it.unbounded.as_str());
    match (staged, to) {
        ("date", _) => or_infinity(LATEST_DATE_TEXT),
        ("timestamp with time zone" | "timestamp without time zone", _) => or_infinity(LATEST_TIME_TEXT),
        (_, "") => name,
        // Earlier versions created bytea columns for UUIDs.
        ("uuid", "bytea") => format!("uuid_send({name})"),
        ("real" | "double precision" | "text", "money") => format!("CAST(CAST({name} AS numeric) AS money)"),
        // A direct cast keeps only 15 digits.
        ("double precision", "numeric") => format!("CAST(CAST({name} AS text) AS numeric)"),
        ("text", to) => format!("CAST({name} AS {to})"),
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use datafusion::arrow::array::{FixedSizeBinaryArray, Int64Array, UInt64Array};

    use super::*;

    const ID: &str = "0a1b2c3d-4e5f-6071-8293-a4b5c6d7e8f9";
    const BYTES: [u8; 16] = [10, 27, 44, 61, 78, 95, 96, 113, 130, 147, 164, 181, 198, 215, 232, 249];

    fn noted(name: &str, data_type: DataType, notes: &[(&str, &str)]) -> Field {
        let notes = notes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Field::new(name, data_type, true)
            .with_metadata(notes.collect::<datafusion::arrow::datatypes::Metadata>())
    }

    #[test]
    fn ids_are_read_as_text_and_money_with_its_fraction_and_ids_go_back_as_such() {
        let ids = FixedSizeBinaryArray::try_from_sparse_iter_with_size([Some(BYTES), None].into_iter(), 16);
        let fields = vec![
            noted("id", UUID, &[(EXTENSION, "arrow.uuid"), (TYPE, "uuid")]),
            noted("fee", DataType::Int64, &[(TYPE, "money")]),
            noted("count", DataType::Int64, &[(TYPE, "int8")]),
        ];
        let columns: Vec<ArrayRef> = vec![
            Arc::new(ids.unwrap()),
            Arc::new(Int64Array::from(vec![525, -1])),
            Arc::new(Int64Array::from(vec![500, 7])),
        ];
        let rows = RecordBatch::try_new(Arc::new(Schema::new(fields)), columns).unwrap();
        let schema = plain_schema(&rows.schema());
        let plain = as_plain(&rows, &schema, 100.0).unwrap();
        assert_eq!(plain.column(0).as_string::<i32>().iter().collect::<Vec<_>>(), [Some(ID), None]);
        assert_eq!(plain.column(1).as_primitive::<Float64Type>().values(), &[5.25, -0.01]);
        assert_eq!(plain.column(2).as_primitive::<Int64Type>().values(), &[500, 7]);

        let back = storable(&schema.fields()[0]);
        assert_eq!(as_storable(plain.column(0), &back).unwrap().as_fixed_size_binary().value(0), BYTES);
        let other: ArrayRef = Arc::new(StringArray::from(vec!["7"]));
        assert!(as_storable(&other, &back).unwrap_err().to_string().contains("'7' is not a UUID"));
    }

    #[test]
    fn large_numbers_stay_positive() {
        let field = storable(&Arc::new(Field::new("hash", DataType::UInt64, true)));
        let hashes: ArrayRef = Arc::new(UInt64Array::from(vec![13_950_350_942_979_735_504]));
        let stored = cast(&as_storable(&hashes, &field).unwrap(), &DataType::Utf8).unwrap();
        assert_eq!(stored.as_string::<i32>().value(0), "13950350942979735504");
    }

    #[test]
    fn a_column_is_converted_where_postgresql_would_refuse_it() {
        let value = |staged: &str, table_field: Option<&str>| {
            let sql_type = |name: &str| SqlType {
                declared: name.to_owned(),
                unbounded: name.to_owned(),
                category: "U".to_owned(),
                delimiter: ",".to_owned(),
            };
            value("id", staged, table_field.map(sql_type).as_ref())
        };
        assert_eq!(value("text", Some("uuid")), "CAST(\"id\" AS uuid)");
        assert_eq!(value("uuid", Some("bytea")), "uuid_send(\"id\")");
        assert_eq!(value("double precision", Some("money")), "CAST(CAST(\"id\" AS numeric) AS money)");
        assert_eq!(value("uuid", Some("uuid")), "\"id\"");
        assert_eq!(value("text", None), "\"id\"");
    }
}
