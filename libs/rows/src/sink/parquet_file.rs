//! Writes rows as Parquet, with the columns encoded on all cores.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{Schema, SchemaRef};
use datafusion::parquet::arrow::arrow_writer::{
    ArrowColumnWriter, ArrowRowGroupWriterFactory, compute_leaves,
};
use datafusion::parquet::arrow::{ArrowSchemaConverter, ArrowWriter};
use datafusion::parquet::basic::{Compression, Type};
use datafusion::parquet::errors::Result;
use datafusion::parquet::file::properties::{EnabledStatistics, WriterProperties};
use datafusion::parquet::file::writer::SerializedFileWriter;

use super::encoder::FileWriter;
use crate::column::without_json_mark;
use crate::cores;

/// A row group is kept in memory until it is complete.
const ROW_GROUP_BYTES: usize = 32 << 20;
const ROW_GROUP_ROWS: usize = 1 << 20;
/// Rows are encoded together once they have this size. Smaller chunks cost more to distribute among the cores
/// than they save.
const ENCODE_BYTES_MIN: usize = 4 << 20;
/// Integers are looked up in a dictionary until it has this size. Identifiers fill it soon, and are then
/// written as they are.
const INTEGER_DICTIONARY_BYTES_MAX: usize = 64 << 10;

pub struct ParquetFile {
    file: SerializedFileWriter<FileWriter>,
    writers: ArrowRowGroupWriterFactory,
    schema: SchemaRef,
    /// Rows that are not encoded yet, and their size.
    waiting: Vec<RecordBatch>,
    waiting_bytes: usize,
    /// Columns of the open row group; empty if none is open.
    columns: Vec<Column>,
    /// Number of rows in `columns`.
    rows: usize,
}

/// A column of one row group. A nested column has a writer for each of its leaf fields.
struct Column {
    index: usize,
    writers: Vec<ArrowColumnWriter>,
}

impl ParquetFile {
    pub(super) fn new(out: FileWriter, schema: &SchemaRef) -> Result<Self> {
        let fields = Vec::from_iter(schema.fields().iter().map(|field| without_json_mark(field)));
        let schema = &Arc::new(Schema::new_with_metadata(fields, schema.metadata().clone()));
        let writer = ArrowWriter::try_new(out, Arc::clone(schema), Some(properties(schema)?))?;
        let (file, writers) = writer.into_serialized_writer()?;
        Ok(Self {
            file,
            writers,
            schema: Arc::clone(schema),
            waiting: Vec::new(),
            waiting_bytes: 0,
            columns: Vec::new(),
            rows: 0,
        })
    }

    pub(super) fn write(&mut self, rows: &RecordBatch) -> Result<()> {
        if rows.num_rows() > 0 {
            self.waiting_bytes += rows.get_array_memory_size();
            self.waiting.push(rows.clone());
        }
        if self.waiting_bytes >= ENCODE_BYTES_MIN { self.encode() } else { Ok(()) }
    }

    /// Writes the end of the file, and returns the stream.
    pub(super) fn finish(mut self) -> Result<FileWriter> {
        if !self.waiting.is_empty() {
            self.encode()?;
        }
        self.end_row_group()?;
        self.file.into_inner()
    }

    fn encode(&mut self) -> Result<()> {
        if self.columns.is_empty() {
            self.columns = self.begin_row_group()?;
        }
        let rows = std::mem::take(&mut self.waiting);
        self.waiting_bytes = 0;
        self.rows += rows.iter().map(RecordBatch::num_rows).sum::<usize>();
        let schema = &self.schema;
        cores::parallel_map(self.columns.iter_mut().collect(), |column: &mut Column| {
            column.write(schema, &rows)
        })
        .into_iter()
        .collect::<Result<()>>()?;
        let writers = self.columns.iter().flat_map(|column| &column.writers);
        let bytes: usize = writers.map(ArrowColumnWriter::get_estimated_total_bytes).sum();
        if self.rows >= ROW_GROUP_ROWS || bytes >= ROW_GROUP_BYTES { self.end_row_group() } else { Ok(()) }
    }

    fn begin_row_group(&self) -> Result<Vec<Column>> {
        let mut columns: Vec<Column> =
            (0..self.schema.fields().len()).map(|index| Column { index, writers: Vec::new() }).collect();
        let writers = self.writers.create_column_writers(self.file.flushed_row_groups().len())?;
        for (leaf, writer) in writers.into_iter().enumerate() {
            columns[self.file.schema_descr().get_column_root_idx(leaf)].writers.push(writer);
        }
        Ok(columns)
    }

