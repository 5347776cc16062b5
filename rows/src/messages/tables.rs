//! Reads messages that have the same fields into shared columns, if their values need no conversion.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::de::{Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use starling_tensors::element_count;
use starling_tensors::names::NameIndex;

use super::extra_fields::{self, ExtraField};
use super::plain::{self, Text};
use super::{RowRequest, output};
use crate::mapping::MapOptions;
use crate::mapping::plan::alike;
use crate::model::{ColumnSpec, Tensor};
use crate::source::as_json;

/// Messages with yet other fields are left out.
const LAYOUTS_MAX: usize = 32;

/// Messages that have the same fields in the same order.
#[derive(Default)]
pub struct MessageTable {
    /// The index of each row's message.
    pub places: Vec<usize>,
    columns: Vec<Column>,
    /// The names of the fields that are copied to the answers, in ascending order.
    kept_names: Vec<String>,
    /// The JSON of those fields, row by row, and where each value ends.
    kept: (String, Vec<usize>),
}

struct Column {
    input: ColumnSpec,
    feed: Feed,
    raw: Vec<u8>,
    /// Where each row ends.
    ends: Vec<usize>,
}

/// Holds indexes of a message's fields.
enum Feed {
    /// A field with this number of values.
    Field(usize, usize),
    /// The named columns of a matrix.
    Fields(Vec<usize>),
    /// The next of the fields that have the type of their value.
    Untyped,
}

/// What is worked out once for each list of field names.
struct Layout {
    names: Vec<String>,
    /// Indexes of the fields that have the type of their value.
    untyped: Vec<usize>,
    kept: Vec<usize>,
    /// One for each combination of those types. `None` if the fields do not feed the inputs by their exact names.
    tables: Option<Vec<MessageTable>>,
}

struct Reader<'a> {
    inputs: &'a [ColumnSpec],
    extra: &'a [ExtraField],
    keep: Option<&'a [String]>,
    layouts: Vec<Layout>,
}

/// Returns the tables of those messages that need no conversion. [`super::read`] takes the others.
pub fn read_tables(
    messages: &[&[u8]],
    inputs: &[ColumnSpec],
    extra: &[ExtraField],
    options: &MapOptions,
) -> Vec<MessageTable> {
    let mut reader = Reader { inputs, extra, keep: options.keep.as_deref(), layouts: Vec::new() };
    for (place, message) in messages.iter().enumerate().filter(|_| options.maps.is_empty()) {
        match fields(message) {
            Some(fields) => reader.add(place, &fields),
            // Python writes NaN, which JSON lacks.
            None => fields(&as_json(message)).and_then(|fields| reader.add(place, &fields)),
        };
    }
    let tables = reader.layouts.into_iter().filter_map(|layout| layout.tables).flatten();
    tables.filter(|table| !table.places.is_empty()).collect()
}

type Field<'a> = (Text<'a>, &'a RawValue);

fn fields(message: &[u8]) -> Option<Vec<Field<'_>>> {
    struct InOrder;
    impl<'de> Visitor<'de> for InOrder {
        type Value = Vec<Field<'de>>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut fields = Vec::with_capacity(24);
            while let Some(field) = map.next_entry()? {
                fields.push(field);
            }
            Ok(fields)
        }
    }
    let mut json = serde_json::Deserializer::from_str(str::from_utf8(message).ok()?);
    json.deserialize_map(InOrder).ok().filter(|_| json.end().is_ok())
}

