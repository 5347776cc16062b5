//! The files of a Delta table. Its log names them; the folder may also hold files that were deleted from the
//! table.

use super::files::InputFile;
use crate::RowsError;
use crate::sink::delta::register_stores;
use crate::storage::Folder;

/// Sorted by name.
pub(super) async fn of(address: &str) -> Result<Vec<InputFile>, RowsError> {
    register_stores();
    let folder = Folder::open(address)?;
    let wrong = |error| RowsError::storage(address, error);
    let table =
        deltalake_core::open_table(folder.url.clone()).await.map_err(|error| wrong(error.to_string()))?;
    let snapshot = table.snapshot().map_err(|error| wrong(error.to_string()))?;
    let mapping = snapshot.metadata().configuration().get("delta.columnMapping.mode");
    if mapping.is_some_and(|mode| mode == "id" || mode == "name") {
        let reason = "its files call the columns by other names (column mapping), which is not read; copy it into a table without that first, with CREATE TABLE … AS SELECT";
        return Err(RowsError::file(address, reason));
    }
    let file = |file: deltalake_core::kernel::LogicalFileView| {
        if file.deletion_vector_descriptor().is_some() {
            let reason = "rows were deleted from its files without writing them anew (deletion vectors), which is not read; run OPTIMIZE or REORG … APPLY (PURGE) on it first";
            return Err(RowsError::file(address, reason));
        }
        let name = format!("{}/{}", address.trim_end_matches('/'), file.path());
        InputFile::known(&name, file.size().max(0).cast_unsigned())
    };
    let mut files = snapshot.log_data().iter().map(file).collect::<Result<Vec<_>, _>>()?;
    files.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::delta::tests::make_table;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_whose_files_have_other_column_names_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        make_table(
            folder.path(),
            r#"{"minReaderVersion":2,"minWriterVersion":5}"#,
            r#"{"delta.columnMapping.id":1,"delta.columnMapping.physicalName":"col-a7f4"}"#,
            r#"{"delta.columnMapping.mode":"name","delta.columnMapping.maxColumnId":"1"}"#,
        );
        let refused = of(&folder.path().display().to_string()).await.unwrap_err().to_string();
        assert!(refused.contains("its files call the columns by other names (column mapping)"), "{refused}");
    }
}
