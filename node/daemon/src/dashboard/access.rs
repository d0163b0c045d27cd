//! Who may look at the page, and who may act on it: links, and the pages that they opened.
//!
//! A link's code buys a session: a cookie, and a key that only the page's own script knows. Browsers send cookies to
//! every port of a host, so another program on this machine may read the cookie; without the key it is worth nothing.

use serde::{Deserialize, Serialize};
use starling_protocol::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// Time within which an owner's link is to be opened.
const LINK_TIME: Duration = Duration::from_secs(600);
/// How long a page that it opened stays open.
const SESSION_TIME: Duration = Duration::from_secs(7 * 86_400);
/// How long a link for readers is valid, and all pages that it opened.
const READERS_TIME: Duration = Duration::from_secs(86_400);
/// Most links and most open pages: 1,088 × some 200 bytes = 0.2 MiB. Those that end first make room.
const LINKS_MAX: usize = 64;
const SESSIONS_MAX: usize = 1024;

/// What somebody with a link may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Rights {
    /// See everything, and act.
    Owner,
    /// Look, at texts of episodes and at addresses only `with_texts`.
    Reader { with_texts: bool },
}

impl Rights {
    pub(super) fn may_act(self) -> bool {
        self == Self::Owner
    }

    pub(super) fn sees_texts(self) -> bool {
        self != Self::Reader { with_texts: false }
    }
}

/// All that was given out. Of each secret it has the hash alone, so that its file opens nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Access {
    links: BTreeMap<String, Link>,
    sessions: BTreeMap<String, Session>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Link {
    rights: Rights,
    ends: Timestamp,
    /// The session that an owner's link has opened; it opens no other.
    opened: Option<String>,
}

/// A page in somebody's browser.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Session {
    pub(super) rights: Rights,
    pub(super) ends: Timestamp,
}

/// The two halves of a session's secret.
#[derive(Debug)]
pub(super) struct Keys {
    pub(super) cookie: String,
    pub(super) key: String,
}

/// Why a link opens nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Closed {
    /// It is not known: too old, revoked, or never given.
    Unknown,
    /// It was used before. As one of the two users may be a thief, the page that it opened is closed.
    UsedTwice { closed_session: bool },
}

impl Access {
    /// A new link's code, and its end.
    pub(super) fn link(&mut self, rights: Rights, now: Timestamp) -> (String, Timestamp) {
        self.forget(now);
        let ends = now + if rights.may_act() { LINK_TIME } else { READERS_TIME };
        make_room(&mut self.links, LINKS_MAX, |link| link.ends);
        let code = secret();
        self.links.insert(hash(&code), Link { rights, ends, opened: None });
        (code, ends)
    }

    /// Opens a page by a link's code.
    pub(super) fn open(&mut self, code: &str, now: Timestamp) -> Result<(Keys, Session), Closed> {
        self.forget(now);
        let link = self.links.get_mut(&hash(code)).ok_or(Closed::Unknown)?;
        if let Some(opened) = &link.opened {
            return Err(Closed::UsedTwice { closed_session: self.sessions.remove(opened).is_some() });
        }
        let keys = Keys { cookie: secret(), key: secret() };
        let id = keys.id();
        let ends = if link.rights.may_act() { now + SESSION_TIME } else { link.ends };
        let session = Session { rights: link.rights, ends };
        // Readers share their link.
        link.opened = link.rights.may_act().then(|| id.clone());
        make_room(&mut self.sessions, SESSIONS_MAX, |session| session.ends);
        self.sessions.insert(id, session);
        Ok((keys, session))
    }

    /// The session that both halves of its secret name.
    pub(super) fn session(&self, keys: &Keys, now: Timestamp) -> Option<Session> {
        self.sessions.get(&keys.id()).copied().filter(|session| now < session.ends)
    }

    /// Ends all links and closes all pages; returns how many of each there were.
    pub(super) fn revoke(&mut self, now: Timestamp) -> (usize, usize) {
        self.forget(now);
        let links = self.links.values().filter(|link| link.opened.is_none()).count();
        let pages = self.sessions.len();
        *self = Self::default();
        (links, pages)
    }

    fn forget(&mut self, now: Timestamp) {
        self.links.retain(|_, link| now < link.ends);
        self.sessions.retain(|_, session| now < session.ends);
    }
}

impl Keys {
    fn id(&self) -> String {
        hash(&format!("{}.{}", self.cookie, self.key))
    }
}

fn make_room<T>(all: &mut BTreeMap<String, T>, max: usize, ends: impl Fn(&T) -> Timestamp) {
    while all.len() >= max
        && let Some(first) = all.iter().min_by_key(|(_, one)| ends(one)).map(|(id, _)| id.clone())
    {
        all.remove(&first);
    }
}

/// 256 random bits.
fn secret() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}

/// Its time tells nothing: who looks a hash up cannot choose it.
fn hash(secret: &str) -> String {
    blake3::hash(secret.as_bytes()).to_hex().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp(1_000_000);
    const READER: Rights = Rights::Reader { with_texts: false };

    #[test]
    fn an_owners_link_opens_one_page() {
        let mut access = Access::default();
        let (code, _) = access.link(Rights::Owner, NOW);
        let (keys, session) = access.open(&code, NOW).unwrap();
        assert_eq!(access.session(&keys, NOW), Some(session));
        assert!(session.rights.may_act() && session.rights.sees_texts());
        let half = Keys { cookie: keys.cookie.clone(), key: secret() };
        assert_eq!(access.session(&half, NOW), None, "the cookie alone opens nothing");
        assert_eq!(access.session(&keys, NOW + SESSION_TIME), None);
        // Whoever came first may have stolen it.
        assert_eq!(access.open(&code, NOW).unwrap_err(), Closed::UsedTwice { closed_session: true });
        assert_eq!(access.session(&keys, NOW), None);
        let (late, ends) = access.link(Rights::Owner, NOW);
        assert_eq!(access.open(&late, ends).unwrap_err(), Closed::Unknown);
    }

    #[test]
    fn readers_share_a_link_for_a_day_or_until_it_is_revoked() {
        let mut access = Access::default();
        let (code, ends) = access.link(READER, NOW);
        let pages = [(), ()].map(|()| access.open(&code, NOW + Duration::from_secs(60)).unwrap());
        for (keys, session) in &pages {
            assert!(!session.rights.may_act() && !session.rights.sees_texts() && session.ends == ends);
            assert!(access.session(keys, NOW).is_some() && access.session(keys, ends).is_none());
        }
        assert_eq!(access.revoke(NOW), (1, 2));
        assert_eq!(access.session(&pages[0].0, NOW), None);
        assert_eq!(access.open(&code, NOW).unwrap_err(), Closed::Unknown);
    }

    #[test]
    fn what_is_kept_has_no_secret_and_a_bound() {
        let mut access = Access::default();
        let first = access.link(READER, NOW).0;
        let keys = access.open(&first, NOW).unwrap().0;
        let kept = serde_json::to_string(&access).unwrap();
        assert!([&first, &keys.cookie, &keys.key].iter().all(|secret| !kept.contains(*secret)), "{kept}");
        assert_eq!(serde_json::from_str::<Access>(&kept).unwrap(), access);
        for later in 1..=LINKS_MAX as u64 {
            access.link(READER, Timestamp(NOW.0 + later));
        }
        assert_eq!(access.links.len(), LINKS_MAX);
        assert_eq!(access.open(&first, NOW).unwrap_err(), Closed::Unknown, "the oldest made room");
    }
}