impl Reader<'_> {
    fn add(&mut self, place: usize, fields: &[Field<'_>]) -> Option<()> {
        let names = || fields.iter().map(|(name, _)| name.0.as_ref());
        let at = match self.layouts.iter().position(|layout| names().eq(&layout.names)) {
            Some(at) => at,
            None if self.layouts.len() == LAYOUTS_MAX => return None,
            None => {
                self.layouts.push(self.layout(&Vec::from_iter(names())));
                self.layouts.len() - 1
            }
        };
        let Layout { names, untyped, kept, tables } = &mut self.layouts[at];
        let tables = tables.as_mut()?;
        let value = |at: &usize| extra_fields::value(&names[*at], fields[*at].1.get());
        let values: Vec<Tensor> = untyped.iter().filter_map(value).collect();
        let has_types = |table: &MessageTable| {
            let columns = table.columns.iter().filter(|column| matches!(column.feed, Feed::Untyped));
            let types = columns.map(|column| (&column.input.name, column.input.element));
            types.eq(values.iter().map(|value| (&value.name, value.element)))
        };
        let at = match tables.iter().position(has_types) {
            Some(at) => at,
            None if tables.len() == LAYOUTS_MAX => return None,
            None => {
                let mut columns =
                    columns(&Vec::from_iter(names.iter().map(String::as_str)), self.inputs, self.extra)?;
                let spec = |value: &Tensor| ColumnSpec::new(&value.name, value.element, &[-1]);
                columns.extend(values.iter().map(|value| Column::new(spec(value), Feed::Untyped)));
                let kept_names = kept.iter().map(|at| names[*at].clone()).collect();
                tables.push(MessageTable { columns, kept_names, ..MessageTable::default() });
                tables.len() - 1
            }
        };
        tables[at].add(place, fields, &values, kept)
    }

    fn layout(&self, names: &[&str]) -> Layout {
        let mut by_name = Vec::from_iter(0..names.len());
        by_name.sort_unstable_by_key(|at| names[*at]);
        let has_repeats = by_name.windows(2).any(|pair| names[pair[0]] == names[pair[1]]);
        if let Some(keep) = self.keep {
            let kept = Vec::from_iter(keep.iter().filter_map(|name| alike(name, names.iter().copied())));
            by_name.retain(|at| kept.contains(at));
        }
        let untyped = self.extra.iter().filter(|field| matches!(field, ExtraField::Value(_)));
        Layout {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            untyped: untyped
                .filter_map(|field| names.iter().position(|name| *name == field.name()))
                .collect(),
            kept: by_name,
            tables: (!has_repeats && columns(names, self.inputs, self.extra).is_some()).then(Vec::new),
        }
    }
}

/// The columns of the inputs, and of the extra inputs that the messages have. `None` unless exact names decide.
fn columns(names: &[&str], inputs: &[ColumnSpec], extra: &[ExtraField]) -> Option<Vec<Column>> {
    let places: HashMap<&str, usize> = names.iter().copied().zip(0..).collect();
    let place = |name: &String| places.get(name.as_str()).copied();
    let extra = extra.iter().filter_map(|field| match field {
        ExtraField::Input(input) => place(&input.name).map(|_| input),
        ExtraField::Value(_) | ExtraField::Key(_) => None,
    });
    let similar = LazyCell::new(|| NameIndex::from_iter(names.iter().copied()));
    let mut columns = Vec::new();
    for input in inputs.iter().chain(extra) {
        let (axes, named) = (input.row_axes(), &input.column_names);
        let count = element_count(axes).filter(|count| *count > 0 && axes.len() < input.shape.len());
        let feed = match place(&input.name) {
            Some(at) => Feed::Field(at, count?),
            None if similar.find(&input.name).is_some() => return None,
            None if axes == [named.len() as i64] && count.is_some() => {
                Feed::Fields(named.iter().map(place).collect::<Option<_>>()?)
            }
            None if input.optional && named.is_empty() => continue,
            None => return None,
        };
        columns.push(Column::new(input.clone(), feed));
    }
    Some(columns)
}

impl Column {
    fn new(input: ColumnSpec, feed: Feed) -> Self {
        Self { input, feed, raw: Vec::new(), ends: Vec::new() }
    }
}

fn span(ends: &[usize], at: usize) -> Range<usize> {
    at.checked_sub(1).map_or(0, |before| ends[before])..ends[at]
}

