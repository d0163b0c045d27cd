//! The interface of `namespaces.rs` for systems other than Linux, where every call is refused.
#![expect(clippy::missing_errors_doc, reason = "always")]

use crate::{Absent, Capability};
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

pub fn enter_cgroup(_: &mut Command, _: &Path) -> io::Result<()> {
    Err(Absent(Capability::ControlGroups).into())
}

#[derive(Debug)]
pub struct SandboxGate(std::convert::Infallible);

impl SandboxGate {
    pub fn attach(_: &mut Command) -> io::Result<Self> {
        Err(Absent(Capability::Sandbox).into())
    }

    pub fn open(self, _: u16, _: fn(&str) -> Option<u64>) -> io::Result<TcpListener> {
        match self.0 {}
    }
}
