//! Reads and writes databases through ADBC drivers, libraries that the makers of the databases build. They
//! are loaded into this process, so a driver that crashes ends this process, but no other.

mod destination;
mod literals;
mod open;
mod pgvector;
mod postgresql;
mod rehearsal;
mod sql;
mod sqlite;
mod staged;
mod text_form;

pub(crate) use literals::infinity;

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use adbc_core::{Connection as _, Statement as _};
use adbc_driver_manager::ManagedStatement;
use datafusion::arrow::array::{ArrayRef, AsArray as _, RecordBatchReader};
use datafusion::arrow::datatypes::{DataType, Field, Int64Type, Schema, SchemaRef};
use datafusion::arrow::error::ArrowError;
use datafusion::arrow::ipc::reader::StreamReader;
use datafusion::arrow::ipc::writer::StreamWriter;
use starling_strings::{sql_identifier, sql_string};

use self::open::{DbSession, Vendor};
use self::pgvector::VectorType;
use self::postgresql::{LongNumbers, SqlType};
use crate::RowsError;
use crate::address::{Partition, PartitionValue};
use crate::convert::Precision;
use crate::sink::{IfExists, SinkTarget};

const SCHEME: &str = "db://";

/// File that describes each database, by name.
static KNOWN: OnceLock<BTreeMap<String, PathBuf>> = OnceLock::new();

/// Sets the files that describe the databases behind `db://NAME/…`. Only the first call counts.
pub fn configure(databases: BTreeMap<String, PathBuf>) {
    let _ = KNOWN.set(databases);
}

/// Address of a table, `db://NAME/TABLE`, of a partition, `db://NAME/TABLE/COLUMN=VALUE`, or of a database
/// whose rows a query selects, `db://NAME`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DatabaseAddress {
    name: String,
    table: String,
    partition: Partition,
    /// The address as the user wrote it.
    written: String,
    /// Columns that a new table gets with a type of pgvector, from `?vector=COLUMN` or `?halfvec=COLUMN`.
    vectors: Vec<(String, VectorType)>,
}

/// The columns whose values an export could not copy exactly.
#[derive(Debug, Clone, Default)]
pub struct ExportLosses {
    /// Arrays of several dimensions, which have become one list.
    pub(crate) flattened: Vec<String>,
    /// Columns in PostgreSQL's wire format.
    pub(crate) raw: Vec<String>,
    /// Whether an integer column may really be MONEY, in cents.
    pub(crate) may_have_cents: bool,
}

pub(crate) struct TableColumns {
    pub schema: SchemaRef,
    /// Whether the types in `schema` are reliable. SQLite's driver only guesses them from the first rows.
    pub has_types: bool,
    /// For each column in which the server may silently round or shift values, the values that it stores unchanged.
    pub exact_types: BTreeMap<String, ExactType>,
}

/// The values that a column stores unchanged: those of `data_type` that also fit `precision`.
pub(crate) struct ExactType {
    pub data_type: DataType,
    pub precision: Option<Precision>,
}

impl DatabaseAddress {
    /// `None` if the address is not one of a database.
    pub(crate) fn parse(address: &str) -> Option<Result<Self, RowsError>> {
        let (name, table) =
            address.strip_prefix(SCHEME)?.split_once('/').unwrap_or_else(|| (&address[SCHEME.len()..], ""));
        let (table, vectors) = match table.split_once('?') {
            None => (table, Some(Vec::new())),
            Some((table, options)) => (table, pgvector::parse_options(options)),
        };
        let Some(vectors) = vectors else {
            return Some(Err(RowsError::file(
                address,
                "a table's options are ?vector=COLUMN and ?halfvec=COLUMN",
            )));
        };

        let (table, partition) = Partition::at_end_of(table, |_any_column| true);
        let is_valid = |text: &str, punctuation: &str| {
            !text.is_empty() && text.chars().all(|it| it.is_ascii_alphanumeric() || punctuation.contains(it))
        };
        let is_pair = |(name, value): &PartitionValue| {
            is_valid(name, "_") && value.as_ref().is_some_and(|it| is_valid(it, "_.:-"))
        };
        if !partition.0.iter().all(is_pair) || table == "." {
            let reason = "a partition follows its table, as in db://NAME/TABLE/dt=2026-12-26, and its value has letters, digits and `_.:-`";
            return Some(Err(RowsError::file(address, reason)));
        }

        // The name may appear in statements without quotes.
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '_' || letter == '.';
        if !table.chars().all(is_plain) || table.starts_with(|letter: char| letter.is_ascii_digit()) {
            let reason = "a table name consists of letters, digits and _, with its schema before a dot";
            return Some(Err(RowsError::file(address, reason)));
        }

        Some(Ok(Self {
            name: name.to_owned(),
            table: table.to_owned(),
            partition,
            written: address.to_owned(),
            vectors,
        }))
    }

