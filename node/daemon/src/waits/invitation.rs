//! What a node may do in each model, and what it lacks an invitation for.

use crate::node::Node;
use starling_protocol::control::ModelState;
use starling_protocol::record::Role;
use starling_protocol::roster::Strangers;
use starling_protocol::{ModelName, NodeId};

/// What the status says of people: what this node may not do although it should, then what is good to know.
pub(crate) fn standing(node: &Node) -> (Vec<String>, Vec<String>) {
    let (core, mut lacks, mut facts) = (&node.core, Vec::new(), Vec::new());
    let should_vote = core.has(Role::Server) || core.has(Role::Witness);
    let models = core.models().list();
    if models.is_empty() && !core.models().with_private().is_empty() {
        let message = "this node is not authorized: it came without an invitation, and no job takes untrusted nodes; \
                       join with a `starling ticket` of a member";
        match (core.has(Role::Server), should_vote) {
            (true, _) => facts.push("this node is a volunteer, and waits for a job that takes volunteers".into()),
            (false, true) => lacks.push(message.into()),
            (false, false) => facts.push(message.into()),
        }
    }
    for announced in models {
        let strangers = announced.strangers();
        let model = announced.model;
        if core.is_volunteer(&model) {
            facts.push(match strangers {
                _ if !core.groups().may_serve(&model) => {
                    format!("this node does not serve {model}, because --serve-models does not list it")
                }
                Strangers::Checked => {
                    format!("this node is a volunteer for {model}: the trainer checks each token that it generates")
                }
                _ if strangers.may_serve() => format!("this node is a volunteer for {model}"),
                _ => format!(
                    "this node is a volunteer, and waits for a job that trains the model {model} with volunteers"
                ),
            });
        } else if let Some(why) = core.why_unauthorized(&model) {
            let message = format!("this node is not authorized for {model}: {why}");
            if should_vote { lacks.push(message) } else { facts.push(message) }
        }
        if let Some(state) = core.groups().state(&model) {
            facts.extend(new_owners(&model, &state.borrow()));
            facts.extend(taken_from_strangers(&state.borrow()));
        }
    }
    (lacks, facts)
}

/// Owners that the first leader named for a model of a former release, until one of them decides something.
fn new_owners(model: &ModelName, state: &ModelState) -> Option<String> {
    let roster = &state.roster;
    let is_old = state.jobs.iter().any(|job| job.spec.strangers == Strangers::Unsaid);
    let owners: Vec<String> = roster.owners.iter().map(NodeId::short).collect();
    (is_old && roster.decisions == 0 && !owners.is_empty()).then(|| {
        format!(
            "{model} had no owner, and has {} now: `starling member list` shows the permissions, and `starling owner \
             export FILE` keeps a spare key",
            owners.join(", ")
        )
    })
}

fn taken_from_strangers(state: &ModelState) -> Option<String> {
    let job = state.running_job()?;
    let name = &job.spec.name;
    match job.spec.strangers {
        Strangers::Trusted => Some(format!("job {name} trains on work from untrusted nodes, which nobody checks")),
        Strangers::Unsaid => Some(format!(
            "job {name} was submitted under a release that trusted every node, and trains on work from all nodes: submit it again \
             to exclude untrusted ones"
        )),
        Strangers::Off | Strangers::Checked | Strangers::Newer => None,
    }
}
