//! Files and folders, used in the same way on this machine and in buckets.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path as StorePath;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, GetOptions, ListResult, ObjectMeta, ObjectStore, ObjectStoreExt, ObjectStoreScheme,
    PutMode, PutOptions, PutPayload, RetryConfig, WriteMultipart,
};
use parking_lot::Mutex;
use tempfile::NamedTempFile;
use tokio::runtime::Handle;
use url::{Position, Url};

use crate::RowsError;
use crate::error::is_transient;
use crate::quarantine::temp_file_next_to;

const LOCK_WAIT_MAX: Duration = Duration::from_mins(1);
const LOCK_PAUSE: Duration = Duration::from_millis(20);
/// Bytes that are read from a bucket or written to it in one request.
const CHUNK_BYTES: u64 = 8 << 20;
const UPLOADS_AT_ONCE: usize = 4;

pub(crate) const SCHEMES: [&str; 7] = ["s3", "s3a", "gs", "az", "azure", "abfs", "abfss"];
/// Prefixes of the environment variables that configure access to buckets.
const VARIABLES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];

/// Folders of this machine that the process may use. If this is unset, it may use any folder.
static ALLOWED: OnceLock<Vec<PathBuf>> = OnceLock::new();

/// Restricts this process to files in these folders, even if links lead elsewhere. Only the first call
/// counts.
pub fn allow_only(folders: &[PathBuf]) {
    let _ = ALLOWED.set(folders.iter().filter_map(|folder| fs::canonicalize(folder).ok()).collect());
}

/// Refuses paths outside of the allowed folders. For a file that does not exist yet, its nearest existing
/// folder counts.
fn require_allowed(path: &Path) -> Result<(), RowsError> {
    let Some(allowed) = ALLOWED.get() else { return Ok(()) };
    let real = std::path::absolute(path)?.ancestors().find_map(|folder| fs::canonicalize(folder).ok());
    if real.is_some_and(|real| allowed.iter().any(|folder| real.starts_with(folder))) {
        Ok(())
    } else {
        Err(RowsError::file(path.display(), "the path is outside the locations that jobs may use here"))
    }
}

pub fn is_in_bucket(address: &str) -> bool {
    address.split_once("://").is_some_and(|(scheme, _)| SCHEMES.contains(&scheme))
}

pub fn is_in_database(address: &str) -> bool {
    crate::database::DatabaseAddress::parse(address).is_some()
}

#[derive(Debug, Clone)]
pub struct ObjectBucket {
    /// Address of the bucket without a path.
    pub url: Url,
    pub store: Arc<dyn ObjectStore>,
}

impl ObjectBucket {
    /// Splits an address into the bucket and the path in it.
    pub(crate) fn new(address: &str) -> Result<(Self, &str), RowsError> {
        Self::with_overrides(address, &[])
    }

    /// Works like [`Self::new`], with variables that replace those of the environment.
    pub(crate) fn with_overrides<'a>(
        address: &'a str,
        overrides: &[(String, String)],
    ) -> Result<(Self, &'a str), RowsError> {
        let invalid = |reason: &dyn ToString| RowsError::file(address, reason.to_string());
        let begin = address.find("://").map_or(0, |offset| offset + 3);
        let (name, path) = address[begin..].split_once('/').unwrap_or_else(|| (&address[begin..], ""));
        let url = Url::parse(&format!("{}{name}/", &address[..begin])).map_err(|error| invalid(&error))?;
        let store = cached_store(&url, overrides).map_err(|error| invalid(&error))?;
        Ok((Self { url, store }, path))
    }
}

/// Clients by the address of the bucket. All files of a bucket share its connections and credentials.
static STORES: Mutex<BTreeMap<String, Arc<dyn ObjectStore>>> = Mutex::new(BTreeMap::new());

/// The client for a bucket, with credentials and settings from environment variables.
pub(crate) fn store(url: &Url) -> Result<Arc<dyn ObjectStore>, object_store::Error> {
    cached_store(url, &[])
}