    fn end_row_group(&mut self) -> Result<()> {
        if self.columns.is_empty() {
            return Ok(());
        }
        let mut row_group = self.file.next_row_group()?;
        for writer in self.columns.drain(..).flat_map(|column| column.writers) {
            writer.close()?.append_to_row_group(&mut row_group)?;
        }
        row_group.close()?;
        self.rows = 0;
        Ok(())
    }
}

impl Column {
    fn write(&mut self, schema: &SchemaRef, rows: &[RecordBatch]) -> Result<()> {
        for rows in rows {
            let leaves = compute_leaves(schema.field(self.index), rows.column(self.index))?;
            for (writer, leaf) in self.writers.iter_mut().zip(&leaves) {
                writer.write(leaf)?;
            }
        }
        Ok(())
    }
}

/// Disables features that cost time without benefit: dictionaries of floats, and min/max statistics of lists.
fn properties(schema: &SchemaRef) -> Result<WriterProperties> {
    let mut properties = WriterProperties::builder().set_compression(Compression::SNAPPY);
    for leaf in ArrowSchemaConverter::new().convert(schema)?.columns() {
        let path = || leaf.path().clone();
        properties = match leaf.physical_type() {
            Type::FLOAT | Type::DOUBLE => properties.set_column_dictionary_enabled(path(), false),
            Type::INT32 | Type::INT64 => {
                properties.set_column_dictionary_page_size_limit(path(), INTEGER_DICTIONARY_BYTES_MAX)
            }
            _ => properties,
        };
        if leaf.max_rep_level() > 0 {
            properties = properties.set_column_statistics_enabled(path(), EnabledStatistics::None);
        }
    }
    Ok(properties.build())
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use datafusion::arrow::array::{
        ArrayRef, AsArray, Float32Array, Int64Array, ListArray, StringArray, StructArray,
    };
    use datafusion::arrow::compute::concat_batches;
    use datafusion::arrow::datatypes::{Float32Type, Int64Type};
    use datafusion::parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;

    use super::*;

    /// Returns the rows that are read back, and the number of row groups.
    fn written(batches: &[RecordBatch]) -> (RecordBatch, usize) {
        let out = tempfile::tempfile().unwrap();
        let schema = batches[0].schema();
        let mut file = ParquetFile::new(Box::new(out.try_clone().unwrap()), &schema).unwrap();
        for batch in batches {
            file.write(batch).unwrap();
        }
        file.finish().unwrap();
        let reader = ParquetRecordBatchReaderBuilder::try_new(out).unwrap();
        let groups = reader.metadata().num_row_groups();
        let rows: Vec<RecordBatch> = reader.build().unwrap().map(|batch| batch.unwrap()).collect();
        (concat_batches(&schema, &rows).unwrap(), groups)
    }

    #[test]
    fn a_long_table_has_several_row_groups_with_all_rows_in_their_order() {
        let batch = |ids: Range<i64>| {
            RecordBatch::try_from_iter([("id", Arc::new(Int64Array::from_iter_values(ids)) as ArrayRef)])
        };
        let batches = [0..600_000, 600_000..1_200_000, 1_200_000..1_200_003].map(|ids| batch(ids).unwrap());
        let (rows, groups) = written(&batches);
        assert!(rows.column(0).as_primitive::<Int64Type>().values().iter().copied().eq(0..1_200_003));
        assert_eq!(groups, 2);
    }

    #[test]
    fn objects_and_lists_keep_their_position_among_the_columns() {
        let texts = |texts: [&str; 2]| Arc::new(StringArray::from_iter_values(texts)) as ArrayRef;
        let numbers = Arc::new(Float32Array::from_iter_values([0.5, 1.5])) as ArrayRef;
        let objects = StructArray::try_from(vec![("town", texts(["Bonn", "Trier"])), ("share", numbers)]);
        let lists = [Some(vec![Some(1.0), None]), None];
        let lists = ListArray::from_iter_primitive::<Float32Type, _, _>(lists);
        let rows = RecordBatch::try_from_iter_with_nullable([
            ("first", texts(["a", "b"]), true),
            ("object", Arc::new(objects.unwrap()) as ArrayRef, true),
            ("list", Arc::new(lists) as ArrayRef, true),
            ("last", texts(["y", "z"]), true),
        ]);
        let rows = rows.unwrap();
        assert_eq!(written(std::slice::from_ref(&rows)), (rows, 1));
    }
}
