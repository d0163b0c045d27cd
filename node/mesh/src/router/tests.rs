//! Fake routers on the loopback device.

use super::*;
use igd_next::Gateway;
use parking_lot::Mutex;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::Arc;

const PORT: NonZeroU16 = NonZeroU16::new(4001).unwrap();
/// The router's public address before and after its provider changes it.
const FIRST: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const SECOND: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);
const LIMIT: Duration = Duration::from_secs(60);

/// A router that speaks PCP (RFC 6887) or only NAT-PMP (RFC 6886).
struct PcpRouter {
    speaks_pcp: bool,
    address: Ipv4Addr,
    granted_seconds: u32,
    has_mapping: bool,
}

impl PcpRouter {
    /// The protocols' port is fixed, so each router takes a loopback address that is still free.
    fn start(speaks_pcp: bool, granted_seconds: u32) -> (Ipv4Addr, Arc<Mutex<Self>>) {
        let bind = |at: Ipv4Addr| Some((at, UdpSocket::bind((at, crab_nat::GATEWAY_PORT)).ok()?));
        let (at, socket) = (1..=254).find_map(|n| bind(Ipv4Addr::new(127, 53, 51, n))).unwrap();
        socket.set_nonblocking(true).unwrap();
        let socket = tokio::net::UdpSocket::from_std(socket).unwrap();
        let router = Arc::new(Mutex::new(Self { speaks_pcp, address: FIRST, granted_seconds, has_mapping: false }));
        let serving = router.clone();
        tokio::spawn(async move {
            let mut request = [0; 1100];
            while let Ok((len, from)) = socket.recv_from(&mut request).await {
                let response = serving.lock().respond(&request[..len]);
                socket.send_to(&response, from).await.unwrap();
            }
        });
        (at, router)
    }

    fn respond(&mut self, request: &[u8]) -> Vec<u8> {
        let epoch = [0, 0, 0, 1];
        let mut grant = |asked: &[u8]| {
            let seconds = u32::from_be_bytes(asked.try_into().unwrap()).min(self.granted_seconds);
            self.has_mapping = seconds > 0;
            seconds.to_be_bytes()
        };
        match request[..2] {
            [2, 1] if self.speaks_pcp => {
                let (lifetime, address) = (grant(&request[4..8]), self.address.to_ipv6_mapped().octets());
                [&[2, 0x81, 0, 0][..], &lifetime, &epoch, &[0; 12], &request[24..44], &address].concat()
            }
            [0, 0] => [[0, 0x80, 0, 0], epoch, self.address.octets()].concat(),
            [0, 1] => [&[0, 0x81, 0, 0][..], &epoch, &request[4..8], &grant(&request[8..12])].concat(),
            // "Unsupported version".
            _ => [[0, 0x81, 0, 1], epoch].concat(),
        }
    }
}

#[tokio::test]
async fn a_mapping_is_renewed_by_its_granted_lifetime_and_follows_a_restarted_router() {
    let by = async |speaks_pcp| {
        let (at, router) = PcpRouter::start(speaks_pcp, 8);
        let ((tell, mut found), stop) = (watch::channel(None), CancellationToken::new());
        let kept = tokio::spawn(keep(move || Lease::map(at, PORT), tell, stop.clone()));
        for address in [FIRST, SECOND] {
            {
                let mut router = router.lock();
                (router.address, router.has_mapping) = (address, false);
            }
            let outside = Some(SocketAddrV4::new(address, PORT.get()));
            timeout(LIMIT, found.wait_for(|found| *found == outside)).await.unwrap().unwrap();
            assert!(router.lock().has_mapping, "PCP: {speaks_pcp}");
        }
        stop.cancel();
        kept.await.unwrap();
        assert!(!router.lock().has_mapping, "it is given back");
    };
    tokio::join!(by(true), by(false));
}

#[tokio::test]
async fn a_long_lifetime_is_not_trusted_for_more_than_minutes() {
    for (granted, renewed_after) in [(7200, 180), (120, 60), (1, 4)] {
        let (at, _router) = PcpRouter::start(true, granted);
        assert_eq!(Lease::map(at, PORT).await.unwrap().renew_after(), Duration::from_secs(renewed_after));
    }
}

/// A router of UPnP's first version, which cannot choose a port itself, and takes a repeated mapping for a conflict.
struct UpnpRouter {
    address: Ipv4Addr,
    /// The error with which it refuses a lifetime, if it does.
    refusal: fn(u32) -> Option<u16>,
    /// The host to which each port leads.
    mappings: BTreeMap<u16, String>,
    /// The port and lifetime of each request for a mapping.
    asked: Vec<(u16, u32)>,
}

