//! Reserves ports for nodes that are down. Otherwise the system could assign the port of a node to a
//! connection of another one while the node restarts.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use anyhow::{Context, Result};
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

/// A port that the system assigns to no other socket while this value exists. A program can still listen on
/// it by its number.
#[derive(Debug)]
pub struct ReservedPort {
    // The socket is bound but never listens, because that would prevent the node from listening.
    _socket: TcpListener,
    pub port: u16,
}

impl ReservedPort {
    /// Reserves a free port on `host`.
    pub fn on(host: Ipv4Addr) -> Result<Self> {
        let flags = SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)
            .context("cannot make a socket")?;
        // Two sockets may be bound to the same port if both set this option and only one listens.
        sockopt::set_socket_reuseaddr(&socket, true)?;
        rustix::net::bind(&socket, &SocketAddr::from((host, 0)))
            .with_context(|| format!("no port is free on {host}"))?;
        let socket = TcpListener::from(socket);
        let port = socket.local_addr()?.port();
        Ok(Self { _socket: socket, port })
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn a_kept_port_is_listened_on_again_and_again_and_by_one_at_a_time() {
        let kept = ReservedPort::on(Ipv4Addr::LOCALHOST).unwrap();
        let address = (Ipv4Addr::LOCALHOST, kept.port);
        assert!(TcpStream::connect(address).is_err(), "nobody listens yet");
        for _ in 0..2 {
            let listener = TcpListener::bind(address).unwrap();
            TcpStream::connect(address).unwrap();
            assert!(TcpListener::bind(address).is_err());
            drop(listener);
        }
    }
}
