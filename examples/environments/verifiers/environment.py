"""The verifiers environment that env.toml describes."""

import pathlib

import tomllib
from verifiers.v1.utils.loaders import load_environment, resolve_env_config

env = load_environment(resolve_env_config(tomllib.loads(pathlib.Path(__file__).with_name("env.toml").read_text())))
