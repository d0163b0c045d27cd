//! WebSockets, which pass the tunnels and reverse proxies that carry only HTTPS.

use super::endpoint::{Endpoint, Tunnel};
use super::socket::{self, Connected, Socket, Stream};
use crate::error::{Failure, status_line};
use libp2p::core::transport::Boxed;
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, Transport, websocket};
use starling_protocol::wire::DialFailure;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::compat::TokioAsyncReadCompatExt;

/// The longest message. A node writes at most 64 KiB at once.
const MESSAGE_LEN_BYTES_MAX: usize = 1 << 20;
/// The longest head of a tunnel's response.
const HEAD_LEN_BYTES_MAX: usize = 16 << 10;

/// WebSockets over the sockets of a transport.
pub(super) fn over(sockets: Boxed<Socket>) -> Boxed<Socket> {
    let mut config = websocket::Config::new(sockets);
    config.set_max_data_size(MESSAGE_LEN_BYTES_MAX);
    config.map(|stream, _| Box::new(stream) as Socket).boxed()
}

/// Opens a WebSocket on `stream`, which leads to `endpoint`. TLS is started here, because libp2p trusts only the
/// certificates that it was built with.
pub(super) async fn open(mut stream: Stream, endpoint: &Endpoint, tunnel: &Tunnel) -> Result<Socket, Failure> {
    if tunnel.has_tls {
        stream = socket::start_tls(stream, &endpoint.host).await.map_err(|error| {
            match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(rustls::Error::InvalidCertificate(why)) => Failure::new(
                    DialFailure::Certificate,
                    format!("the certificate of the tunnel {endpoint} is not trusted: {why}"),
                ),
                _ => Failure::new(
                    DialFailure::Tunnel,
                    format!("the tunnel {endpoint} failed the TLS handshake: {error}"),
                ),
            }
        })?;
    }
    let host = endpoint.host.parse::<IpAddr>().map_or(Protocol::Dns(endpoint.host.as_str().into()), Protocol::from);
    let address = Multiaddr::from_iter([host, Protocol::Tcp(endpoint.port), Protocol::Ws(tunnel.path.as_str().into())]);
    let checked: Socket = Box::new(Checked { stream, response: Response::default(), request: None }.compat());
    let opened = socket::dial_once(over(Connected::new(checked).boxed()), address).await;
    opened.map_err(|why| Failure::new(DialFailure::Tunnel, format!("the tunnel {endpoint} opened no WebSocket: {why}")))
}

/// Checks what a tunnel sends before libp2p reads it. libp2p applies its limit only to the WebSockets that it accepts,
/// and would allocate 256 MiB for one header on a WebSocket that it dialled.
struct Checked {
    stream: Stream,
    response: Response,
    /// What is still to be sent of the opening request; `None` before its first write.
    request: Option<Vec<u8>>,
}

/// The place in a server's bytes.
#[derive(Default)]
struct Response {
    is_upgraded: bool,
    /// The bytes so far of the HTTP head, or of a frame's header.
    header: Vec<u8>,
    /// The bytes that are left of the current frame.
    payload_left: usize,
    /// The length of the current message's frames before this one.
    message_len: usize,
}

impl Response {
    fn check(&mut self, mut bytes: &[u8]) -> Result<(), String> {
        loop {
            let skipped = self.payload_left.min(bytes.len());
            self.payload_left -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else { return Ok(()) };
            self.header.push(*byte);
            bytes = rest;
            if self.is_upgraded { self.check_frame()? } else { self.check_head()? }
        }
    }

    fn check_head(&mut self) -> Result<(), String> {
        if self.header.ends_with(b"\n") || self.header.len() > HEAD_LEN_BYTES_MAX {
            match status_line(&self.header) {
                (Some(101), _) if self.header.len() <= HEAD_LEN_BYTES_MAX => {}
                (Some(502..=504), line) => return Err(format!("it does not reach the node behind it: {line}")),
                (Some(403), line) => return Err(format!("it refuses this node, or its quota is used up: {line}")),
                (Some(_), line) => return Err(format!("it answered with a web page: {line}")),
                (None, line) => return Err(line),
            }
        }
        if self.header.ends_with(b"\n\r\n") || self.header.ends_with(b"\n\n") {
            self.is_upgraded = true;
            self.header.clear();
        }
        Ok(())
    }

