//! Reads files in buckets as they are, such as models.

use std::ops::Range;

use bytes::Bytes;
use object_store::path::Path as StorePath;
use object_store::{ObjectMeta, ObjectStoreExt};

use crate::RowsError;
use crate::storage::{self, ObjectBucket};

/// A file in a bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// Path below the address that was listed; empty if the address is the file itself.
    pub name: String,
    /// Size of the content.
    pub size_bytes: u64,
    /// A text that changes whenever the content does.
    pub tag: String,
}

/// Returns the file at an address, or all files below it in the order of their names. Fails if there are more than
/// `files_max`. `overrides` are variables such as `AWS_ENDPOINT_URL` that replace those of the environment.
pub async fn list(
    address: &str,
    files_max: usize,
    overrides: &[(String, String)],
) -> Result<Vec<Object>, RowsError> {
    let (bucket, path) = opened(address, overrides)?;
    let found = storage::list(&bucket, &path, files_max.saturating_add(1)).await;
    let found = found.map_err(|error| RowsError::storage(address, error))?;
    if found.len() > files_max {
        return Err(RowsError::file(address, format!("there are more than {files_max} files")));
    }
    let object = |found: ObjectMeta| {
        let parts = found.location.prefix_match(&path)?;
        let below: Vec<String> = parts.map(|part| AsRef::<str>::as_ref(&part).to_owned()).collect();
        let tag = found.e_tag.unwrap_or_else(|| format!("{}-{}", found.last_modified, found.size));
        Some(Object { name: below.join("/"), size_bytes: found.size, tag })
    };
    let objects = found.into_iter().filter_map(object);
    // The console of S3 marks a new folder with an empty object, whose name is that of the folder.
    Ok(objects.filter(|object| !object.name.is_empty() || object.size_bytes > 0).collect())
}

/// Reads a part of the file at this address.
pub async fn read(
    address: &str,
    range: Range<u64>,
    overrides: &[(String, String)],
) -> Result<Bytes, RowsError> {
    let (bucket, path) = opened(address, overrides)?;
    bucket.store.get_range(&path, range).await.map_err(|error| RowsError::storage(address, error))
}

fn opened(address: &str, overrides: &[(String, String)]) -> Result<(ObjectBucket, StorePath), RowsError> {
    let (bucket, path) = ObjectBucket::with_overrides(address, overrides)?;
    let path = StorePath::parse(path.trim_end_matches('/'));
    Ok((bucket, path.map_err(|error| RowsError::file(address, error.to_string()))?))
}

#[cfg(test)]
mod tests {
    use object_store::PutPayload;

    use super::*;

    #[tokio::test]
    async fn a_file_has_no_name_below_itself_and_a_folder_has_all_of_its_files() {
        let (bucket, _) = ObjectBucket::new("memory:///").unwrap();
        for (path, content) in
            [("models/a/model.onnx", "12"), ("models/a/golden/one.json", "{}"), ("models/ab", "3")]
        {
            bucket.store.put(&StorePath::from(path), PutPayload::from(content)).await.unwrap();
        }
        let names = async |address: &str| {
            let found = list(address, 2, &[]).await.unwrap().into_iter();
            found.map(|object| (object.name, object.size_bytes)).collect::<Vec<_>>()
        };
        let expected = [("golden/one.json".to_owned(), 2), ("model.onnx".to_owned(), 2)];
        assert_eq!(names("memory:///models/a").await, expected);
        assert_eq!(names("memory:///models/ab").await, [(String::new(), 1)]);
        assert_eq!(&read("memory:///models/a/model.onnx", 1..2, &[]).await.unwrap()[..], b"2");
        let refused = list("memory:///models", 2, &[]).await.unwrap_err().to_string();
        assert_eq!(refused, "memory:///models: there are more than 2 files");
    }
}
