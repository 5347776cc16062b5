//! Writes the output of a batch run to a database. Each chunk of the run (`part`) is written to its own staging
//! table, and one transaction then adds all of them to the target.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use adbc_core::options::{IngestMode, ObjectDepth, OptionStatement, OptionValue};
use adbc_core::{Connection as _, Optionable as _, Statement as _};
use datafusion::arrow::array::{ArrayRef, AsArray as _, RecordBatch, RecordBatchIterator, StringArray};
use datafusion::arrow::datatypes::SchemaRef;
use parking_lot::Mutex;
use serde_json::Value;
use starling_strings::{sql_identifier, sql_string};

use super::open::{DbSession, Vendor};
use super::{DatabaseAddress, postgresql, sql};
use crate::RowsError;
use crate::sink::{IfExists, RunKey, SinkTarget, as_json};

/// Table in the database that lists the committed runs.
pub(super) const RUNS: &str = "starling_runs";
/// Column of the table of bad rows, with values such as `dt=2026-12-26/region=eu`.
const PARTITION: &str = "partition";
const BAD_ROWS_SUFFIX: &str = "_bad_rows";

impl DatabaseAddress {
    pub(crate) fn bad_rows_address(&self) -> String {
        format!("{}{}/{}{BAD_ROWS_SUFFIX}", super::SCHEME, self.name, self.table)
    }

    /// Writes the rows of a chunk to a table of its own, which replaces an earlier table of the same chunk. The table
    /// is complete or absent: the earlier one stays unless `is_complete` is set when the `rows` end.
    pub(crate) fn stage(
        &self,
        run: &RunKey,
        part: &str,
        schema: SchemaRef,
        rows: impl Iterator<Item = RecordBatch> + Send + 'static,
        is_complete: &AtomicBool,
    ) -> Result<(), RowsError> {
        let mut session = self.connect()?;
        let target = Arc::new(self.look_up(&mut session)?);
        self.check_vector_types(&target.vectors, &schema)?;
        if let Some(table_schema) = &target.schema {
            let names = schema.fields().iter().map(|field| field.name().as_str());
            self.require_columns(&session, table_schema, names.chain(self.partition.columns()))?;
        }
        let staged_schema = target.staged_schema(&schema);
        let mut rows = rows.filter(|rows| rows.num_rows() > 0).peekable();
        if rows.peek().is_some() {
            self.require_fit(&mut session, &target, &staged_schema)?;
        }

        // The driver would report an error in the rows as its own, so the rows end early and the error is kept here.
        let bad_value = Arc::new(Mutex::new(None));
        let reported = Arc::clone(&bad_value);
        let converter = Arc::clone(&target);
        let to = Arc::clone(&staged_schema);
        let rows = rows.map_while(move |rows| {
            converter.staged_rows(&schema, &rows, &to).map_err(|error| *reported.lock() = Some(error)).ok()
        });

        let table = self.in_target_schema(&session, &staged(run, part));
        self.replace_table(&mut session, &table, |session| {
            self.ingest(session, &table, staged_schema, rows)?;
            bad_value.lock().take().map_or_else(|| Ok(is_complete.load(Ordering::Acquire)), Err)
        })
    }

    /// All attempts at a chunk share its staging `table`, which the driver drops, creates and fills. Without a
    /// transaction, an attempt that has lost its chunk could empty the table just before the commit.
    /// `fill` returns whether the table is complete.
    fn replace_table(
        &self,
        session: &mut DbSession,
        table: &str,
        fill: impl FnOnce(&mut DbSession) -> Result<bool, RowsError>,
    ) -> Result<(), RowsError> {
        if matches!(session.vendor, Vendor::PostgreSql | Vendor::Sqlite) {
            return self.in_transaction(session, fill);
        }

        let filled = fill(session);
        if !matches!(filled, Ok(true)) {
            let statement = format!("DROP TABLE {}", session.name(table));
            let _ = self.execute(session, &statement);
        }
        filled.map(drop)
    }

    pub(crate) fn drop_staged(&self, run: &RunKey, part: &str) -> Result<(), RowsError> {
        let mut session = self.connect()?;
        let statement =
            format!("DROP TABLE {}", session.name(&self.in_target_schema(&session, &staged(run, part))));
        self.execute(&mut session, &statement)
    }

