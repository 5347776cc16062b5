//! Renders `docs/reference/configuration.md` from the table of keys. A test checks that the file is current,
//! and rewrites it if `UPDATE_DOCS` is set.

use super::keys::{ConfigKey, KEYS};

const HEAD: &str = "\
# Configuration

A node starts without any configuration. Settings come from four sources, and later ones override earlier ones:

1. The defaults on this page.
2. A TOML file, given as `starling serve --config FILE` or `STARLING_CONFIG=FILE`.
3. Environment variables: `STARLING_` followed by the key in upper case, such as `STARLING_REST_PORT`.
4. Flags: the key with dashes, such as `--rest-port`.

```toml
data_dir = \"/var/lib/starling\"
host = \"10.0.0.1\"
secret_file = \"/etc/starling/secret\"
join = [\"10.0.0.2:8003\", \"10.0.0.3:8003\"]
bootstrap_expect = 3
labels = { zone = \"a\" }
max_request_bytes = \"64MiB\"
```

Write durations as `300ms`, `5s` or `10min`, and sizes as `64MiB` or `65536`.

Unknown keys and values of the wrong type are errors. A node that cannot start prints the reason in one line. It exits
with code 2 if the configuration must be corrected. It exits with code 1 if a restart may help, for example when a host
name does not resolve yet, a port is in use or the disk is full.

Settings of a single model version, such as batching, belong in its [manifest](manifests.md). OpenTelemetry is
[configured with the standard `OTEL_*` variables](../guides/monitor/telemetry.md).

## Proxies

To send outgoing requests through a proxy, set `HTTPS_PROXY`, `HTTP_PROXY` or `ALL_PROXY` in the node's environment. The
proxy is used for notifications, webhooks, model registries, remote services, OpenTelemetry, object storage and the keys of an identity
provider. It may be an HTTP, HTTPS or, except for object storage, SOCKS proxy. `NO_PROXY` lists hosts,
domains and networks to connect to directly, such as `alertmanager.monitoring,10.0.0.0/8`. Loopback addresses, email and
traffic between nodes never use a proxy.

<!-- Generated from node/server/src/config/keys.rs by `UPDATE_DOCS=1 make check P=server`. -->
";

fn render() -> String {
    let mut page = HEAD.to_owned();
    let mut section = "";
    for key in KEYS.iter().filter(|key| !key.hidden) {
        if key.section != section {
            section = key.section;
            page.push_str(&format!("\n## {section}\n\n"));
            page.push_str("| Key | Type | Default | Description |\n|---|---|---|---|\n");
        }
        page.push_str(&row(key));
    }
    page
}

fn row(key: &ConfigKey) -> String {
    let default = match key.default {
        "" => "none".to_owned(),
        default => format!("`{default}`"),
    };
    let kind = key.field.describe();
    let kind = ["duration", "size"].into_iter().find(|short| kind.starts_with(short)).unwrap_or(&kind);
    format!("| `{}` | {kind} | {default} | {} |\n", key.name, key.help)
}

#[test]
#[allow(clippy::unwrap_used)]
fn the_page_of_all_keys_matches_the_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/configuration.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, render()).unwrap();
    }
    let written = std::fs::read_to_string(path).unwrap();
    assert!(written == render(), "configuration.md is out of date; run UPDATE_DOCS=1 make check P=server");
}
