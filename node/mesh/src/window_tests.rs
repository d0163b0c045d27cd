use super::*;
use futures::FutureExt;

const MBIT: f64 = 125e3;

/// A queue that is emptied at a rate, and a path behind it.
struct Bottleneck {
    bytes_per_s: f64,
    round_trip: Duration,
    empty_at: Instant,
    /// The queue that other traffic keeps up.
    foreign_queue: Duration,
}

impl Bottleneck {
    fn queue(&self) -> Duration {
        self.empty_at.saturating_duration_since(Instant::now()) + self.foreign_queue
    }
}

fn bottleneck(bytes_per_s: f64, round_trip_ms: u64) -> Arc<Mutex<Bottleneck>> {
    let (round_trip, empty_at) = (Duration::from_millis(round_trip_ms), Instant::now());
    Arc::new(Mutex::new(Bottleneck { bytes_per_s, round_trip, empty_at, foreign_queue: Duration::ZERO }))
}

/// A window behind `link`. Every 20th probe takes another round trip, as after a lost packet.
fn window_at(link: &Arc<Mutex<Bottleneck>>, busy_windows: &Arc<AtomicUsize>) -> Arc<Window> {
    let (link, probes) = (Arc::clone(link), AtomicUsize::new(1));
    let probe = move || {
        let link = link.lock();
        let ways = if probes.fetch_add(1, Ordering::Relaxed).is_multiple_of(20) { 2 } else { 1 };
        let probed = Probed { round_trip: link.queue() + ways * link.round_trip, shortest: link.round_trip };
        tokio::time::sleep(probed.round_trip).map(move |()| Some(probed)).boxed()
    };
    Arc::new(Window::new(Box::new(probe), Arc::clone(busy_windows)))
}

/// Sends for `seconds`. Returns the share of the link's rate that was used, and the median queue.
async fn send(window: &Arc<Window>, link: &Mutex<Bottleneck>, seconds: u64) -> (f64, Duration) {
    let (start, mut busy, mut queues) = (Instant::now(), Duration::ZERO, Vec::new());
    let position = window.enter(usize::MAX);
    while start.elapsed() < Duration::from_secs(seconds) {
        let len = window.take(position, usize::MAX).await;
        let mut link = link.lock();
        let takes = Duration::from_secs_f64(len as f64 / link.bytes_per_s);
        link.empty_at = link.empty_at.max(Instant::now()) + takes;
        busy += takes;
        queues.push(link.queue());
    }
    queues.sort_unstable();
    (busy.div_duration_f64(start.elapsed()), queues[queues.len() / 2])
}

#[tokio::test(start_paused = true)]
async fn slow_and_fast_links_near_and_far_are_kept_busy_with_a_short_queue() {
    for (mbit, round_trip_ms) in [(2.0, 20), (4.0, 1), (10.0, 150), (10.0, 600), (5.0, 1000), (100.0, 1), (100.0, 100)]
    {
        let link = bottleneck(mbit * MBIT, round_trip_ms);
        let (used, queue) = send(&window_at(&link, &Arc::default()), &link, 60).await;
        let is_short = queue < Duration::from_millis(100);
        assert!(used > 0.8 && is_short, "{mbit} Mbit/s, {round_trip_ms} ms: used {used}, queue {queue:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_window_follows_the_rate_of_its_link() {
    let link = bottleneck(8.0 * MBIT, 10);
    let window = window_at(&link, &Arc::default());
    for mbit in [8.0, 3.0, 40.0] {
        link.lock().bytes_per_s = mbit * MBIT;
        send(&window, &link, 10).await;
        let (used, queue) = send(&window, &link, 10).await;
        assert!(used > 0.85 && queue < 2 * TARGET, "{mbit} Mbit/s: used {used}, queue {queue:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_backup_leaves_an_upload_a_quarter_of_its_rate_and_at_least_one_megabit() {
    for (has_sent_before, share) in [(true, 0.25), (false, 0.05)] {
        let link = bottleneck(20.0 * MBIT, 50);
        let window = window_at(&link, &Arc::default());
        if has_sent_before {
            send(&window, &link, 30).await;
        }
        link.lock().foreign_queue = Duration::from_millis(600);
        let (used, _) = send(&window, &link, 60).await;
        assert!((0.85..1.2).contains(&(used / share)), "used {used} during the backup, expected {share}");
        link.lock().foreign_queue = Duration::ZERO;
        let (used, _) = send(&window, &link, 20).await;
        assert!(used > 0.8, "used {used} after the backup");
    }
}

#[tokio::test(start_paused = true)]
async fn uploads_to_several_peers_share_one_short_queue() {
    let (link, busy_windows) = (bottleneck(10.0 * MBIT, 100), Arc::default());
    let [first, second] = [(); 2].map(|()| window_at(&link, &busy_windows));
    send(&first, &link, 20).await;
    let ((used, queue), (used_by_second, _)) = tokio::join!(send(&first, &link, 60), send(&second, &link, 60));
    assert!(used + used_by_second > 0.9 && used_by_second > 0.3, "{used} and {used_by_second}");
    assert!(queue < 2 * TARGET, "{queue:?}");
}

#[tokio::test(start_paused = true)]
async fn a_trickle_opens_no_window_for_a_flood() {
    let window = window_at(&bottleneck(4.0 * MBIT, 10), &Arc::default());
    for _ in 0..1000 {
        window.take(window.enter(8 << 10), 8 << 10).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(window.state.lock().stride_bytes <= STRIDE_BYTES_FIRST);
}

#[tokio::test(start_paused = true)]
async fn a_short_message_goes_first_and_chunks_follow_one_another() {
    let (window, start) = (window_at(&bottleneck(1e9, 200), &Arc::default()), Instant::now());
    let ended_after = async |mut len: usize| {
        let position = window.enter(len);
        while len > 0 {
            len -= window.take(position, len).await;
        }
        start.elapsed().as_secs_f64()
    };
    let (first, second, short) = tokio::join!(biased; ended_after(1 << 20), ended_after(1 << 20), ended_after(20_000));
    assert!(short < 0.5 && first + 0.2 < second, "{short} {first} {second}");
}

#[tokio::test(start_paused = true)]
async fn probes_that_nobody_answers_stop_nothing_for_ever() {
    let window = Arc::new(Window::new(Box::new(|| std::future::pending().boxed()), Arc::default()));
    let (start, position) = (Instant::now(), window.enter(usize::MAX));
    for _ in 0..=STRIDES * PIECES {
        window.take(position, usize::MAX).await;
    }
    assert_eq!(start.elapsed(), PROBE_LIMIT);
}
