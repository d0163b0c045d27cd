//! A volunteer's download: its rate, and what it leaves to heartbeats and to the uploader's household.

use super::{STEPS_LIMIT, calm_client, failover, ms, ticket_of, train, watch};
use anyhow::{Context, ensure};
use starling_tests::weights::write_model_with;
use starling_tests::{Network, Role, Router, Shape, Space, TestMesh, patience, until};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// Widths of a model of 50 MB, and of one of 100 MB.
const SMALL: usize = 1344;
const LARGE: usize = 3392;
const MEASURED_FOR: Duration = Duration::from_secs(30);

fn mbit_per_s(bytes: u64, time: Duration) -> f64 {
    bytes as f64 / 125_000.0 / time.as_secs_f64()
}

/// One plain TCP connection that sends as fast as it can, until it is dropped.
pub(super) struct Flood {
    socket: TcpStream,
    begun: Instant,
    received: Arc<AtomicU64>,
}

impl Flood {
    pub(super) fn start(from: &Space, to: &Space, congestion_control: Option<&str>) -> anyhow::Result<Self> {
        let listener = to.within(|| TcpListener::bind((to.address(), 0)))??;
        let address = listener.local_addr()?;
        let socket = from.within(|| TcpStream::connect(address))??;
        if let Some(name) = congestion_control {
            let (value, len) = (name.as_ptr().cast(), name.len().try_into()?);
            // SAFETY: the socket is open, and the kernel only reads the bytes of `name`.
            let set =
                unsafe { libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_CONGESTION, value, len) };
            ensure!(set == 0, "{name}: {}", std::io::Error::last_os_error());
        }
        let (mut sender, mut receiver) = (socket.try_clone()?, listener.accept()?.0);
        let received = Arc::new(AtomicU64::new(0));
        let counted = Arc::downgrade(&received);
        std::thread::spawn(move || while sender.write_all(&[0; 8192]).is_ok() {});
        std::thread::spawn(move || {
            let mut buffer = [0; 8192];
            while let (Ok(len @ 1..), Some(counted)) = (receiver.read(&mut buffer), counted.upgrade()) {
                counted.fetch_add(len as u64, Ordering::Relaxed);
            }
        });
        Ok(Self { socket, begun: Instant::now(), received })
    }

    pub(super) fn mbit_per_s(&self) -> f64 {
        mbit_per_s(self.received.load(Ordering::Relaxed), self.begun.elapsed())
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        let _already = self.socket.shutdown(std::net::Shutdown::Both);
    }
}

/// Times single packets through the uplink of a place, as another program of its household would send them.
struct Pings {
    sender: UdpSocket,
    times: std::sync::mpsc::Receiver<Duration>,
    epoch: Instant,
}

impl Pings {
    fn between(from: &Space, to: &Space) -> anyhow::Result<Self> {
        let bind = |space: &Space| anyhow::Ok(space.within(|| UdpSocket::bind((space.address(), 0)))??);
        let (sender, receiver) = (bind(from)?, bind(to)?);
        sender.connect(receiver.local_addr()?)?;
        receiver.set_read_timeout(Some(Duration::from_secs(60)))?;
        let ((note, times), epoch) = (std::sync::mpsc::channel(), Instant::now());
        std::thread::spawn(move || {
            let mut sent = [0; 16];
            while receiver.recv(&mut sent).is_ok() {
                let _ended = note.send(epoch.elapsed() - Duration::from_nanos_u128(u128::from_le_bytes(sent)));
            }
        });
        Ok(Self { sender, times, epoch })
    }

    fn send(&self) -> std::io::Result<()> {
        self.sender.send(&self.epoch.elapsed().as_nanos().to_le_bytes()).map(drop)
    }

    /// The median time beyond the path's own `delay`.
    fn median_gain(&self, delay: Duration) -> Duration {
        let mut times: Vec<Duration> = self.times.try_iter().collect();
        times.sort_unstable();
        times[times.len() / 2].saturating_sub(delay)
    }
}

#[derive(Debug)]
struct Download {
    is_whole: bool,
    mbit_per_s: f64,
    /// The longest of the uploaders' median gains.
    ping_gain: Duration,
}

