//! The findings of `starling doctor`.

use crate::terminal::{Colour, Terminal};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use starling_protocol::words::count;
use std::collections::BTreeMap;

macro_rules! faults {
    ($($fault:ident = $id:literal,)*) => {
        /// Every fault that the doctor knows. `docs/operations/troubleshooting.md` has a row for each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Fault {
            $($fault,)*
        }

        impl Fault {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$fault,)*];

            /// Its stable name, for scripts.
            pub fn id(self) -> &'static str {
                match self {
                    $(Self::$fault => $id,)*
                }
            }
        }
    };
}

faults! {
    Option = "option",
    Outdated = "version-old",
    OlderPeer = "version-peer-old",
    OtherVersion = "version-apart",
    KeyOpen = "identity-open",
    KeyBroken = "identity-broken",
    KeyLost = "identity-lost",
    KeyTwice = "identity-twice",
    Clock = "clock",
    PortTaken = "port-taken",
    PortRefused = "port-refused",
    UdpDropped = "udp-dropped",
    Unreachable = "unreachable",
    QuorumLost = "quorum-lost",
    VoterMissing = "voter-missing",
    NameConflict = "name-conflict",
    Stalled = "stalled",
    NotifyFails = "notify-fails",
    Ticket = "ticket",
    Hidden = "hidden",
    NoDirectWay = "no-direct-way",
    LinkSlow = "link-slow",
    LinkLate = "link-late",
    DiskFull = "disk-full",
    DiskFails = "disk-fails",
    DiskSlow = "disk-slow",
    DiskRemote = "disk-remote",
    MemoryShort = "memory-short",
    MemorySwapped = "memory-swapped",
    GpuUnused = "gpu-unused",
    GpuFails = "gpu-fails",
    GpuBusy = "gpu-busy",
    EngineFails = "engine-fails",
    ModelRefused = "model-refused",
    ProcessorSlow = "processor-slow",
    Threads = "threads",
    OpenFiles = "open-files",
    Sandbox = "sandbox",
    TemplateFails = "template-fails",
    TemplateTools = "template-tools",
    AgentFails = "agent-fails",
    StoreFails = "store-fails",
    StoreCorrupt = "store-corrupt",
    StoreUnchecked = "store-unchecked",
    HttpOpen = "http-open",
    Certificate = "certificate",
    Service = "service",
    JobFile = "job-file",
    JobClients = "job-clients",
    JobJudge = "job-judge",
}

/// A fault with what mends it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Finding {
    pub id: String,
    pub what: String,
    pub effect: String,
    pub remedy: String,
    /// What a program, file or person said that is not Starling's: no bug report has it.
    #[serde(default, rename = "said", skip_serializing_if = "Option::is_none")]
    pub quote: Option<String>,
}

impl Finding {
    pub fn new(fault: Fault, what: impl Into<String>, effect: impl Into<String>, remedy: impl Into<String>) -> Self {
        let (what, effect, remedy) = (what.into(), effect.into(), remedy.into());
        Self { id: fault.id().into(), what, effect, remedy, quote: None }
    }

    /// Adds somebody else's words.
    pub fn saying(self, message: impl Into<String>) -> Self {
        Self { quote: Some(message.into()).filter(|message: &String| !message.trim().is_empty()), ..self }
    }

    /// The fault on one line.
    fn line(&self) -> String {
        let message = self.quote.as_ref().map(|message| format!(" ({})", one_line(message))).unwrap_or_default();
        format!("{}{message}; {}. {}", self.what, self.effect, self.remedy)
    }
}

/// The last line of `said` that has something to say, as programs end with what went wrong, and the first one.
fn one_line(message: &str) -> String {
    let lines: Vec<&str> = message.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    match lines[..] {
        [] => String::new(),
        [only] => only.to_owned(),
        [first, .., last] => format!("{first} … {last}"),
    }
}

/// The outcome of a check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Fault(Finding),
    /// What is as it should be.
    Fine(String),
    /// The check could not look, for this reason. No fault.
    NotMeasured(String),
    /// A risk that holds up nothing yet, with its remedy. No fault.
    Advice(String),
}

/// Something about a check that is no fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Note {
    pub check: String,
    pub what: String,
}

