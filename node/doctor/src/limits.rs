//! Limits of this user and of the process: open files, and sandboxes for other people's agents.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_machine::Capability;
use starling_mesh::Limits;

/// Open files of the store, the logs and the runtime, and of some callers.
const OWN: u64 = 512;
/// Open files of an agent's process.
const PER_AGENT: u64 = 4;

#[derive(Debug)]
struct Facts {
    open_files: Result<u64, String>,
    /// Agents at once.
    agents: u64,
    /// Whether agents run in a sandbox. One that does not work was found with the options.
    is_sandboxed: bool,
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let agent = target.settings.agent.as_ref();
    judge(&Facts {
        open_files: starling_machine::open_files().map_err(|e| e.to_string()),
        agents: agent.map_or(0, |agent| agent.slots as u64),
        is_sandboxed: agent.is_some_and(|agent| agent.sandbox.is_some()),
    })
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let wanted = OWN + Limits::default().connections as u64 + PER_AGENT * facts.agents;
    let files = match &facts.open_files {
        Ok(allowed) if *allowed < wanted => Outcome::Fault(Finding::new(
            Fault::OpenFiles,
            format!("{allowed} files may be open here, connections included, and this node needs {wanted}"),
            "callers and peers are refused when the limit is reached",
            "Raise the hard limit: `ulimit -Hn`, `LimitNOFILE=` of a service, `docker run --ulimit nofile=`.",
        )),
        Ok(allowed) => Outcome::Fine(format!("{allowed} files may be open")),
        Err(why) => Outcome::NotMeasured(why.clone()),
    };
    let sandbox = facts.is_sandboxed.then(|| Outcome::Fine("agents run in a sandbox".into()));
    let absent = [Capability::Sandbox, Capability::FileLimits].into_iter().filter_map(|it| it.check().err());
    let absent = absent.filter(|_| facts.agents > 0).map(|absent| Outcome::Advice(format!("For agents: {absent}.")));
    [Some(files), sandbox].into_iter().flatten().chain(absent).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;

    #[test]
    fn the_number_of_agents_counts() {
        let of = |open_files, agents| ids(&judge(&Facts { open_files: Ok(open_files), agents, is_sandboxed: false }));
        assert_eq!(of(1024, 0), [""; 0]);
        assert_eq!(of(1024, 16), ["open-files"]);
        assert_eq!(of(256, 0), ["open-files"]);
        assert_eq!(of(65_536, 256), [""; 0]);
    }
}