    /// In PostgreSQL, prefixes a table's name with the schema of the target table, where the role may create tables.
    pub(super) fn in_target_schema(&self, session: &DbSession, table: &str) -> String {
        match self.table.rsplit('.').nth(1) {
            Some(schema) if session.vendor == Vendor::PostgreSql => format!("{schema}.{table}"),
            _ => table.to_owned(),
        }
    }

    pub(super) fn ingest(
        &self,
        session: &mut DbSession,
        table: &str,
        schema: SchemaRef,
        rows: impl Iterator<Item = RecordBatch> + Send + 'static,
    ) -> Result<(), RowsError> {
        if session.vendor == Vendor::PostgreSql {
            // Drivers before 1.13 begin the transaction for a statement, but not for an ingestion.
            self.execute(session, "SELECT 1")?;
        }

        let mut statement = session.connection.new_statement().map_err(|error| self.error(&error))?;
        let mode = OptionValue::from(IngestMode::Replace);
        statement.set_option(OptionStatement::IngestMode, mode).map_err(|error| self.error(&error))?;
        let (schema_name, own_name) = sql::split(table);
        if let Some(name) = schema_name {
            let name = OptionValue::String(name.to_owned());
            statement
                .set_option(OptionStatement::TargetDbSchema, name)
                .map_err(|error| self.error(&error))?;
        }
        let name = OptionValue::String(own_name.to_owned());
        statement.set_option(OptionStatement::TargetTable, name).map_err(|error| self.error(&error))?;
        let rows = RecordBatchIterator::new(rows.map(Ok), Arc::clone(&schema));
        statement.bind_stream(Box::new(rows)).map_err(|error| self.error(&error))?;
        statement.execute_update().map_err(|error| self.error(&error))?;

        // Drivers before 1.13 stage UUIDs as bytes.
        for field in schema.fields().iter().filter(|field| postgresql::is_uuid(field)) {
            if self.base_types(session, table)?.get(field.name()).is_some_and(|it| it.unbounded == "bytea") {
                let column = sql_identifier(field.name());
                let table = session.name(table);
                self.execute(
                    session,
                    &format!(
                        "ALTER TABLE {table} ALTER {column} TYPE uuid USING encode({column}, 'hex')::uuid"
                    ),
                )?;
            }
        }
        Ok(())
    }

    /// Stores the bad rows of a chunk. `lines` has one JSON object per row, as in a quarantine file.
    pub(crate) fn stage_bad_rows(&self, run: &RunKey, part: &str, lines: &str) -> Result<(), RowsError> {
        const COLUMNS: [&str; 5] = ["file", "place", "column", "reason", "values"];
        let read = |line: &str| {
            let bad: Value = serde_json::from_str(line).unwrap_or_default();
            let index = if bad["row"].is_null() { &bad["line"] } else { &bad["row"] };
            let text = |value: &Value| match value {
                Value::Null => None,
                Value::String(text) => Some(text.clone()),
                other => Some(other.to_string()),
            };
            [&bad["file"], index, &bad["column"], &bad["reason"], &bad["values"]].map(text)
        };
        let bad: Vec<[Option<String>; 5]> = lines.lines().map(read).collect();
        let column = |index: usize| -> ArrayRef {
            Arc::new(bad.iter().map(|row| row[index].as_deref()).collect::<StringArray>())
        };
        let columns = COLUMNS.iter().enumerate().map(|(index, name)| (*name, column(index), true));
        let rows = RecordBatch::try_from_iter_with_nullable(columns)?;
        let mut session = self.connect()?;
        let table = self.in_target_schema(&session, &bad_rows_of(&staged(run, part)));
        self.replace_table(&mut session, &table, |session| {
            self.ingest(session, &table, rows.schema(), std::iter::once(rows)).map(|()| true)
        })
    }