    pub(crate) fn written(&self) -> &str {
        &self.written
    }

    pub(crate) fn partition(&self) -> &Partition {
        &self.partition
    }

    /// The clause that follows the table name in a statement.
    fn where_clause(&self, session: &DbSession) -> String {
        let comparison = |column: &PartitionValue| {
            let exact = Partition(vec![column.clone()]).condition(sql_identifier).unwrap_or_default();
            let name = sql_identifier(&column.0);
            let text = column.1.as_deref().unwrap_or_default();
            // SQLite has no type for times, and in an untyped column a string never equals a number.
            let is_time = text.get(..10).is_some_and(|day| day.parse::<jiff::civil::Date>().is_ok());
            match (session.vendor, text.parse::<i64>()) {
                (Vendor::Sqlite, Ok(number)) => {
                    format!("({exact} OR (typeof({name}) <> 'text' AND {name} = {number}))")
                }
                (Vendor::Sqlite, _) if is_time => {
                    format!(
                        "({exact} OR (typeof({name}) = 'text' AND julianday({name}) = julianday({})))",
                        sql_string(text)
                    )
                }
                _ => exact,
            }
        };
        let conditions = Vec::from_iter(self.partition.0.iter().map(comparison));
        if conditions.is_empty() { String::new() } else { format!(" WHERE {}", conditions.join(" AND ")) }
    }

    pub(crate) fn is_table(&self) -> bool {
        !self.table.is_empty()
    }

    /// Writes all rows of the table, or the result of the query, to a Parquet file. Blocks the thread.
    pub(crate) fn export(&self, query: Option<&str>, path: &Path) -> Result<ExportLosses, RowsError> {
        if query.is_none() && !self.is_table() {
            let reason = "name a table after it, as in db://NAME/TABLE, or give a query";
            return Err(RowsError::file(self, reason));
        }
        if !self.vectors.is_empty() {
            return Err(RowsError::file(
                self,
                "?vector= and ?halfvec= are for a table that is written, not read",
            ));
        }

        let mut session = self.connect()?;
        if !self.partition.is_entire_table() {
            if query.is_some() {
                return Err(RowsError::file(
                    self,
                    "a query selects its own rows; leave the partition out of the address",
                ));
            }
            if !self.has_rows_in(&mut session)? {
                return Err(RowsError::file(self, "the table has no such rows"));
            }
        }

        let query = match query {
            // The driver puts the query in parentheses, so it must not end with a comment or semicolon.
            Some(query) if session.vendor == Vendor::PostgreSql => sql::without_end(query).to_owned(),
            Some(query) => query.to_owned(),
            None if self.has_table(&session, &self.table) => {
                format!("SELECT * FROM {}{}", session.name(&self.table), self.where_clause(&session))
            }
            // PostgreSQL reads a name without quotes in lower case, so `Scores` also finds the table
            // `scores`.
            None => format!("SELECT * FROM {}", self.table),
        };

        // A statement such as `DELETE … RETURNING` cannot be nested, and gets the types that the driver guesses.
        if session.vendor == Vendor::Sqlite
            && let Ok(typed) = self.with_types(&mut session, &query)
        {
            return self.copy(&mut session, &typed, 1, path);
        }

        self.copy(&mut session, &query, 0, path)
    }