impl UpnpRouter {
    fn start(refusal: fn(u32) -> Option<u16>) -> (Gateway, Arc<Mutex<Self>>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let router = Self { address: FIRST, refusal, mappings: BTreeMap::new(), asked: Vec::new() };
        let router = Arc::new(Mutex::new(router));
        let serving = router.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = BufReader::new(stream.unwrap());
                let head: Vec<String> =
                    (&mut stream).lines().map(Result::unwrap).take_while(|l| !l.is_empty()).collect();
                let len = head.iter().find_map(|l| l.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
                let mut request = String::new();
                (&mut stream).take(len.unwrap()).read_to_string(&mut request).unwrap();
                let body = serving.lock().respond(&request).unwrap_or_else(|code| {
                    let error = format!("<errorCode>{code}</errorCode><errorDescription>no</errorDescription>");
                    format!("<Fault><detail><UPnPError>{error}</UPnPError></detail></Fault>")
                });
                let body = format!("<Envelope><Body>{body}</Body></Envelope>");
                write!(stream.get_mut(), "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
            }
        });
        let arguments = ["NewExternalPort", "NewInternalClient", "NewLeaseDuration"].map(String::from);
        let control_schema =
            [("AddPortMapping".into(), arguments.to_vec()), ("DeletePortMapping".into(), arguments[..1].to_vec())];
        let (root_url, control_url, control_schema_url) = ("/".into(), "/".into(), "/".into());
        (Gateway { addr, root_url, control_url, control_schema_url, control_schema: control_schema.into() }, router)
    }

    fn respond(&mut self, request: &str) -> Result<String, u16> {
        let field = |name: &str| request.split_once(&format!("<{name}>")).unwrap().1.split_once('<').unwrap().0;
        let action =
            request.split_once("<u:").or_else(|| request.split_once("<m:")).unwrap().1.split_once(' ').unwrap().0;
        let fields = match action {
            "GetExternalIPAddress" => vec![("ExternalIPAddress", self.address.to_string())],
            "AddPortMapping" => {
                let (port, lifetime) =
                    (field("NewExternalPort").parse().unwrap(), field("NewLeaseDuration").parse().unwrap());
                self.asked.push((port, lifetime));
                self.mappings.get(&port).map(|_| 718).or((self.refusal)(lifetime)).map_or(Ok(()), Err)?;
                self.mappings.insert(port, field("NewInternalClient").into());
                Vec::new()
            }
            "DeletePortMapping" => {
                self.mappings.remove(&field("NewExternalPort").parse().unwrap());
                Vec::new()
            }
            _ => {
                let (port, host) =
                    self.mappings.iter().nth(field("NewPortMappingIndex").parse().unwrap()).ok_or(713_u16)?;
                let fixed = [("RemoteHost", ""), ("Protocol", "UDP"), ("Enabled", "1"), ("LeaseDuration", "0")];
                let own = [
                    ("ExternalPort", port.to_string()),
                    ("InternalPort", PORT.to_string()),
                    ("InternalClient", host.clone()),
                    ("PortMappingDescription", "any".into()),
                ];
                fixed.map(|(name, value)| (name, value.to_owned())).into_iter().chain(own).collect()
            }
        };
        let fields: Vec<String> =
            fields.iter().map(|(name, value)| format!("<New{name}>{value}</New{name}>")).collect();
        Ok(format!("<{action}Response>{}</{action}Response>", fields.concat()))
    }
}

fn only_permanent(lifetime: u32) -> Option<u16> {
    (lifetime != 0).then_some(725)
}

#[test]
fn a_router_that_knows_only_permanent_mappings_gives_one_and_gets_it_back() {
    let (gateway, router) = UpnpRouter::start(only_permanent);
    let mapping = upnp::Mapping::ask(gateway, PORT).unwrap();
    assert_eq!(mapping.outside(), SocketAddrV4::new(FIRST, 4001));
    assert_eq!(router.lock().asked, [(4001, 7200), (4001, 0)]);
    mapping.remove().unwrap();
    assert_eq!(router.lock().mappings, BTreeMap::new());
}

#[test]
fn a_taken_port_is_passed_over_and_a_mapping_left_by_a_crash_is_used_again() {
    let (gateway, router) = UpnpRouter::start(only_permanent);
    router.lock().mappings.insert(4001, "192.168.0.9".into());
    for _run in 0..2 {
        assert_eq!(upnp::Mapping::ask(gateway.clone(), PORT).unwrap().outside().port(), 4002);
        assert_eq!(router.lock().mappings.keys().collect::<Vec<_>>(), [&4001, &4002]);
    }
}

#[test]
fn a_router_that_refuses_all_mappings_is_asked_once() {
    let (gateway, router) = UpnpRouter::start(|_| Some(606));
    assert!(upnp::Mapping::ask(gateway, PORT).is_none());
    assert_eq!(router.lock().asked, [(4001, 7200)]);
}

#[test]
fn a_renewal_by_upnp_follows_a_restarted_router() {
    let (gateway, router) = UpnpRouter::start(|lifetime| (lifetime == 0).then_some(402));
    let mapping = upnp::Mapping::ask(gateway, PORT).unwrap().renew().unwrap();
    router.lock().address = SECOND;
    router.lock().mappings.clear();
    assert_eq!(mapping.renew().unwrap().outside(), SocketAddrV4::new(SECOND, 4001));
    assert_eq!(router.lock().mappings.keys().collect::<Vec<_>>(), [&4001]);
}
