//! Uplinks with a delay, a rate, a queue and loss.
//!
//! Many kernels have no `netem`, so a place's frames pass through this process, between two TAP devices. The kernel
//! splits its large segments before a TAP device, so a loss hits single packets. The queue is outside of the sender's
//! kernel, like a router's, so TCP cannot see it fill.

use crate::network::{Network, run, within};
use anyhow::{Context, ensure};
use parking_lot::Mutex;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// How often an idle uplink checks whether its network is gone.
const IDLE: Duration = Duration::from_millis(100);
const FRAME_LEN_BYTES_MAX: usize = 2048;
const ETHERNET_HEADER_LEN_BYTES: usize = 14;

/// What happens to the packets that a place sends.
#[derive(Clone, Debug, Default)]
pub struct Shape {
    /// The time of one way.
    pub delay: Duration,
    /// Other times of one way, by the receiver's address.
    pub delays: BTreeMap<Ipv4Addr, Duration>,
    /// The share of packets that are lost.
    pub loss: f64,
    /// The rate in Mbit/s, and the longest wait in its queue. Later packets are dropped.
    pub rate: Option<(f64, Duration)>,
    /// Longer IP packets vanish, and their sender is not told.
    pub mtu: Option<usize>,
}

/// The settings and the counter of one place's uplink.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    shape: Shape,
    sent_bytes: u64,
}

impl Network {
    /// Gives place `i` an uplink of this shape, or changes its shape. For a home, it lies behind the router.
    ///
    /// # Errors
    /// When the machine has no TAP devices.
    pub fn shape(&self, i: usize, shape: Shape) -> anyhow::Result<()> {
        if let Some(uplink) = self.uplinks.lock().get(&i) {
            uplink.lock().shape = shape;
            return Ok(());
        }
        let [port, own_bridge, inner, outer] = ["port", "own", "inner", "outer"].map(|name| format!("{name}{}", i + 1));
        let (inside, outside) = within(&self.bridge, || anyhow::Ok((tap(&inner)?, tap(&outer)?)))??;
        let commands = format!(
            "link add {own_bridge} type bridge\nlink set {port} master {own_bridge}\n\
             link set {inner} master {own_bridge} txqueuelen 10000 up\nlink set {outer} master br0 txqueuelen 10000 up\n\
             link set {own_bridge} up\n"
        );
        run("ip", &["-n", &self.bridge, "-batch", "-"], &commands)?;
        let uplink = Arc::new(Mutex::new(Uplink { shape, sent_bytes: 0 }));
        let of_thread = Arc::downgrade(&uplink);
        std::thread::spawn(move || carry(&inside, &outside, &of_thread, i as u64));
        self.uplinks.lock().insert(i, uplink);
        Ok(())
    }

    /// The bytes that have left the [shaped](Self::shape) uplink of place `i`, with their headers.
    #[must_use]
    pub fn sent_bytes(&self, i: usize) -> u64 {
        self.uplinks.lock().get(&i).map_or(0, |uplink| uplink.lock().sent_bytes)
    }
}

/// A new TAP device in the calling thread's namespace. It goes away with the file.
fn tap(name: &str) -> anyhow::Result<File> {
    let file = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let file = file.context("/dev/net/tun")?;
    // SAFETY: an `ifreq` is plain data, for which zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = libc::c_char::try_from(from)?;
    }
    request.ifr_ifru.ifru_flags = libc::c_short::try_from(libc::IFF_TAP | libc::IFF_NO_PI)?;
    // SAFETY: the descriptor is open, and `request` outlives the call.
    let made = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, &raw mut request) };
    ensure!(made == 0, "cannot make the TAP device {name}: {}", std::io::Error::last_os_error());
    Ok(file)
}

/// Passes frames both ways until the network is dropped.
fn carry(mut inside: &File, mut outside: &File, uplink: &Weak<Mutex<Uplink>>, seed: u64) {
    // SAFETY: a plain system call. Without it, a busy machine would add its own delays.
    unsafe { libc::setpriority(libc::PRIO_PROCESS, 0, -15) };
    let (mut rng, mut buffer) = (ChaCha8Rng::seed_from_u64(seed), [0; FRAME_LEN_BYTES_MAX]);
    let (mut on_the_way, mut frames, mut empty_at) = (BTreeMap::new(), 0_u64, Instant::now());
    while let Some(uplink) = uplink.upgrade() {
        while let Ok(len) = outside.read(&mut buffer) {
            let _dropped = inside.write(&buffer[..len]);
        }
        while let Ok(len) = inside.read(&mut buffer) {
            let (frame, now, shape) = (&buffer[..len], Instant::now(), &uplink.lock().shape);
            // ARP would stay within the local network.
            let Some(receiver) = receiver_of(frame) else {
                let _dropped = outside.write(frame);
                continue;
            };
            if shape.mtu.is_some_and(|mtu| len > ETHERNET_HEADER_LEN_BYTES + mtu) {
                continue;
            }
            empty_at = empty_at.max(now);
            if let Some((mbit, queue)) = shape.rate {
                if empty_at > now + queue {
                    continue;
                }
                empty_at += Duration::from_secs_f64(len as f64 / (mbit * 125_000.0));
            }
            if !rng.random_bool(shape.loss) {
                frames += 1;
                let delay = shape.delays.get(&receiver).unwrap_or(&shape.delay);
                on_the_way.insert((empty_at + *delay, frames), frame.to_vec());
            }
        }
        while let Some(first) = on_the_way.first_entry().filter(|first| first.key().0 <= Instant::now()) {
            uplink.lock().sent_bytes += outside.write(&first.remove()).unwrap_or(0) as u64;
        }
        drop(uplink);
        let next = on_the_way.first_key_value().map(|((at, _), _)| at.saturating_duration_since(Instant::now()));
        wait([inside, outside], next.map_or(IDLE, |next| next.min(IDLE)));
    }
}

/// The receiver of an Ethernet frame with an IPv4 packet.
fn receiver_of(frame: &[u8]) -> Option<Ipv4Addr> {
    let address: [u8; 4] = frame.get(30..34)?.try_into().ok()?;
    (frame[12..14] == [0x08, 0x00]).then(|| address.into())
}

/// Waits for a frame, or for `limit` and up to a millisecond more.
fn wait(devices: [&File; 2], limit: Duration) {
    let mut polled = devices.map(|device| libc::pollfd { fd: device.as_raw_fd(), events: libc::POLLIN, revents: 0 });
    // SAFETY: `polled` has the two entries that the call is told of.
    unsafe { libc::poll(polled.as_mut_ptr(), 2, i32::try_from(limit.as_millis()).unwrap_or(0) + 1) };
}
