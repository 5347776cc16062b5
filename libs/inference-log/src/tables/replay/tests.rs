use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, SystemTime};

use datafusion::arrow::array::AsArray;
use datafusion::arrow::datatypes::Float64Type;
use datafusion::parquet::arrow::ArrowWriter;
use datafusion::parquet::arrow::arrow_reader::ParquetRecordBatchReaderBuilder;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_rows::model::{Element, RunFailure, Tensor};
use starling_rows::sink::{RunKey, SinkFormat};

use super::*;
use crate::tables::query::{ExtraTables, LoggedTables, write_query_result};
use crate::tables::requests::tests::{one, singles};
use crate::tables::table::{InferenceLogTable, Writers};
use crate::tables::{InferenceLogRows, LoggedRequest, LoggedValue, RowCondition};

/// Returns the running total of `x`, plus the optional `bonus`. Refuses a negative `x`.
struct Totals {
    inputs: Vec<ColumnSpec>,
    outputs: Vec<ColumnSpec>,
}

impl RowModel for Totals {
    fn inputs(&self) -> &[ColumnSpec] {
        &self.inputs
    }

    fn outputs(&self) -> &[ColumnSpec] {
        &self.outputs
    }

    fn takes_many_rows(&self) -> bool {
        false
    }

    fn run_bytes(&self) -> usize {
        1 << 20
    }

    fn run(&self, inputs: Vec<Tensor>) -> Result<Vec<Tensor>, RunFailure> {
        let numbers = |tensor: &Tensor| {
            Vec::from_iter(tensor.raw.as_chunks().0.iter().map(|it| f64::from_le_bytes(*it)))
        };
        let x = numbers(&inputs[0]);
        let bonus = inputs.get(1).map_or(0.0, |bonus| numbers(bonus)[0]);
        if x.iter().any(|x| *x < 0.0) {
            return Err(RunFailure::Rows("x is negative".to_owned()));
        }
        let raw = Vec::from_iter(totals(&x, bonus).iter().flat_map(|total| total.to_le_bytes())).into();
        Ok(vec![Tensor { name: "total".to_owned(), raw, ..inputs[0].clone() }])
    }
}

fn totals(x: &[f64], bonus: f64) -> Vec<f64> {
    (1..=x.len()).map(|count| x[..count].iter().sum::<f64>() + bonus).collect()
}

fn totals_model() -> ReplayedModel {
    let bonus = ColumnSpec { optional: true, ..ColumnSpec::new("bonus", Element::Fp64, &[-1]) };
    let inputs = vec![ColumnSpec::new("x", Element::Fp64, &[-1]), bonus];
    let outputs = vec![ColumnSpec::new("total", Element::Fp64, &[-1])];
    let model: Arc<dyn RowModel> = Arc::new(Totals { inputs, outputs });
    ReplayedModel {
        versions: vec![Arc::clone(&model)],
        model,
        named_matrices: Vec::new(),
        sent_inputs: Vec::new(),
        dropped: Vec::new(),
    }
}

/// The predictions for each prediction id, in ascending order.
#[derive(Default)]
struct Found(BTreeMap<String, Vec<f64>>);

impl RowReceiver for Found {
    async fn receive(&mut self, rows: RecordBatch) -> Result<(), RowsError> {
        let totals = rows.column(1).as_primitive::<Float64Type>().values();
        for (id, total) in rows.column(0).as_string::<i32>().iter().flatten().zip(totals) {
            let of_id = self.0.entry(id.to_owned()).or_default();
            of_id.insert(of_id.partition_point(|other| other < total), *total);
        }
        Ok(())
    }
}

fn request(id: &str, inputs: Vec<LoggedValue>) -> LoggedRequest {
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros() as i64;
    LoggedRequest { time, ..one(id, inputs[0].shape[0], inputs) }
}

async fn append(table: &InferenceLogTable, number: i64, requests: Vec<LoggedRequest>) {
    table
        .append(&RunKey { job: "node".to_owned(), number }, InferenceLogRows::Predictions(requests))
        .await
        .unwrap();
}