    /// Adds all chunks to the target in one transaction, which also records the run.
    pub(crate) fn commit(
        &self,
        target: &SinkTarget,
        run: &RunKey,
        parts: &[String],
    ) -> Result<(), RowsError> {
        let mut session = self.connect()?;
        let runs = self.in_target_schema(&session, RUNS);
        if !self.has_table(&session, &runs) {
            let columns = "job VARCHAR(100) NOT NULL, run BIGINT NOT NULL, PRIMARY KEY (job, run)";
            // Another run may create the table at the same moment, so an error counts only if the table is
            // still missing.
            let statement = format!("CREATE TABLE {} ({columns})", session.name(&runs));
            let made = self.execute(&mut session, &statement);
            if !self.has_table(&session, &runs) {
                made?;
            }
        }

        if !self.has_run(&mut session, &runs, run)? {
            let is_new = !self.has_table(&session, &self.table);
            match self.try_to_commit(&mut session, target, run, parts) {
                // Another run has created the table at the same moment.
                Err(_) if is_new && self.has_table(&session, &self.table) => {
                    self.try_to_commit(&mut session, target, run, parts)?;
                }
                done => done?,
            }
        }

        for part in parts {
            let table = self.in_target_schema(&session, &staged(run, part));
            for table in [bad_rows_of(&table), table] {
                if self.has_table(&session, &table) {
                    let statement = format!("DROP TABLE {}", session.name(&table));
                    self.execute(&mut session, &statement)?;
                }
            }
        }

        // The rows are committed, so it does not matter if the driver cannot list tables.
        for table in self.uncommitted_tables(&session, run).unwrap_or_default() {
            let statement = format!("DROP TABLE {}", session.name(&table));
            let _ = self.execute(&mut session, &statement);
        }
        Ok(())
    }

    fn has_run(&self, session: &mut DbSession, runs: &str, run: &RunKey) -> Result<bool, RowsError> {
        let is_recorded = self.is_recorded(session, runs, run)?;
        if is_recorded || runs == RUNS {
            return Ok(is_recorded);
        }
        // Earlier versions recorded the runs of all schemas in one table. If this role cannot read it, it has
        // recorded nothing there.
        match self.is_recorded(session, RUNS, run) {
            Err(RowsError::File { .. }) => Ok(false),
            found => found,
        }
    }

    fn is_recorded(&self, session: &mut DbSession, runs: &str, run: &RunKey) -> Result<bool, RowsError> {
        let condition = format!("job = '{}' AND run = {}", run.job, run.number);
        let query = format!("SELECT run FROM {} WHERE {condition}", session.name(runs));
        let mut statement = self.statement(session, &query)?;
        let mut rows = statement.execute().map_err(|error| self.error(&error))?;
        Ok(rows.any(|batch| batch.is_ok_and(|batch| batch.num_rows() > 0)))
    }

    fn try_to_commit(
        &self,
        session: &mut DbSession,
        target: &SinkTarget,
        run: &RunKey,
        parts: &[String],
    ) -> Result<(), RowsError> {
        let existing = target.existing;
        self.require_no_rows(session, existing)?;
        let table = session.name(&self.table);
        let mut destination = self.look_up(session)?;
        let is_new = destination.schema.is_none();
        let parts: Vec<String> =
            parts.iter().map(|part| self.in_target_schema(session, &staged(run, part))).collect();
        if is_new {
            self.set_dimensions(session, &mut destination.vectors, &parts)?;
        }
        let runs = session.name(&self.in_target_schema(session, RUNS));

        let mut statements = Vec::new();
        if session.vendor == Vendor::PostgreSql && !parts.is_empty() {
            // A snapshot from before another attempt replaced a staging table would see the new one as empty.
            let names = Vec::from_iter(parts.iter().map(|part| session.name(part))).join(", ");
            statements.push(format!("LOCK TABLE {names} IN ACCESS SHARE MODE"));
        }

        statements.push(format!("INSERT INTO {runs} VALUES ('{}', {})", run.job, run.number));
        if !is_new && existing == Some(IfExists::Replace) {
            if session.vendor == Vendor::PostgreSql {
                // Without the lock, two concurrent runs that replace the same rows would both leave theirs behind.
                statements.push(format!("LOCK TABLE {table} IN SHARE ROW EXCLUSIVE MODE"));
            }
            statements.push(self.deletion(session));
        }

        for (index, part) in self.deciding_parts(session, &parts)?.into_iter().enumerate() {
            let [create, insert] = self.copy_statements(session, &destination, part)?;
            statements.extend((index == 0 && is_new).then_some(create));
            statements.push(insert);
        }

        statements.extend(self.bad_rows_statements(session, target, &parts));
        self.in_transaction(session, |session| {
            statements.iter().try_for_each(|statement| self.execute(session, statement))?;
            Ok(true)
        })
    }

    /// The statement that deletes the rows which a run replaces.
    pub(super) fn deletion(&self, session: &DbSession) -> String {
        format!("DELETE FROM {}{}", session.name(&self.table), self.where_clause(session))
    }

