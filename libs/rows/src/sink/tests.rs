use std::fs;
use std::sync::Arc;

use datafusion::arrow::array::{ArrayRef, Float32Array, ListArray, StringArray, UInt64Array};
use datafusion::arrow::datatypes::Float32Type;

use super::*;

fn rows() -> RecordBatch {
    let texts: ArrayRef = Arc::new(StringArray::from(vec![Some("a,b"), Some("=1+1"), None]));
    let scores: ArrayRef = Arc::new(Float32Array::from(vec![0.5, f32::NAN, -1.0]));
    let lists = ListArray::from_iter_primitive::<Float32Type, _, _>([
        Some(vec![Some(1.0), Some(2.5)]),
        None,
        Some(vec![]),
    ]);
    RecordBatch::try_from_iter_with_nullable([
        ("text", texts, true),
        ("score", scores, true),
        ("list", Arc::new(lists) as ArrayRef, true),
    ])
    .unwrap()
}

async fn write(to: &Path, format: Option<SinkFormat>, existing: Option<IfExists>) -> Result<(), RowsError> {
    let target = SinkTarget::parse(&to.display().to_string(), format, existing)?;
    let mut sink = Sink::open(&target, rows().schema()).await?;
    sink.write(rows()).await?;
    sink.finish().await
}

fn names(folder: &Path) -> Vec<String> {
    let mut names: Vec<String> = fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn texts_and_lists_are_written_as_each_format_has_them() {
    let folder = tempfile::tempdir().unwrap();
    for (name, expected) in [
        ("a.csv", "text,score,list\n\"a,b\",0.5,\"[1.0,2.5]\"\n'=1+1,NaN,\n,-1.0,[]\n"),
        (
            "a.ndjson",
            "{\"text\":\"a,b\",\"score\":0.5,\"list\":[1.0,2.5]}\n{\"text\":\"=1+1\",\"score\":null,\"list\":null}\n\
             {\"text\":null,\"score\":-1.0,\"list\":[]}\n",
        ),
    ] {
        let path = folder.path().join(name);
        write(&path, None, None).await.unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_fails_reports_the_reason() {
    let folder = tempfile::tempdir().unwrap();
    let refused = write(&folder.path().join("new/a.csv"), None, None).await.unwrap_err().to_string();
    assert!(refused.ends_with("new/a.csv: its folder does not exist"), "{refused}");

    let ids: ArrayRef = Arc::new(UInt64Array::from(vec![1, u64::MAX]));
    let rows = RecordBatch::try_from_iter([("id", ids)]).unwrap();
    let target = SinkTarget::parse(&folder.path().join("a.avro").display().to_string(), None, None).unwrap();
    let mut sink = Sink::open(&target, rows.schema()).await.unwrap();
    let refused = sink.write(rows).await.unwrap_err().to_string();
    assert!(refused.starts_with("column 'id': a number is too large for Avro"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_given_up_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    for (name, format) in [("a.parquet", None), ("new/", None), ("table", Some(SinkFormat::Delta))] {
        let to = folder.path().join(name).display().to_string();
        let target = SinkTarget::parse(&to, format, None).unwrap();
        let mut sink = Sink::open(&target, rows().schema()).await.unwrap();
        sink.write(rows()).await.unwrap();
        drop(sink);
        assert_eq!(names(folder.path()), Vec::<String>::new(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_complete_folder_has_a_success_marker() {
    let folder = tempfile::tempdir().unwrap();
    let to = folder.path().join("scores");
    write(&to.join(""), Some(SinkFormat::Csv), None).await.unwrap();
    let first = names(&to);
    assert!(first[0] == "_SUCCESS" && first[1].ends_with("-00000.csv") && first.len() == 2, "{first:?}");

    let refused = write(&to, Some(SinkFormat::Csv), None).await.unwrap_err().to_string();
    assert!(refused.ends_with(
        "there are files in it; --write append leaves them, --write replace removes them (`write` in a job)"
    ));
    write(&to, Some(SinkFormat::Csv), Some(IfExists::Append)).await.unwrap();
    assert_eq!(names(&to).len(), 3);
    write(&to, Some(SinkFormat::Csv), Some(IfExists::Replace)).await.unwrap();
    assert_eq!(names(&to).len(), 2);
    assert_ne!(names(&to), first);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delta_table_gets_all_rows_with_one_commit() {
    let folder = tempfile::tempdir().unwrap();
    let to = folder.path().join("scores");
    write(&to, Some(SinkFormat::Delta), None).await.unwrap();
    assert!(write(&to, None, None).await.unwrap_err().to_string().contains("--write append adds to it"));
    write(&to, None, Some(IfExists::Append)).await.unwrap();
    let open = || async {
        deltalake_core::open_table(deltalake_core::ensure_table_uri(to.display().to_string()).unwrap())
            .await
            .unwrap()
    };
    let table = open().await;
    assert_eq!((table.version(), table.get_file_uris().await.unwrap().count()), (Some(1), 2));
    write(&to, None, Some(IfExists::Replace)).await.unwrap();
    assert_eq!(open().await.get_file_uris().await.unwrap().count(), 1);
    assert!(write(&to, None, Some(IfExists::Refuse)).await.is_err());
}

#[test]
fn the_address_of_a_target_determines_its_format() {
    let target = |to: &str| SinkTarget::parse(to, None, None);
    assert_eq!(target("-").unwrap().format, Some(SinkFormat::Csv));
    assert_eq!(target("a.jsonl.gz").unwrap().format, Some(SinkFormat::Ndjson));
    assert_eq!(target("a.avro").unwrap().format, Some(SinkFormat::Avro));
    assert_eq!(target("scores/").unwrap().destination, Destination::Folder("scores/".into()));
    assert!(target("scores").unwrap_err().to_string().contains("a folder ends with /"));
    assert!(target("ftp://lake/scores/").unwrap_err().to_string().contains("must be a local path"));
}
