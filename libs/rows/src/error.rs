//! Errors of reading, scoring and writing rows.
//! A `Reason` has a description that is free of the user's data, and may have a full message that quotes the data.

use std::error::Error;
use std::io;

use datafusion::arrow::error::ArrowError;
use datafusion::error::DataFusionError;
use object_store::client::HttpError;
use starling_reason::Reason;

use crate::unknown_names;

/// Path for errors of DataFusion, which do not name the file.
const FILES: &str = "the files";
/// Parts of the object store's messages when a bucket is overloaded or restarting.
const BUSY: [&str; 4] = ["status code: 408", "status code: 429", "status code: 5", "returned error response"];

/// Pairs of a phrase in a store's reply, matched case-insensitively, and the description that it stands for.
const CAUSES: [(&str, &str); 21] = [
    ("status code: 401", "access is denied (401)"),
    ("status code: 403", "access is denied (403)"),
    ("status code: 404", "it does not exist (404)"),
    ("status code: 429", "the store is overloaded (429)"),
    ("status code: 5", "the store returned a server error"),
    ("connection refused", "the connection is refused"),
    ("authentication failed", "the authentication has failed"),
    ("permission denied", "access is denied"),
    ("no space left", "the disk is full"),
    ("timed out", "the store did not respond in time"),
    ("error sending request", "the store cannot be reached"),
    ("does not exist", "a table, column or file does not exist"),
    ("no such", "a table, column or file does not exist"),
    ("violates", "a row violates a constraint"),
    ("constraint failed", "a row violates a constraint"),
    ("but expression is of type", "a column of the table has another type than the output"),
    ("non-default value", "the output has a column that the table generates"),
    ("invalid input syntax", "a value is invalid for the type of its column"),
    ("invalid input value", "a value is invalid for the type of its column"),
    ("too long for type", "a value is too long for its column"),
    ("syntax error", "the SQL has a syntax error"),
];

/// A failure that ends the entire run. Problems with a single row go to the [quarantine](crate::quarantine).
///
/// `Display` may quote the user's data, and is meant for the terminal. Use [`RowsError::reason`] for everything else.
#[derive(Debug, thiserror::Error)]
pub enum RowsError {
    /// The request does not fit the rows, the model or the target. The text must contain no row data. It must not list
    /// a table's columns either, because in a file without a header the first row is mistaken for their names.
    #[error("{0}")]
    Refused(String),
    /// A flag such as `--keep` names a column that the rows do not have.
    #[error("{option}: {}", .problem.with_quotation())]
    NoColumn { option: &'static str, problem: Reason },
    /// Like `Refused`, with a message that quotes the rows or a library.
    #[error("{}", .0.with_quotation())]
    Unusable(Reason),
    /// A file or address cannot be used.
    #[error("{path}: {}", .reason.with_quotation())]
    File {
        /// Path or address as the user wrote it.
        path: String,
        /// The problem, and what helps.
        reason: Reason,
    },
    /// A disk, a bucket, a database or the connection to it failed. Another attempt may succeed.
    #[error("{path}: {}", .reason.with_quotation())]
    Storage {
        /// Path or address as the user wrote it.
        path: String,
        /// Message of the storage.
        reason: Reason,
    },
    /// The destination is a table that does not have a column of the output.
    #[error("{path}: the table has no column '{column}'; {NO_COLUMN_REMEDIES}")]
    NoSuchColumn { path: String, column: String },
    /// No file matches the address.
    #[error("{path}: no file matches")]
    NoFile {
        /// Address as the user wrote it.
        path: String,
    },
    /// A file was changed while a run read it.
    #[error("{path}: the file has changed since the run was planned; start a new run")]
    Changed {
        /// Path or address of the file.
        path: String,
    },
    /// More rows were bad than the user allows.
    #[error("{}", .message.with_quotation())]
    TooManyBadRows {
        /// Number of bad rows allowed, and the problem with the last one.
        message: Reason,
        /// Number of bad rows so far.
        count: u64,
    },
    /// The model fails for all rows.
    #[error("the model failed: {0}")]
    Model(String),
    /// The inference log has no tables yet.
    #[error("the inference log is empty; `capture: {{}}` in a Model's spec turns logging on")]
    NothingRecorded,
    /// The reader of the output is gone.
    #[error("the reader of the output has closed the pipe")]
    NobodyReads,
}

const NO_COLUMN_REMEDIES: &str = "add it to the table, leave out a column of the input with `keep` (--keep), or choose the outputs with `outputs` (--map-output in `starling run`)";

pub(crate) const LONG_INTEGERS: &str = "integers that need more than 64 bits are read as strings; in SQL, quote the number, as in `id = '123'`, and to compare by size, write `CAST(id AS DECIMAL(38)) > '123'`";

impl RowsError {
    /// Lets the description name a column, unless that name may really be row data from a file without a header.
    pub fn naming_column(self, may_be_value: impl Fn(&String) -> bool) -> Self {
        match &self {
            Self::NoSuchColumn { column, .. } if !may_be_value(column) => Self::Refused(self.to_string()),
            _ => self,
        }
    }

