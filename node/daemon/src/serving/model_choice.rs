//! The models for which a client's agent works. An agent has one reward, so without `--models` it keeps to one model.

use parking_lot::Mutex;
use starling_protocol::ModelName;
use starling_protocol::script::JobAgents;
use starling_protocol::wire::ModelAnnouncement;
use std::time::{Duration, Instant};

/// A starting node hears of the mesh's models one after the other, and must not take the first for the only one.
const ALL_KNOWN_AFTER: Duration = Duration::from_secs(1);

/// The value of `--models`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Models {
    /// The first model for which the agent works, with its forks.
    First,
    All,
    Named(Vec<ModelName>),
}

impl Models {
    /// Deployed agents come with their models, so they serve all by default.
    pub(crate) fn parse(names: &[String], is_deployed: bool) -> anyhow::Result<Self> {
        let named = names.iter().filter(|name| *name != "*").map(|name| name.parse());
        let named: Vec<ModelName> = named.collect::<Result<_, _>>()?;
        Ok(match (names.is_empty(), named.len() < names.len()) {
            (true, _) if !is_deployed => Self::First,
            (false, false) => Self::Named(named),
            _ => Self::All,
        })
    }
}

/// Why an agent asks no leader for episodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NoModel {
    Starting,
    Several(Vec<String>),
    HomeIsIdle(ModelName),
}

impl NoModel {
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Starting => "this node is still learning which models are training".into(),
            Self::Several(models) => format!(
                "several models were training ({}), and `--models` must say which this node's agent is for",
                models.join(", ")
            ),
            Self::HomeIsIdle(model) => {
                format!("no job runs for {model}, with which this node's agent stays; `--models` gives it others")
            }
        }
    }
}

#[derive(Debug)]
enum Home {
    /// With the time at which a model was first known.
    Open(Option<Instant>),
    Model(ModelName),
    /// This lasts, since the job that is left over need not be the agent's.
    Ambiguous(Vec<String>),
}

#[derive(Debug)]
pub struct ModelChoice {
    models: Models,
    home: Mutex<Home>,
}

impl ModelChoice {
    pub(crate) fn new(models: Models) -> Self {
        Self { models, home: Mutex::new(Home::Open(None)) }
    }

    /// The models of `--models`, if it names any.
    pub(crate) fn named(&self) -> &[ModelName] {
        if let Models::Named(named) = &self.models { named } else { &[] }
    }

    /// The models among `known` whose leaders the agent asks for episodes.
    pub(crate) fn choose(&self, known: &[ModelAnnouncement], now: Instant) -> Result<Vec<ModelName>, NoModel> {
        let running = || known.iter().filter(|it| it.running_job.is_some()).map(|it| it.model.clone());
        let family = |home: &ModelName| -> Vec<ModelName> {
            running().filter(|model| ancestry(model, known).any(|it| it == *home)).collect()
        };
        match &self.models {
            Models::All => return Ok(running().collect()),
            Models::Named(named) => return Ok(running().filter(|model| model.is_among(named)).collect()),
            Models::First => {}
        }
        let mut home = self.home.lock();
        match &mut *home {
            Home::Model(home) => {
                Some(family(home)).filter(|it| !it.is_empty()).ok_or_else(|| NoModel::HomeIsIdle(home.clone()))
            }
            Home::Ambiguous(models) => Err(NoModel::Several(models.clone())),
            Home::Open(_) if known.is_empty() => Ok(Vec::new()),
            Home::Open(since) => {
                let is_starting = now < *since.get_or_insert(now) + ALL_KNOWN_AFTER;
                let mut roots: Vec<_> = open_to_agents(known).map(|model| root_of(model, known)).collect();
                roots.sort_unstable();
                roots.dedup();
                match &roots[..] {
                    // Their leaders say why they have nothing for this agent.
                    [] => Ok(running().collect()),
                    _ if is_starting => Err(NoModel::Starting),
                    [only] => Ok(family(only)),
                    _ => {
                        let names: Vec<_> = roots.iter().map(ToString::to_string).collect();
                        *home = Home::Ambiguous(names.clone());
                        Err(NoModel::Several(names))
                    }
                }
            }
        }
    }

    /// Notes that the agent has got an episode of `model`.
    pub(crate) fn note_work(&self, model: &ModelName, known: &[ModelAnnouncement]) {
        let mut home = self.home.lock();
        if self.models == Models::First && matches!(*home, Home::Open(_)) {
            let model = root_of(model, known);
            tracing::info!(%model, "this node's agent stays with this model and its forks; `--models` gives it others");
            *home = Home::Model(model);
        }
    }
}