    /// Writes the rows of the query to a Parquet file. Skips the leading row that `with_types` may have added.
    fn copy(
        &self,
        session: &mut DbSession,
        query: &str,
        rows_to_skip: usize,
        path: &Path,
    ) -> Result<ExportLosses, RowsError> {
        let mut reading = self.reading(session, query.to_owned());
        // This request comes first: a connection returns the rows of only one query at a time.
        let cents = self.cents(session) as f64;
        let mut statement = self.statement(session, &reading.query)?;
        let mut rows: Box<dyn RecordBatchReader + '_> =
            statement.execute().map_err(|error| self.error(&error))?;
        let failed = |error: ArrowError| RowsError::storage(self, error);

        // Only the values show which type a NUMERIC column needs, and a statement such as `DELETE` can run only once.
        let mut long_numbers = LongNumbers::default();
        if rows.schema().fields().iter().any(|field| postgresql::is_numeric(field)) {
            let spool = tempfile::NamedTempFile::new()?;
            let mut writer = StreamWriter::try_new_buffered(spool.reopen()?, &rows.schema())?;
            for batch in rows {
                let batch = batch.map_err(failed)?;
                long_numbers.observe(&batch);
                writer.write(&batch)?;
            }
            writer.finish()?;
            writer.flush()?;
            rows = Box::new(StreamReader::try_new_buffered(spool.into_file(), None)?);
        }

        let schema = long_numbers.widen(&reading.schema(&postgresql::plain_schema(&rows.schema())));
        let schema = with_distinct_names(schema);
        let out = std::fs::File::create(path)?;
        let mut encoder = crate::sink::parquet(&schema, path, Box::new(out))?;
        let mut rows_to_skip = rows_to_skip;
        for batch in rows {
            let batch = batch.map_err(failed)?;
            let skipped = rows_to_skip.min(batch.num_rows());
            rows_to_skip -= skipped;
            let batch =
                reading.apply_flags(&batch.slice(skipped, batch.num_rows() - skipped)).map_err(failed)?;
            encoder.write(&postgresql::as_plain(&batch, &schema, cents)?)?;
        }
        encoder.finish()?;
        Ok(reading.losses)
    }

    /// Adds a first row to the query that shows the type of each column. Otherwise SQLite's driver infers the
    /// types from the first 1,024 rows alone.
    fn with_types(&self, session: &mut DbSession, query: &str) -> Result<String, RowsError> {
        self.execute(session, &format!("CREATE TEMP VIEW {} AS {}", sqlite::VIEW, sql::without_end(query)))?;
        let declared =
            self.texts(session, &format!("SELECT name, type FROM pragma_table_info('{}')", sqlite::VIEW))?;
        let columns =
            Vec::from_iter(declared.into_iter().filter_map(|row| <[String; 2]>::try_from(row).ok()));
        let found = self.numbers(session, &sqlite::kinds(&columns))?;
        let kinds = Vec::from_iter(found.into_iter().map(sqlite::widest_kind));

        let mut names = Vec::from_iter(columns.iter().map(|[name, _]| name.clone()));
        // A view renames a repeated column, as in `id:1`.
        if names.iter().any(|name| name.contains(':')) {
            let mut statement = self.statement(session, query)?;
            let rows = statement.execute().map_err(|error| self.error(&error))?;
            names = rows.schema().fields().iter().map(|field| field.name().clone()).collect();
        }
        Ok(sqlite::with_sample(&columns, &kinds, &names))
    }

    pub(crate) fn table(&self) -> &str {
        &self.table
    }

    /// Converts an error of the driver, and keeps only its message.
    fn error(&self, error: &adbc_core::error::Error) -> RowsError {
        use adbc_core::error::Status::{InvalidArguments, NotFound, NotImplemented};
        // SQLSTATE classes 22 and 42 represent invalid data, statements and names, which would fail again.
        let class: Vec<u8> = error.sqlstate[..2].iter().map(|letter| *letter as u8).collect();
        let is_permanent = matches!(&*class, b"22" | b"42")
            || violates_constraint(&class, &error.message)
            || matches!(error.status, InvalidArguments | NotFound | NotImplemented);
        if is_permanent {
            return RowsError::rejected(self, error.message.trim());
        }
        RowsError::storage(self, error.message.trim())
    }

