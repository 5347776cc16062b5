//! Chooses the types of the kept columns, which are copied from the input to the output, before any row is scored.
//! The destination's existing type is preferred, then the type that the source table declares, and then the type in
//! the input files. `Kind::NewDelta` is a Delta table whose schema this run creates or replaces.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use starling_reason::Reason;

use super::existing::ExistingColumns;
use super::{Columns, Conversion, Kind, OutputTypes, messages};
use crate::RowsError;
use crate::convert::{Precision, always_converts, is_same, plain};
use crate::database::ExactType;
use crate::sink::{Destination, SinkTarget};
use crate::source::{Source, SourceColumn};

/// The input columns that are copied to the output.
#[derive(Clone, Copy)]
pub struct KeptColumns<'a> {
    pub names: &'a [String],
    /// Whether the user has listed them in `keep`.
    pub are_named: bool,
    /// The columns that the user wants as text.
    pub text: &'a [String],
}

/// The types of an output while they are being decided. A Parquet folder must accept every row, so its existing
/// types apply only to the columns in which [`Self::verify`] has converted all values.
pub struct TypeChoice {
    types: OutputTypes,
    /// Conversions that may fail for some values. [`Self::verify`] moves those that succeed to `types`.
    unverified: OutputTypes,
    /// The types of the input, for the columns that the output's files will have.
    own: Columns,
    /// The columns whose types differ among the job's output folders for other dates.
    disputed: Vec<String>,
    /// About the kept columns that are not copied exactly from a database.
    losses: Vec<Reason>,
}

impl TypeChoice {
    /// The target must be resolved. `template` is a job's output address with its date placeholders, or empty.
    pub async fn new(
        target: &SinkTarget,
        template: &str,
        source: &Source,
        kept: KeptColumns<'_>,
    ) -> Result<Self, RowsError> {
        let destination = destination_name(target);
        let mut existing = ExistingColumns::read(target).await?;
        let kind = existing.kind;
        let is_folder = matches!(kind, Kind::Folder { .. });
        if is_folder {
            existing.add_types_of_earlier_folders(&destination, template).await?;
        }
        let mut types =
            OutputTypes { destination, kind, are_named: kept.are_named, ..OutputTypes::default() };
        let is_typed_table = matches!(kind, Kind::Delta | Kind::Database { has_types: true });
        types.reparses = is_typed_table && !source.has_sql;
        let mut unverified = OutputTypes::default();
        let mut own = Columns::new();
        let mut as_bytes = Vec::new();
        let may_leave_out = !kept.are_named && matches!(kind, Kind::Delta | Kind::Database { .. });

        // A column is not left out if the table has its name in another case. The sink accepts or refuses it later.
        let in_table: HashSet<String> = existing.types.keys().map(|name| name.to_lowercase()).collect();
        for column in source.describe(kept.names) {
            let name = column.name;
            // A partition column in the output address needs no conversion: the sink writes the address's value.
            let is_in_address = target.partition().columns().any(|it| it == name);
            if is_in_address && kind != Kind::NewDelta {
                continue;
            }
            if may_leave_out && !in_table.contains(&name.to_lowercase()) {
                types.left_out.insert(name.clone());
                continue;
            }

            if is_folder && !existing.types.is_empty() {
                own.insert(name.clone(), column.data_type.clone());
            }
            let is_partition = column.is_partition || existing.partitions.contains(name);
            let destination_type = existing.types.get(name);

            // Earlier releases copied such a column in the database's wire format.
            if column.is_text_form && destination_type == Some(&DataType::Binary) && kind != Kind::NewDelta {
                types.conversions.insert(name.clone(), Conversion::new(DataType::Binary, is_partition));
                as_bytes.push(name);
                continue;
            }

            // `has_cells` means that the column's unparsed strings from a text file are available. They are parsed
            // as the table's type after the source's SQL has run, since only the selected rows must fit that type.
            let is_parsed_late =
                is_typed_table && source.has_sql && column.has_cells && column.data_type.is_integer();
            let late_type = destination_type.filter(|to| is_parsed_late && to.is_integer());
            let late_conversion = late_type.map(|to| Conversion::new(to.clone(), is_partition));
            if let Some(conversion) = late_conversion.or_else(|| exact_conversion(&existing, &column)) {
                types.conversions.insert(name.clone(), conversion);
                continue;
            }
            if destination_type.is_some_and(|it| is_same(column.data_type, it)) && kind != Kind::NewDelta {
                continue;
            }

            add_conversion(&existing, &column, is_partition, kept.text, &mut types, &mut unverified);
        }

        if kind == Kind::Delta || is_folder && !kept.are_named {
            let is_optional =
                |name: &&String| !existing.partitions.contains(name) && !existing.required.contains(name);
            types.optional = existing.types.keys().filter(is_optional).cloned().collect();
        }

        own.retain(|name, _| existing.types.contains_key(name) || !existing.partitions.contains(name));
        types.existing = existing.types;
        let is_written = |name: &&String| kept.names.contains(name) && !types.leaves_out(name);
        let mut losses = messages::export_losses(&source.losses, is_written, kept.are_named)
            .map_err(RowsError::Unusable)?;
        losses.extend(messages::text_as_bytes(&as_bytes, kept.are_named));
        Ok(Self { types, unverified, own, disputed: existing.disputed, losses })
    }