    /// RFC 6455, section 5.2.
    fn check_frame(&mut self) -> Result<(), String> {
        let [first, second, ref rest @ ..] = self.header[..] else { return Ok(()) };
        let (is_last, is_control, is_masked) = (first & 0x80 != 0, first & 0x08 != 0, second & 0x80 != 0);
        let len = match (second & 0x7f, rest.len()) {
            (126, 2) | (127, 8) => rest.iter().fold(0_u64, |len, byte| (len << 8) | u64::from(*byte)),
            (126 | 127, _) => return Ok(()),
            (len, _) => len.into(),
        };
        let len = usize::try_from(len).unwrap_or(usize::MAX);
        let message_len = self.message_len.saturating_add(len);
        if message_len > MESSAGE_LEN_BYTES_MAX {
            return Err(format!("a message of {message_len} bytes, and at most {MESSAGE_LEN_BYTES_MAX} are allowed"));
        }
        if !is_control {
            self.message_len = if is_last { 0 } else { message_len };
        }
        self.payload_left = len + if is_masked { 4 } else { 0 };
        self.header.clear();
        Ok(())
    }
}

impl AsyncRead for Checked {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, room: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = room.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, room))?;
        Poll::Ready(self.response.check(&room.filled()[before..]).map_err(|why| io::Error::other(Failure::other(why))))
    }
}

/// libp2p's opening request has no `User-Agent`, without which Cloudflare may answer with a challenge.
fn with_user_agent(request: &[u8]) -> Vec<u8> {
    let header = concat!("\r\nUser-Agent: starling/", env!("CARGO_PKG_VERSION"), "\r\n");
    String::from_utf8_lossy(request).replacen("\r\n", header, 1).into_bytes()
}

impl AsyncWrite for Checked {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Self { stream, request, .. } = &mut *self;
        let request = request.get_or_insert_with(|| with_user_agent(bytes));
        if request.is_empty() {
            return Pin::new(stream).poll_write(cx, bytes);
        }
        while !request.is_empty() {
            match ready!(Pin::new(&mut *stream).poll_write(cx, request))? {
                0 => return Poll::Ready(Ok(0)),
                len => drop(request.drain(..len)),
            }
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPGRADE: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\n\r\n";

    fn frame(first: u8, len: usize) -> Vec<u8> {
        let header = match (u8::try_from(len), u16::try_from(len)) {
            (Ok(len @ ..126), _) => vec![len],
            (_, Ok(len)) => [&[126][..], &len.to_be_bytes()].concat(),
            _ => [&[127][..], &(len as u64).to_be_bytes()].concat(),
        };
        [vec![first], header, vec![0xff; len]].concat()
    }

    /// The verdict, which must not depend on where reads end.
    fn check(parts: &[&[u8]]) -> Result<(), String> {
        let [whole, in_pieces] = [usize::MAX, 3].map(|len| {
            let mut response = Response::default();
            parts.concat().chunks(len).try_for_each(|piece| response.check(piece))
        });
        assert_eq!(whole, in_pieces);
        whole
    }

    #[test]
    fn messages_up_to_the_limit_pass_and_a_longer_one_is_refused_by_its_header() {
        let longest = frame(0x82, MESSAGE_LEN_BYTES_MAX);
        assert_eq!(
            check(&[UPGRADE, &frame(0x82, 0), &frame(0x82, 125), &frame(0x82, 126), &longest, &longest]),
            Ok(())
        );
        assert!(check(&[UPGRADE, &[0x82, 127, 0, 0, 0, 0, 0x10, 0, 0, 0]]).unwrap_err().contains("268435456 bytes"));
        let (half, ping) = (MESSAGE_LEN_BYTES_MAX / 2, frame(0x89, 0));
        check(&[UPGRADE, &frame(0x02, half), &ping, &frame(0x00, half), &frame(0x80, 1)]).unwrap_err();
    }

    #[test]
    fn a_response_that_is_no_upgrade_is_named() {
        let why = |response: &[u8]| check(&[response]).unwrap_err();
        assert_eq!(why(b"HTTP/1.0 200 OK\r\n\r\n<html>"), "it answered with a web page: 200 OK");
        assert_eq!(why(b"HTTP/1.1 502 \x1b[2J\r\n"), "it does not reach the node behind it: 502 Bad Gateway");
        assert_eq!(why(b"SSH-2.0-OpenSSH\r\n"), "its response is not HTTP");
    }
}