    fn statement(&self, session: &mut DbSession, query: &str) -> Result<ManagedStatement, RowsError> {
        let mut statement = session.connection.new_statement().map_err(|error| self.error(&error))?;
        statement.set_sql_query(query).map_err(|error| self.error(&error))?;
        Ok(statement)
    }

    fn execute(&self, session: &mut DbSession, query: &str) -> Result<(), RowsError> {
        let mut statement = self.statement(session, query)?;
        statement.execute_update().map(drop).map_err(|error| self.error(&error))
    }

    /// Runs `work` in a transaction. It is committed if `work` returns true, and otherwise rolled back.
    fn in_transaction(
        &self,
        session: &mut DbSession,
        work: impl FnOnce(&mut DbSession) -> Result<bool, RowsError>,
    ) -> Result<(), RowsError> {
        session.set_autocommit(false).map_err(|error| self.error(&error))?;
        let done = match work(session) {
            Ok(true) => session.connection.commit().map_err(|error| self.error(&error)),
            // Turning autocommit on commits, so that is not done after a rollback has failed.
            other => match session.connection.rollback() {
                Ok(()) => other.map(drop),
                Err(error) => return other.and_then(|_| Err(self.error(&error))),
            },
        };
        let _ = session.set_autocommit(true);
        done
    }

    /// The first row of a query for integers; empty if it returns no rows.
    fn numbers(&self, session: &mut DbSession, query: &str) -> Result<Vec<i64>, RowsError> {
        let mut statement = self.statement(session, query)?;
        let rows = statement.execute().map_err(|error| self.error(&error))?;
        let rows = rows.collect::<Result<Vec<_>, _>>().map_err(|error| RowsError::storage(self, error))?;
        let Some(row) = rows.iter().find(|rows| rows.num_rows() > 0) else { return Ok(Vec::new()) };
        let number =
            |column: &ArrayRef| column.as_primitive_opt::<Int64Type>().map_or(0, |column| column.value(0));
        Ok(row.columns().iter().map(number).collect())
    }

    /// All rows of a query whose columns are strings.
    fn texts(&self, session: &mut DbSession, query: &str) -> Result<Vec<Vec<String>>, RowsError> {
        let mut statement = self.statement(session, query)?;
        let mut texts = Vec::new();
        for rows in statement.execute().map_err(|error| self.error(&error))? {
            let rows = rows.map_err(|error| RowsError::storage(self, error))?;
            let columns = || rows.columns().iter().filter_map(|column| column.as_string_opt::<i32>());
            let row = |row: usize| columns().map(|column| column.value(row).to_owned()).collect::<Vec<_>>();
            texts.extend((0..rows.num_rows()).map(row));
        }
        Ok(texts)
    }

    fn has_table(&self, session: &DbSession, table: &str) -> bool {
        self.schema(session, table).is_ok()
    }

    fn schema(&self, session: &DbSession, table: &str) -> Result<Schema, RowsError> {
        let (schema, table) = sql::split(table);
        session.connection.get_table_schema(None, schema, table).map_err(|error| self.error(&error))
    }

    /// `None` if the table does not exist.
    pub(crate) fn columns(&self) -> Result<Option<TableColumns>, RowsError> {
        let mut session = self.connect()?;
        let has_types = session.vendor == Vendor::PostgreSql;
        let Some(schema) = self.target_schema(&mut session)? else { return Ok(None) };
        let exact_types = if has_types { self.exact_types(&mut session)? } else { BTreeMap::new() };
        // Cells of a text file then keep their spelling, which the server parses.
        let fields = schema.fields().iter().map(|field| {
            let is_text = has_types && text_form::needs_text(field) && !field.data_type().is_nested();
            if is_text { Arc::new(Field::new(field.name(), DataType::Utf8, true)) } else { Arc::clone(field) }
        });
        let schema = postgresql::plain_schema(&Schema::new(Vec::from_iter(fields)));
        Ok(Some(TableColumns { schema, has_types, exact_types }))
    }

