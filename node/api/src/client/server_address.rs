//! Converts the value of `--server` to HOST:PORT.

use std::net::Ipv6Addr;

use http::uri::Authority;

/// Port on which nodes listen for gRPC by default.
pub const GRPC_PORT: u16 = 8001;
/// Port on which nodes listen for REST by default.
pub const REST_PORT: u16 = 8000;
const HTTP_PORT: u16 = 80;

/// Accepts `localhost`, `::1`, `[::1]:8001` and `http://localhost:8001/`. A URL without a port means port 80,
/// as everywhere. Returns `None` if the text is not a server, or has more parts, such as a path.
pub fn host_and_port(server: &str, default_port: u16) -> Option<String> {
    let (server, default_port) = match server.strip_prefix("http://") {
        Some(server) => (server, HTTP_PORT),
        None => (server, default_port),
    };
    let server = server.trim_end_matches('/');
    if let Ok(address) = server.parse::<Ipv6Addr>() {
        return Some(format!("[{address}]:{default_port}"));
    }
    let authority: Authority = server.parse().ok()?;
    let host = authority.host();
    let port = match authority.as_str().strip_prefix(host)? {
        "" | ":" => default_port,
        port => port.strip_prefix(':')?.parse().ok()?,
    };
    (!host.is_empty()).then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_named_in_many_ways() {
        for (typed, dialled) in [
            ("localhost", "localhost:8001"),
            ("localhost:", "localhost:8001"),
            ("localhost:9001", "localhost:9001"),
            ("http://localhost", "localhost:80"),
            ("http://localhost:9001/", "localhost:9001"),
            ("node-1.example.com/", "node-1.example.com:8001"),
            ("10.0.0.7", "10.0.0.7:8001"),
            ("::1", "[::1]:8001"),
            ("[::1]", "[::1]:8001"),
            ("http://[::1]:9001", "[::1]:9001"),
        ] {
            assert_eq!(host_and_port(typed, GRPC_PORT).as_deref(), Some(dialled), "{typed}");
        }
    }

    #[test]
    fn what_names_no_server_or_more_than_one_is_refused() {
        for typed in [
            "",
            ":8001",
            "localhost:99999",
            "localhost:grpc",
            "localhost/v2",
            "me@localhost",
            "ftp://localhost",
            "two words",
            "https://localhost",
        ] {
            assert_eq!(host_and_port(typed, GRPC_PORT), None, "{typed}");
        }
    }
}
