//! Tests the client against real servers on loopback.

use std::net::IpAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::task::JoinHandle;

use super::proxies::Proxies;
use super::test_server::{TestCertificate, TestServer, read_head, response};
use super::transport::Transport;
use super::*;

const QUICK: Retry = Retry { attempts: 3, first_pause: Duration::from_millis(1), ..Retry::DEFAULT };

fn get(url: &Url) -> Request {
    Request::get(url).retry(QUICK)
}

fn ok(body: &str) -> String {
    response("200 OK", body)
}

fn redirect(status: u16, to: &str) -> String {
    response(&format!("{status} Moved\r\nlocation: {to}"), "")
}

fn trusting(server: &TestServer) -> ClientOptions {
    ClientOptions { ca_file: server.certificate.as_ref().map(|own| own.file.clone()), ..Default::default() }
}

async fn error_of(client: &Client, request: &Request) -> HttpError {
    client.send(request).await.err().unwrap()
}

#[tokio::test]
async fn transient_errors_are_retried_a_bounded_number_of_times() {
    let busy = || response("503 Service Unavailable", "");
    let limited = |seconds: u32| response(&format!("403 Forbidden\r\nretry-after: {seconds}"), "");
    for (responses, status, requests) in [
        (vec![String::new(), limited(0), ok("")], None, 3),
        (vec![busy(), busy(), busy(), ok("")], Some(503), 3),
        (vec![response("403 Forbidden", ""), ok("")], Some(403), 1),
        // The caller has to schedule a pause that is longer than the limit.
        (vec![limited(3_600), ok("")], Some(403), 1),
    ] {
        let server = TestServer::start(responses).await;
        let error = Client::default().send(&get(&server.url("/"))).await.err();
        let found = error.map(|error| error.status().unwrap().as_u16());
        assert_eq!((found, server.requests().len()), (status, requests));
    }
}

#[tokio::test]
async fn credentials_follow_neither_a_redirect_nor_a_link_to_another_origin() {
    let other = TestServer::start(vec![ok("[2]"), ok("[3]")]).await;
    let link = format!("200 OK\r\nlink: <{}>; rel=\"next\"", other.url("/2"));
    let responses = vec![redirect(302, "/b"), response(&link, "[1]"), redirect(307, other.url("/").as_str())];
    let own = TestServer::start(responses).await;
    let client = Client::default();
    let token = Credentials::bearer(&own.url("/"), "hush").unwrap();
    let request = get(&own.url("/a")).credentials(&token);
    let request = request.header(HeaderName::from_static("x-tenant"), HeaderValue::from_static("hush"));
    assert_eq!(client.json_pages::<u8>(&request).await.unwrap(), [1, 2]);
    assert_eq!(client.json::<Vec<u8>>(&request).await.unwrap(), [3]);
    assert!(own.requests().iter().all(|request| request.contains("authorization: Bearer hush")));
    assert!(other.requests().iter().all(|request| !request.contains("hush")), "{:?}", other.requests());
}

#[tokio::test]
async fn a_post_is_repeated_only_within_its_origin() {
    let other = TestServer::start(vec![ok("")]).await;
    let elsewhere = redirect(307, other.url("/?sig=hush").as_str());
    let own = TestServer::start(vec![redirect(307, "/renamed"), ok(""), elsewhere]).await;
    let request = Request::post(&own.url("/"), "text/plain", "body").follow_redirects(true);
    Client::default().send(&request).await.unwrap();
    assert!(own.requests()[1].starts_with("POST /renamed ") && own.requests()[1].ends_with("body"));
    let error = error_of(&Client::default(), &request).await.to_string();
    assert!(error.ends_with(&format!("the redirect to {} is not followed", other.url("/"))), "{error}");
    assert_eq!(other.requests(), [""; 0]);
}

#[tokio::test]
async fn errors_contain_no_password_and_no_signature() {
    let body = r#"{"message": "no me:p@ss (p%40ss, bWU6cEBzcw==) with a/b for churn"}"#;
    let server = TestServer::start(vec![response("401 Unauthorized", body)]).await;
    let url = format!("http://me:p%40ss@127.0.0.1:{}/file?name=churn&X-Amz-Signature=a%2Fb", server.port);
    let error = error_of(&Client::default(), &get(&url.parse().unwrap())).await;
    let expected = "answered with 401 Unauthorized: no me:… (…, …) with … for churn";
    assert_eq!(error.to_string(), format!("{} {expected}", server.url("/file")));
    assert!(server.requests()[0].contains("authorization: Basic bWU6cEBzcw=="));
}