    /// The staging tables that have rows, or else the first. The columns of an empty one are only a guess.
    fn deciding_parts<'a>(
        &self,
        session: &mut DbSession,
        parts: &'a [String],
    ) -> Result<Vec<&'a String>, RowsError> {
        let mut filled = Vec::new();
        for part in parts {
            let from = session.name(part);
            if self.has_any_row(session, &from)? {
                filled.push(part);
            }
        }
        Ok(if filled.is_empty() { Vec::from_iter(parts.first()) } else { filled })
    }

    /// Deletes the bad rows that the run replaces, and adds those of the staged `parts`.
    pub(super) fn bad_rows_statements(
        &self,
        session: &DbSession,
        target: &SinkTarget,
        parts: &[String],
    ) -> Vec<String> {
        let table = format!("{}{BAD_ROWS_SUFFIX}", self.table);
        let table_schema = self.schema(session, &table).ok();
        let table = session.name(&table);
        let has_column = |name: &str| table_schema.as_ref().is_some_and(|it| it.index_of(name).is_ok());
        let column = sql_identifier(PARTITION);

        let segments = Vec::from_iter(
            self.partition
                .0
                .iter()
                .map(|(name, value)| format!("{name}={}", value.as_deref().unwrap_or_default())),
        );

        let mut statements = Vec::new();

        // Check the columns before deleting, because an unrelated table of the user may have the same name.
        if target.existing == Some(IfExists::Replace) && has_column("place") && has_column("reason") {
            let path = format!("('/' || {column} || '/')");
            // Test for a substring with REPLACE, because LIKE would treat `_` as a wildcard.
            let contains = |segment: &String| {
                format!("REPLACE({path}, {}, '') <> {path}", sql_string(&format!("/{segment}/")))
            };
            if segments.is_empty() {
                statements.push(format!("DELETE FROM {table}"));
            } else if has_column(PARTITION) {
                let condition = Vec::from_iter(segments.iter().map(contains)).join(" AND ");
                statements.push(format!("DELETE FROM {table} WHERE {condition}"));
            }
        }

        let selected = if has_column(PARTITION) || table_schema.is_none() {
            format!("*, CAST({} AS TEXT) AS {column}", sql_string(&segments.join("/")))
        } else {
            "*".to_owned()
        };
        let staged = parts.iter().map(|part| bad_rows_of(part)).filter(|it| self.has_table(session, it));
        for (index, from) in staged.enumerate() {
            let query = format!("SELECT {selected} FROM {}", session.name(&from));
            if index == 0 && table_schema.is_none() {
                statements.push(format!("CREATE TABLE {table} AS {query} WHERE 1 = 0"));
            }
            statements.push(format!("INSERT INTO {table} {query}"));
        }

        statements
    }

    /// Tables that earlier runs of the job have staged but not committed.
    fn uncommitted_tables(&self, session: &DbSession, run: &RunKey) -> Option<Vec<String>> {
        let prefix = format!("sl_{}_", run.job).replace('-', "_");
        let pattern = format!("{prefix}%");
        let objects =
            session.connection.get_objects(ObjectDepth::Tables, None, None, Some(&pattern), None, None);
        let is_earlier = |name: &&str| {
            let number = name.strip_prefix(&prefix).and_then(|rest| rest.split('_').next());
            number
                .and_then(|number| number.parse::<i64>().ok())
                .is_some_and(|number| run.has_outlived(number))
        };
        let mut tables = Vec::new();
        for catalogs in objects.ok()? {
            let catalogs = catalogs.ok()?;
            let schema = catalogs.schema();
            let schemas = as_json(schema.fields().get(1)?, catalogs.column(1)).ok()?;
            for schemas in schemas.as_string_opt::<i32>()?.iter().flatten() {
                let schemas: Vec<Value> = serde_json::from_str(schemas).ok()?;
                let schema_tables = schemas.iter().filter_map(|schema| schema["db_schema_tables"].as_array());
                let names = schema_tables.flatten().filter_map(|table| table["table_name"].as_str());
                tables.extend(names.filter(is_earlier).map(|name| self.in_target_schema(session, name)));
            }
        }
        Some(tables)
    }
}

/// Name of a chunk's table. It has only letters, digits and `_`, and is short enough for PostgreSQL.
fn staged(run: &RunKey, part: &str) -> String {
    format!("sl_{run}_{part}").replace('-', "_")
}

fn bad_rows_of(staged: &str) -> String {
    format!("{staged}_bad")
}
