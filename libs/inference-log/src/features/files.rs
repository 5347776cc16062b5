//! Describes columns of bytes, such as images: for drift, and as the SQL functions `image_facts` and `thumbnail`.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use datafusion::arrow::array::{
    Array, ArrayRef, AsArray, Float64Array, Int64Array, ListArray, StringArray, StructArray, new_empty_array,
};
use datafusion::arrow::compute::cast;
use datafusion::arrow::datatypes::{DataType, Field, Fields};
use datafusion::error::Result;
use datafusion::logical_expr::{
    ColumnarValue, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};
use starling_rows::pictures::Picture;
use starling_tensors::media::{MediaKind, kind_of};

pub(super) const FORMAT: &str = "format";
pub(super) const LENGTH: &str = "length";
/// The format of bytes that do not begin like an image.
pub(super) const NO_IMAGE: &str = "other";
const UNREADABLE: &str = "unreadable";
const FACTS: [&str; 5] = [FORMAT, "width", "height", "brightness", LENGTH];

pub(crate) fn is_binary(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Binary | DataType::LargeBinary | DataType::BinaryView)
}

/// Whether a column has the result of [`facts`].
pub(super) fn has_file_facts(column: &ArrayRef) -> bool {
    column.as_struct_opt().is_some_and(|fields| fields.column_names() == FACTS)
}

fn read(file: &[u8]) -> (&'static str, Option<Picture>) {
    let MediaKind::Image(format) = kind_of(file) else { return (NO_IMAGE, None) };
    Picture::read(format, file).map_or((UNREADABLE, None), |picture| (format.name(), Some(picture)))
}

/// Returns an object with the format, the size in pixels, the brightness and the length of each file.
pub(super) fn facts<'a>(files: impl Iterator<Item = Option<&'a [u8]>>) -> Result<ArrayRef> {
    let mut formats = Vec::new();
    let mut numbers = [const { Vec::new() }; 4];
    for file in files.map(|file| file.filter(|file| !file.is_empty())) {
        let (format, picture) = file.map(read).unzip();
        let measure_picture = |number: fn(&Picture) -> f64| picture.as_ref()?.as_ref().map(number);
        let row = [
            measure_picture(|it| it.size.0 as f64),
            measure_picture(|it| it.size.1 as f64),
            measure_picture(Picture::brightness),
            file.map(|file| file.len() as f64),
        ];
        numbers.iter_mut().zip(row).for_each(|(column, number)| column.push(number));
        formats.push(format);
    }
    let formats: ArrayRef = Arc::new(StringArray::from(formats));
    let numbers = numbers.map(|column| Arc::new(Float64Array::from(column)) as ArrayRef);
    object(FACTS.into_iter().zip([formats].into_iter().chain(numbers)), None)
}

/// Builds a struct column from the fields. It is null in the rows where `original` is null.
fn object<'a>(
    fields: impl IntoIterator<Item = (&'a str, ArrayRef)>,
    original: Option<&ArrayRef>,
) -> Result<ArrayRef> {
    let field =
        |(name, values): (&str, ArrayRef)| (Field::new(name, values.data_type().clone(), true), values);
    let (fields, values): (Vec<Field>, Vec<ArrayRef>) = fields.into_iter().map(field).unzip();
    Ok(Arc::new(StructArray::try_new(
        Fields::from(fields),
        values,
        original.and_then(|original| original.nulls().cloned()),
    )?))
}

/// Replaces all bytes, also within objects and lists, by their format, their length and a small picture.
fn thumbnails(column: &ArrayRef) -> Result<ArrayRef> {
    if let Some(fields) = column.as_struct_opt().filter(|fields| fields.num_columns() > 0) {
        let values = fields.columns().iter().map(thumbnails).collect::<Result<Vec<_>>>()?;
        return object(fields.column_names().into_iter().zip(values), Some(column));
    }

    if let Some(lists) = column.as_list_opt::<i32>() {
        let values = thumbnails(lists.values())?;
        let field = Arc::new(Field::new_list_field(values.data_type().clone(), true));
        return Ok(Arc::new(ListArray::try_new(
            field,
            lists.offsets().clone(),
            values,
            lists.nulls().cloned(),
        )?));
    }

    if !is_binary(column.data_type()) {
        return Ok(Arc::clone(column));
    }

    let files = cast(column, &DataType::LargeBinary)?;
    let files = || files.as_binary::<i64>().iter().map(Option::unwrap_or_default);
    let to_thumbnail = |file: &[u8]| {
        let (format, picture) = read(file);
        let png = picture.and_then(|picture| picture.thumbnail_png().ok());
        (format, png.map(|png| format!("data:image/png;base64,{}", STANDARD.encode(png))))
    };
    let (formats, pictures): (Vec<&str>, Vec<Option<String>>) = files().map(to_thumbnail).unzip();
    let fields: [(&str, ArrayRef); 3] = [
        (FORMAT, Arc::new(StringArray::from(formats))),
        (LENGTH, Arc::new(Int64Array::from_iter_values(files().map(|file| file.len() as i64)))),
        ("picture", Arc::new(StringArray::from(pictures))),
    ];
    object(fields, Some(column))
}

pub(crate) fn functions() -> [ScalarUDF; 2] {
    [false, true].map(|is_thumbnail| {
        ScalarUDF::from(FileFunction { is_thumbnail, signature: Signature::any(1, Volatility::Immutable) })
    })
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct FileFunction {
    is_thumbnail: bool,
    signature: Signature,
}

impl FileFunction {
    fn apply(&self, column: &ArrayRef) -> Result<ArrayRef> {
        if self.is_thumbnail {
            thumbnails(column)
        } else {
            facts(cast(column, &DataType::LargeBinary)?.as_binary::<i64>().iter())
        }
    }
}

impl ScalarUDFImpl for FileFunction {
    fn name(&self) -> &str {
        if self.is_thumbnail { "thumbnail" } else { "image_facts" }
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, arguments: &[DataType]) -> Result<DataType> {
        Ok(self.apply(&new_empty_array(&arguments[0]))?.data_type().clone())
    }

    fn invoke_with_args(&self, arguments: ScalarFunctionArgs) -> Result<ColumnarValue> {
        self.apply(&arguments.args[0].to_array(arguments.number_rows)?).map(ColumnarValue::Array)
    }
}