fn open_to_agents(known: &[ModelAnnouncement]) -> impl Iterator<Item = &ModelName> {
    known.iter().filter(|it| it.running_job.is_some() && it.agents == JobAgents::Any).map(|it| &it.model)
}

/// The model that `model` counts as, the one from which that was forked, and so on.
fn ancestry<'a>(model: &ModelName, known: &'a [ModelAnnouncement]) -> impl Iterator<Item = ModelName> + use<'a> {
    let parent = |model: &ModelName| Some(known.iter().find(|it| it.model == *model)?.fork_of.as_ref()?.original());
    std::iter::successors(Some(model.original()), parent).take(known.len() + 1)
}

/// The earliest ancestor of `model` that is training too, or else the model that it counts as.
fn root_of(model: &ModelName, known: &[ModelAnnouncement]) -> ModelName {
    let trains = |model: &ModelName| open_to_agents(known).any(|it| it.original() == *model);
    ancestry(model, known).filter(trains).last().unwrap_or_else(|| model.original())
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::{JobId, PolicyVersion};

    fn training(name: &str, fork_of: Option<&str>) -> ModelAnnouncement {
        ModelAnnouncement {
            model: name.parse().unwrap(),
            id: None,
            branch: Default::default(),
            voters: Vec::new(),
            leader: None,
            version: PolicyVersion(0),
            running_job: Some(JobId([1; 16])),
            running_run: None,
            dropped: false,
            roster: 0,
            trusts_strangers: false,
            blocker: None,
            checks_strangers: false,
            volunteers: None,
            quiet: false,
            log_len: 0,
            agents: JobAgents::Any,
            fork_of: fork_of.map(|name| name.parse().unwrap()),
            feedback: None,
        }
    }

    fn choice(names: &[&str]) -> ModelChoice {
        ModelChoice::new(Models::parse(&names.iter().map(ToString::to_string).collect::<Vec<_>>(), false).unwrap())
    }

    /// The choice of a node that has known the models for a while.
    fn chosen(choice: &ModelChoice, known: &[ModelAnnouncement]) -> Result<String, NoModel> {
        let _starting = choice.choose(known, Instant::now());
        let models = choice.choose(known, Instant::now() + ALL_KNOWN_AFTER)?;
        Ok(models.iter().map(ModelName::as_str).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn an_agent_stays_with_its_first_model_and_that_models_forks_and_copies() {
        let of_script = ModelAnnouncement { agents: JobAgents::OfScript, ..training("s", None) };
        let of_callers = ModelAnnouncement { agents: JobAgents::None, ..training("c", None) };
        let (agent, first) = (choice(&[]), [training("f", Some("a")), training("a", None), of_script, of_callers]);
        assert_eq!(chosen(&agent, &first).unwrap(), "f a");
        agent.note_work(&first[0].model, &first);
        let idle = ModelAnnouncement { running_job: None, ..training("f", Some("a")) };
        let later = [training("b", None), idle, training("g/evaluation", None), training("g", Some("f"))];
        assert_eq!(chosen(&agent, &later).unwrap(), "g/evaluation g");
        assert_eq!(chosen(&agent, &[training("a/copy-2", None)]).unwrap(), "a/copy-2");
        assert_eq!(chosen(&agent, &later[..2]), Err(NoModel::HomeIsIdle("a".parse().unwrap())));
    }

    #[test]
    fn an_agent_that_finds_several_models_takes_none_unless_it_is_told() {
        let (agent, known) = (choice(&[]), [training("a", None), training("b", None), training("b/copy-2", None)]);
        assert_eq!(agent.choose(&known[..1], Instant::now()), Err(NoModel::Starting));
        let several = Err(NoModel::Several(vec!["a".into(), "b".into()]));
        assert_eq!(chosen(&agent, &known), several);
        assert_eq!(chosen(&agent, &known[..1]), several, "the job that is left may be the wrong one");
        assert_eq!(chosen(&choice(&["b"]), &known).unwrap(), "b b/copy-2");
        assert_eq!(chosen(&choice(&["*"]), &known).unwrap(), "a b b/copy-2");
        assert_eq!(Models::parse(&[], true).unwrap(), Models::All);
    }
}