    /// Separates the description from the data that the message quotes.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Unusable(reason) | Self::TooManyBadRows { message: reason, .. } => reason.clone(),
            Self::File { path, reason } | Self::Storage { path, reason } => {
                reason.clone().map(|text| format!("{path}: {text}"))
            }
            Self::NoSuchColumn { path, .. } => Reason::quoting(
                format!("{path}: the table is missing a column of the output; {NO_COLUMN_REMEDIES}"),
                self,
            ),
            Self::Model(_) => Reason::quoting("the model failed", self),
            Self::NoColumn { option, problem } => problem.clone().map(|text| format!("{option}: {text}")),
            Self::Refused(_)
            | Self::NoFile { .. }
            | Self::Changed { .. }
            | Self::NothingRecorded
            | Self::NobodyReads => self.to_string().into(),
        }
    }

    /// Like `Refused`, for a `message` that has values or column names from a table.
    pub fn quoting(description: impl Into<String>, message: impl ToString) -> Self {
        Self::Unusable(Reason::quoting(description, message))
    }

    pub fn file(path: impl ToString, reason: impl Into<Reason>) -> Self {
        Self::File { path: path.to_string(), reason: reason.into() }
    }

    /// A library or a store refuses a file or an address, with this message.
    pub fn rejected(path: impl ToString, message: impl ToString) -> Self {
        Self::file(path, quoting("it cannot be read or written", message.to_string()))
    }

    /// `message` is the reply of a store or a library.
    pub fn storage(path: impl ToString, message: impl ToString) -> Self {
        let message = message.to_string();
        // S3 and Google use the first code, Azure the second.
        if ["<Code>NoSuchBucket<", "<Code>ContainerNotFound<"].iter().any(|code| message.contains(code)) {
            return Self::file(path, "there is no such bucket");
        }
        if message.contains("File name too long") {
            let problem = "a name is too long for the file system; shorten the address, or partition by a column with shorter values";
            return Self::file(path, Reason::quoting(problem, format!("{problem}: {message}")));
        }
        if message.contains("with_max_catalog_version") {
            return Self::file(
                path,
                "a catalog manages the commits of this Delta table, which is not supported; use a table without the feature catalogManaged",
            );
        }
        Self::Storage { path: path.to_string(), reason: quoting("the storage has failed", message) }
    }

    /// A library cannot process the rows, and its message may quote them.
    pub fn unusable(message: impl ToString) -> Self {
        Self::Unusable(quoting("the rows cannot be read, converted or written", message.to_string()))
    }

    /// Recovers an error of this crate that DataFusion or Arrow has wrapped.
    fn unwrapped(error: Box<dyn Error + Send + Sync>) -> Self {
        match error.downcast::<Self>() {
            Ok(ours) => *ours,
            Err(other) if is_transient(other.as_ref()) => Self::storage(FILES, other),
            Err(other) => Self::unusable(other),
        }
    }
}

/// `otherwise` is the description if the message names no known cause.
fn quoting(otherwise: &str, message: String) -> Reason {
    let lower = message.to_lowercase();
    let cause = CAUSES.iter().find(|(words, _)| lower.contains(words));
    Reason::quoting(cause.map_or(otherwise, |(_, cause)| cause), message)
}

/// Whether another attempt may help, because a bucket, a disk or the network failed. Errors inside other
/// errors count too. Missing, denied and corrupt files would fail again.
pub(crate) fn is_transient(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        if error.is::<HttpError>() {
            return true;
        }
        if let Some(ours) = error.downcast_ref::<RowsError>() {
            return matches!(ours, RowsError::Storage { .. });
        }
        if let Some(stored) = error.downcast_ref::<object_store::Error>() {
            if !matches!(stored, object_store::Error::Generic { .. }) {
                return false;
            }
            let message = stored.to_string();
            if BUSY.iter().any(|busy| message.contains(busy)) {
                return true;
            }
        }
        next = match error.downcast_ref::<io::Error>() {
            Some(error) if error.raw_os_error().is_some() => {
                return !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied);
            }
            // `source` would skip the error that this one wraps.
            Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
            None => error.source(),
        };
    }
    false
}

/// Whether the message of a failed cast is about the string of an integer that 64 bits cannot hold.
fn quotes_long_integer(message: &str) -> bool {
    let quoted = message.strip_prefix("Cannot cast string '").and_then(|rest| rest.split_once('\''));
    quoted.is_some_and(|(value, rest)| {
        rest.contains("Int64") && value.parse::<i128>().is_ok() && value.parse::<i64>().is_err()
    })
}

impl From<io::Error> for RowsError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::NobodyReads,
            _ => Self::Storage { path: "this machine".to_owned(), reason: error.into() },
        }
    }
}