/// What all checks found.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Report {
    pub findings: Vec<Finding>,
    pub not_measured: Vec<Note>,
    pub fine: Vec<Note>,
    /// Risks that hold up nothing yet, each with its remedy.
    #[serde(default)]
    pub advice: Vec<Note>,
}

/// What a running node finds, and what it offers to jobs.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct Diagnosis {
    #[serde(flatten)]
    pub report: Report,
    /// Names of programs that judge for jobs here, and of services outside the mesh.
    #[serde(default)]
    pub judges: Vec<String>,
    #[serde(default)]
    pub services: Vec<String>,
}

impl Report {
    pub fn add(&mut self, check: &str, outcomes: Vec<Outcome>) {
        let note = |what| Note { check: check.to_owned(), what };
        for outcome in outcomes {
            match outcome {
                Outcome::Fault(finding) => self.findings.push(finding),
                Outcome::Fine(what) => self.fine.push(note(what)),
                Outcome::NotMeasured(why) => self.not_measured.push(note(why)),
                Outcome::Advice(what) => self.advice.push(note(what)),
            }
        }
    }

    /// `2 faults found, 3 checks not measured`.
    pub fn verdict(&self) -> String {
        let faults = match self.findings.len() {
            0 => "no fault found".into(),
            n => format!("{} found", count(n as u64, "fault")),
        };
        match self.not_measured.len() {
            0 => faults,
            n => format!("{faults}, {} not measured", count(n as u64, "check")),
        }
    }

    /// A line for each fault and advice, one for each reason for which checks did not look, and the verdict. `verbose` adds what is
    /// fine.
    pub fn text(&self, verbose: bool, terminal: Terminal) -> String {
        let line = |colour, id: &str, what: &str| format!("{} {what}", terminal.paint(colour, &format!("{id:<14}")));
        let mut lines = Vec::new();
        if verbose {
            lines.extend(
                self.fine.iter().map(|note| line(Colour::Soft, "fine", &format!("{}: {}", note.check, note.what))),
            );
        }
        let mut by_reason: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for note in &self.not_measured {
            by_reason.entry(&note.what).or_default().push(&note.check);
        }
        let not = |(why, checks): (&str, Vec<&str>)| {
            line(Colour::Soft, "not measured", &format!("{}: {why}", checks.join(", ")))
        };
        lines.extend(by_reason.into_iter().map(not));
        lines.extend(self.advice.iter().map(|note| line(Colour::Soft, "advice", &note.what)));
        lines.extend(self.findings.iter().map(|found| line(Colour::Alarm, &found.id, &found.line())));
        lines.push(self.verdict());
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// The ids in the first column of the manual's table.
    fn documented() -> BTreeSet<&'static str> {
        let manual = include_str!("../../../../docs/operations/troubleshooting.md");
        let section = manual.split("## Faults that the doctor reports").nth(1).unwrap().split("\n## ").next().unwrap();
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `"));
        rows.filter_map(|row| row.split('`').next()).collect()
    }

    #[test]
    fn the_manual_has_each_fault_and_no_other() {
        let known: BTreeSet<&str> = Fault::ALL.iter().map(|fault| fault.id()).collect();
        assert_eq!(known.len(), Fault::ALL.len(), "no id stands for two faults");
        assert_eq!(documented(), known);
    }

    #[test]
    fn a_fault_is_one_line_and_the_verdict_the_last() {
        let mut report = Report::default();
        assert_eq!(report.text(true, Terminal::default()), "no fault found");
        let fault = Finding::new(Fault::Clock, "the clock is wrong", "leases end early", "Set it.");
        report.add("agent", vec![Outcome::Fault(fault.saying("Traceback:\n  in line 1\nKeyError: 'x'\n"))]);
        report.add("disk", vec![Outcome::Fine("20 GiB free".into()), Outcome::NotMeasured("no node runs".into())]);
        report.add("link", vec![Outcome::NotMeasured("no node runs".into())]);
        let text = report.text(false, Terminal::default());
        assert_eq!(
            text.lines().collect::<Vec<_>>(),
            [
                "not measured   disk, link: no node runs",
                "clock          the clock is wrong (Traceback: … KeyError: 'x'); leases end early. Set it.",
                "1 fault found, 2 checks not measured"
            ]
        );
        assert!(report.text(true, Terminal::default()).starts_with("fine           disk: 20 GiB free\n"));
    }
}
