use super::*;
use starling_protocol::collection::{ClientBacklog, CollectionStatus};
use starling_protocol::{JobId, ModelName};

fn round(version: u64, training: bool, rule: CollectionRule) -> Round {
    let status = CollectionStatus {
        job: JobId([1; 16]),
        version: PolicyVersion(version),
        rule,
        groups_per_step: 1,
        group_size: 2,
        staleness_max: 1,
        training,
        running: 0,
        episodes: 0,
        whole_groups: 0,
        informative_groups: 0,
        clients: vec![ClientBacklog { name: "x".into(), must_agree: true, agrees: true }],
        tasks: vec![],
    };
    Round { model: ModelName::new("m").expect("a valid name"), status }
}

/// The states that a client sees when it asks at these times (milliseconds), each after this answer of the leader.
fn seen(seen: &mut EngineView, story: &[(u64, Result<Round, NoRound>)]) -> Vec<&'static str> {
    let start = Instant::now();
    let mut phases = Vec::new();
    for (at, message) in story {
        let now = start + Duration::from_millis(*at);
        seen.take(message.clone(), now);
        phases.push(seen.view(now).phase.name().trim_start_matches("ENGINE."));
    }
    phases
}

#[test]
fn a_step_that_nobody_saw_is_shown_as_a_weight_sync() {
    let rule = CollectionRule::AnyClientAgrees;
    let story = [
        (0, Err(NoRound::Offline("nothing".into()))),
        (1, Err(NoRound::Booting("the leader loads it".into()))),
        (2, Ok(round(4, false, rule))),
        (1000, Ok(round(5, false, rule))),
        (2400, Ok(round(5, false, rule))),
        (2500, Ok(round(5, false, rule))),
    ];
    let wanted = ["OFFLINE", "BOOTING", "ROLLING", "WEIGHT_SYNCING", "WEIGHT_SYNCING", "ROLLING"];
    assert_eq!(seen(&mut EngineView::default(), &story), wanted);
}

#[test]
fn episodes_go_on_while_a_step_is_trained_unless_clients_decided_on_it() {
    for (rule, meanwhile, after) in [
        (CollectionRule::Groups, "ROLLING", "ROLLING"),
        (CollectionRule::AnyClientAgrees, "ROLLING_POST", "WEIGHT_SYNCING"),
    ] {
        let story = [
            (0, Ok(round(0, false, rule))),
            (100, Ok(round(0, true, rule))),
            (9000, Ok(round(1, true, rule))),
            (10_500, Ok(round(1, true, rule))),
            (11_000, Ok(round(1, false, rule))),
        ];
        let wanted = ["ROLLING", meanwhile, after, meanwhile, "ROLLING"];
        assert_eq!(seen(&mut EngineView::default(), &story), wanted, "{rule:?}");
    }
}

#[test]
fn who_agreed_to_a_step_and_asks_every_five_seconds_sees_it() {
    let mut state = EngineView::default();
    let rule = CollectionRule::AllClientsAgree;
    seen(&mut state, &[(0, Ok(round(0, false, rule)))]);
    state.agreeing.insert("x".into());
    let story = [
        (0, Ok(round(1, false, rule))),
        (5000, Ok(round(1, false, rule))),
        (5999, Ok(round(1, false, rule))),
        (6000, Ok(round(1, false, rule))),
    ];
    assert_eq!(seen(&mut state, &story), ["WEIGHT_SYNCING", "WEIGHT_SYNCING", "WEIGHT_SYNCING", "ROLLING"]);
    assert!(state.agreeing.is_empty(), "it agreed to one step");
}

#[test]
fn a_leader_that_does_not_answer_sends_nobody_away() {
    let rule = CollectionRule::Groups;
    let gone = || Err(NoRound::Unreachable("no leader now".into()));
    let mut state = EngineView::default();
    assert_eq!(seen(&mut state, &[(0, gone())]), ["BOOTING"], "a job may run, and nobody can say");
    assert_eq!(seen(&mut state, &[(0, Ok(round(0, false, rule))), (5000, gone())]), ["ROLLING", "ROLLING"]);
    assert_eq!(state.view(Instant::now()).detail.as_deref(), Some("no leader now"));
    assert_eq!(seen(&mut state, &[(0, Err(NoRound::Offline("stopped".into())))]), ["OFFLINE"]);
}