fn cached_store(
    url: &Url,
    overrides: &[(String, String)],
) -> Result<Arc<dyn ObjectStore>, object_store::Error> {
    let mut stores = STORES.lock();
    let bucket = format!("{} {overrides:?}", &url[..Position::BeforePath]);
    if let Some(store) = stores.get(&bucket) {
        return Ok(Arc::clone(store));
    }
    let is_match = |(name, _): &(String, String)| VARIABLES.iter().any(|begin| name.starts_with(begin));
    let text = |(name, value): (std::ffi::OsString, std::ffi::OsString)| {
        Some((name.into_string().ok()?, value.into_string().ok()?))
    };
    let options: Vec<_> =
        std::env::vars_os().filter_map(text).filter(is_match).chain(overrides.iter().cloned()).collect();
    let store = store_with(url, &options).map_err(explain_missing_certificates)?;
    stores.insert(bucket, Arc::clone(&store));
    Ok(store)
}

/// `object_store` cannot decode the credential files of Google's workload identity federation and impersonation.
/// This replaces its error for them with one that lists the supported credentials.
fn explain_unsupported_credentials(error: object_store::Error) -> object_store::Error {
    let text = error.to_string();
    let mut unsupported = ["external_account", "impersonated_service_account"].into_iter();
    let Some(kind) = unsupported.find(|kind| text.contains(&format!("unknown variant `{kind}"))) else {
        return error;
    };
    let reason = format!(
        "Google credentials of the type {kind} are not supported; use a service account's key file in GOOGLE_SERVICE_ACCOUNT, a user's login (`gcloud auth application-default login`) or the metadata server, and unset GOOGLE_APPLICATION_CREDENTIALS"
    );
    object_store::Error::Generic { store: "GCS", source: reason.into() }
}

/// The HTTP client needs CA certificates also for plain HTTP. Its message is only "builder error", without the cause.
fn explain_missing_certificates(error: object_store::Error) -> object_store::Error {
    if !format!("{error:?}").contains("No CA certificates") {
        return error;
    }
    let reason =
        "this machine trusts no certificates (install ca-certificates, or name a file in SSL_CERT_FILE)";
    object_store::Error::Generic { store: "HTTP client", source: reason.into() }
}

fn store_with(url: &Url, options: &[(String, String)]) -> Result<Arc<dyn ObjectStore>, object_store::Error> {
    // The builders have the same methods, but no trait in common.
    macro_rules! built {
        ($builder:ty) => {{
            let mut builder = <$builder>::new().with_url(url.as_str());
            for (name, value) in options {
                if let Ok(key) = name.to_ascii_lowercase().parse() {
                    builder = builder.with_config(key, value);
                }
            }
            // Credentials are requested with the library's short retries, so that a user who has none gets
            // the error soon.
            let credentials =
                Arc::clone(builder.clone().build().map_err(explain_unsupported_credentials)?.credentials());
            Arc::new(builder.with_credentials(credentials).with_retry(retries()).build()?)
                as Arc<dyn ObjectStore>
        }};
    }
    let (scheme, _) = ObjectStoreScheme::parse(url)?;
    Ok(match scheme {
        ObjectStoreScheme::AmazonS3 => built!(AmazonS3Builder),
        ObjectStoreScheme::GoogleCloudStorage => built!(GoogleCloudStorageBuilder),
        ObjectStoreScheme::MicrosoftAzure => built!(MicrosoftAzureBuilder),
        _ => object_store::parse_url(url)?.0.into(),
    })
}

/// A bucket may be unavailable for a minute, for example while its server restarts. So the retries are
/// limited by time, not by number.
fn retries() -> RetryConfig {
    let backoff = BackoffConfig {
        init_backoff: Duration::from_millis(200),
        max_backoff: Duration::from_secs(10),
        // Each pause is random, between the first pause and this many times the last one. With 2 the pauses
        // would hardly grow.
        base: 6.0,
    };
    RetryConfig { backoff, max_retries: 100, retry_timeout: Duration::from_secs(90) }
}

#[derive(Debug, Clone)]
pub(crate) enum FileHandle {
    Local(PathBuf),
    Remote { bucket: ObjectBucket, path: StorePath, size: u64 },
}

impl FileHandle {
    pub(crate) fn local(path: PathBuf) -> Result<Self, RowsError> {
        require_allowed(&path)?;
        Ok(Self::Local(path))
    }

    pub(crate) fn is_remote(&self) -> bool {
        matches!(self, Self::Remote { .. })
    }