/// Measures the download of the volunteer `i`, and pings to it from the first `uploaders` places, which take `delay`. It
/// ends after `bytes`, or with the last chunk within `limit`.
async fn download(
    mesh: &TestMesh,
    i: usize,
    (uploaders, delay): (usize, Duration),
    bytes: u64,
    limit: Duration,
) -> anyhow::Result<Download> {
    let (network, http) = (mesh.network()?, reqwest::Client::builder().no_proxy().build()?);
    let received = async || {
        let page = http.get(format!("{}/metrics", mesh[i].http())).send().await?.text().await?;
        let name = "starling_network_bytes_total{direction=\"received\",kind=\"weights\"} ";
        anyhow::Ok(page.lines().find_map(|line| line.strip_prefix(name)).context(name)?.parse::<u64>()?)
    };
    // The small files come first, and the weights right behind them.
    until("the download begins", STEPS_LIMIT, async || match received().await {
        Ok(0) => Err("nothing has come".into()),
        other => other.map_err(|e| format!("{e:#}")),
    })
    .await?;
    let pings = (0..uploaders).map(|from| Pings::between(network.space(from), network.space(i)));
    let pings = pings.collect::<anyhow::Result<Vec<_>>>()?;
    let (begun, mut came) = (Instant::now(), (0, Duration::ZERO));
    while came.0 < bytes && begun.elapsed() < limit {
        pings.iter().try_for_each(Pings::send)?;
        sleep(ms(200)).await;
        let now = received().await?;
        if now > came.0 + 500_000 || now >= bytes {
            came = (now, begun.elapsed());
        }
    }
    let ping_gain = pings.iter().map(|pings| pings.median_gain(delay)).max().unwrap_or_default();
    // The rate ends with the last chunk, and would hide a stall after it.
    let is_whole = came.0 >= bytes;
    ensure!(is_whole || came.1 > limit / 2, "the download stalled after {} bytes and {:?}", came.0, came.1);
    Ok(Download { is_whole, mbit_per_s: mbit_per_s(came.0, came.1), ping_gain })
}

/// Starts `servers` with a model of this `width`, and a job for volunteers. Returns the length of the model.
async fn open_pool(mesh: &mut TestMesh, servers: usize, width: usize) -> anyhow::Result<u64> {
    let model = mesh.root().join("model");
    write_model_with(width, &model)?;
    for i in 0..servers {
        mesh.add(&format!("server-{i}"), Role::Server).await?;
    }
    mesh.meet().await?;
    train(mesh, 0, "strangers = 'checked'").await?;
    until("all servers serve the model", 2 * STEPS_LIMIT, async || {
        for server in mesh.nodes() {
            let status = server.admin("/status").await.map_err(|e| format!("{e:#}"))?;
            status["serving"][0].as_object().ok_or_else(|| status["doing"].to_string())?;
        }
        Ok(())
    })
    .await?;
    Ok(model.join("model.safetensors").metadata()?.len())
}

async fn add_volunteer(mesh: &mut TestMesh) -> anyhow::Result<usize> {
    let ticket = ticket_of(mesh, 0, &["--strangers"]).await?;
    mesh.add_with_ticket(&format!("volunteer-{}", mesh.nodes().len()), Role::Server, Some(ticket)).await
}

