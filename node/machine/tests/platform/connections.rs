use starling_machine::connection_owner::is_own_user;
use std::io::Read;
use std::net::{IpAddr, TcpListener, TcpStream};

#[test]
fn an_open_connection_is_this_users_over_ipv4_ipv6_and_dual_stack_sockets() {
    let mut pairs = vec![("127.0.0.1", "127.0.0.1")];
    // Containers may lack IPv6, and the sockets of Windows are not dual-stack by default.
    if cfg!(unix) && TcpListener::bind("[::1]:0").is_ok() {
        pairs.extend([("::1", "::1"), ("::ffff:127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1")]);
    }
    for (listens, dials) in pairs {
        let [listens, dials] = [listens, dials].map(|ip| ip.parse::<IpAddr>().unwrap());
        let listener = TcpListener::bind((listens, 0)).unwrap();
        let client = TcpStream::connect((dials, listener.local_addr().unwrap().port())).unwrap();
        let (mut accepted, from) = listener.accept().unwrap();
        let to = accepted.local_addr().unwrap();
        assert!(is_own_user(from, to).unwrap(), "{from} to {to}");
        drop(client);
        assert_eq!(accepted.read(&mut [0]).unwrap(), 0);
        assert!(!is_own_user(from, to).unwrap(), "closed: {from} to {to}");
    }
}

#[test]
fn a_listener_of_this_user_does_not_stand_in_for_a_connection_that_is_gone() {
    let [one, other] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    assert!(!is_own_user(one.local_addr().unwrap(), other.local_addr().unwrap()).unwrap());
}
