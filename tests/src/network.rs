//! Networks whose links can be cut: a namespace for each node, joined by a bridge in a namespace of its own.
//!
//! The machine's own network is not touched: addresses, links and packet filters are all inside the namespaces. They
//! are named after this process and removed when the [`Network`] is dropped; those of a dead process are removed by the
//! next one. Needs root, `ip`, `tc` and `nft`: [`Network::why_not`] names a missing one.

use crate::port_giver::PortGiver;
use crate::uplink::Uplink;
use anyhow::{Context, bail, ensure};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

/// Prefix of every namespace's name, before the process's id.
const PREFIX: &str = "starling-test-";
/// The network device of a node.
pub(crate) const DEVICE: &str = "eth0";

/// A node's place: a network namespace with one address.
#[derive(Clone, Debug)]
pub struct Space {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    /// Whether a node here is told where to listen, as on a server; at home it finds out by itself.
    pub(crate) is_listed: bool,
}

impl Space {
    /// Its address on the network.
    #[must_use]
    pub fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// A command that runs `program` in the namespace, under the process id that it is started with.
    #[must_use]
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.name]).arg(program);
        command
    }

    /// Runs `work` on a thread in the namespace. Sockets stay in the namespace in which they were made.
    ///
    /// # Errors
    /// When the namespace cannot be entered.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
        within(&self.name, work)
    }

    /// Makes TCP use this congestion control towards other places, whatever a program asks for.
    ///
    /// # Errors
    /// When the kernel lacks it.
    pub fn lock_congestion_control(&self, name: &str) -> anyhow::Result<()> {
        let [a, b, c, _] = self.address.octets();
        let network = format!("{a}.{b}.{c}.0/24");
        self.run("ip", &["route", "replace", &network, "dev", DEVICE, "congctl", "lock", name], "")
    }

    /// The namespace, to be entered by [`enter`].
    pub(crate) fn open(&self) -> anyhow::Result<File> {
        let path = Path::new("/run/netns").join(&self.name);
        File::open(&path).with_context(|| path.display().to_string())
    }

    /// Runs a program in the namespace to its end, with `input`.
    fn run(&self, program: &str, arguments: &[&str], input: &str) -> anyhow::Result<()> {
        run("ip", &[&["netns", "exec", &self.name, program], arguments].concat(), input)
    }
}

