//! Records when steps commit, and finds the times without a step that no fault explains.

use crate::deadline::Deadline;
use crate::faults::{CLIENTS, is_server};
use crate::log::Log;
use crate::watch::{self, Board, NodeView};
use serde_json::json;
use starling_tests::MODEL;
use std::rc::Rc;
use std::time::Duration;

/// The longest time without a step while the mesh could train. Waits for a processor do not count.
pub(crate) const STALL_LIMIT: Duration = Duration::from_secs(60);
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// A server that was suspended during a request must not hide the steps of the others.
const ANSWER_LIMIT: Duration = Duration::from_secs(1);

pub(crate) async fn watch(board: Board, log: Rc<Log>, client: reqwest::Client) {
    let mut steps = 0;
    let mut wait: Option<Deadline> = None;
    let mut is_reported = false;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        let nodes = board.borrow().clone();
        let seen = committed_steps(&nodes, &client).await;
        let has_committed = seen > steps;
        if has_committed {
            steps = seen;
            let waited_s = wait.as_ref().map(|wait| wait.elapsed().as_secs_f64());
            log.record("committed", &json!({ "steps": steps, "waited_s": waited_s }));
        }
        if has_committed || !can_train(&nodes) {
            (wait, is_reported) = (None, false);
            continue;
        }
        let pids: Vec<u32> = nodes.iter().filter_map(|node| node.pid).collect();
        let wait = wait.get_or_insert_with(|| Deadline::new(STALL_LIMIT, &pids));
        if wait.is_over(&pids) && !std::mem::replace(&mut is_reported, true) {
            let why = format!(
                "no step after step {steps} for {:.0?}, although a quorum, a trainer and a client reach each other",
                wait.elapsed()
            );
            log.event("violation", &json!({ "what": "a stall", "why": why, "stalled": true }));
        }
    }
}

/// The steps of all jobs, on the server that knows the most.
async fn committed_steps(nodes: &[NodeView], client: &reqwest::Client) -> u64 {
    let route = format!("/jobs?progress_of={MODEL}");
    let mut most = 0;
    for (_, server) in nodes.iter().enumerate().filter(|(place, node)| is_server(*place) && node.answers) {
        if let Ok(Ok(list)) = tokio::time::timeout(ANSWER_LIMIT, watch::get(client, server, &route)).await {
            let jobs = list["jobs"].as_array().into_iter().flatten();
            most = most.max(jobs.filter_map(|job| job["steps"].as_u64()).sum());
        }
    }
    most
}

/// Whether one side of the network has a majority of the voters with a server among them, and a client.
fn can_train(nodes: &[NodeView]) -> bool {
    let groups = nodes.iter().filter(|node| node.answers).filter_map(|node| node.group.as_ref());
    let Some(group) = groups.max_by_key(|group| (group.version, group.term)) else { return false };
    (0..2).any(|side| {
        let is_there = |place: &usize| nodes[*place].answers && !nodes[*place].is_cut_from[side];
        let voters: Vec<usize> =
            (0..nodes.len()).filter(is_there).filter(|place| group.voters.contains(&nodes[*place].id)).collect();
        2 * voters.len() > group.voters.len() && voters.into_iter().any(is_server) && CLIENTS.iter().any(is_there)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::NODES;
    use crate::watch::GroupView;

    #[test]
    fn only_a_side_with_a_quorum_a_trainer_and_a_client_has_to_train() {
        let trains = |voters: &[usize], off: &[usize], second_side: &[usize]| {
            let group = GroupView { version: 1, term: 1, voters: voters.iter().map(usize::to_string).collect() };
            let node = |place: usize| NodeView {
                id: place.to_string(),
                answers: !off.contains(&place),
                is_cut_from: [second_side.contains(&place), !second_side.contains(&place)],
                group: Some(group.clone()),
                ..NodeView::default()
            };
            can_train(&(0..NODES).map(node).collect::<Vec<_>>())
        };
        assert!(trains(&[0, 1, 2], &[0], &[]));
        assert!(trains(&[0, 1, 3], &[], &[1, 3, 5]));
        assert!(!trains(&[0, 1, 2], &[0, 1], &[]), "the nodes that run have too few votes");
        assert!(!trains(&[0, 1, 2, 3], &[], &[0, 1, 4]), "half of the votes are no majority");
        assert!(!trains(&[0, 1, 2], &[], &[0, 1]), "the quorum has no client");
        assert!(!trains(&[3], &[], &[]), "a witness does not train");
    }
}
