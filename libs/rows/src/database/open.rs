//! Connects to a database, with the ADBC driver and the options from the database's TOML file.

use std::collections::HashSet;

use adbc_core::options::{AdbcVersion, InfoCode, OptionConnection, OptionDatabase, OptionValue};
use adbc_core::{Connection as _, Database as _, Driver as _, Optionable as _};
use adbc_driver_manager::{ManagedConnection, ManagedDriver};
use datafusion::arrow::array::AsArray as _;
use starling_strings::sql_identifier;

use super::{DatabaseAddress, KNOWN};
use crate::RowsError;

pub(super) struct DbSession {
    pub connection: ManagedConnection,
    pub vendor: Vendor,
}

/// Databases whose drivers need special treatment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Vendor {
    PostgreSql,
    Sqlite,
    Snowflake,
    BigQuery,
    Other,
}

impl DbSession {
    pub(super) fn set_autocommit(&mut self, is_on: bool) -> adbc_core::error::Result<()> {
        self.connection.set_option(OptionConnection::AutoCommit, OptionValue::String(is_on.to_string()))
    }

    /// Name of the table for a statement. PostgreSQL turns capitals into small letters unless they are
    /// quoted; other databases get the name as the user wrote it.
    pub(super) fn name(&self, table: &str) -> String {
        match self.vendor {
            Vendor::PostgreSql => table.split('.').map(sql_identifier).collect::<Vec<_>>().join("."),
            _ => table.to_owned(),
        }
    }
}

impl DatabaseAddress {
    pub(super) fn connect(&self) -> Result<DbSession, RowsError> {
        let file = KNOWN.get().and_then(|known| known.get(&self.name)).ok_or_else(|| {
            let reason = "no file describes this database; STARLING_DATABASES=NAME=FILE names it, as the key `databases` of a node does";
            RowsError::file(self, reason)
        })?;

        let invalid = |error: &dyn std::fmt::Display| RowsError::file(file.display(), error.to_string());
        let text = std::fs::read_to_string(file).map_err(|error| invalid(&error))?;
        let table: toml::Table = text.parse().map_err(|error: toml::de::Error| invalid(&error.message()))?;
        let mut driver = None;
        let mut options = Vec::new();
        for (key, value) in table {
            let value = match value {
                toml::Value::String(text) => text,
                toml::Value::Integer(_) | toml::Value::Float(_) | toml::Value::Boolean(_) => {
                    value.to_string()
                }
                _ => return Err(invalid(&format!("{key} must be a string, a number, true or false"))),
            };
            match key.as_str() {
                "driver" => driver = Some(value),
                "uri" => options.push((OptionDatabase::Uri, OptionValue::String(value))),
                "username" => options.push((OptionDatabase::Username, OptionValue::String(value))),
                "password" => options.push((OptionDatabase::Password, OptionValue::String(value))),
                _ => options.push((OptionDatabase::Other(key), OptionValue::String(value))),
            }
        }

        let driver = driver.ok_or_else(|| invalid(&"driver = \"/path/of/its/library.so\" is missing"))?;
        let secrets = secrets(&options);
        let mut driver = ManagedDriver::load_dynamic_from_filename(&driver, None, AdbcVersion::V110)
            .map_err(|error| invalid(&format!("the driver {driver} cannot be loaded: {}", error.message)))?;

        // Drivers repeat options that they cannot read, so passwords are removed from their messages.
        let invalid = |mut error: adbc_core::error::Error| {
            error.message = without(&secrets, &error.message);
            self.error(&error)
        };
        let database = driver.new_database_with_opts(options).map_err(invalid)?;
        let connection = database.new_connection().map_err(invalid)?;
        let vendor = vendor(&connection).unwrap_or(Vendor::Other);
        Ok(DbSession { connection, vendor })
    }
}

/// `None` if the driver does not name its database.
fn vendor(connection: &ManagedConnection) -> Option<Vendor> {
    let info_codes = HashSet::from([InfoCode::VendorName]);
    let reply = connection.get_info(Some(info_codes)).ok()?.next()?.ok()?;
    if reply.num_rows() == 0 {
        return None;
    }
    let values = reply.column(1).as_union_opt()?;
    let name = values.value(0);
    Some(match name.as_string_opt::<i32>()?.value(0) {
        "PostgreSQL" => Vendor::PostgreSql,
        "SQLite" => Vendor::Sqlite,
        "Snowflake" => Vendor::Snowflake,
        "BigQuery" | "Google BigQuery" => Vendor::BigQuery,
        _ => Vendor::Other,
    })
}

/// Strings that may hold a password: the values of all options, and the parts of an address.
fn secrets(options: &[(OptionDatabase, OptionValue)]) -> Vec<String> {
    let texts = options.iter().filter_map(|(_, value)| match value {
        OptionValue::String(text) => Some(text.clone()),
        _ => None,
    });
    let mut secrets = Vec::new();
    for text in texts {
        let login = text.rsplit_once('@').map_or("", |(login, _)| login);
        let login = login.split_once("//").map_or(login, |(_, login)| login);
        secrets.extend(login.split([':', '@', '/']).map(str::to_owned));
        secrets.push(text);
    }
    secrets.retain(|secret| secret.len() > 1);
    // Longer strings are replaced first, because they may contain shorter ones.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    secrets
}

fn without(secrets: &[String], message: &str) -> String {
    secrets.iter().fold(message.to_owned(), |message, secret| message.replace(secret, "…"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_driver_error_contains_no_password() {
        let uri = OptionValue::String("postgresql//starling:geheim@77@host/crm".to_owned());
        let secrets = secrets(&[(OptionDatabase::Uri, uri)]);
        for reply in [
            "missing \"=\" after \"postgresql//starling:geheim@77@host/crm\"",
            "no host \"77@host\"",
            "geheim?",
        ] {
            let formatted = without(&secrets, reply);
            assert!(!formatted.contains("geheim") && !formatted.contains("77"), "{formatted}");
        }
    }
}
