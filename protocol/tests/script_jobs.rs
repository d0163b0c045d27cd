//! Which agents and bundles a script's job takes.

use starling_fixtures::{OWNER, job, task_set};
use starling_protocol::control::{Applied, ControlEntry, JobEnd, ModelState};
use starling_protocol::deployment::{Bundle, Change, Order, SignedOrder};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::script::{Clients, JobAgents, ScriptSettings};
use starling_protocol::{JobId, Term, Timestamp};

fn of_script(clients: Option<Clients>) -> JobSpec {
    let script = ScriptSettings { functions: [("reward".into(), vec!["f".into()])].into(), ..Default::default() };
    let tasks = vec![task_set("sums", Manifest::of(b"tasks"))];
    JobSpec { script: Some(Box::new(script)), clients, tasks, deployers: vec![OWNER.0], ..job("m".parse().unwrap()) }
}

struct Log(ModelState);

impl Log {
    fn new() -> Self {
        let (model, weights) = ("m".parse().unwrap(), Manifest::of(b"base"));
        let mut log = Self(ModelState::default());
        let (files, roster) = Default::default();
        log.apply(&ControlEntry::ModelCreated { fork: None, model, weights, files, roster });
        log
    }

    fn apply(&mut self, entry: &ControlEntry) {
        assert_eq!(self.0.apply(Term(1), entry), Applied::Yes, "{entry:?}");
    }

    fn submit(&mut self, number: u8, spec: JobSpec) {
        self.apply(&ControlEntry::JobSubmitted { job: JobId([number; 16]), spec: Box::new(spec), at: Timestamp(0) });
    }

    fn end(&mut self, number: u8) {
        self.apply(&ControlEntry::JobEnded { job: JobId([number; 16]), end: JobEnd::Stopped, by: None });
    }

    fn deploy(&mut self, name: &str, percent: u8) -> ControlEntry {
        let bundle = Bundle { name: name.into(), archive: Manifest::of(name.as_bytes()) };
        let (revision, change) = (self.0.agents.revision, Change::Deploy { bundle, percent });
        let order = Order { model: "m".parse().unwrap(), revision, at: Timestamp(0), change };
        let entry = ControlEntry::AgentOrdered(Box::new(SignedOrder::seal(order, &OWNER)));
        self.apply(&entry);
        entry
    }

    fn offered(&self) -> Option<String> {
        Some(self.0.agent_offer(None)?.main.bundle()?.name.clone())
    }
}

#[test]
fn only_a_new_job_with_functions_keeps_agents_out() {
    let agents = [Some(Clients::Own), Some(Clients::Any), None].map(|clients| of_script(clients).agents());
    assert_eq!(agents, [JobAgents::OfScript, JobAgents::Any, JobAgents::Any]);
    let with_variables_only = JobSpec { script: Some(Box::default()), ..of_script(Some(Clients::Own)) };
    assert_eq!(with_variables_only.agents(), JobAgents::Any);
}

#[test]
fn a_scripts_job_takes_no_bundle_that_was_deployed_for_another() {
    let (mut log, own) = (Log::new(), of_script(Some(Clients::Own)));
    log.submit(1, of_script(None));
    log.submit(2, own.clone());
    let earlier = log.deploy("old", 100);
    assert_eq!((log.offered().unwrap(), log.0.agents.kept[0].script_job), ("old".into(), None));
    log.end(1);
    assert_eq!((log.0.apply(Term(1), &earlier), log.offered()), (Applied::Already, None));
    log.deploy("old", 100);
    assert_eq!(log.offered().unwrap(), "old");
    log.end(2);

    log.submit(3, JobSpec { supervised: true, ..own.clone() });
    log.submit(4, JobSpec { warm_start: Some(JobId([3; 16])), ..own });
    log.deploy("new", 10);
    log.end(3);
    assert_eq!(log.offered().unwrap(), "new", "a canary has no bundle of this job to share the groups with");
}
