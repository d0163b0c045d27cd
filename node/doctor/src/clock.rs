//! This machine's clock against those of other members, which are asked for their time.

use super::target::Target;
use futures::future::join_all;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::types::waits::Reason;
use starling_daemon::node::Node;
use starling_protocol::words::count;
use std::time::Duration;

/// Shortest default of leases: by a clock that is further off, they are over when they begin.
const LEASE: Duration = Duration::from_secs(60);
/// Members whose clocks are compared: half of them may be wrong.
const PEERS_MAX: usize = 5;
pub(super) const EFFECT: &str = "leases, invitations and the ages of steps and rollouts are judged wrongly";
pub(super) const REMEDY: &str = starling_machine::remedy::SET_CLOCK;

#[derive(Debug, Default)]
struct Facts {
    /// Milliseconds by which this clock is ahead of each peer's.
    ahead_ms: Vec<i64>,
    /// What the membership says of clocks that are days apart: such members do not even exchange records.
    trouble: Option<String>,
    has_peers: bool,
}

pub(super) async fn look(target: &Target) -> Vec<Outcome> {
    match &target.node {
        Some(node) => judge(&read(node).await),
        None => vec![Outcome::NotMeasured(super::NO_NODE.into())],
    }
}

async fn read(node: &Node) -> Facts {
    let (core, membership) = (&node.core, node.core.membership());
    let trouble = super::waits_for(node, Reason::ClockWrong).pop();
    let connected = core.transport().connected().into_iter().filter(|peer| membership.is_live(*peer));
    let asked = connected.take(PEERS_MAX).map(|peer| core.ahead_of(peer));
    let ahead_ms = join_all(asked).await.into_iter().flatten().collect();
    Facts { ahead_ms, trouble, has_peers: membership.live_count() > 1 }
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let (effect, remedy) = (EFFECT, REMEDY);
    if let Some(trouble) = &facts.trouble {
        return vec![Outcome::Fault(Finding::new(Fault::Clock, trouble, effect, remedy))];
    }
    let mut sorted = facts.ahead_ms.clone();
    sorted.sort_unstable();
    let Some(median) = sorted.get(sorted.len() / 2).copied() else {
        return vec![match facts.has_peers {
            true => Outcome::NotMeasured("no other member reports its time".into()),
            false => Outcome::Fine("there is no other member's clock to compare with".into()),
        }];
    };
    let by = Duration::from_millis(median.unsigned_abs());
    if by < LEASE {
        return vec![Outcome::Fine(format!(
            "{:.1} s from those of {}",
            by.as_secs_f64(),
            count(sorted.len(), "member")
        ))];
    }
    let side = if median > 0 { "ahead of" } else { "behind" };
    let (whose, remedy) = match sorted.len() {
        1 | 2 => ("that of another member", format!("One of the two is wrong. {remedy}")),
        _ => ("those of most members", remedy.to_owned()),
    };
    let what = format!("this machine's clock is {} s {side} {whose}", by.as_secs());
    vec![Outcome::Fault(Finding::new(Fault::Clock, what, effect, remedy))]
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;

    #[test]
    fn a_clock_is_judged_by_the_median_of_its_peers() {
        let of = |ahead_ms: &[i64]| judge(&Facts { ahead_ms: ahead_ms.to_vec(), has_peers: true, trouble: None });
        assert_eq!(ids(&of(&[200, -300, 900_000])), [""; 0], "one of three is wrong itself");
        for (ahead, message) in [
            (vec![61_000], "61 s ahead of that of another member"),
            (vec![-3_600_000, -3_600_100, 5], "3600 s behind those of most members"),
        ] {
            let found = of(&ahead);
            assert_eq!(ids(&found), ["clock"]);
            assert!(format!("{found:?}").contains(message), "{found:?}");
        }
        assert!(matches!(of(&[])[..], [Outcome::NotMeasured(_)]));
        let apart = Facts { trouble: Some("this node's clock is 3 days ahead".into()), ..Facts::default() };
        assert_eq!(ids(&judge(&apart)), ["clock"]);
    }
}