    /// The schema of the table that is written; `None` if it does not exist.
    fn target_schema(&self, session: &mut DbSession) -> Result<Option<Schema>, RowsError> {
        let Ok(schema) = self.schema(session, &self.table) else { return Ok(None) };
        if session.vendor != Vendor::PostgreSql {
            return Ok(Some(schema));
        }
        Ok(Some(postgresql::with_money_domains(&schema, &self.base_types(session, &self.table)?)))
    }

    /// Reads each column's type from PostgreSQL's catalog, because the driver's schema has no precisions. A domain is
    /// replaced by the type that it is based on, at any depth. Empty for other databases.
    fn base_types(
        &self,
        session: &mut DbSession,
        table: &str,
    ) -> Result<BTreeMap<String, SqlType>, RowsError> {
        if session.vendor != Vendor::PostgreSql {
            return Ok(BTreeMap::new());
        }

        let query = format!(
            "WITH RECURSIVE layers(attname, type_id, modifier) AS (\
             SELECT attname, atttypid, atttypmod FROM pg_attribute \
             WHERE attrelid = to_regclass('{}') AND attnum > 0 AND NOT attisdropped \
             UNION ALL SELECT attname, typbasetype, typtypmod \
             FROM layers JOIN pg_type ON pg_type.oid = type_id WHERE typtype = 'd') \
             SELECT attname::text, format_type(type_id, modifier), format_type(type_id, -1), \
             typcategory::text, typdelim::text \
             FROM layers JOIN pg_type ON pg_type.oid = type_id WHERE typtype <> 'd'",
            session.name(table)
        );
        let column = |row: Vec<String>| {
            let [name, declared, unbounded, category, delimiter] = <[String; 5]>::try_from(row).ok()?;
            Some((name, SqlType { declared, unbounded, category, delimiter }))
        };
        Ok(self.texts(session, &query)?.into_iter().filter_map(column).collect())
    }

    fn exact_types(&self, session: &mut DbSession) -> Result<BTreeMap<String, ExactType>, RowsError> {
        let cents = self.cents(session);
        let columns = self.base_types(session, &self.table)?.into_iter();
        Ok(columns
            .filter_map(|(name, sql_type)| Some((name, postgresql::exact_type(&sql_type.declared, cents)?)))
            .collect())
    }

    /// The integer that PostgreSQL's driver returns for a MONEY value of 1, such as 100 for dollars.
    fn cents(&self, session: &mut DbSession) -> i64 {
        let cents = match session.vendor {
            Vendor::PostgreSql => self.numbers(session, postgresql::CENTS).unwrap_or_default(),
            _ => Vec::new(),
        };
        cents.first().copied().unwrap_or(100)
    }

    /// Whether the table has rows in the partition.
    pub(crate) fn has_rows(&self) -> Result<bool, RowsError> {
        self.has_rows_in(&mut self.connect()?)
    }

    fn has_rows_in(&self, session: &mut DbSession) -> Result<bool, RowsError> {
        let Ok(columns) = self.schema(session, &self.table) else { return Ok(false) };
        self.require_columns(session, &columns, self.partition.columns())?;
        let from = format!("{}{}", session.name(&self.table), self.where_clause(session));
        self.has_any_row(session, &from)
    }

    /// `from` is the SQL that follows `FROM`.
    fn has_any_row(&self, session: &mut DbSession, from: &str) -> Result<bool, RowsError> {
        let mut statement =
            self.statement(session, &format!("SELECT 1 WHERE EXISTS (SELECT 1 FROM {from})"))?;
        let rows = statement.execute().map_err(|error| self.error(&error))?;
        let rows = rows.collect::<Result<Vec<_>, _>>().map_err(|error| RowsError::storage(self, error))?;
        Ok(rows.iter().any(|rows| rows.num_rows() > 0))
    }

