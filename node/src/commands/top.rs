//! `starling top`: the mesh and its jobs, live in the terminal, from the same records as the page.

mod draw;
mod keys;
mod snapshot;

use anyhow::Context;
use draw::{draw, plain_picture};
use keys::{Keys, View};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyEventKind};
use snapshot::Snapshot;
use starling_api::client::AdminClient;
use starling_machine::shutdown::Signals;
use std::io::{IsTerminal, Write};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Pause between two looks at the node.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often the thread that reads keys checks whether anybody still wants them.
const KEYS_BEAT: Duration = Duration::from_millis(100);
/// Keys that wait to be obeyed: more than a person types between two drawings.
const KEYS_MAX: usize = 64;

/// `top`.
///
/// # Errors
/// When no node runs, or the terminal cannot be used.
pub async fn top(client: &AdminClient) -> anyhow::Result<()> {
    let mut view = View::default();
    let snapshot = Snapshot::look(client, &view, &Snapshot::default()).await?;
    if !std::io::stdout().is_terminal() || !std::io::stdin().is_terminal() {
        return match writeln!(std::io::stdout(), "{}", plain_picture(&snapshot)?) {
            Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => Ok(()),
            written => Ok(written?),
        };
    }
    let mut screen = Screen::open()?;
    watch(client, &mut view, snapshot, &mut screen).await
}

/// Draws until the user has seen enough.
async fn watch(
    client: &AdminClient,
    view: &mut View,
    mut snapshot: Snapshot,
    screen: &mut Screen,
) -> anyhow::Result<()> {
    let mut signals = Signals::with_hangup()?;
    let mut beat = tokio::time::interval(LOOK_EVERY);
    loop {
        screen.terminal.draw(|frame| draw(frame, &snapshot, view))?;
        tokio::select! {
            event = screen.events.recv() => match event.context("the terminal's input has ended")? {
                Event::Key(key) if key.kind != KeyEventKind::Release && view.press(key, &snapshot) == Keys::End => {
                    return Ok(());
                }
                // Whatever else was pressed, or a new size, is drawn now.
                _ => {}
            },
            _ = beat.tick() => {
                // A terminal may go without a signal.
                if !std::io::stdin().is_terminal() {
                    return Ok(());
                }
                match Snapshot::look(client, view, &snapshot).await {
                    Ok(news) => snapshot = news,
                    Err(why) => snapshot.lost = Some(format!("{why:#}")),
                }
            }
            () = signals.next() => return Ok(()),
        }
    }
}

/// The terminal while it is ours; it is given back as it was, whatever ends the command.
struct Screen {
    terminal: DefaultTerminal,
    events: mpsc::Receiver<Event>,
    reader: Option<JoinHandle<()>>,
}

impl Screen {
    fn open() -> anyhow::Result<Self> {
        let terminal = ratatui::try_init().inspect_err(|_| ratatui::restore()).context("cannot use this terminal")?;
        let (keys, events) = mpsc::channel(KEYS_MAX);
        let reader = std::thread::spawn(move || {
            while !keys.is_closed() {
                match event::poll(KEYS_BEAT) {
                    Ok(false) => {}
                    Ok(true) if event::read().is_ok_and(|event| keys.blocking_send(event).is_ok()) => {}
                    Ok(true) | Err(_) => return,
                }
            }
        });
        Ok(Self { terminal, events, reader: Some(reader) })
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // The reader must not take the keys that are typed for the shell.
        self.events.close();
        let (reader, begun) = (self.reader.take(), Instant::now());
        // crossterm reads for ever from a terminal that is gone.
        while reader.as_ref().is_some_and(|reader| !reader.is_finished()) && begun.elapsed() < 5 * KEYS_BEAT {
            std::thread::sleep(KEYS_BEAT / 10);
        }
        ratatui::restore();
    }
}