#[tokio::test]
async fn bodies_redirects_and_pages_are_bounded() {
    let page = response("200 OK\r\nlink: </more>; rel=next", "[1,2]");
    for (responses, expected) in [
        (vec![ok("[1,2,3,4,5,6,7,8,9]")], "the response is larger than 12 bytes"),
        (vec![page; 3], "the response is larger than 12 bytes"),
        (vec![redirect(302, "/"); 6], "it redirects more than 5 times"),
    ] {
        let server = TestServer::start(responses).await;
        let request = get(&server.url("/")).body_bytes_max(12);
        let error = Client::default().json_pages::<u8>(&request).await.unwrap_err();
        assert_eq!(error.kind.to_string(), expected);
    }
}

#[tokio::test]
async fn a_broken_download_continues_unless_the_file_has_changed() {
    let first_half = "HTTP/1.1 200 OK\r\netag: \"a\"\r\ncontent-length: 6\r\n\r\nabc";
    let rest = response("206 Partial Content\r\netag: \"a\"\r\ncontent-range: bytes 3-5/6", "def");
    for (second, expected) in [(rest, Some("abcdef")), (response("200 OK\r\netag: \"b\"", "uvwxyz"), None)] {
        let server = TestServer::start(vec![first_half.to_owned(), second]).await;
        let mut download = Client::default().download(&get(&server.url("/"))).await.unwrap();
        let mut bytes = Vec::new();
        let file = loop {
            match download.chunk().await {
                Ok(Some(chunk)) => bytes.extend_from_slice(&chunk),
                end => break end.ok().map(|_| String::from_utf8(bytes).unwrap()),
            }
        };
        assert_eq!(file.as_deref(), expected);
        assert!(server.requests()[1].contains("range: bytes=3-"));
    }
}

#[tokio::test]
async fn tls_checks_the_name_and_does_not_redirect_to_plain_http() {
    let plain = TestServer::start(vec![ok("")]).await;
    let responses = vec![ok(""), redirect(302, plain.url("/").as_str())];
    let server = TestServer::start_tls("localhost", None, responses).await;
    let client = Client::new(trusting(&server));
    let request = get(&server.url("/"));
    client.send(&request).await.unwrap();
    assert_eq!(error_of(&client, &request).await.kind.to_string(), "it leads to an address without TLS");

    let server = TestServer::start_tls("example.org", None, vec![ok("")]).await;
    let error = error_of(&Client::new(trusting(&server)), &get(&server.url("/"))).await;
    assert!(
        error.to_string().contains("not valid for name \"localhost\"") && !error.is_transient(),
        "{error}"
    );
    assert_eq!((plain.requests().len(), server.requests().len()), (0, 0));
}

#[tokio::test]
async fn a_client_certificate_is_presented_only_to_its_own_server() {
    let own = TestCertificate::new("node");
    let server = TestServer::start_tls("localhost", Some(&own), vec![ok("")]).await;
    let client_for = |url: Url| {
        let certificate_file = own.file.clone();
        let key_file = own.file.clone();
        let certificate = Some(ClientCertificate { server: url, certificate_file, key_file });
        Client::new(ClientOptions { certificate, ..trusting(&server) })
    };
    let request = get(&server.url("/"));
    let error = error_of(&client_for("https://other.invalid".parse().unwrap()), &request).await;
    assert!(matches!(error.kind, ErrorKind::ClientCertificate(_)), "{error}");
    client_for(server.url("/")).send(&request).await.unwrap();
}

#[tokio::test]
async fn plain_requests_go_to_the_proxy_with_its_password() {
    let proxy = TestServer::start(vec![ok(""), response("407 Proxy Authentication Required", "")]).await;
    let client = Client::default().with_proxy(&format!("http://me:secret@127.0.0.1:{}", proxy.port));
    client.send(&get(&"http://hooks.invalid/a".parse().unwrap())).await.unwrap();
    let received = proxy.requests().remove(0);
    assert!(received.starts_with("GET http://hooks.invalid/a "), "{received}");
    assert!(received.contains("proxy-authorization: Basic bWU6c2VjcmV0"), "{received}");

    let request = get(&"https://hooks.invalid/".parse().unwrap()).retry(Retry::NEVER);
    let cause = "which this node's environment names: tunnel error: proxy authorization required";
    let expected = format!("no connection through the proxy 127.0.0.1:{}, {cause}", proxy.port);
    assert_eq!(error_of(&client, &request).await.kind.to_string(), expected);
}