impl MessageTable {
    /// Changes nothing if a value needs a conversion.
    fn add(&mut self, place: usize, fields: &[Field<'_>], untyped: &[Tensor], kept: &[usize]) -> Option<()> {
        let (json, mut untyped) = (|at: &usize| fields[*at].1.get(), untyped.iter());
        let fits = self.columns.iter_mut().all(|Column { input, feed, raw, .. }| match feed {
            Feed::Field(at, count) => plain::append(raw, input, json(at)) == Some(*count),
            Feed::Fields(places) => places
                .iter()
                .map(json)
                .all(|it| !it.starts_with('[') && plain::append(raw, input, it).is_some()),
            Feed::Untyped => untyped.next().map(|value| raw.extend_from_slice(&value.raw)).is_some(),
        });
        for Column { raw, ends, .. } in &mut self.columns {
            match fits {
                true => ends.push(raw.len()),
                false => raw.truncate(ends.last().copied().unwrap_or_default()),
            }
        }
        fits.then(|| {
            let (text, ends) = &mut self.kept;
            for value in kept.iter().map(json) {
                text.push_str(value);
                ends.push(text.len());
            }
            self.places.push(place);
        })
    }

    /// The size of a row's inputs.
    pub fn bytes(&self, row: usize) -> usize {
        self.columns.iter().map(|column| span(&column.ends, row).len()).sum()
    }

    /// The inputs of these rows, of which there must be at least one.
    pub fn tensors(&self, rows: Range<usize>) -> Vec<Tensor> {
        let tensor = |Column { input, raw, ends, .. }: &Column| Tensor {
            name: input.name.clone(),
            element: input.element,
            shape: [&[rows.len() as i64], input.row_axes()].concat(),
            raw: Bytes::copy_from_slice(&raw[span(ends, rows.start).start..ends[rows.end - 1]]),
            classes: None,
        };
        self.columns.iter().map(tensor).collect()
    }

    pub fn row(&self, row: usize) -> RowRequest {
        let kept = self.kept_names.iter().cloned().zip(self.kept_values(row).map(str::to_owned));
        RowRequest { tensors: self.tensors(row..row + 1), kept: kept.collect() }
    }

    /// Builds the answer message for each of these rows. `outputs` have one row for each.
    pub fn write(&self, rows: &[usize], outputs: &[Tensor]) -> Result<Vec<Vec<u8>>, String> {
        output::messages(&self.kept_names, rows.iter().map(|row| self.kept_values(*row)), outputs)
    }

    fn kept_values(&self, row: usize) -> impl Iterator<Item = &str> {
        let ((text, ends), count) = (&self.kept, self.kept_names.len());
        (row * count..(row + 1) * count).map(|at| &text[span(ends, at)])
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::{read, read_extra};
    use crate::model::{Element, spec};

    /// A seeded generator of messages, most of which need no conversion.
    struct Messages(u64);

    impl Messages {
        fn below(&mut self, end: usize) -> usize {
            self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 33) as usize % end
        }

        fn one_of(&mut self, values: &[&str]) -> String {
            values[self.below(values.len())].to_owned()
        }

        fn digits(&mut self, most: usize) -> String {
            (0..=self.below(most)).map(|_| self.below(10).to_string()).collect()
        }

        fn value(&mut self, element: Element) -> String {
            let odd = [
                "null",
                "NaN",
                "Infinity",
                "-0",
                "-0.0",
                "1e39",
                "1e400",
                "2.0",
                "true",
                "\"3\"",
                "\"1,2\"",
                "[4]",
                "[]",
                "{}",
                "[null]",
                "[[1]]",
                "16777217",
                "9007199254740993",
                "3000000000",
                "123456789012345678901",
                "1E-3",
                "\"\"",
            ];
            let whole = format!("{}{}", self.one_of(&["", "-"]), self.digits(9).parse::<u64>().unwrap() + 1);
            match element {
                _ if self.below(12) == 0 => self.one_of(&odd),
                Element::Bytes => {
                    self.one_of(&["\"a \\u00e9\\n\"", "\"007\"", "\"2026-01-02\"", "\"NA\"", "null", &whole])
                }
                Element::Bool => self.one_of(&["true", "false"]),
                Element::Fp32 | Element::Fp64 if self.below(8) == 0 => "null".to_owned(),
                Element::Fp32 | Element::Fp64 if self.below(4) > 0 => format!("{whole}.{}", self.digits(12)),
                _ => whole,
            }
        }

        fn message(&mut self, fields: &[(&str, Element, usize)]) -> String {
            let mut texts = Vec::new();
            for (name, element, count) in fields {
                let values = Vec::from_iter((0..*count).map(|_| self.value(*element))).join(" , ");
                let value = if *count == 1 { values } else { format!("[ {values}]") };
                texts.extend((self.below(80) > 0).then(|| format!("\"{name}\": {value}")));
            }
            format!("{{{}}}", texts.join(",\n"))
        }
    }

    #[tokio::test]
    async fn a_table_has_what_the_general_conversion_makes_of_each_message() {
        use Element::{Bool, Bytes, Fp32, Fp64, Int32, Int64};
        let matrix = ColumnSpec { column_names: vec!["b".into(), "a".into()], ..spec("m", Fp32, &[-1, 2]) };
        let inputs = [
            spec("x", Fp64, &[-1]),
            spec("pair", Fp32, &[-1, 2]),
            spec("n", Int64, &[-1, 1]),
            spec("small", Int32, &[-1]),
            spec("flag", Bool, &[-1]),
            spec("text", Bytes, &[-1]),
            ColumnSpec { optional: true, ..spec("tip", Fp64, &[-1]) },
            matrix,
        ];
        let extra = [ExtraField::Input(spec("new", Fp64, &[-1])), ExtraField::Value("Id".into())];
        let fields = [
            ("x", Fp64, 1),
            ("pair", Fp32, 2),
            ("n", Int64, 1),
            ("small", Int32, 1),
            ("flag", Bool, 1),
            ("text", Bytes, 1),
            ("tip", Fp64, 1),
            ("a", Fp32, 1),
            ("b", Fp32, 1),
            ("new", Fp64, 1),
            ("Id", Bytes, 1),
        ];
        let mut random = Messages(1);
        for (takes_gaps, keep) in [(true, None), (false, Some(vec!["id".to_owned(), "x".to_owned()]))] {
            let inputs = inputs.clone().map(|input| ColumnSpec { takes_gaps, ..input });
            let texts = Vec::from_iter((0..500).map(|_| random.message(&fields)));
            let messages = Vec::from_iter(texts.iter().map(String::as_bytes));
            let options = MapOptions { maps: Vec::new(), keep };
            // A message with mapped columns takes the general conversion.
            let maps = ["x", "new"].map(|name| (vec![name.to_owned()], name.to_owned()));
            let general = MapOptions { maps: maps[..1].to_vec(), ..options.clone() };
            let mut count = 0;
            for table in read_tables(&messages, &inputs, &extra, &options) {
                let mut joined = vec![Vec::new(); table.columns.len()];
                for (row, place) in table.places.iter().enumerate() {
                    let (alone, text) = (&messages[*place..=*place], &texts[*place]);
                    let expected = read(alone, &inputs, &general).await.unwrap().remove(0);
                    let mut expected = expected.unwrap_or_else(|why| panic!("{why}: {text}"));
                    expected.tensors.extend(read_extra(alone, &extra, &maps).await.unwrap().remove(0));
                    let found = table.row(row);
                    assert_eq!((&found.tensors, found.kept), (&expected.tensors, expected.kept), "{text}");
                    joined.iter_mut().zip(found.tensors).for_each(|(raw, tensor)| raw.extend(tensor.raw));
                    count += 1;
                }
                assert!(table.tensors(0..table.places.len()).iter().map(|tensor| &tensor.raw).eq(&joined));
            }
            assert!(count > 100, "{count}");
        }
    }

    #[test]
    fn every_number_is_the_nearest_float() {
        let (mut random, input) = (Messages(2), spec("x", Element::Fp64, &[-1]));
        for _ in 0..50_000 {
            let (whole, end) =
                (random.digits(17).parse::<u64>().unwrap(), random.one_of(&["", "", "e-7", "E+2"]));
            let text = format!("{}{whole}.{}{end}", random.one_of(&["", "-"]), random.digits(18));
            let mut raw = Vec::new();
            assert_eq!(plain::append(&mut raw, &input, &text), Some(1), "{text}");
            assert_eq!(raw, text.parse::<f64>().unwrap().to_le_bytes(), "{text}");
        }
    }
}