    /// Opens the file at its beginning. A file in a bucket is fetched in chunks, as it is read.
    pub(crate) fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        Ok(match self {
            Self::Local(path) => Box::new(File::open(path)?),
            Self::Remote { .. } => {
                Box::new(RemoteReader { file: self.clone(), offset: 0, chunk: Bytes::new() })
            }
        })
    }

    /// Returns fewer bytes at the end of the file.
    pub(crate) fn read_at(&self, offset: u64, length: u64) -> io::Result<Bytes> {
        match self {
            Self::Local(path) => {
                let mut file = File::open(path)?;
                let mut bytes = Vec::new();
                file.seek(SeekFrom::Start(offset))?;
                file.take(length).read_to_end(&mut bytes)?;
                Ok(bytes.into())
            }
            Self::Remote { bucket, path, size } => {
                let range = offset.min(*size)..(offset + length).min(*size);
                if range.is_empty() {
                    return Ok(Bytes::new());
                }
                let read = bucket.store.get_range(path, range);
                tokio::task::block_in_place(|| Handle::current().block_on(read)).map_err(io::Error::other)
            }
        }
    }

    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Local(path) => fs::metadata(path).map_or(0, |metadata| metadata.len()),
            Self::Remote { size, .. } => *size,
        }
    }

    /// Store and path where DataFusion finds the file.
    pub(crate) fn in_store(&self) -> Result<(ObjectBucket, StorePath), RowsError> {
        match self {
            Self::Remote { bucket, path, .. } => Ok((bucket.clone(), path.clone())),
            Self::Local(path) => {
                let invalid = |error: &dyn ToString| RowsError::file(path.display(), error.to_string());
                let real = fs::canonicalize(path).map_err(|error| invalid(&error))?;
                let url = Url::parse("file:///").map_err(|error| invalid(&error))?;
                let path = StorePath::from_absolute_path(real).map_err(|error| invalid(&error))?;
                Ok((ObjectBucket { url, store: Arc::new(LocalFileSystem::new()) }, path))
            }
        }
    }

    /// A text that changes whenever the content does.
    pub(crate) async fn tag(&self) -> Result<String, RowsError> {
        let (bucket, path) = self.in_store()?;
        let found = bucket.store.head(&path).await.map_err(|error| RowsError::storage(&path, error))?;
        let tag = found.e_tag.unwrap_or_else(|| format!("{}-{}", found.last_modified, found.size));
        // Plans store the tag, and nodes of all releases compare it. They have that of a local file without quotes.
        Ok(if self.is_remote() { tag } else { tag.trim_matches('"').to_owned() })
    }
}

struct RemoteReader {
    file: FileHandle,
    offset: u64,
    chunk: Bytes,
}

impl Read for RemoteReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.is_empty() {
            self.chunk = self.file.read_at(self.offset, CHUNK_BYTES)?;
            self.offset += self.chunk.len() as u64;
        }
        let count = buffer.len().min(self.chunk.len());
        buffer[..count].copy_from_slice(&self.chunk.split_to(count));
        Ok(count)
    }
}

/// A folder to write to. File names in it may contain `/`.
#[derive(Debug, Clone)]
pub struct Folder {
    pub name: String,
    /// Address in the form that the library for Delta tables needs.
    pub url: Url,
    store: Arc<dyn ObjectStore>,
    local: Option<PathBuf>,
}

impl Folder {
    /// Opens a folder. A local folder is created if it does not exist.
    pub fn open(address: &str) -> Result<Self, RowsError> {
        let invalid = |error: &dyn ToString| RowsError::file(address, error.to_string());
        let name = address.trim_end_matches('/').to_owned();
        if is_in_bucket(address) {
            let (bucket, path) = ObjectBucket::new(address)?;
            let path = path.trim_end_matches('/');
            let url = bucket.url.join(&format!("{path}/")).map_err(|error| invalid(&error))?;
            let prefix = StorePath::parse(path).map_err(|error| invalid(&error))?;
            return Ok(Self {
                name,
                url,
                store: Arc::new(PrefixStore::new(bucket.store, prefix)),
                local: None,
            });
        }
        let path = Path::new(address);
        require_allowed(path)?;
        fs::create_dir_all(path).map_err(|error| invalid(&error))?;
        let real = fs::canonicalize(path).map_err(|error| invalid(&error))?;
        let url = Url::from_directory_path(&real).map_err(|()| invalid(&"it has no address"))?;
        let store = LocalFileSystem::new_with_prefix(&real).map_err(|error| invalid(&error))?;
        let store = Arc::new(store.with_automatic_cleanup(true));
        Ok(Self { name, url, store, local: Some(path.to_owned()) })
    }

