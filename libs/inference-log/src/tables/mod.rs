//! The inference log: one typed table for each model with its requests and responses, and SQL over all of
//! them.

mod auc;
pub mod cases;
pub(crate) mod column_names;
pub(crate) mod condition;
mod events_table;
mod flattening;
mod ground_truth_joins;
mod ground_truth_table;
mod joined_tables;
mod label_joins;
pub mod labels;
mod layout;
mod merged_fields;
mod missing;
pub mod outcomes;
pub mod parameters;
pub mod query;
pub mod replay;
mod requests;
pub mod reruns;
pub mod scan;
mod search;
mod shadowed;
pub mod table;
mod wildcards;

pub use condition::RowCondition;
pub use requests::{
    InferenceLogRows, LoggedLabel, LoggedRequest, LoggedReward, LoggedValue, RankedRow, ShadowOutput,
};
pub use search::{FoundRequest, NewestMatches, SearchResult, find, find_newest, matches_in};

#[cfg(test)]
mod tests {
    use std::path::Path;

    use starling_rows::model::Element;
    use starling_rows::sink::{RunKey, SinkFormat};

    use super::query::{ExtraTables, LoggedTables, write_query_result};
    use super::requests::tests::{one, singles, text};
    use super::table::{Expired, InferenceLogTable, Writers};
    use super::{InferenceLogRows, LoggedRequest, LoggedValue, RowCondition, SearchResult, find};

    fn segment(number: i64) -> RunKey {
        RunKey { job: "node-1".to_owned(), number }
    }

    fn condition(sql: &str) -> RowCondition {
        RowCondition::parse(sql, |text| vec![format!("{:A<22}", String::from_utf8_lossy(text))]).unwrap()
    }

