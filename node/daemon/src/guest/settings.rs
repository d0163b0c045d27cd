//! The options that limit what a node takes of its machine.

use crate::config::args::{OnBattery, RunArgs};
use crate::config::settings::model_source;
use anyhow::{Context, bail};
use starling_api::units::{parse_bytes, parse_time};
use starling_protocol::ModelName;
use starling_protocol::record::{NAME_CHARS_MAX, Role, is_valid_name};
use std::time::Duration;

/// A smaller limit is most likely a number of GB without its unit.
const TRAFFIC_BYTES_MIN: u64 = 1_000_000;

#[derive(Clone, Debug, Default)]
pub struct GuestSettings {
    pub traffic_limit_bytes: Option<u64>,
    pub when_idle: Option<Duration>,
    pub pause_for: Vec<String>,
    pub on_battery: Option<OnBattery>,
    /// Empty for all models.
    pub served_models: Vec<ModelName>,
    pub name: Option<String>,
}

impl GuestSettings {
    pub(crate) fn new(args: &RunArgs, roles: &[Role]) -> anyhow::Result<Self> {
        let gives = &args.gives;
        let traffic_limit_bytes = gives.traffic.as_deref().map(parse_bytes).transpose().context("--traffic")?;
        if let Some(bytes) = traffic_limit_bytes.filter(|bytes| *bytes < TRAFFIC_BYTES_MIN) {
            bail!("--traffic: expected at least 1MB, with a unit as in 200GB, got {bytes} bytes");
        }
        if let Some(name) = gives.name.as_ref().filter(|name| !is_valid_name(name)) {
            bail!("--name: expected 1 to {NAME_CHARS_MAX} printable characters, got {name:?}");
        }
        let pause_for: Vec<String> = gives.pause_for.iter().map(|program| program.trim().to_owned()).collect();
        if let Some(program) = pause_for.iter().find(|program| program.is_empty() || program.ends_with(['/', '\\'])) {
            bail!("--pause-for: expected the name of a program, such as game.exe, got {program:?}");
        }
        let served_models = gives.serve_models.iter().map(|name| name.trim().parse());
        let mut served_models: Vec<ModelName> = served_models.collect::<Result<_, _>>().context("--serve-models")?;
        if !served_models.is_empty() {
            if !roles.contains(&Role::Server) {
                bail!("--serve-models: only with the server role; a client chooses its models with --models");
            }
            for model in &args.model {
                served_models.push(model_source(model)?.0);
            }
        }
        Ok(Self {
            traffic_limit_bytes,
            when_idle: gives.when_idle.as_deref().map(parse_time).transpose().context("--when-idle")?,
            pause_for,
            on_battery: gives.on_battery,
            served_models,
            name: gives.name.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &[&str]) -> anyhow::Result<GuestSettings> {
        GuestSettings::new(&RunArgs::parse(options)?, &[Role::Server])
    }

    #[test]
    fn wrong_values_are_refused_with_their_option() {
        let long = "x".repeat(41);
        for options in [
            ["--traffic", "200"],
            ["--when-idle", "soon"],
            ["--pause-for", "a,,b"],
            ["--serve-models", ""],
            ["--name", &long],
            ["--name", " "],
            ["--name", "a\u{1b}[2J"],
            ["--name", "a\u{202e}b"],
        ] {
            let error = format!("{:#}", parse(&options).unwrap_err());
            assert!(error.starts_with(options[0]) && error.contains("expected"), "{error}");
        }
        let settings = parse(&["--on-battery", "--name", &"é".repeat(40)]).unwrap();
        assert_eq!(settings.on_battery, Some(OnBattery::Compute));
    }
}