    /// Fails unless the table has these columns. SQLite would treat an unknown name in a condition as a string literal.
    fn require_columns<'a>(
        &self,
        session: &DbSession,
        table: &Schema,
        mut names: impl Iterator<Item = &'a str>,
    ) -> Result<(), RowsError> {
        let is_named = |column: &str, name: &str| {
            column == name || session.vendor != Vendor::PostgreSql && column.eq_ignore_ascii_case(name)
        };
        let unknown = names.find(|name| !table.fields().iter().any(|it| is_named(it.name(), name)));
        unknown.map_or(Ok(()), |name| {
            Err(RowsError::NoSuchColumn { path: self.to_string(), column: name.to_owned() })
        })
    }

    /// Fails if the destination has rows, unless the user chose to append or replace, if it cannot be written to,
    /// or if it cannot have the vector columns that the address names.
    pub(crate) fn require_free(&self, target: &SinkTarget) -> Result<(), RowsError> {
        let mut session = self.connect()?;
        self.require_writable(&mut session, target)?;
        self.require_no_rows(&mut session, target.existing)?;
        self.vector_columns(&mut session).map(drop)
    }

    fn require_no_rows(&self, session: &mut DbSession, existing: Option<IfExists>) -> Result<(), RowsError> {
        if existing.is_some_and(|existing| existing != IfExists::Refuse) || !self.has_rows_in(session)? {
            return Ok(());
        }
        let what = if self.partition.is_entire_table() { "table" } else { "partition" };
        Err(RowsError::file(
            self,
            format!(
                "the {what} already exists; --write append adds to it, --write replace empties it (`write` in a job)"
            ),
        ))
    }
}

/// Numbers the names that a query repeats.
fn with_distinct_names(schema: SchemaRef) -> SchemaRef {
    let names = Vec::from_iter(schema.fields().iter().map(|field| field.name().clone()));
    if names.iter().collect::<HashSet<_>>().len() == names.len() {
        return schema;
    }
    let fields = schema.fields().iter().zip(crate::source::distinct_names(&names));
    Arc::new(Schema::new(Vec::from_iter(fields.map(|(field, name)| Field::clone(field).with_name(name)))))
}

/// Whether the rows violate a constraint of the user. A duplicate in the list of runs or in PostgreSQL's catalog does
/// not count: another process has committed the run or created a table at the same moment, so a retry succeeds.
fn violates_constraint(sqlstate_class: &[u8], message: &str) -> bool {
    const RACES: [&str; 3] = [staged::RUNS, "pg_type_typname_nsp_index", "pg_class_relname_nsp_index"];
    // Drivers do not set a SQLSTATE for every error, and SQLite has none.
    const PHRASES: [&str; 2] = [" violates ", "constraint failed"];
    let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| message.contains(*phrase));
    (sqlstate_class == b"23" || mentions(&PHRASES)) && !mentions(&RACES)
}

impl std::fmt::Display for DatabaseAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{SCHEME}{}/{}", self.name, self.table)?;
        self.partition
            .0
            .iter()
            .try_for_each(|(name, value)| write!(f, "/{name}={}", value.as_deref().unwrap_or_default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_violated_constraint_is_retried_only_after_a_race() {
        let address = DatabaseAddress::parse("db://lake/scores").unwrap().unwrap();
        for (sqlstate, message, is_retried) in [
            (b"23514", "scores_check", false),
            (&[0; 5], "UNIQUE constraint failed: scores.id", false),
            (b"23505", "starling_runs_pkey", true),
            (b"23505", "pg_type_typname_nsp_index", true),
            (b"40P01", "deadlock detected", true),
        ] {
            let mut error =
                adbc_core::error::Error::with_message_and_status(message, adbc_core::error::Status::IO);
            error.sqlstate = sqlstate.map(|letter| letter as std::ffi::c_char);
            assert_eq!(matches!(address.error(&error), RowsError::Storage { .. }), is_retried, "{message}");
        }
    }

    #[test]
    fn a_table_is_named_as_statements_have_it() {
        let parse = |address: &str| {
            DatabaseAddress::parse(address)
                .map(|address| address.map(|address| (address.name, address.table)))
        };
        assert!(parse("s3://lake/a").is_none());
        assert_eq!(
            parse("db://lake/public.scores").unwrap().unwrap(),
            ("lake".to_owned(), "public.scores".to_owned())
        );
        assert_eq!(parse("db://lake").unwrap().unwrap(), ("lake".to_owned(), String::new()));
        for address in ["db://lake/a; DROP TABLE b", "db://lake/1a", "db://lake/a/b", "db://lake/\"a\""] {
            assert!(parse(address).unwrap().is_err(), "{address}");
        }
    }
}
