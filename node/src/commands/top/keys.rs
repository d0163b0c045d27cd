//! What is shown, and how keys change it.

use super::snapshot::Snapshot;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// The pages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Page {
    #[default]
    Now,
    Mesh,
    Jobs,
}

impl Page {
    pub(super) const ALL: [Self; 3] = [Self::Now, Self::Mesh, Self::Jobs];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Now => "Now",
            Self::Mesh => "Mesh",
            Self::Jobs => "Jobs",
        }
    }

    fn moved(self, by: usize) -> Self {
        let at = Self::ALL.iter().position(|page| *page == self).unwrap_or_default();
        Self::ALL[(at + by) % Self::ALL.len()]
    }
}

/// What a key led to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keys {
    GoOn,
    End,
}

/// What the user looks at.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct View {
    pub(super) page: Page,
    /// The chosen row.
    pub(super) row: usize,
    /// Rows must have this text.
    pub(super) filter: String,
    /// Whether keys go into the filter.
    pub(super) types: bool,
}

impl View {
    /// Obeys a key.
    pub(super) fn press(&mut self, key: KeyEvent, snapshot: &Snapshot) -> Keys {
        if key.modifiers.contains(KeyModifiers::CONTROL) && key.code == KeyCode::Char('c') {
            return Keys::End;
        }
        if self.types {
            match key.code {
                KeyCode::Char(letter) => self.filter.push(letter),
                KeyCode::Backspace => drop(self.filter.pop()),
                KeyCode::Esc => (self.types, self.filter) = (false, String::new()),
                KeyCode::Enter => self.types = false,
                _ => {}
            }
            self.row = 0;
            return Keys::GoOn;
        }
        let last = snapshot.rows(self).saturating_sub(1);
        match key.code {
            KeyCode::Char('q') => return Keys::End,
            KeyCode::Char('/') => self.types = true,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Right | KeyCode::Tab => (self.page, self.row) = (self.page.moved(1), 0),
            KeyCode::Left | KeyCode::BackTab => (self.page, self.row) = (self.page.moved(Page::ALL.len() - 1), 0),
            KeyCode::Down => self.row += 1,
            KeyCode::Up => self.row = self.row.saturating_sub(1),
            KeyCode::PageDown => self.row += 10,
            KeyCode::PageUp => self.row = self.row.saturating_sub(10),
            KeyCode::Home => self.row = 0,
            KeyCode::End => self.row = last,
            _ => {}
        }
        self.row = self.row.min(last);
        Keys::GoOn
    }

    /// Whether a row with these words is shown.
    pub(super) fn fits(&self, words: &str) -> bool {
        words.to_lowercase().contains(&self.filter.to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::examples::job;
    use starling_api::types::jobs::{JobEntry, JobList};

    fn press(view: &mut View, keys: &[KeyCode]) -> Keys {
        let jobs = JobList { jobs: [job(1, "quick"), job(2, "slow")].map(JobEntry::Known).into() };
        let snapshot = Snapshot { jobs, ..Snapshot::default() };
        keys.iter().fold(Keys::GoOn, |_, code| view.press(KeyEvent::from(*code), &snapshot))
    }

    #[test]
    fn arrows_move_and_letters_filter() {
        let mut view = View::default();
        press(&mut view, &[KeyCode::Left, KeyCode::Down, KeyCode::Down]);
        assert_eq!((view.page, view.row), (Page::Jobs, 1), "there are two rows");
        assert_eq!(press(&mut view, &[KeyCode::Char('/'), KeyCode::Char('q')]), Keys::GoOn, "a letter of the filter");
        assert!(view.fits("QUICK") && !view.fits("slow") && view.types);
        press(&mut view, &[KeyCode::Enter, KeyCode::Right]);
        assert_eq!(view.page, Page::Now);
        assert_eq!(press(&mut view, &[KeyCode::Char('q')]), Keys::End);
        let stop = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(View { types: true, ..view }.press(stop, &Snapshot::default()), Keys::End);
    }
}
