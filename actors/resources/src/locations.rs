//! Decides which addresses a job may name, and which of them a node or a team may use.

use crate::FieldError;

/// Begins the address of a table in a database.
pub const DATABASE: &str = "db://";
/// Begins the address of a topic.
pub const TOPIC: &str = "kafka://";
const SCHEMES: [&str; 9] = ["s3", "s3a", "gs", "az", "azure", "abfs", "abfss", "db", "kafka"];

/// Refuses addresses that no job may use. The caller puts the field's name in front of the error text.
pub fn check(address: &str) -> Result<(), String> {
    if address.split('/').any(|part| part == "..") {
        return Err(format!("is '{address}' and must not lead upwards"));
    }
    match address.split_once("://") {
        Some(("kafka", rest)) if !is_topic(rest) => {
            Err(format!("is '{address}' and must name a topic, as in kafka://HOST:PORT/TOPIC"))
        }
        Some((scheme, rest)) if SCHEMES.contains(&scheme) && !rest.starts_with('/') && !rest.is_empty() => {
            Ok(())
        }
        None if address.starts_with('/') => Ok(()),
        _ => Err(format!(
            "is '{address}' and must be s3://…, gs://…, az://…, db://NAME/TABLE or an absolute path: any node may have to find it"
        )),
    }
}

/// Checks an address whose placeholders are filled.
pub fn check_filled(address: &str, is_written: bool) -> Result<(), &'static str> {
    if is_written && address.contains(['{', '}']) {
        return Err("has braces that are no placeholder such as {date}, and would become part of the name");
    }
    let Some((table, mut partition)) = table_and_partition(address) else { return Ok(()) };
    let has_only =
        |text: &str, symbols: &str| text.chars().all(|it| it.is_ascii_alphanumeric() || symbols.contains(it));
    if !has_only(table, "_.") || table.starts_with(|it: char| it.is_ascii_digit()) {
        return Err(
            "must name its table by letters, digits and _, which {date} does not give; use {year}{month}{day}, or a partition as in db://NAME/TABLE/dt={date}",
        );
    }
    let is_pair = |(name, value): (&str, &str)| {
        !name.is_empty() && !value.is_empty() && has_only(name, "_") && has_only(value, "_.:-")
    };
    if partition.all(|segment| segment.split_once('=').is_some_and(is_pair)) {
        Ok(())
    } else {
        Err(
            "must name a partition as in db://NAME/TABLE/dt={date}, with letters, digits and `_.:-` in its value",
        )
    }
}

/// `None` unless it is the address of a table in a database.
fn table_and_partition(address: &str) -> Option<(&str, impl Iterator<Item = &str>)> {
    let path = address.strip_prefix(DATABASE)?.split('?').next()?;
    let mut segments = path.trim_end_matches('/').split('/').skip(1);
    Some((segments.next()?, segments))
}

/// Checks the `from` field of a table that is read outside a job. The caller prefixes errors with the field's name.
pub fn check_table(from: &[String]) -> Result<(), String> {
    from.iter().try_for_each(|address| check(address))?;
    let has = |scheme: &str| from.iter().any(|address| address.starts_with(scheme));
    if from.is_empty() || has(TOPIC) {
        return Err("must be a table: files, a folder or db://NAME/TABLE".to_owned());
    }
    if has(DATABASE) && from.len() > 1 {
        return Err("must be one table of a database, and the only source".to_owned());
    }
    Ok(())
}

fn is_topic(rest: &str) -> bool {
    rest.split_once('/')
        .is_some_and(|(brokers, topic)| !brokers.is_empty() && !topic.is_empty() && !topic.contains('/'))
}

/// Whether a node that may use `location` may also use this address, which must be that location or below it.
pub fn covers(location: &str, address: &str) -> bool {
    let location = location.trim_end_matches('/');
    address.strip_prefix(location).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether one location is the other or lies below it, even if they spell their scheme differently.
pub fn locations_overlap(one: &str, other: &str) -> bool {
    let [one, other] = [one, other].map(with_usual_scheme);
    covers(&one, &other) || covers(&other, &one)
}

fn with_usual_scheme(location: &str) -> String {
    match location.split_once("://") {
        Some(("s3a", rest)) => format!("s3://{rest}"),
        Some(("azure", rest)) => format!("az://{rest}"),
        Some(("abfss", rest)) => format!("abfs://{rest}"),
        _ => location.to_owned(),
    }
}

/// Checks an entry of a team's `places`. Brokers without a topic stand for all their topics.
pub fn check_team_location(location: &str) -> Result<(), FieldError> {
    let invalid = |problem: String| FieldError::new("", problem);
    if location.contains(['*', '?', '[', '{', '=', '^']) {
        return Err(invalid(format!("is '{location}' and must have no pattern, placeholder or partition")));
    }

    let trimmed = location.trim_end_matches('/');
    if trimmed.strip_prefix(DATABASE).is_some_and(|name| name.contains('/')) {
        let reason = "`query` and `where` reach all its tables; give the team a database with its own login";
        return Err(invalid(format!(
            "is '{location}' and must be a whole database, db://NAME, because {reason}"
        )));
    }
    let is_brokers = trimmed.strip_prefix(TOPIC).is_some_and(|brokers| !brokers.contains('/'));
    if is_brokers { Ok(()) } else { check(location).map_err(invalid) }
}

/// Like [`covers`], for an address from a user who must stay within `location`.
pub fn is_within(location: &str, address: &str) -> bool {
    if !covers(location, address) {
        return false;
    }
    if location.starts_with(DATABASE) || location.starts_with(TOPIC) {
        return true;
    }

    // A pattern such as `.*` matches `..`. Paths are also joined as URLs, which decodes `%2e%2e`, drops tabs and
    // leading spaces, takes `\` for `/`, and starts over at `file:` or at a leading `/`.
    let below = &address[location.trim_end_matches('/').len()..];
    let is_special = |letter: char| letter.is_control() || matches!(letter, '%' | ':' | '\\');
    !below.contains(is_special)
        && !below.contains("//")
        && !below.split('/').any(|segment| segment.starts_with(['.', ' ']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_covers_its_contents_and_not_similar_names() {
        for (location, address, expected) in [
            ("/data", "/data/a.csv", true),
            ("/data/", "/data", true),
            ("/data", "/database/a.csv", false),
            ("s3://lake", "s3://lake/customers/*.parquet", true),
            ("s3://lake", "s3://lake-of-others/a.csv", false),
            ("s3://lake/scores/", "s3://lake/customers/", false),
            ("/", "/etc/passwd", true),
            ("/", "s3://lake/", false),
        ] {
            assert_eq!(covers(location, address), expected, "{location} {address}");
        }
    }

    #[test]
    fn addresses_are_those_that_every_node_understands() {
        for address in ["/data/a.csv", "s3://lake/a/*.csv", "abfss://files@account.dfs.core.windows.net/a/"] {
            assert_eq!(check(address), Ok(()));
        }
        for address in ["data/a.csv", "s3:///a.csv", "ftp://lake/a.csv", "/data/../etc/passwd", "-", "s3://"]
        {
            assert!(check(address).is_err(), "{address}");
        }
        assert_eq!(check("kafka://a:9092,b:9092/payments"), Ok(()));
        for address in ["kafka://a:9092", "kafka://a:9092/", "kafka:///payments", "kafka://a:9092/b/c"] {
            assert!(check(address).is_err_and(|problem| problem.contains("kafka://HOST:PORT/TOPIC")));
        }
    }
}
