//! Chooses the proxy for an address from `HTTPS_PROXY`, `HTTP_PROXY` and `ALL_PROXY`. Hosts in `NO_PROXY` and
//! loopback addresses are always reached directly.

use std::sync::Arc;

use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use url::{Host, Url};

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct Proxies(Arc<Matcher>);

impl Proxies {
    pub(super) fn from_environment() -> Self {
        Self(Arc::new(Matcher::from_env()))
    }

    /// Uses one proxy for all hosts except those in `direct`, which is written like `NO_PROXY`.
    #[cfg(test)]
    pub(super) fn all(proxy: &str, direct: &str) -> Self {
        Self(Arc::new(Matcher::builder().all(proxy).no(direct).build_lossy()))
    }

    pub(super) fn for_url(&self, url: &Url) -> Option<Intercept> {
        // A proxy would reach its own loopback addresses, not those of this machine.
        if is_loopback(url) {
            return None;
        }
        self.0.intercept(&url.origin().ascii_serialization().parse().ok()?)
    }
}

/// Whether the address is on this machine.
pub fn is_loopback(url: &Url) -> bool {
    match url.host() {
        Some(Host::Domain(name)) => name.eq_ignore_ascii_case("localhost"),
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_is_used_except_for_loopback_and_excluded_hosts() {
        let proxies = Proxies::all("http://me:secret@proxy.example:3128", "direct.example,10.0.0.0/8");
        for (url, is_proxied) in [
            ("http://hooks.example/a", true),
            ("https://hooks.example/a", true),
            ("https://api.direct.example/a", false),
            ("http://10.1.2.3/a", false),
            ("http://localhost:9093/a", false),
            ("http://127.0.0.2:9093/a", false),
            ("https://[::1]/a", false),
        ] {
            let proxy = proxies.for_url(&url.parse().unwrap()).map(|proxy| proxy.uri().to_string());
            assert_eq!(proxy.as_deref(), is_proxied.then_some("http://proxy.example:3128/"), "{url}");
        }
    }
}