    /// Like [`Self::open`], but `None` instead of a new local folder.
    pub(crate) fn existing(address: &str) -> Result<Option<Self>, RowsError> {
        (is_in_bucket(address) || Path::new(address).is_dir()).then(|| Self::open(address)).transpose()
    }

    /// Address of a file in the form that DataFusion needs. A Delta table may name files outside of its folder.
    pub fn address_of(&self, name: &str) -> Result<String, RowsError> {
        let url = self.url.join(name).map_err(|error| self.error(name, &error))?;
        Ok(url.to_string())
    }

    /// `None` if the folder is on this machine.
    pub fn bucket(&self) -> Result<Option<ObjectBucket>, RowsError> {
        match self.local {
            Some(_) => Ok(None),
            None => ObjectBucket::new(self.url.as_str()).map(|(bucket, _)| Some(bucket)),
        }
    }

    fn error(&self, name: &str, error: &dyn ToString) -> RowsError {
        RowsError::storage(format!("{}/{name}", self.name), error.to_string())
    }

    /// A temporary file for the content of `name`. On a local disk it is next to its final path, so that a
    /// later run can remove it if the process is killed.
    pub(crate) fn temp_file(&self, name: &str) -> Result<NamedTempFile, RowsError> {
        let file = match &self.local {
            Some(folder) => {
                let path = folder.join(name);
                fs::create_dir_all(path.parent().unwrap_or(folder)).and_then(|()| temp_file_next_to(&path))
            }
            None => NamedTempFile::new(),
        };
        file.map_err(|error| self.error(name, &error))
    }

