//! An episode as environment variables, by the names that SDKs and coding agents look for.

use crate::config::RunnerConfig;
use crate::host::EpisodeStart;

/// Variables that lead to Anthropic's API. If the node's user gives an agent one of these, the agent is to reach
/// another service than the episode's model, and the runner sets none of them.
const WAYS_TO_ANTHROPIC: [&str; 4] =
    ["ANTHROPIC_BASE_URL", "ANTHROPIC_API_KEY", "ANTHROPIC_AUTH_TOKEN", "CLAUDE_CODE_OAUTH_TOKEN"];
/// Variables in which Claude Code looks for its models: the session's, and those behind its own model names, which it
/// uses for side tasks and sub-agents.
const CLAUDE_CODES_MODELS: [&str; 5] = [
    "ANTHROPIC_MODEL",
    "ANTHROPIC_DEFAULT_FABLE_MODEL",
    "ANTHROPIC_DEFAULT_OPUS_MODEL",
    "ANTHROPIC_DEFAULT_SONNET_MODEL",
    "ANTHROPIC_DEFAULT_HAIKU_MODEL",
];

/// The variables of an episode, for a process that runs only this episode.
pub(crate) fn of_episode(start: &EpisodeStart, config: &RunnerConfig) -> Vec<(&'static str, String)> {
    let mut env = vec![
        ("OPENAI_BASE_URL", start.base_url.clone()),
        ("OPENAI_API_KEY", start.api_key.clone()),
        ("STARLING_EPISODE", start.episode.to_string()),
        ("STARLING_MODEL", start.model.clone()),
        ("STARLING_SEED", start.seed.to_string()),
        ("STARLING_ENVIRONMENT_SEED", start.environment_seed.to_string()),
        ("STARLING_SET", start.set.clone()),
        ("STARLING_TASK_ID", start.task_id.clone()),
        ("STARLING_PURPOSE", start.purpose.to_string()),
    ];
    let is_given = |name: &str| config.env.contains_key(name) || config.pass_env.iter().any(|passed| passed == name);
    if !WAYS_TO_ANTHROPIC.into_iter().any(is_given) {
        // Anthropic's clients add `/v1` themselves.
        let base_url = start.base_url.trim_end_matches('/').trim_end_matches("/v1").to_owned();
        env.extend([("ANTHROPIC_BASE_URL", base_url), ("ANTHROPIC_API_KEY", start.api_key.clone())]);
        let models = CLAUDE_CODES_MODELS.into_iter().filter(|name| !is_given(name));
        env.extend(models.map(|name| (name, start.model.clone())));
    }
    env
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::AgentMode;
    use crate::host::EpisodePurpose;
    use starling_protocol::EpisodeId;
    use std::time::Duration;

    #[test]
    fn a_way_to_another_service_is_not_mixed_with_the_episodes() {
        let start = EpisodeStart {
            episode: EpisodeId([1; 16]),
            task_line: "{}".into(),
            has_long_task: false,
            job: None,
            base_url: "http://127.0.0.1:1/v1".into(),
            api_key: "key".into(),
            model: "m".into(),
            seed: 1,
            environment_seed: 0,
            set: "sums".into(),
            task_id: "a".into(),
            purpose: EpisodePurpose::Train,
            lease_ttl: Duration::from_secs(1),
            program: None,
        };
        let anthropics = |given: &str| {
            let mut config = RunnerConfig::new(vec!["true".into()], AgentMode::PerEpisode);
            config.pass_env.push(given.to_owned());
            let env = of_episode(&start, &config).into_iter().filter(|(name, _)| name.starts_with("ANTHROPIC_"));
            env.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>()
        };
        let all = anthropics("OTHER");
        assert!(
            all.len() == 7 && all[..2] == ["ANTHROPIC_BASE_URL=http://127.0.0.1:1", "ANTHROPIC_API_KEY=key"],
            "{all:?}"
        );
        for way in WAYS_TO_ANTHROPIC {
            assert_eq!(anthropics(way), [""; 0], "{way}");
        }
        assert_eq!(anthropics("ANTHROPIC_MODEL").len(), 6, "a name of a model leads nowhere else");
    }
}