impl From<ArrowError> for RowsError {
    fn from(error: ArrowError) -> Self {
        match error {
            ArrowError::IoError(_, error) => error.into(),
            ArrowError::ExternalError(inner) => Self::unwrapped(inner),
            ArrowError::CastError(message) if quotes_long_integer(&message) => {
                Self::quoting(LONG_INTEGERS, format!("{message}: {LONG_INTEGERS}"))
            }
            other => Self::unusable(other),
        }
    }
}

impl From<DataFusionError> for RowsError {
    fn from(error: DataFusionError) -> Self {
        match error {
            DataFusionError::External(inner) => Self::unwrapped(inner),
            DataFusionError::ArrowError(error, _) => (*error).into(),
            DataFusionError::ObjectStore(error) if matches!(*error, object_store::Error::Generic { .. }) => {
                Self::storage(FILES, error)
            }
            DataFusionError::Context(_, inner) | DataFusionError::Diagnostic(_, inner) => (*inner).into(),
            DataFusionError::SchemaError(error, _) => Self::quoting(
                "the SQL names a column that the rows do not have, or that is ambiguous",
                unknown_names::describe(&error),
            ),
            other if is_transient(&other) => Self::storage(FILES, other.strip_backtrace()),
            // These errors occur before any row is read, so their messages cannot quote row data.
            other @ (DataFusionError::SQL(..)
            | DataFusionError::Plan(_)
            | DataFusionError::NotImplemented(_)) => Self::Refused(other.strip_backtrace()),
            other => Self::unusable(other.strip_backtrace()),
        }
    }
}

impl From<RowsError> for DataFusionError {
    fn from(error: RowsError) -> Self {
        Self::External(Box::new(error))
    }
}

#[cfg(test)]
mod tests {
    use datafusion::parquet::errors::ParquetError;
    use object_store::client::HttpErrorKind;

    use super::*;

    fn stored(source: impl Into<Box<dyn Error + Send + Sync>>) -> object_store::Error {
        object_store::Error::Generic { store: "S3", source: source.into() }
    }

    #[test]
    fn a_bucket_that_is_away_while_a_file_is_read_may_be_back_the_next_time() {
        let refused =
            || HttpError::new(HttpErrorKind::Connect, io::Error::from(io::ErrorKind::ConnectionRefused));
        let missing = object_store::Error::NotFound { path: "a.parquet".into(), source: "404".into() };
        let denied = object_store::Error::PermissionDenied { path: "a.parquet".into(), source: "403".into() };
        let answer = |status: &str| stored(format!("Server returned non-2xx status code: {status}: "));
        let cases: [(Box<dyn Error + Send + Sync>, bool); 9] = [
            (stored(refused()).into(), true),
            (io::Error::other(stored(refused())).into(), true),
            (answer("503 Service Unavailable").into(), true),
            (io::Error::from_raw_os_error(5).into(), true),
            (answer("416 Range Not Satisfiable").into(), false),
            (missing.into(), false),
            (denied.into(), false),
            (io::Error::from_raw_os_error(2).into(), false),
            (io::Error::other("Unknown frame descriptor").into(), false),
        ];
        for (cause, is_transient) in cases {
            let message = cause.to_string();
            let read = DataFusionError::ParquetError(Box::new(ParquetError::External(cause)));
            let error = RowsError::from(read.context("part 3"));
            assert_eq!(matches!(error, RowsError::Storage { .. }), is_transient, "{message}");
            assert!(error.to_string().contains(&message), "{error}");
        }
    }

    #[test]
    fn a_description_names_the_cause_and_quotes_nothing() {
        let cast = ArrowError::CastError("Cannot cast string 'ada' to value of Int64 type".to_owned());
        for (error, expected) in [
            (RowsError::from(DataFusionError::from(cast)), "the rows cannot be read, converted or written"),
            (RowsError::Model("KeyError: 'ada'".to_owned()), "the model failed"),
            (RowsError::storage("s3://lake/", "status code: 403: ada"), "s3://lake/: access is denied (403)"),
            (
                RowsError::rejected("db://a/b", "key (ada) violates it"),
                "db://a/b: a row violates a constraint",
            ),
            (RowsError::rejected("a.avro", "bad union at 'ada'"), "a.avro: it cannot be read or written"),
        ] {
            assert_eq!(error.reason().to_string(), expected);
            assert_eq!(error.reason().with_quotation(), error.to_string());
            assert!(error.to_string().contains("ada"), "{error}");
        }
    }

    #[test]
    fn a_missing_bucket_is_not_retried() {
        let message = |code: &str| {
            format!("404 Not Found: <Error>\n<Code>{code}</Code><RequestId>7</RequestId></Error>")
        };
        let missing = RowsError::storage("s3://lkae/in/", message("NoSuchBucket"));
        assert!(matches!(missing, RowsError::File { .. }));
        assert_eq!(missing.to_string(), "s3://lkae/in/: there is no such bucket");
        assert!(matches!(
            RowsError::storage("s3://lake/in/", message("SlowDown")),
            RowsError::Storage { .. }
        ));
    }
}