    pub fn needs_verification(&self) -> bool {
        !self.unverified.conversions.is_empty()
    }

    /// Reads all rows of the columns whose types differ from the folders'.
    pub async fn verify(&mut self, source: Source, mut on_batch: impl FnMut()) -> Result<(), RowsError> {
        let unverified = std::mem::take(&mut self.unverified);
        let mut passing = unverified.conversions.clone();
        let names = Vec::from_iter(passing.keys().cloned());
        let mut batches = source.with_types(Arc::new(unverified)).read(&[], &names).await?;
        while !passing.is_empty()
            && let Some(batch) = batches.next().await
        {
            let rows = match batch {
                Ok(batch) => batch.kept()?,
                Err(error @ RowsError::Storage { .. }) => return Err(error),
                // Ambiguous numbers may still be readable in the file's own types. If not, scoring reports the error.
                Err(_) => return Ok(()),
            };
            for (name, values) in names.iter().zip(rows.columns()) {
                let Some(conversion) = passing.get(name) else { continue };
                let converts_all = conversion.apply(values).is_ok_and(|it| it.invalid.is_empty());
                if !converts_all {
                    passing.remove(name);
                }
            }
            on_batch();
        }
        self.types.conversions.extend(passing);
        Ok(())
    }

    /// Returns the types, and the warnings about the kept columns.
    pub fn finish(self) -> (Arc<OutputTypes>, Vec<Reason>) {
        let Self { types, own, disputed, losses, .. } = self;
        let written = own.iter().map(|(name, own)| (name, types.new_type(name).unwrap_or(own)));
        let mut warnings = types.differences(written, types.are_named);
        warnings.extend(messages::left_out(&Vec::from_iter(&types.left_out)));
        warnings.extend(messages::disputed(&Vec::from_iter(&disputed), types.are_named));
        warnings.extend(losses);
        (Arc::new(types), warnings)
    }
}

fn destination_name(target: &SinkTarget) -> String {
    match &target.destination {
        Destination::Folder(name) | Destination::File(name) => name.clone(),
        Destination::Table(table) => table.to_string(),
        Destination::Stdout => "standard output".to_owned(),
    }
}

