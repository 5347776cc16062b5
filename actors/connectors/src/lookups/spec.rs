//! `kind: Lookup`: where a feature store is, and how an entity is found in it.
//! An entity is what the features describe, such as a customer. Its id is made of one or more fields of the request.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::State;
use starling_resources::connection::{Address, Tls};
use starling_resources::duration::ManifestDuration;
use starling_resources::units::parse_bytes;
use starling_resources::{FieldError, Kind, OneOrMany, Secret, Subject};
use starling_serving::request_schema::bindings::LOOKUP_KIND;
use starling_serving::request_schema::key_template::KeyTemplate;

const REQUEST_DATA_MAX: usize = 100;
pub(super) const DEADLINE_MAX: Duration = Duration::from_secs(5);
const DEFAULT_DEADLINE: Duration = Duration::from_millis(100);
const DEFAULT_CACHE_BYTES: u64 = 64 << 20;
const CACHE_BYTES_MIN: u64 = 1 << 20;
const KEY_FIELDS_MAX: usize = 8;
const REDIS_SCHEMES: [&str; 7] =
    ["redis", "rediss", "valkey", "valkeys", "unix", "redis+unix", "valkey+unix"];

/// A feature store from which models get inputs. It has either `redis` or `feast`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct Lookup {
    /// Hashes in Redis or Valkey.
    pub(super) redis: Option<RedisSpec>,
    /// A Feast feature server.
    pub(super) feast: Option<FeastSpec>,
    /// The longest time that a request waits for the store. Default: `100ms`.
    deadline: Option<ManifestDuration>,
    /// How long each node keeps the rows that it has read, such as `30s`. Default: no cache.
    cache: Option<ManifestDuration>,
    /// The most memory for the cache on each node. Default: `64MiB`.
    cache_size: Option<String>,
    /// Certificates for a `rediss://` or `https://` address.
    pub(super) tls: Option<Tls>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct RedisSpec {
    /// Such as `redis://cache:6379/0`. An address with a password must be a secret.
    pub url: Address,
    /// Further nodes of a Redis Cluster, as `HOST:PORT`, for when the one in `url` is down.
    addresses: Option<Vec<String>>,
    /// The key of the hash, with request fields in braces, such as `customer:{customer_id}`.
    pub key: String,
    /// An id that contains this text is never looked up, so that callers cannot reach other keys. Default: `:`.
    #[serde(default = "colon")]
    pub separator: String,
    /// The field of the hash with the time of its last update, in Unix seconds or RFC 3339. `maxAge` needs it.
    pub timestamp_field: Option<String>,
    /// If it is set, `url` is that of a Sentinel, which provides the address of the primary.
    pub sentinel: Option<SentinelSpec>,
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SentinelSpec {
    /// The name under which the Sentinels monitor the primary, such as `mymaster`.
    pub service: String,
    /// Further Sentinels, as `HOST:PORT`.
    #[serde(default)]
    addresses: Vec<String>,
}

impl SentinelSpec {
    /// The hosts and ports of the Sentinels other than the one in `url`.
    pub(super) fn others(&self) -> impl Iterator<Item = (String, u16)> {
        self.addresses.iter().filter_map(|address| host_and_port(address))
    }
}

/// Parses `HOST:PORT`, where an IPv6 host may be in brackets. Refuses URLs and addresses with credentials.
fn host_and_port(address: &str) -> Option<(String, u16)> {
    let (host, port) =
        address.rsplit_once(':').filter(|(host, _)| !host.is_empty() && !host.contains(['/', '@']))?;
    Some((host.trim_matches(['[', ']']).to_owned(), port.parse().ok()?))
}

fn check_addresses(path: &str, addresses: &[String]) -> Result<(), FieldError> {
    let invalid = addresses.iter().position(|address| host_and_port(address).is_none());
    invalid.map_or(Ok(()), |at| Err(FieldError::new(format!("{path}[{at}]"), "must be HOST:PORT")))
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct FeastSpec {
    /// The address of the feature server, such as `http://feast:6566`.
    pub url: Address,
    /// The name of the feature service.
    pub service: String,
    /// The join key of the entity, or a list of join keys. Requests have fields with these names.
    entity: OneOrMany,
    /// Inputs or pass-through fields that the on-demand views of the service take. They are sent with their types.
    request_data: Option<Vec<String>>,
    /// A bearer token for the server.
    pub token: Option<Secret>,
}

fn colon() -> String {
    ":".to_owned()
}

impl FeastSpec {
    pub(super) fn join_keys(&self) -> &[String] {
        self.entity.as_slice()
    }

    pub(super) fn request_data(&self) -> &[String] {
        self.request_data.as_deref().unwrap_or_default()
    }
}

impl RedisSpec {
    pub(super) fn other_nodes(&self) -> Vec<(String, u16)> {
        self.addresses.iter().flatten().filter_map(|address| host_and_port(address)).collect()
    }

    fn check(&self) -> Result<(), FieldError> {
        self.url.check("spec.redis.url", &REDIS_SCHEMES)?;
        check_addresses("spec.redis.addresses", self.addresses.as_deref().unwrap_or_default())?;
        if let Some(sentinel) = &self.sentinel {
            check_addresses("spec.redis.sentinel.addresses", &sentinel.addresses)?;
            if self.addresses.is_some() {
                let problem = "is for Redis Cluster; list further Sentinels in `sentinel.addresses`";
                return Err(FieldError::new("spec.redis.addresses", problem));
            }
        }
        let invalid = |problem: &str| FieldError::new("spec.redis.key", problem);
        let template = KeyTemplate::parse(&self.key).ok_or_else(|| {
            invalid("must name a request field in braces, such as \"customer:{customer_id}\"")
        })?;
        let has_separator = |text: &String| !self.separator.is_empty() && text.contains(&self.separator);
        // The literals are the texts around the fields: for `a:{x}:{y}` they are `a:`, `:` and an empty one.
        let between_fields = &template.literals[1..template.fields.len()];
        if !between_fields.iter().all(has_separator) {
            return Err(invalid(
                "must have the `separator` between its fields; otherwise two ids could share a key",
            ));
        }
        Ok(())
    }
}

impl Lookup {
    /// The request fields that identify an entity.
    pub fn key_fields(&self) -> Vec<String> {
        let redis_key_fields =
            self.redis.as_ref().and_then(|redis| Some(KeyTemplate::parse(&redis.key)?.fields));
        redis_key_fields.or_else(|| Some(self.feast.as_ref()?.join_keys().to_vec())).unwrap_or_default()
    }

    pub(super) fn request_data(&self) -> &[String] {
        self.feast.as_ref().map_or(&[], FeastSpec::request_data)
    }

    /// Whether the store tells when a value was updated. Feast always does, and Redis needs `timestampField`.
    pub(super) fn has_timestamps(&self) -> bool {
        self.redis.as_ref().is_none_or(|redis| redis.timestamp_field.is_some())
    }

    pub(super) fn deadline(&self) -> Duration {
        self.deadline.map_or(DEFAULT_DEADLINE, |deadline| deadline.0)
    }

    /// The lifetime of cached rows, and the cache's size limit in bytes. `None` if there is no cache.
    pub(super) fn cache(&self) -> Option<(Duration, u64)> {
        let lifetime = self.cache.filter(|lifetime| !lifetime.0.is_zero())?.0;
        Some((lifetime, self.cache_size.as_deref().and_then(parse_bytes).unwrap_or(DEFAULT_CACHE_BYTES)))
    }
}

impl Kind for Lookup {
    const NAME: &'static str = LOOKUP_KIND;
    const PLURAL: &'static str = "lookups";

    fn check(&self) -> Result<(), FieldError> {
        // Check the store's settings. `key_path` is the setting that names its key fields, for the error below.
        let key_path = match (&self.redis, &self.feast) {
            (Some(redis), None) => {
                redis.check()?;
                "spec.redis.key"
            }
            (None, Some(feast)) if feast.service.is_empty() => {
                return Err(FieldError::new("spec.feast.service", "is empty"));
            }
            (None, Some(feast)) => {
                feast.url.check("spec.feast.url", &["http", "https"])?;
                "spec.feast.entity"
            }
            _ => return Err(FieldError::new("spec", "must have either `redis` or `feast`")),
        };

        let fields = self.key_fields();
        if !(1..=KEY_FIELDS_MAX).contains(&fields.len()) || fields.iter().any(String::is_empty) {
            return Err(FieldError::new(key_path, format!("must name 1 to {KEY_FIELDS_MAX} request fields")));
        }
        let data = self.request_data();
        if data.len() > REQUEST_DATA_MAX
            || data.iter().any(|field| field.is_empty() || fields.contains(field))
        {
            let problem =
                format!("must name at most {REQUEST_DATA_MAX} request fields, and none that is in `entity`");
            return Err(FieldError::new("spec.feast.requestData", problem));
        }
        if self.deadline().is_zero() || self.deadline() > DEADLINE_MAX {
            return Err(FieldError::new(
                "spec.deadline",
                format!("must be from 1ms to {}", ManifestDuration(DEADLINE_MAX)),
            ));
        }

        if let Some(size) = &self.cache_size {
            if parse_bytes(size).is_none_or(|bytes| bytes < CACHE_BYTES_MIN) {
                return Err(FieldError::new(
                    "spec.cacheSize",
                    "must be a size of at least 1MiB, such as 64MiB",
                ));
            }
            if self.cache.is_none() {
                return Err(FieldError::new("spec.cacheSize", "has no effect without `cache`"));
            }
        }

        self.tls.as_ref().map_or(Ok(()), Tls::check)
    }

    fn subject(name: &str, _: Option<Self>, state: &State) -> Subject {
        Subject::Models(
            super::inputs::models_using(state, name).into_iter().map(|(model, _)| model).collect(),
        )
    }

    fn summary(&self) -> String {
        let store = match (&self.redis, &self.feast) {
            (Some(redis), _) => format!("Redis {}", redis.key),
            (None, Some(feast)) => format!("Feast {} by {}", feast.service, feast.join_keys().join(", ")),
            (None, None) => String::new(),
        };
        let cache = self.cache().map(|(lifetime, _)| format!(", cached for {}", ManifestDuration(lifetime)));
        format!("{store}, within {}{}", ManifestDuration(self.deadline()), cache.unwrap_or_default())
    }
}