    async fn query_text(folder: &Path, sql: &str) -> String {
        let recording = LoggedTables { model: "churn".into(), tables: vec![folder.display().to_string()] };
        let out = folder.with_extension("csv");
        write_query_result(sql, &[recording], &ExtraTables::default(), Some(SinkFormat::Csv), &out)
            .await
            .unwrap();
        std::fs::read_to_string(out).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_record_is_stored_once_queried_in_sql_and_erased() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().join("churn");
        let table = InferenceLogTable::at(folder.to_str().unwrap()).unwrap();
        let old = |name: &str, age: f32| {
            one(name, 1, vec![singles("age", 0, &[1, 1], &[age]), text("customer", &[1], name)])
        };
        table
            .append(&segment(1), InferenceLogRows::Predictions(vec![old("A", 41.0), old("B", 7.0)]))
            .await
            .unwrap();
        table
            .append(&segment(1), InferenceLogRows::Predictions(vec![old("A", 41.0), old("B", 7.0)]))
            .await
            .unwrap();
        // Another version takes a different input.
        let new = one("C", 1, vec![singles("income", 0, &[1], &[9.0]), text("customer", &[1], "C")]);
        table.append(&segment(2), InferenceLogRows::Predictions(vec![new])).await.unwrap();
        for number in 3..13 {
            table
                .append(&segment(number), InferenceLogRows::Predictions(vec![old(&number.to_string(), 1.0)]))
                .await
                .unwrap();
        }
        table.compact(None).await.unwrap();
        let files = std::fs::read_dir(&folder).unwrap().count();
        let found = query_text(
            &folder,
            "SELECT inputs.* FROM churn WHERE decision < 'D' AND decision > '9' ORDER BY decision",
        )
        .await;
        assert_eq!(found, "age,customer,income\n41.0,A,\n7.0,B,\n,C,9.0\n");
        let found = query_text(&folder, "SELECT inputs.age, decision FROM churn WHERE decision = 'A'").await;
        assert_eq!(found, "age,decision\n41.0,A\n");
        let found =
            query_text(&folder, "SELECT model, count(*) AS count FROM predictions GROUP BY model").await;
        assert_eq!(found, "model,count\nchurn,13\n");

        assert_eq!(table.forget(&condition("inputs.customer = 'B'"), Writers::ThisNode).await.unwrap(), 1);
        let found = query_text(&folder, "SELECT count(*) AS count FROM churn").await;
        assert_eq!(found, "count\n12\n");
        assert!(std::fs::read_dir(&folder).unwrap().count() < files);

        // All rows are from 1970.
        let before = 86_400_000_000;
        let condition = condition(&format!("CAST(\"time\" AS BIGINT) < {before}"));
        table.compact(Some(&Expired { condition, before })).await.unwrap();
        assert_eq!(query_text(&folder, "SELECT count(*) AS count FROM churn").await, "count\n0\n");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_input_whose_column_a_rejected_request_has_taken_is_read_by_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().join("churn");
        let table = InferenceLogTable::at(folder.to_str().unwrap()).unwrap();
        let list = |name| singles(name, 1, &[1, 2], &[1.0, 2.0]);
        let rejected =
            LoggedRequest { outcome: "INVALID_ARGUMENT".into(), ..one("A", 1, vec![list("amount")]) };
        // A version has really taken `size` as a list.
        let earlier = one("B", 1, vec![singles("amount", 0, &[1], &[3.0]), list("size")]);
        let later = one("C", 1, vec![singles("amount", 0, &[1], &[5.0]), singles("size", 0, &[1], &[7.0])]);
        for (number, request) in (1..).zip([rejected, earlier, later]) {
            table.append(&segment(number), InferenceLogRows::Predictions(vec![request])).await.unwrap();
        }
        let sql = "SELECT inputs.amount, c.inputs.amount_float32 FROM churn c WHERE c.inputs.amount > 4";
        assert_eq!(query_text(&folder, sql).await, "amount,amount_float32\n5.0,5.0\n");
        let all = query_text(&folder, "SELECT inputs.* FROM churn WHERE decision = 'C'").await;
        assert_eq!(all, "amount,size,size_float32\n5.0,,7.0\n");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_star_merges_the_number_types_of_an_input_whatever_their_case() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().join("churn");
        let table = InferenceLogTable::at(folder.to_str().unwrap()).unwrap();
        let raw = 2.0_f64.to_le_bytes().to_vec().into();
        let wide = LoggedValue { element: Element::Fp64, raw, ..singles("Monthly Fee", 0, &[1], &[]) };
        for (number, fee) in (1..).zip([singles("monthly_fee", 0, &[1], &[1.0]), wide]) {
            let request = one(&number.to_string(), 1, vec![fee]);
            table.append(&segment(number), InferenceLogRows::Predictions(vec![request])).await.unwrap();
        }
        assert_eq!(
            query_text(&folder, "SELECT inputs.* FROM churn ORDER BY decision").await,
            "monthly_fee\n1.0\n2.0\n"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_files_of_a_table_without_a_delta_log_are_forgotten() {
        let folder = tempfile::tempdir().unwrap();
        let table = InferenceLogTable::at(folder.path().to_str().unwrap()).unwrap();
        let rows = vec![one("first", 1, vec![text("customer", &[1], "17")])];
        table.append(&segment(1), InferenceLogRows::Predictions(rows)).await.unwrap();
        std::fs::remove_dir_all(folder.path().join("_delta_log")).unwrap();
        let data_files = || {
            let files = std::fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().path());
            files.filter(|path| path.extension() == Some("parquet".as_ref())).count()
        };
        assert_eq!(data_files(), 1);

        table.forget(&condition("inputs.customer = '17'"), Writers::ThisNode).await.unwrap();
        assert_eq!(data_files(), 0);
    }

    #[tokio::test]
    async fn hashes_other_types_and_files_that_no_commit_names_are_forgotten_too() {
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().join("churn");
        let table = InferenceLogTable::at(folder.to_str().unwrap()).unwrap();
        let of = |decision: &str, customer| one(decision, 1, vec![customer]);
        let number = of("number", singles("customer", 0, &[1, 1], &[17.0]));
        table.append(&segment(1), InferenceLogRows::Predictions(vec![number])).await.unwrap();
        let same = text("customer", &[1], "17");
        let hash = text("customer", &[1], &format!("{:A<22}", "17"));
        let other = of("other", text("customer", &[1], "18"));
        let rows = InferenceLogRows::Predictions(vec![of("text", same), of("hash", hash), other]);
        table.append(&segment(2), rows.clone()).await.unwrap();
        let parquet = || {
            let files = std::fs::read_dir(&folder).unwrap().map(|file| file.unwrap().path());
            files.filter(|path| path.is_file()).collect::<Vec<_>>()
        };
        // Writers leave such files if they are killed before their commit or while they write.
        let file = parquet().remove(0);
        std::fs::copy(&file, folder.join("part-lost.parquet")).unwrap();
        std::fs::copy(&file, folder.join("part-torn.parquet#1")).unwrap();

        let tables = [InferenceLogTable::at(folder.to_str().unwrap()).unwrap()];
        let refused = find(&tables, &[], &condition("inputs.customer > 16")).await.unwrap_err().to_string();
        assert!(refused.starts_with("inputs.customer has values of several types"), "{refused}");
        let refused = find(&tables, &[], &condition("inputs.customer_text LIKE '1%'")).await.unwrap_err();
        assert!(refused.to_string().starts_with("inputs.customer_text has hashed values"), "{refused}");
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let misspelt = find(&tables, &[], &condition("inputs.custmer = 17")).await.unwrap();
        let expected = SearchResult {
            is_recorded: true,
            missing: names(&["inputs.custmer"]),
            ..SearchResult::default()
        };
        assert_eq!(misspelt, expected);
        let predicate = condition("inputs.customer = 17");
        let found = find(&tables, &[rows], &predicate).await.unwrap();
        assert_eq!(Vec::from_iter(found.requests.keys()), ["hash", "number", "text"]);

        assert_eq!(table.forget(&predicate, Writers::ThisNode).await.unwrap(), 3);
        assert_eq!(query_text(&folder, "SELECT decision FROM churn").await, "decision\nother\n");
        assert_eq!(parquet().len(), 1);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_parameter_that_only_the_first_row_stores_belongs_to_all_rows() {
        let folder = tempfile::tempdir().unwrap();
        let table = InferenceLogTable::at(folder.path().join("churn").to_str().unwrap()).unwrap();
        let long = |letter: &str| letter.repeat(400_000);
        let of = |name: &str| super::LoggedRequest {
            parameters: vec![text("account", &[], &long(name))],
            ..one(name, 4, vec![singles("age", 0, &[4], &[1.0, 2.0, 3.0, 4.0])])
        };
        table.append(&segment(1), InferenceLogRows::Predictions(vec![of("a"), of("b")])).await.unwrap();
        for (sql, erased) in [
            ("parameters.account IS NULL".to_owned(), 0),
            ("parameters.account LIKE 'b%' AND inputs.age > 2".to_owned(), 2),
            (format!("parameters.account = '{}'", long("a")), 4),
        ] {
            assert_eq!(table.forget(&condition(&sql), Writers::ThisNode).await.unwrap(), erased);
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn writers_that_conflict_leave_no_file_that_forget_would_wait_for() {
        let folder = tempfile::tempdir().unwrap();
        let table = InferenceLogTable::at(folder.path().to_str().unwrap()).unwrap();
        let append = async |node: &str| {
            // Each adds a column, so their commits conflict.
            let rows = InferenceLogRows::Predictions(vec![one(node, 1, vec![text(node, &[1], "ada")])]);
            table.append(&RunKey { job: node.to_owned(), number: 1 }, rows).await.unwrap();
        };
        append("first").await;
        tokio::join!(append("second"), append("third"));
        let shared = Writers::AllNodes { is_clock_trusted: true };
        assert_eq!(table.forget(&condition("decision <> ''"), shared).await.unwrap(), 3);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_query_reads_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let address = folder.path().join("churn").display().to_string();
        InferenceLogTable::at(&address)
            .unwrap()
            .append(
                &segment(1),
                InferenceLogRows::Predictions(vec![one("A", 1, vec![singles("age", 0, &[1], &[41.0])])]),
            )
            .await
            .unwrap();

        let recordings = [LoggedTables { model: "churn".into(), tables: vec![address] }];
        let out = folder.path().join("out");
        for (sql, expected) in [
            ("DROP TABLE churn", "DDL not supported"),
            ("COPY churn TO '/tmp/x.csv'", "DML not supported"),
            ("SELECT * FROM '/etc/passwd'", "not found"),
            ("SELECT nothing FROM churn", "there is no column 'nothing'; there are time, decision, "),
            ("SELECT age FROM churn", "there is no column 'age'; it is called inputs.age"),
            ("SELECT nothing FROM generate_series(1, 2)", "there is no column 'nothing'; there are value"),
            ("SELECT 1 FROM chrun", "table 'chrun' is not found; there are churn, labels, predictions. "),
        ] {
            let refused =
                write_query_result(sql, &recordings, &ExtraTables::default(), Some(SinkFormat::Ndjson), &out)
                    .await
                    .unwrap_err()
                    .to_string();
            assert!(refused.contains(expected), "{sql}: {refused}");
        }

        assert_eq!(
            write_query_result(
                "SELECT decision FROM churn",
                &recordings,
                &ExtraTables::default(),
                Some(SinkFormat::Ndjson),
                &out
            )
            .await
            .unwrap()
            .rows,
            1
        );

        assert_eq!(std::fs::read_to_string(&out).unwrap(), "[{\"decision\":\"A\"}]\n");
    }
}