#[tokio::test]
async fn tls_goes_through_a_tunnel_of_an_http_or_socks_proxy() {
    for scheme in ["http", "socks5h"] {
        let server = TestServer::start_tls("hooks.invalid", None, vec![ok("")]).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = format!("{scheme}://{}", listener.local_addr().unwrap());
        let port = server.port;
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            if scheme == "http" {
                let head = read_head(&mut stream).await.unwrap();
                assert_eq!(head, "CONNECT hooks.invalid:443 HTTP/1.1\r\nHost: hooks.invalid:443\r\n\r\n");
                stream.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n").await.unwrap();
            } else {
                let mut greeting = [0; 3];
                let mut target = [0; 20];
                stream.read_exact(&mut greeting).await.unwrap();
                stream.write_all(&[5, 0]).await.unwrap();
                stream.read_exact(&mut target).await.unwrap();
                assert_eq!(&target, b"\x05\x01\x00\x03\x0dhooks.invalid\x01\xbb");
                stream.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await.unwrap();
            }
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let _ = copy_bidirectional(&mut stream, &mut server).await;
        });
        let client = Client::new(trusting(&server)).with_proxy(&proxy);
        client.send(&get(&"https://hooks.invalid/a".parse().unwrap()).retry(Retry::NEVER)).await.unwrap();
        assert!(server.requests()[0].starts_with("GET /a HTTP/1.1"), "{scheme}");
    }
}

/// The destination that a client has named to a SOCKS proxy.
enum Destination {
    Address(IpAddr),
    Name(String),
}

async fn read_socks_text(stream: &mut TcpStream) -> String {
    let mut text = vec![0; stream.read_u8().await.unwrap().into()];
    stream.read_exact(&mut text).await.unwrap();
    String::from_utf8(text).unwrap()
}

/// Starts a SOCKS5 proxy for one request, which it answers itself. It requires the password `p@ss%41` of the user `me`.
/// Returns its port.
async fn socks_proxy() -> (u16, JoinHandle<Option<Destination>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let serving = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut greeting = [0; 3];
        stream.read_exact(&mut greeting).await.unwrap();
        assert_eq!(greeting, [5, 1, 2]);
        stream.write_all(&[5, 2]).await.unwrap();

        assert_eq!(stream.read_u8().await.unwrap(), 1);
        let login = [read_socks_text(&mut stream).await, read_socks_text(&mut stream).await];
        if login != ["me", "p@ss%41"] {
            stream.write_all(&[1, 1]).await.unwrap();
            return None;
        }
        stream.write_all(&[1, 0]).await.unwrap();

        let destination = match stream.read_u32().await.unwrap().to_be_bytes() {
            [5, 1, 0, 1] => Destination::Address(stream.read_u32().await.unwrap().to_be_bytes().into()),
            [5, 1, 0, 4] => Destination::Address(stream.read_u128().await.unwrap().to_be_bytes().into()),
            [5, 1, 0, 3] => Destination::Name(read_socks_text(&mut stream).await),
            other => panic!("{other:?}"),
        };
        assert_eq!(stream.read_u16().await.unwrap(), 80);
        stream.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await.unwrap();

        let head = read_head(&mut stream).await.unwrap();
        assert!(head.starts_with("GET /a HTTP/1.1") && !head.contains("authorization"), "{head}");
        stream.write_all(ok("").as_bytes()).await.unwrap();
        Some(destination)
    });
    (port, serving)
}

/// Uses a transport, because a client never sends `localhost` to a proxy, and no other name resolves everywhere.
async fn get_localhost_through(proxy: &str) -> Result<StatusCode, ErrorKind> {
    let proxy = Proxies::all(proxy, "").for_url(&"http://hooks.invalid".parse().unwrap()).unwrap();
    let transport =
        Transport::new(Some(proxy), client_config(false, None, None)?, false, &ClientOptions::default())?;
    let request = reqwest::Request::new(reqwest::Method::GET, "http://localhost/a".parse().unwrap());
    Ok(transport.send(request).await?.status())
}

#[tokio::test]
async fn socks_works_with_a_password_and_only_socks5h_leaves_names_to_the_proxy() {
    for scheme in ["socks5", "socks5h"] {
        let (port, serving) = socks_proxy().await;
        let status = get_localhost_through(&format!("{scheme}://me:p%40ss%2541@127.0.0.1:{port}")).await;
        assert_eq!(status.unwrap(), StatusCode::OK);
        match serving.await.unwrap().unwrap() {
            Destination::Address(address) => {
                assert!(scheme == "socks5" && address.is_loopback(), "{address}")
            }
            Destination::Name(name) => assert_eq!((scheme, name.as_str()), ("socks5h", "localhost")),
        }
    }
}

#[tokio::test]
async fn a_socks_proxy_that_refuses_is_named_without_its_password() {
    let (open_port, _serving) = socks_proxy().await;
    // A socket that does not listen keeps its port closed.
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();

    for (port, cause) in [
        (open_port, "credentials not accepted"),
        (closed.local_addr().unwrap().port(), "failed to create underlying connection"),
    ] {
        let error = get_localhost_through(&format!("socks5h://me:hush@127.0.0.1:{port}")).await.unwrap_err();
        let ErrorKind::Connect(message) = error else { panic!("{error:?}") };
        assert!(
            message.starts_with(&format!("no connection through the proxy 127.0.0.1:{port},")),
            "{message}"
        );
        assert!(message.ends_with(cause) && !message.contains("hush"), "{message}");
    }
}
