//! The types that a configuration key can have. Each type reads its values from text and from TOML, and writes them
//! to a field of [`Settings`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use starling_resources::units::parse_bytes;

use super::settings::Settings;
use crate::servers::auth::jwt::parse_role;

/// Selects the field of the settings that a value is written to.
pub(crate) type SettingsField<T> = fn(&mut Settings) -> &mut T;

/// A type, with its bounds and the field of the settings that it sets.
#[derive(Clone, Copy)]
pub(crate) enum Field {
    Text(SettingsField<String>),
    OptionalText(SettingsField<Option<String>>),
    Path(SettingsField<PathBuf>),
    OptionalPath(SettingsField<Option<PathBuf>>),
    Port(SettingsField<u16>),
    Flag(SettingsField<bool>),
    /// Smallest and largest value, both included.
    Integer(u64, u64, SettingsField<u64>),
    /// Smallest number of bytes.
    Bytes(u64, SettingsField<u64>),
    /// Shortest and longest duration, both included.
    Duration(Duration, Duration, SettingsField<Duration>),
    Choice(&'static [&'static str], SettingsField<String>),
    List(SettingsField<Vec<String>>),
    Map(SettingsField<BTreeMap<String, String>>),
}

impl Field {
    /// Describes the type, for messages and the configuration reference.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Text(_) | Self::OptionalText(_) => "text".into(),
            Self::Path(_) | Self::OptionalPath(_) => "path".into(),
            Self::Port(_) => "port, 1 to 65535, or 0 for any free port".into(),
            Self::Flag(_) => "true or false".into(),
            Self::Integer(min, u64::MAX, _) => format!("integer, {min} or more"),
            Self::Integer(min, max, _) => format!("integer, {min} to {max}"),
            Self::Bytes(..) => "size, such as 64MiB or 65536".into(),
            Self::Duration(..) => "duration, such as 300ms, 5s, 10min".into(),
            Self::Choice(choices, _) => format!("one of {}", choices.join(", ")),
            Self::List(_) => "comma-separated list".into(),
            Self::Map(_) => "comma-separated NAME=VALUE pairs".into(),
        }
    }

    /// Whether a flag of this type may be given several times.
    pub(crate) fn repeats(&self) -> bool {
        matches!(self, Self::List(_) | Self::Map(_))
    }

    /// Reads the text of an environment variable or a flag. An error explains what was expected.
    pub(crate) fn set_text(&self, settings: &mut Settings, text: &str) -> Result<(), String> {
        match self {
            Self::Text(slot) => *slot(settings) = text.to_owned(),
            Self::OptionalText(slot) => *slot(settings) = Some(text.to_owned()).filter(|t| !t.is_empty()),
            Self::Path(slot) => *slot(settings) = PathBuf::from(text),
            Self::OptionalPath(slot) => {
                *slot(settings) = Some(text).filter(|t| !t.is_empty()).map(PathBuf::from);
            }
            Self::Port(slot) => *slot(settings) = text.parse().map_err(|_| self.expected(text))?,
            Self::Flag(slot) => *slot(settings) = text.parse().map_err(|_| self.expected(text))?,
            Self::Integer(min, max, slot) => {
                let number: u64 = text.parse().map_err(|_| self.expected(text))?;
                if number < *min || number > *max {
                    return Err(self.expected(text));
                }
                *slot(settings) = number;
            }
            Self::Bytes(min, slot) => {
                let bytes = parse_bytes(text).ok_or_else(|| self.expected(text))?;
                if bytes < *min {
                    return Err(format!("is '{text}', must be at least {min} bytes"));
                }
                *slot(settings) = bytes;
            }
            Self::Duration(min, max, slot) => {
                let duration = starling_timing::duration::parse(text).ok_or_else(|| self.expected(text))?;
                if duration < *min || duration > *max {
                    return Err(format!("is '{text}', must be between {min:?} and {max:?}"));
                }
                *slot(settings) = duration;
            }
            Self::Choice(choices, slot) => {
                if !choices.contains(&text) {
                    return Err(self.expected(text));
                }
                *slot(settings) = text.to_owned();
            }
            Self::List(slot) => {
                *slot(settings) = items(text).map(str::to_owned).collect();
            }
            Self::Map(slot) => {
                *slot(settings) = pairs(text).map_err(|item| self.expected(item))?;
            }
        }
        Ok(())
    }

    /// Reads a TOML value. A value of another TOML type is refused, even if its text would be valid.
    pub(crate) fn set_toml(&self, settings: &mut Settings, value: &toml::Value) -> Result<(), String> {
        use toml::Value;
        let invalid = || Err(format!("is {}, must be {}", describe_toml(value), self.describe()));
        match (self, value) {
            (Self::Flag(_), Value::Boolean(flag)) => self.set_text(settings, &flag.to_string()),
            (Self::Port(_) | Self::Integer(..) | Self::Bytes(..), Value::Integer(number)) => {
                self.set_text(settings, &number.to_string())
            }
            (Self::Choice(choices, _), Value::Integer(number))
                if choices.contains(&number.to_string().as_str()) =>
            {
                self.set_text(settings, &number.to_string())
            }
            (Self::List(slot), Value::Array(array)) => {
                let mut list = Vec::with_capacity(array.len());
                for item in array {
                    let Value::String(item) = item else { return invalid() };
                    list.push(item.clone());
                }
                *slot(settings) = list;
                Ok(())
            }
            (Self::Map(slot), Value::Table(table)) => {
                let mut map = BTreeMap::new();
                for (name, item) in table {
                    let Value::String(item) = item else { return invalid() };
                    map.insert(name.clone(), item.clone());
                }
                *slot(settings) = map;
                Ok(())
            }
            (Self::Flag(_) | Self::Port(_) | Self::Integer(..) | Self::Map(_), _) => invalid(),
            (_, Value::String(text)) => self.set_text(settings, text),
            _ => invalid(),
        }
    }

    fn expected(&self, text: &str) -> String {
        format!("is '{text}', must be {}", self.describe())
    }
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Reads `NAME=VALUE` pairs. The error is the first item that is no pair.
fn pairs(text: &str) -> Result<BTreeMap<String, String>, &str> {
    let mut found = BTreeMap::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let directory_entry = directory_entry_len(rest);
        let (item, after) = rest.split_at(directory_entry.or_else(|| rest.find(',')).unwrap_or(rest.len()));
        let item = item.trim_end();
        rest = after.strip_prefix(',').unwrap_or(after).trim_start();

        match if directory_entry.is_some() { item.rsplit_once('=') } else { item.split_once('=') } {
            Some((name, value)) if !name.is_empty() => drop(found.insert(name.to_owned(), value.to_owned())),
            _ if item.is_empty() => {}
            _ => return Err(item),
        }
    }
    Ok(found)
}