    /// Stores the complete file or nothing.
    pub(crate) async fn put_file(&self, name: &str, file: NamedTempFile) -> Result<(), RowsError> {
        if let Some(folder) = &self.local {
            let path = folder.join(name);
            let put = || {
                file.as_file().sync_all()?;
                fs::create_dir_all(path.parent().unwrap_or(folder))?;
                file.persist(&path).map_err(|error| error.error)
            };
            return tokio::task::block_in_place(put).map(drop).map_err(|error| self.error(name, &error));
        }
        let mut source = file.reopen().map_err(|error| self.error(name, &error))?;
        let upload = self.store.put_multipart(&path_of(name)).await;
        let mut upload = WriteMultipart::new_with_chunk_size(
            upload.map_err(|error| self.error(name, &error))?,
            CHUNK_BYTES as usize,
        );
        loop {
            let mut chunk = Vec::new();
            let read = source.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk);
            if read.map_err(|error| self.error(name, &error))? == 0 {
                break;
            }
            upload.wait_for_capacity(UPLOADS_AT_ONCE).await.map_err(|error| self.error(name, &error))?;
            upload.put(chunk.into());
        }
        upload.finish().await.map(drop).map_err(|error| self.error(name, &error))
    }

    pub(crate) async fn put(&self, name: &str, content: impl Into<PutPayload>) -> Result<(), RowsError> {
        let put = self.store.put(&path_of(name), content.into()).await;
        put.map(drop).map_err(|error| self.error(name, &error))
    }

    /// Creates the file unless it exists. If several processes try, the first one succeeds and the others
    /// leave its content.
    pub(crate) async fn put_if_absent(&self, name: &str, content: Vec<u8>) -> Result<(), RowsError> {
        let options = PutOptions::from(PutMode::Create);
        match self.store.put_opts(&path_of(name), content.into(), options).await {
            Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    /// The last bytes of a file, or all if it has fewer.
    pub(crate) async fn tail(&self, name: &str, bytes: u64) -> Result<Bytes, RowsError> {
        let read = async {
            let size = self.store.head(&path_of(name)).await?.size;
            if size == 0 {
                Ok(Bytes::new())
            } else {
                self.store.get_range(&path_of(name), size.saturating_sub(bytes)..size).await
            }
        };
        read.await.map_err(|error| self.error(name, &error))
    }

    /// `None` if the file does not exist.
    pub(crate) async fn get(&self, name: &str) -> Result<Option<Bytes>, RowsError> {
        let read = async { self.store.get(&path_of(name)).await?.bytes().await };
        match read.await {
            Ok(content) => Ok(Some(content)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    pub(crate) async fn has(&self, name: &str) -> Result<bool, RowsError> {
        match self.store.get_opts(&path_of(name), GetOptions::new().with_head(true)).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.error(name, &error)),
        }
    }

    /// Returns `false` if `from` does not exist.
    pub(crate) async fn rename(&self, from: &str, to: &str) -> Result<bool, RowsError> {
        match self.store.rename(&path_of(from), &path_of(to)).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.error(from, &error)),
        }
    }

    /// Ignores files that do not exist.
    pub async fn remove(&self, names: Vec<String>) -> Result<(), RowsError> {
        for name in names {
            match self.store.delete(&path_of(&name)).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(self.error(&name, &error)),
            }
        }
        Ok(())
    }

    /// Removes the folder with all its files.
    pub(crate) async fn remove_folder(&self, name: &str) -> Result<(), RowsError> {
        match &self.local {
            None => self.remove(self.list_recursive(name).await?).await,
            Some(folder) => match fs::remove_dir_all(folder.join(name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.error(name, &error)),
                _ => Ok(()),
            },
        }
    }

    /// Names of all files below a folder, at any depth.
    pub(crate) async fn list_recursive(&self, name: &str) -> Result<Vec<String>, RowsError> {
        let found = self.store.list(Some(&path_of(name)));
        let names = found.map_ok(|found| found.location.to_string()).try_collect::<Vec<_>>().await;
        let mut names = names.map_err(|error| self.error(name, &error))?;
        names.sort();
        Ok(names)
    }

    /// Files that readers of the folder would treat as data.
    pub async fn data_files(&self) -> Result<Vec<String>, RowsError> {
        let found = self.store.list_with_delimiter(None).await.map_err(|error| self.error("", &error))?;
        let names = found.objects.into_iter().map(|found| found.location.to_string());
        // The console of S3 marks a new folder with an empty object, whose name is that of the folder.
        Ok(names.filter(|name| !name.is_empty() && !name.starts_with(['_', '.'])).collect())
    }

    /// The files and folders directly in `name`; `None` if the listing is denied.
    pub(crate) async fn entries(&self, name: &str) -> Result<Option<ListResult>, RowsError> {
        match self.store.list_with_delimiter(Some(&path_of(name))).await {
            Err(error) if is_transient(&error) => Err(self.error(name, &error)),
            listed => Ok(listed.ok()),
        }
    }

    /// The folders such as `dt=2026-12-26` in this one.
    pub(crate) async fn partition_folders(&self) -> Result<Vec<String>, RowsError> {
        let found = self.store.list_with_delimiter(None).await.map_err(|error| self.error("", &error))?;
        Ok(found.common_prefixes.iter().map(ToString::to_string).filter(|name| name.contains('=')).collect())
    }

    /// One of the Parquet files that readers find, at any depth.
    pub(crate) async fn any_parquet_file(&self) -> Result<Option<String>, RowsError> {
        let mut listed = self.store.list(None);
        while let Some(found) = listed.try_next().await.map_err(|error| self.error("", &error))? {
            let name = found.location.to_string();
            if name.ends_with(".parquet") && !name.split('/').any(crate::address::is_hidden) {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    pub async fn is_table(&self) -> Result<bool, RowsError> {
        let folder = path_of("_delta_log");
        let mut log = self.store.list(Some(&folder));
        while let Some(found) = log.next().await {
            // The marker of an empty folder does not count.
            if found.map_err(|error| self.error("_delta_log", &error))?.location != folder {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Waits for the exclusive lock that a process holds while it replaces this folder's files. Dropping the result
    /// releases it. Returns `None` where there are no locks: in a bucket, and on some network file systems.
    pub(crate) async fn lock(&self) -> Result<Option<File>, RowsError> {
        let Some(folder) = &self.local else { return Ok(None) };
        let folder = File::open(folder).map_err(|error| self.error("", &error))?;
        let started = Instant::now();
        loop {
            match folder.try_lock() {
                Ok(()) => return Ok(Some(folder)),
                Err(TryLockError::Error(_)) => return Ok(None),
                Err(TryLockError::WouldBlock) if started.elapsed() > LOCK_WAIT_MAX => {
                    return Err(self.error("", &"another run is still putting its files into this folder"));
                }
                Err(TryLockError::WouldBlock) => tokio::time::sleep(LOCK_PAUSE).await,
            }
        }
    }

    /// Syncs the folder, so that renamed files survive a loss of power.
    pub(crate) fn sync_folder(&self) -> Result<(), RowsError> {
        let Some(folder) = &self.local else { return Ok(()) };
        File::open(folder).and_then(|folder| folder.sync_all()).map_err(|error| self.error("", &error))
    }

    pub(crate) fn remove_if_empty(&self) {
        if let Some(folder) = &self.local {
            let _ = fs::remove_dir(folder);
        }
    }
}

/// Accepts names from a listing as they are, and encodes other names if necessary.
fn path_of(name: &str) -> StorePath {
    StorePath::parse(name).unwrap_or_else(|_| StorePath::from(name))
}

/// All files in a bucket below a path, but at most `files_max`, or the single file with exactly this name.
pub(crate) async fn list(
    bucket: &ObjectBucket,
    path: &StorePath,
    files_max: usize,
) -> object_store::Result<Vec<ObjectMeta>> {
    if !path.is_root() {
        match bucket.store.head(path).await {
            Ok(found) => return Ok(vec![found]),
            // The bucket is unavailable, so a listing would only go through the same retries and fail too.
            Err(error) if is_transient(&error) => return Err(error),
            Err(_) => {}
        }
    }
    let found = bucket.store.list(Some(path)).take(files_max);
    let mut found: Vec<ObjectMeta> = found.try_collect().await?;
    found.sort_by(|one, other| one.location.cmp(&other.location));
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    /// A server that lists one object in each folder: the marker that the console of S3 creates for a new
    /// folder.
    fn bucket_of_marks() -> Arc<dyn ObjectStore> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());

        std::thread::spawn(move || {
            for connection in listener.incoming() {
                let mut connection = connection.unwrap();
                let mut head = BufReader::new(connection.try_clone().unwrap()).lines().map(Result::unwrap);
                let request = head.next().unwrap();
                head.take_while(|line| !line.is_empty()).for_each(drop);
                let requested = Url::parse("http://lake").unwrap();
                let requested = requested.join(request.split(' ').nth(1).unwrap()).unwrap();
                let folder =
                    requested.query_pairs().find(|(name, _)| name == "prefix").unwrap().1.into_owned();
                let found = format!(
                    "<ListBucketResult><Contents><Key>{folder}</Key><Size>0</Size><ETag>0</ETag>\
                     <LastModified>2026-12-01T08:00:00.000Z</LastModified></Contents></ListBucketResult>"
                );
                let length = found.len();
                write!(
                    connection,
                    "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{found}"
                )
                .unwrap();
            }
        });

        let options = [
            ("AWS_ENDPOINT", endpoint.as_str()),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ACCESS_KEY_ID", "starling"),
            ("AWS_SECRET_ACCESS_KEY", "starling"),
        ];
        let options = options.map(|(name, value)| (name.to_owned(), value.to_owned()));

        store_with(&Url::parse("s3://lake/").unwrap(), &options).unwrap()
    }

    #[test]
    fn files_of_one_bucket_share_a_client() {
        let client = |address: &str| store(&Url::parse(address).unwrap()).unwrap();
        let bucket = client("memory:///");
        assert!(Arc::ptr_eq(&bucket, &client("memory:///scores/")));
        assert!(!Arc::ptr_eq(&bucket, &client("file:///scores/")));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_folder_made_in_a_console_is_empty_and_no_table() {
        let folder = Folder {
            name: "s3://lake/scores".to_owned(),
            url: Url::parse("s3://lake/scores/").unwrap(),
            store: Arc::new(PrefixStore::new(bucket_of_marks(), "scores")),
            local: None,
        };
        assert_eq!(folder.data_files().await.unwrap(), Vec::<String>::new());
        assert!(!folder.is_table().await.unwrap());
    }

    #[test]
    fn unsupported_google_credentials_are_refused_with_those_that_work() {
        for kind in ["external_account", "impersonated_service_account"] {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, format!(r#"{{"type": "{kind}"}}"#)).unwrap();
            let options = [("GOOGLE_APPLICATION_CREDENTIALS".to_owned(), file.path().display().to_string())];
            let error = store_with(&Url::parse("gs://lake/").unwrap(), &options).unwrap_err().to_string();
            assert!(error.contains(kind) && error.contains("GOOGLE_SERVICE_ACCOUNT"), "{error}");
        }
    }
}