/// Moves the calling thread into a namespace. It may be called after a `fork`, as it makes a single system call.
pub(crate) fn enter(space: RawFd) -> std::io::Result<()> {
    // SAFETY: setns has no memory effects; a wrong descriptor is an error.
    match unsafe { libc::setns(space, libc::CLONE_NEWNET) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

/// Runs `work` on a thread in the namespace `name`.
pub(crate) fn within<T: Send>(name: &str, work: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
    let namespace = File::open(Path::new("/run/netns").join(name))?;
    let entered = || enter(namespace.as_raw_fd()).map(|()| work());
    let done = std::thread::scope(|scope| scope.spawn(entered).join());
    Ok(done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
}

/// Places for several nodes on one network. Node `i` is the one of [`crate::TestMesh`].
#[derive(Debug)]
pub struct Network {
    pub(crate) bridge: String,
    pub(crate) spaces: Vec<Space>,
    /// The namespaces of routers.
    pub(crate) routers: Vec<String>,
    pub(crate) port_givers: Vec<PortGiver>,
    /// The shaped uplinks, by place.
    pub(crate) uplinks: Mutex<BTreeMap<usize, Arc<Mutex<Uplink>>>>,
}

impl Network {
    /// Why this machine cannot make such a network; `None` when it can. The check tries every feature that is used.
    #[must_use]
    pub fn why_not() -> Option<String> {
        // SAFETY: geteuid only returns a number.
        if unsafe { libc::geteuid() } != 0 {
            return Some("network namespaces need root".into());
        }
        let tried = Self::new(2).and_then(|net| {
            net.lose(0, 1)?;
            net.throttle(0, Some("1mbit"))?;
            net.shape(1, crate::Shape::default())?;
            net.separate(&[&[0], &[1]])
        });
        tried.err().map(|e| format!("{e:#}"))
    }

    /// `nodes` namespaces with the addresses 10.77.0.1, 10.77.0.2 and so on, all connected.
    ///
    /// # Errors
    /// When the machine cannot make it; then nothing is left behind.
    pub fn new(nodes: u8) -> anyhow::Result<Self> {
        let mut net = Self::empty()?;
        for i in 1..=nodes {
            net.add_space(&format!("{i}"), Ipv4Addr::new(10, 77, 0, i), true)?;
            net.plug_in(&format!("port{i}"), &net.spaces[usize::from(i) - 1].clone())?;
        }
        Ok(net)
    }

    /// A bridge without nodes.
    pub(crate) fn empty() -> anyhow::Result<Self> {
        remove_leftovers();
        // A process may have several networks.
        static NUMBER: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
        let number = NUMBER.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let bridge = format!("{PREFIX}{}-{number}-lan", std::process::id());
        let (spaces, routers, port_givers) = Default::default();
        let net = Self { bridge, spaces, routers, port_givers, uplinks: Mutex::default() };
        run("ip", &["netns", "add", &net.bridge], "")?;
        run("ip", &["-n", &net.bridge, "link", "add", "br0", "type", "bridge"], "")?;
        run("ip", &["-n", &net.bridge, "link", "set", "br0", "up"], "")?;
        Ok(net)
    }

    /// The name of one more namespace of this network.
    pub(crate) fn name_of(&self, what: &str) -> String {
        format!("{}{what}", self.bridge.trim_end_matches("lan"))
    }

    /// Adds a place without a cable.
    pub(crate) fn add_space(&mut self, what: &str, address: Ipv4Addr, is_listed: bool) -> anyhow::Result<()> {
        let name = self.name_of(what);
        self.spaces.push(Space { name: name.clone(), address, is_listed });
        run("ip", &["netns", "add", &name], "")?;
        run("ip", &["-n", &name, "link", "set", "lo", "up"], "")
    }

    /// Connects a place to the bridge by `port`.
    pub(crate) fn plug_in(&self, port: &str, space: &Space) -> anyhow::Result<()> {
        cable((&self.bridge, port), (&space.name, DEVICE))?;
        run("ip", &["-n", &self.bridge, "link", "set", port, "master", "br0", "up"], "")?;
        set_address(&space.name, DEVICE, space.address)
    }

    /// The ports that routers forward now.
    #[must_use]
    pub fn ports_given(&self) -> usize {
        self.port_givers.iter().map(PortGiver::given).sum()
    }

    /// The place of node `i`.
    #[must_use]
    pub fn space(&self, i: usize) -> &Space {
        &self.spaces[i]
    }

    /// Gives node `n` the place `order[n]`. Uplinks and routers keep their former numbers.
    #[must_use]
    pub fn in_order(mut self, order: &[usize]) -> Self {
        self.spaces = order.iter().map(|place| self.spaces[*place].clone()).collect();
        self
    }

    /// Has the node of place `i` choose by itself where it listens, as at home.
    #[must_use]
    pub fn unlisted(mut self, i: usize) -> Self {
        self.spaces[i].is_listed = false;
        self
    }

    /// Replaces the packet filter of node `i`: the packets that it sends to other places are dropped if they match
    /// this expression of `nft`.
    ///
    /// # Errors
    /// When `nft` refuses.
    pub fn block(&self, i: usize, expression: &str) -> anyhow::Result<()> {
        self.filter(i, "", &format!("oifname {DEVICE} {expression} drop\n"))
    }

    /// Replaces the packet filter of node `i`: packets from the nodes `from` and to the nodes `to` are dropped.
    ///
    /// # Errors
    /// When `nft` refuses.
    pub fn cut(&self, i: usize, from: &[usize], to: &[usize]) -> anyhow::Result<()> {
        let drop = |field: &str, nodes: &[usize]| {
            let mut rules = String::new();
            for node in nodes {
                // Writing to a text cannot fail.
                let _ = writeln!(rules, "ip {field} {} drop", self.spaces[*node].address);
            }
            rules
        };
        self.filter(i, &drop("saddr", from), &drop("daddr", to))
    }

    /// Cuts every link between nodes of different `groups`, in both directions; within a group all links are whole.
    /// A node in several groups reaches all of theirs.
    ///
    /// # Errors
    /// When `nft` refuses.
    pub fn separate(&self, groups: &[&[usize]]) -> anyhow::Result<()> {
        for i in 0..self.spaces.len() {
            let together = |j: &usize| groups.iter().any(|g| g.contains(&i) && g.contains(j));
            let apart: Vec<usize> = (0..self.spaces.len()).filter(|j| *j != i && !together(j)).collect();
            self.cut(i, &apart, &apart)?;
        }
        Ok(())
    }

    /// Makes node `i` lose `percent` of the packets that it sends.
    ///
    /// # Errors
    /// When `nft` refuses: not every kernel has `numgen`.
    pub fn lose(&self, i: usize, percent: u32) -> anyhow::Result<()> {
        self.filter(i, "", &format!("oifname {DEVICE} numgen random mod 100 < {percent} drop\n"))
    }

    /// Limits the rate at which node `i` sends, in `tc`'s syntax ("1mbit"); `None` removes the limit.
    ///
    /// # Errors
    /// When `tc` refuses: not every kernel has `tbf`.
    pub fn throttle(&self, i: usize, rate: Option<&str>) -> anyhow::Result<()> {
        let root = ["qdisc", "replace", "dev", DEVICE, "root"];
        match rate {
            // 16 KiB at once, and packets that would wait longer than 200 ms are dropped, as by a small home router.
            Some(rate) => {
                let bucket = ["tbf", "rate", rate, "burst", "16kb", "latency", "200ms"];
                self.spaces[i].run("tc", &[&root[..], &bucket].concat(), "")
            }
            None => self.spaces[i].run("tc", &["qdisc", "del", "dev", DEVICE, "root"], ""),
        }
    }

    /// Pulls the network cable of node `i`, or puts it back.
    ///
    /// # Errors
    /// When `ip` refuses.
    pub fn plug(&self, i: usize, plugged: bool) -> anyhow::Result<()> {
        let state = if plugged { "up" } else { "down" };
        run("ip", &["-n", &self.spaces[i].name, "link", "set", DEVICE, state], "")
    }

    /// Removes all packet filters.
    ///
    /// # Errors
    /// When `nft` refuses.
    pub fn heal(&self) -> anyhow::Result<()> {
        (0..self.spaces.len()).try_for_each(|i| self.filter(i, "", ""))
    }

    fn filter(&self, i: usize, input: &str, output: &str) -> anyhow::Result<()> {
        let rules = format!(
            "flush ruleset\ntable inet cuts {{\n\
             chain input {{ type filter hook input priority 0; policy accept;\n{input}}}\n\
             chain output {{ type filter hook output priority 0; policy accept;\n{output}}}\n}}\n"
        );
        self.spaces[i].run("nft", &["-f", "-"], &rules)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // Their threads would keep the namespaces alive.
        self.port_givers.clear();
        for name in self.spaces.iter().map(|s| &s.name).chain(&self.routers).chain([&self.bridge]) {
            // A half-made network lacks some of them.
            let _ = run("ip", &["netns", "del", name], "");
        }
    }
}

/// Connects devices of two namespaces. The link is made inside of them, so that the devices of this machine's own network
/// never change.
pub(crate) fn cable((from, port): (&str, &str), (to, device): (&str, &str)) -> anyhow::Result<()> {
    run("ip", &["-n", from, "link", "add", port, "type", "veth", "peer", "name", device, "netns", to], "")
}

/// Gives a device its address in a network of 254, and switches it on.
pub(crate) fn set_address(space: &str, device: &str, address: Ipv4Addr) -> anyhow::Result<()> {
    run("ip", &["-n", space, "addr", "add", &format!("{address}/24"), "dev", device], "")?;
    run("ip", &["-n", space, "link", "set", device, "up"], "")
}

/// Removes the namespaces of processes that are gone.
fn remove_leftovers() {
    for entry in std::fs::read_dir("/run/netns").into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let pid = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next()?.parse::<u32>().ok());
        if pid.is_some_and(|pid| !PathBuf::from(format!("/proc/{pid}")).exists()) {
            let _ = run("ip", &["netns", "del", &name], "");
        }
    }
}

/// Runs a program to its end; its output becomes the error.
pub(crate) fn run(program: &str, arguments: &[&str], input: &str) -> anyhow::Result<()> {
    let shown = || format!("{program} {}", arguments.join(" "));
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().with_context(shown)?;
    // The pipe is dropped at the end of the line, which closes it.
    child.stdin.take().context("a pipe")?.write_all(input.as_bytes()).or_else(|e| match e.kind() {
        // The program ended without reading: its status tells why.
        std::io::ErrorKind::BrokenPipe => Ok(()),
        _ => Err(e),
    })?;
    let output = child.wait_with_output().with_context(shown)?;
    let message = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        bail!("`{}` failed ({}): {}", shown(), output.status, message.trim());
    }
    ensure!(input.is_empty() || !message.contains("Error"), "`{}`: {}", shown(), message.trim());
    Ok(())
}