/// Converts the column to its declared type or to the destination's, if either applies. A conversion that may fail for a
/// folder goes to `unverified`. `text` has the columns that the user wants as text.
fn add_conversion(
    existing: &ExistingColumns,
    column: &SourceColumn<'_>,
    is_partition: bool,
    text: &[String],
    types: &mut OutputTypes,
    unverified: &mut OutputTypes,
) {
    let declared = declared_type(existing, column);
    if let Some(to) = declared.clone() {
        types.conversions.insert(column.name.clone(), Conversion::new(to, is_partition));
    }

    let is_folder = matches!(existing.kind, Kind::Folder { .. });
    let stays_text = is_folder
        && column.has_cells
        && text.iter().any(|it| it.to_lowercase() == column.name.to_lowercase());
    if let Some(to) = existing
        .types
        .get(column.name)
        .filter(|to| !stays_text && takes_destination_type(existing, column, to))
    {
        let is_certain = always_converts(column.data_type, to) || column.has_cells && to.is_string();
        let chosen = if is_folder && !is_certain { unverified } else { types };
        let declared = if is_partition { None } else { declared };
        chosen.conversions.insert(
            column.name.clone(),
            Conversion { declared, ..Conversion::new(to.clone(), is_partition) },
        );
    }
}

/// The conversion that keeps a destination database from silently rounding the column's values or shifting them to
/// its own time zone. `None` if the column needs no such conversion.
fn exact_conversion(existing: &ExistingColumns, column: &SourceColumn<'_>) -> Option<Conversion> {
    let ExactType { data_type: exact, precision } = existing.exact_types.get(column.name)?;
    let own = plain(column.data_type);
    let to = match (&own, exact) {
        // Nanoseconds are dropped, as in a Delta table.
        (DataType::Timestamp(unit, _), DataType::Timestamp(_, zone)) if precision.is_none() => {
            DataType::Timestamp(*unit, zone.clone())
        }
        (DataType::Float64, DataType::Float32) => {
            let precision = Some(Precision::SingleFloat);
            return Some(Conversion { precision, ..Conversion::new(DataType::Float64, column.is_partition) });
        }
        _ if own.is_floating() && exact.is_floating() => return None,
        (DataType::Utf8, _) => exact.clone(),
        _ if own.is_numeric() && !exact.is_temporal() || own.is_temporal() && exact.is_temporal() => {
            exact.clone()
        }
        _ => return None,
    };
    let is_needed = precision.is_some() || !is_same(&own, &to);
    is_needed.then(|| Conversion { precision: *precision, ..Conversion::new(to, column.is_partition) })
}

/// Whether the column is converted to `to`, its type in the destination.
fn takes_destination_type(existing: &ExistingColumns, column: &SourceColumn<'_>, to: &DataType) -> bool {
    match existing.kind {
        // A table keeps its partition columns even if all rows are replaced.
        Kind::NewDelta => {
            existing.partitions.contains(column.name) || column.data_type.is_null() && !to.is_null()
        }
        Kind::Database { has_types: true } if column.has_cells && to.is_string() => true,
        kind => kind.needs_conversion(column.data_type, to),
    }
}

/// The type that the source table declares for the column, if the output can use it. With `None`, the type in the
/// input files is used. The destination's type may override either.
fn declared_type(existing: &ExistingColumns, column: &SourceColumn<'_>) -> Option<DataType> {
    let Some(declared) = column.declared else {
        // Parquet would store this type as plain integers, and the drivers of databases refuse it.
        if plain(column.data_type) == DataType::Date64 {
            return Some(DataType::Date32);
        }
        if column.loses_digits && existing.types.get(column.name).is_none_or(DataType::is_string) {
            return Some(DataType::Utf8);
        }
        // Later runs may have to follow this type. The null type could not hold their values, so text is used.
        return (existing.sets_types_of_later_runs && column.data_type.is_null()).then_some(DataType::Utf8);
    };
    let destination_type = existing.types.get(column.name);
    let is_accepted = destination_type.is_none_or(|it| is_same(declared, it));
    let applies = match existing.kind {
        _ if column.is_partition => is_accepted,
        _ if !always_converts(column.data_type, declared) => false,
        // If the column has no time zone, the database would shift a timestamp with a zone into the server's zone.
        Kind::Database { .. } => is_accepted || destination_type.is_some_and(DataType::is_string),
        _ => true,
    };
    applies.then(|| declared.clone())
}
