//! An internet of homes: places behind routers that let in only what was asked for, and public ones without a router.

use crate::network::{DEVICE, Network, cable, run, set_address};
use crate::port_giver::{self, PortGiver, PortProtocol};
use std::net::Ipv4Addr;

/// A home's router, by what it makes of the ports of its home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Router {
    /// A device keeps its port, whomever it calls: most home routers. Two homes find a way through.
    KeepsPorts,
    /// Each connection gets a port of its own (symmetric), as at many providers: nobody can foretell it.
    ChangesPorts,
    /// As [`Self::KeepsPorts`], and a device that listens on port 4001 may ask for one at which others reach it.
    GivesPorts(PortProtocol),
}

impl Network {
    /// `public` places in one network, and behind it `homes`, each with a router and a private network of its own. The
    /// public ones come first.
    ///
    /// All is inside of namespaces that lead nowhere else. Programs take the public addresses for such of the internet:
    /// they are of 1.2.3.0/24, as miniupnpd gives no port where its own address is one of a reserved network.
    ///
    /// # Errors
    /// When the machine cannot make it; then nothing is left behind.
    pub fn of_homes(public: u8, homes: &[Router]) -> anyhow::Result<Self> {
        let mut net = Self::empty()?;
        for i in 1..=public {
            net.add_space(&format!("{i}"), public_address(i), true)?;
            net.plug_in(&format!("port{i}"), &net.spaces[usize::from(i) - 1].clone())?;
        }
        for (i, router) in (public + 1..).zip(homes) {
            net.add_home(i, *router)?;
        }
        Ok(net)
    }

    fn add_home(&mut self, i: u8, router: Router) -> anyhow::Result<()> {
        let (home, gateway) = (Ipv4Addr::new(192, 168, i, 2), Ipv4Addr::new(192, 168, i, 1));
        self.add_space(&format!("{i}"), home, false)?;
        let space = self.spaces[self.spaces.len() - 1].name.clone();
        let name = self.name_of(&format!("router{i}"));
        self.routers.push(name.clone());
        run("ip", &["netns", "add", &name], "")?;
        let port = format!("port{i}");
        cable((&self.bridge, &port), (&name, "wan"))?;
        run("ip", &["-n", &self.bridge, "link", "set", &port, "master", "br0", "up"], "")?;
        set_address(&name, "wan", public_address(100 + i))?;
        cable((&name, "home"), (&space, DEVICE))?;
        set_address(&name, "home", gateway)?;
        set_address(&space, DEVICE, home)?;
        run("ip", &["-n", &space, "route", "add", "default", "via", &gateway.to_string()], "")?;
        run("ip", &["netns", "exec", &name, "sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"], "")?;
        let ports = if router == Router::ChangesPorts { " random" } else { "" };
        let asked = "type filter hook HOOK priority 0; policy drop;\nct state established,related accept\n\
                     iifname != wan accept\nct status dnat accept\n";
        let rules = format!(
            "table ip home {{\nchain input {{ {} }}\nchain forward {{ {} }}\n\
             chain hide {{ type nat hook postrouting priority 100;\noifname wan masquerade{ports}\n}}\n}}\n",
            asked.replace("HOOK", "input"),
            asked.replace("HOOK", "forward"),
        );
        run("ip", &["netns", "exec", &name, "nft", "-f", "-"], &rules)?;
        if let Router::GivesPorts(protocol) = router {
            run("ip", &["netns", "exec", &name, "nft", "-f", "-"], port_giver::CHAINS)?;
            self.port_givers.push(PortGiver::start(&name, protocol)?);
        }
        Ok(())
    }

    /// The address at which others see place `i`, unless it was [moved](Self::move_home).
    #[must_use]
    pub fn outside(&self, i: usize) -> Ipv4Addr {
        match self.spaces[i].address.octets() {
            [192, 168, home, _] => public_address(100 + home),
            public => public.into(),
        }
    }

    /// Has the router of the home at place `i` forward a TCP port.
    ///
    /// # Errors
    /// When `nft` refuses.
    pub fn forward(&self, i: usize, outside: u16, inside: u16) -> anyhow::Result<()> {
        let rules = format!(
            "table ip home {{\nchain forwarded {{ type nat hook prerouting priority -100;\n\
             iifname wan tcp dport {outside} dnat to {}:{inside}\n}}\n}}\n",
            self.spaces[i].address
        );
        run("ip", &["netns", "exec", &self.name_of(&format!("router{}", i + 1)), "nft", "-f", "-"], &rules)
    }

    /// Gives the home at place `i` another public address. Its router forgets the connections of the former one.
    ///
    /// # Errors
    /// When `ip` refuses.
    pub fn move_home(&self, i: usize, address: Ipv4Addr) -> anyhow::Result<()> {
        let router = self.name_of(&format!("router{}", i + 1));
        run("ip", &["-n", &router, "addr", "flush", "dev", "wan"], "")?;
        // The neighbours' ARP caches still lead here.
        let rules = format!(
            "table ip home {{\nchain moved {{ type filter hook prerouting priority -300;\nip daddr {} drop\n}}\n}}\n",
            self.outside(i)
        );
        run("ip", &["netns", "exec", &router, "nft", "-f", "-"], &rules)?;
        set_address(&router, "wan", address)
    }

    /// Why this machine has no [`Router::GivesPorts`]; `None` if it has.
    #[must_use]
    pub fn why_no_ports() -> Option<String> {
        Self::why_not().or_else(PortGiver::why_not)
    }
}

/// The address of the public place `i`, counted from 1.
fn public_address(i: u8) -> Ipv4Addr {
    Ipv4Addr::new(1, 2, 3, i)
}