/// Compares a download with one plain TCP connection, on 20 Mbit/s with 150 ms. `blocked` are packets that the
/// volunteers cannot send.
async fn compare_with_tcp(congestion_control: &str, blocked: Option<&str>) -> anyhow::Result<()> {
    let network = Network::of_homes(4, &[])?;
    network.space(0).lock_congestion_control(congestion_control)?;
    let mut mesh = TestMesh::new(congestion_control)?.within(network);
    let bytes = open_pool(&mut mesh, 1, LARGE).await?;
    let mut ratios = Vec::new();
    for (i, loss) in [(1, 0.0), (2, 0.001), (3, 0.01)] {
        let (network, shape) =
            (mesh.network()?, Shape { delay: ms(75), loss, rate: Some((20.0, ms(500))), ..Shape::default() });
        [0, i].into_iter().try_for_each(|place| network.shape(place, shape.clone()))?;
        // Under loss, Cubic's first half minute depends on when the first packet is lost. The chunks that are under way
        // together also take longer than that, and only whole ones count.
        let measured_for = if congestion_control == "cubic" && loss > 0.0 { 6 * MEASURED_FOR } else { MEASURED_FOR };
        let flood = Flood::start(network.space(0), network.space(i), None)?;
        sleep(measured_for).await;
        let plain = flood.mbit_per_s();
        drop(flood);
        blocked.map(|packets| network.block(i, packets)).transpose()?;
        sleep(ms(2000)).await;
        add_volunteer(&mut mesh).await?;
        let got = download(&mesh, i, (1, shape.delay), bytes, measured_for).await?;
        mesh.kill(i)?;
        eprintln!("{congestion_control}, blocked {blocked:?}, loss {loss}: plain TCP {plain:.1} Mbit/s, {got:.1?}");
        ratios.push((got.mbit_per_s / plain, got.ping_gain));
    }
    ensure!(ratios.iter().all(|(ratio, gain)| *ratio >= 0.7 && *gain < ms(100)), "{ratios:.2?}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_download_keeps_up_with_plain_tcp_with_bbr() -> anyhow::Result<()> {
    compare_with_tcp("bbr", None).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_download_keeps_up_with_plain_tcp_with_cubic() -> anyhow::Result<()> {
    compare_with_tcp("cubic", None).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_download_keeps_up_with_plain_tcp_without_udp() -> anyhow::Result<()> {
    // Ephemeral ports are left open for the pings.
    compare_with_tcp("bbr", Some("udp sport 4001")).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_download_between_two_homes_keeps_its_speed_under_loss() -> anyhow::Result<()> {
    let network = Network::of_homes(1, &[Router::KeepsPorts; 2])?;
    let mut mesh = TestMesh::new("two-homes")?.within(network);
    mesh.add("witness", Role::Witness).await?;
    let model = mesh.root().join("model");
    write_model_with(LARGE, &model)?;
    let server = mesh.add("server", Role::Server).await?;
    mesh.meet().await?;
    train(&mesh, server, "strangers = 'checked'").await?;
    // The links become slow only now, because the submission waits until the witness has the weights too.
    let shape = Shape { delay: ms(75), loss: 0.01, rate: Some((20.0, ms(500))), ..Shape::default() };
    (1..3).try_for_each(|i| mesh.network()?.shape(i, shape.clone()))?;
    // Only the server may be a source of the weights.
    mesh.network()?.shape(0, Shape { rate: Some((0.5, ms(100))), ..Shape::default() })?;
    let volunteer = add_volunteer(&mut mesh).await?;
    let bytes = model.join("model.safetensors").metadata()?.len();
    let got = download(&mesh, volunteer, (0, shape.delay), bytes, 2 * MEASURED_FOR).await?;
    eprintln!("between two homes, with 1 % loss: {:.1} Mbit/s", got.mbit_per_s);
    ensure!(got.mbit_per_s >= 5.0, "{got:?}");
    mesh.passed();
    Ok(())
}

/// Has a volunteer download from the mesh's only server, over 10 Mbit/s with 50 ms and a queue of 500 ms.
async fn fills_one_uplink_but_not_its_queue(mut mesh: TestMesh, bytes: u64, mtu: Option<usize>) -> anyhow::Result<()> {
    let home = Shape { delay: ms(25), rate: Some((10.0, ms(500))), mtu, ..Shape::default() };
    (0..2).try_for_each(|i| mesh.network()?.shape(i, home.clone()))?;
    let volunteer = add_volunteer(&mut mesh).await?;
    let got = download(&mesh, volunteer, (1, home.delay), bytes, STEPS_LIMIT).await?;
    eprintln!("from one uplink of 10 Mbit/s: {got:.1?}");
    ensure!(got.is_whole && got.mbit_per_s >= 6.0 && got.ping_gain < ms(100), "{got:?}");
    mesh.passed();
    Ok(())
}

/// QUIC adapts to such a path and TCP does not, so the weights must stay off a bulk connection.
#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_download_passes_a_path_on_which_long_packets_vanish() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("short-packets")?.within(Network::of_homes(2, &[])?);
    let bytes = open_pool(&mut mesh, 1, SMALL).await?;
    fills_one_uplink_but_not_its_queue(mesh, bytes, Some(1280)).await
}

/// Passes the connections to port 443 of a place on to its loopback port 4002, as `ssh -R` would.
fn open_tcp_tunnel(space: &Space) -> anyhow::Result<()> {
    let listener = space.within(|| TcpListener::bind((space.address(), 443)))??;
    let serve = move || -> std::io::Result<()> {
        loop {
            let (outer, inner) = (listener.accept()?.0, TcpStream::connect("127.0.0.1:4002")?);
            for (mut from, mut to) in [(outer.try_clone()?, inner.try_clone()?), (inner, outer)] {
                to.set_nodelay(true)?;
                std::thread::spawn(move || {
                    let _ended = std::io::copy(&mut from, &mut to);
                    let _already = to.shutdown(std::net::Shutdown::Both);
                });
            }
        }
    };
    // A thread inherits the namespace of the one that starts it.
    space.within(move || drop(std::thread::spawn(serve)))
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_download_through_a_tcp_tunnel_leaves_the_queue_short() -> anyhow::Result<()> {
    let network = Network::of_homes(2, &[])?.unlisted(0);
    // BBR would keep the queue short by itself.
    network.space(0).lock_congestion_control("cubic")?;
    let tunnel = ["--listen", "/ip4/127.0.0.1/tcp/4002", "--external", "/ip4/1.2.3.1/tcp/443"];
    let mut mesh = TestMesh::new("tcp-tunnel")?.within(network).with_arguments(&tunnel);
    let bytes = open_pool(&mut mesh, 1, SMALL).await?;
    open_tcp_tunnel(mesh.network()?.space(0))?;
    fills_one_uplink_but_not_its_queue(mesh.with_arguments(&[]), bytes, None).await
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn a_volunteer_fetches_50_mb_from_two_home_servers() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("two-uploaders")?.within(Network::of_homes(4, &[])?);
    let bytes = open_pool(&mut mesh, 2, SMALL).await?;
    mesh.all_vote(STEPS_LIMIT).await?;
    let home = Shape { delay: ms(10), rate: Some((5.0, ms(500))), ..Shape::default() };
    (0..4).try_for_each(|i| mesh.network()?.shape(i, home.clone()))?;
    mesh.add("client", calm_client(&mesh)?).await?;
    let volunteer = add_volunteer(&mut mesh).await?;
    let (led, got) = watch(&mesh, download(&mesh, volunteer, (2, home.delay), bytes, 3 * STEPS_LIMIT)).await;
    let got = got?;
    eprintln!("from two uplinks of 5 Mbit/s: {got:.1?}");
    ensure!(led.share >= 0.9 && led.elections <= 1 && led.steps >= 3, "{led:?}");
    ensure!(got.is_whole && got.mbit_per_s >= 3.0 && got.ping_gain < ms(100), "{got:?}");
    mesh.passed();
    Ok(())
}

#[tokio::test]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn three_continents_train_for_fifteen_minutes_beside_a_download() -> anyhow::Result<()> {
    let minutes = std::env::var("STARLING_TEST_MINUTES").map_or(Ok(15), |text| text.parse())?;
    let network = Network::of_homes(5, &[])?;
    let home = Shape { delay: ms(75), loss: 0.005, rate: Some((10.0, ms(500))), ..Shape::default() };
    let shapes = [[0, 150, 300], [150, 0, 600], [300, 600, 0]].map(|round_trips| {
        let delays = (0..3).map(|to| (network.space(to).address(), ms(round_trips[to] / 2))).collect();
        Shape { delays, ..home.clone() }
    });
    // The servers get the model at full speed, which is not what this test is about.
    (0..3).try_for_each(|i| network.shape(i, Shape { rate: None, loss: 0.0, ..shapes[i].clone() }))?;
    let mut mesh = TestMesh::new("continents")?.within(network);
    let bytes = open_pool(&mut mesh, 3, LARGE).await?;
    (0..5).try_for_each(|i| mesh.network()?.shape(i, shapes.get(i).unwrap_or(&home).clone()))?;
    mesh.all_vote(STEPS_LIMIT).await?;
    mesh.add("client", calm_client(&mesh)?).await?;
    mesh.reach(1, STEPS_LIMIT).await?;

    let volunteer = add_volunteer(&mut mesh).await?;
    let whole = Duration::from_mins(minutes);
    let downloaded = async {
        let got = download(&mesh, volunteer, (3, home.delay), bytes, whole).await;
        eprintln!("{} MB from three uplinks of 10 Mbit/s: {got:.1?}", bytes / 1_000_000);
        got
    };
    let (led, (got, ())) = watch(&mesh, async { tokio::join!(downloaded, sleep(whole)) }).await;
    let (got, took) = (got?, failover(&mut mesh).await?);
    ensure!(led.share >= 0.99 && led.steps >= minutes, "{led:?}");
    ensure!(got.is_whole && got.mbit_per_s >= 6.0 && got.ping_gain < ms(100), "{got:?}");
    ensure!(took <= patience(Duration::from_secs(20)), "{took:?}");
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}