/// Length of a leading entry of `jwt_roles` whose group has commas, such as `CN=ml,DC=example=deployer`. The role follows
/// a second `=`, so `OU=admin` is still part of the group.
fn directory_entry_len(text: &str) -> Option<usize> {
    if !text.starts_with("CN=") {
        return None;
    }
    let mut start = 0;
    for part in text.split(',') {
        let (name, role) = part.trim_end().rsplit_once('=').unwrap_or_default();
        if name.contains('=') && parse_role(role).is_some() {
            return Some(start + part.len());
        }
        start += part.len() + 1;
    }
    None
}

fn describe_toml(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => format!("the string \"{text}\""),
        toml::Value::Integer(number) => format!("the number {number}"),
        toml::Value::Float(number) => format!("the number {number}"),
        toml::Value::Boolean(flag) => flag.to_string(),
        toml::Value::Datetime(_) => "a date".into(),
        toml::Value::Array(_) => "a list".into(),
        toml::Value::Table(_) => "a table".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_group_of_a_directory_may_have_commas() {
        let found = pairs("staff=viewer,, CN=ml,OU=admin,DC=example=deployer ,CN=ops=admin,url=a=b").unwrap();
        let found = Vec::from_iter(found.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        let expected = [
            ("CN=ml,OU=admin,DC=example", "deployer"),
            ("CN=ops", "admin"),
            ("staff", "viewer"),
            ("url", "a=b"),
        ];
        assert_eq!(found, expected);
        assert_eq!(pairs("a=b,c"), Err("c"));
    }
}