/// Fetches rows as `starling compare` does, into row groups that split requests.
async fn replayed(folder: &Path, condition: &str, limit: usize) -> (BTreeMap<String, Vec<f64>>, SkippedRows) {
    let model = totals_model();
    let files = ["whole", "cut"].map(|ending| folder.with_extension(ending));
    let sql = FetchedLog::query(&model, "m", Duration::from_hours(1), Some(condition), limit);
    let recording = LoggedTables { model: "m".into(), tables: vec![folder.display().to_string()] };
    write_query_result(&sql, &[recording], &ExtraTables::default(), Some(SinkFormat::Parquet), &files[0])
        .await
        .unwrap();
    let reader = ParquetRecordBatchReaderBuilder::try_new(File::open(&files[0]).unwrap()).unwrap();
    let mut writer =
        ArrowWriter::try_new(File::create(&files[1]).unwrap(), Arc::clone(reader.schema()), None).unwrap();
    for rows in reader.with_batch_size(97).build().unwrap() {
        writer.write(&rows.unwrap()).unwrap();
        writer.flush().unwrap();
    }
    writer.close().unwrap();
    let mut found = Found::default();
    let skipped = FetchedLog::open(&files[1]).await.unwrap().replay(&model, &mut found).await.unwrap();
    (found.0, skipped)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chosen_row_is_replayed_together_with_all_rows_of_its_request() {
    let folder = tempfile::tempdir().unwrap();
    let mut random = StdRng::seed_from_u64(7);
    let folder = folder.path().join("m");
    let table = InferenceLogTable::at(folder.to_str().unwrap()).unwrap();
    let mut expected = BTreeMap::new();
    for segment in 1..=3 {
        let mut requests = Vec::new();
        for number in 0..100 {
            let id = format!("{segment}-{number}");
            let count = random.random_range(1..60);
            let x = Vec::from_iter((0..count).map(|_| f64::from(random.random_range(1..100))));

            // Versions have spelled the input differently, and taken it in different types.
            let name = ["x", "X"][random.random_range(0..2)];
            let values = x.iter();
            let (element, raw): (_, Vec<u8>) = match random.random_range(0..3) {
                0 => (Element::Fp32, values.flat_map(|x| (*x as f32).to_le_bytes()).collect()),
                1 => (Element::Fp64, values.flat_map(|x| x.to_le_bytes()).collect()),
                _ => (Element::Int64, values.flat_map(|x| (*x as i64).to_le_bytes()).collect()),
            };
            let mut inputs =
                vec![LoggedValue { element, raw: raw.into(), ..singles(name, 0, &[count], &[]) }];
            let bonus = if random.random_bool(0.3) { 0.5 } else { 0.0 };
            inputs.extend((bonus > 0.0).then(|| singles("bonus", 0, &[count], &vec![0.5; count])));
            requests.push(request(&id, inputs));
            let chosen = Vec::from_iter(totals(&x, bonus).into_iter().skip(2).step_by(3));
            expected.extend((!chosen.is_empty()).then_some((id, chosen)));
        }

        append(&table, segment, requests).await;
    }

    let (found, skipped) = replayed(&folder, "\"row\" % 3 = 2", 100_000).await;
    assert_eq!((found, skipped.causes, skipped.refusal), (expected, Vec::new(), None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_replayed_completely_or_not_at_all() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path().join("m");
    let table = InferenceLogTable::at(folder.to_str().unwrap()).unwrap();
    let of = |id, name, values: [f32; 3]| request(id, vec![singles(name, 0, &[3], &values)]);
    let requests =
        [("erased", "x", [1.0, 7.0, 2.0]), ("refused", "x", [1.0, -1.0, 2.0]), ("older", "z", [1.0; 3])];
    let twice = of("twice", "x", [1.0, 2.0, 4.0]);
    append(&table, 1, Vec::from_iter(requests.map(|(id, name, values)| of(id, name, values)))).await;
    append(&table, 2, vec![twice.clone(), twice]).await;
    let condition = RowCondition::parse("inputs.x = 7", |_| Vec::new()).unwrap();
    assert_eq!(table.forget(&condition, Writers::ThisNode).await.unwrap(), 1);

    let (found, skipped) = replayed(&folder, "\"row\" = 2", 100).await;
    assert_eq!(found, BTreeMap::from([("twice".to_owned(), vec![7.0, 7.0])]));
    assert_eq!((skipped.refused, skipped.refusal.as_deref()), (1, Some("x is negative")));
    assert_eq!(skipped.left_out.len(), 2);
    assert!(skipped.causes[0].contains("erased") && skipped.causes[1].contains("input 'x'"), "{skipped:?}");
}
