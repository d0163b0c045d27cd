//! The kind of option that a start refuses, so that the doctor can name the fault and go on without that option.

use std::fmt;

/// The options that an error is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refused {
    /// `--http` beyond loopback, or `--cors *`, without `--http-token`.
    HttpWithoutToken,
    /// `--tls-cert` or `--tls-key`.
    Certificate,
    /// Another option of the HTTP port.
    Http,
    /// The sandbox that the agents need does not work on this machine.
    Sandbox,
    /// Another option of the agents or of external services.
    Agents,
}

impl Refused {
    /// The options that `error` is about; `None` for all others.
    #[must_use]
    pub fn of(error: &anyhow::Error) -> Option<Self> {
        error.downcast_ref::<Marked>().map(|marked| marked.0)
    }

    /// Marks an error, unless it has a more specific mark. Its messages stay as they are.
    pub(crate) fn mark(self, error: anyhow::Error) -> anyhow::Error {
        if error.is::<Marked>() { error } else { Marked(self, error).into() }
    }
}

#[derive(Debug)]
struct Marked(Refused, anyhow::Error);

impl fmt::Display for Marked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.1)
    }
}

impl std::error::Error for Marked {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.1.source()
    }
}
