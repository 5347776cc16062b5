//! Finds the models that a query is about, by the words in its text. That may find too many, but never too few, and
//! the node needs no SQL parser. Pure.

use super::table_choice::TableChoice;
use super::worker_protocol::{REWARDS, SHADOWS};

/// A query with one of these words needs the tables of all models.
const ALL_MODELS_KEYWORDS: [&str; 5] = ["predictions", "labels", "_labels", "information_schema", "show"];
/// SQL tables that have rows of all models.
const SHARED_TABLES: [&str; 4] = ["predictions", "labels", "feedback", "shadows"];

/// Returns the models whose tables a query needs; `None` for all of them.
pub(super) fn models_to_open<'a>(sql: &str, models: impl Iterator<Item = &'a String>) -> Option<Vec<String>> {
    let sql = sql.to_lowercase();
    let needs_all = ALL_MODELS_KEYWORDS.into_iter().any(|word| has_word(&sql, word));
    (!needs_all).then(|| models.filter(|model| has_word(&sql, model)).cloned().collect())
}

/// Returns the tables that must be up to date. `models` is the result of [`models_to_open`].
pub(super) fn tables_to_copy(sql: &str, models: Option<&[String]>) -> TableChoice {
    let Some(models) = models else { return TableChoice::All };
    let sql = sql.to_lowercase();
    let shared =
        [("feedback", REWARDS), ("shadows", SHADOWS)].into_iter().filter(|(word, _)| has_word(&sql, word));
    let named = TableChoice::only(models.iter().map(String::as_str).chain(shared.map(|(_, table)| table)));
    if !sql.contains("ground_truth") {
        return named;
    }
    models.iter().map(|model| TableChoice::for_quality_of(model)).fold(named, TableChoice::union)
}

/// Returns the models whose rows a query may read.
pub(super) fn models_in<'a>(sql: &str, models: impl Iterator<Item = &'a String>) -> Vec<&'a str> {
    let sql = sql.to_lowercase();
    let reads_all = SHARED_TABLES.into_iter().any(|word| has_word(&sql, word));
    models.map(String::as_str).filter(|model| reads_all || has_word(&sql, model)).collect()
}

/// `sql` is in lower case.
fn has_word(sql: &str, word: &str) -> bool {
    let word = word.to_lowercase();
    let is_letter = |letter: char| letter.is_alphanumeric() || letter == '_';
    let is_whole_word =
        |at: usize| !sql[..at].ends_with(is_letter) && !sql[at + word.len()..].starts_with(is_letter);
    sql.match_indices(&word).any(|(at, _)| is_whole_word(at))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_is_about_the_models_that_it_names_or_all_of_them() {
        let models = ["m", "churn-eu"].map(str::to_owned);
        for (sql, opened, read) in [
            ("SELECT 1 FROM M", Some("m"), "m"),
            ("SELECT time FROM \"churn-eu\"", Some("churn-eu"), "churn-eu"),
            ("SELECT kind FROM events", Some(""), ""),
            ("SELECT 1 FROM m JOIN feedback USING (decision)", Some("m"), "m churn-eu"),
            ("SELECT * FROM labels", None, "m churn-eu"),
            ("Show tables", None, ""),
        ] {
            assert_eq!(models_to_open(sql, models.iter()).map(|it| it.join(" ")).as_deref(), opened, "{sql}");
            assert_eq!(models_in(sql, models.iter()).join(" "), read, "{sql}");
        }
    }
}
