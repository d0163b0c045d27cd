//! The Python packages that a bundle declares, and their installation on a client.

use crate::config::{AgentMode, RunnerConfig};
use crate::interpreter::programs_of;
use crate::launch::Launcher;
use crate::sandbox::{Network, Sandbox};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

const INSTALLER: &str = include_str!("packages.py");
const INSTALLATION_TIME_MAX: Duration = Duration::from_mins(30);
/// Far above a frozen environment's few hundred, and within the length of a command line on Unix.
const REQUIREMENTS_MAX: usize = 2000;
/// The node's variables that say where packages come from, besides those of uv.
const NETWORK_VARIABLES: [&str; 6] =
    ["http_proxy", "https_proxy", "all_proxy", "no_proxy", "ssl_cert_file", "ssl_cert_dir"];

/// The requirements in the text of a `requirements.txt`.
///
/// # Errors
/// For the first line that is more than a package's name with its versions. Options, paths and URLs would let a deployer
/// choose where a client connects to.
pub(crate) fn requirements(text: &str) -> Result<Vec<String>, String> {
    let is_plain = |line: &str| {
        let (package, _markers) = line.split_once(';').unwrap_or((line, ""));
        let is_file = [".whl", ".zip", ".gz"].iter().any(|ending| package.trim_end().ends_with(ending));
        package.starts_with(|c: char| c.is_ascii_alphanumeric())
            && package.chars().all(|c| c.is_ascii_alphanumeric() || " ._-[],<>=!~*+".contains(c))
            && !package.contains(" -")
            && !is_file
            && !line.contains(['@', '\\'])
    };
    let mut found = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        match line.split('#').next().unwrap_or_default().trim() {
            "" => {}
            line if is_plain(line) => found.push(line.to_owned()),
            line => return Err(format!("line {number}: expected a package such as `openai>=2`, got {line:?}")),
        }
    }
    match found.len() {
        0..=REQUIREMENTS_MAX => Ok(found),
        len => Err(format!("expected at most {REQUIREMENTS_MAX} packages, got {len}")),
    }
}

/// Installs `requirements` as the virtual environment `folder`, which appears only when it is complete. The installer has
/// the limits and the sandbox of the agents of `config`, but also the network, and none of their secrets.
///
/// # Errors
/// The cause in words, with the end of uv's output.
pub async fn install_packages(config: &RunnerConfig, requirements: &[String], folder: &Path) -> Result<(), String> {
    let is_passed = |name: &String| name.starts_with("UV_") || NETWORK_VARIABLES.contains(&&*name.to_lowercase());
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let sandbox = config.sandbox.clone().map(|mut sandbox| {
        let certificates =
            ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(std::env::var_os).map(PathBuf::from);
        sandbox.read.extend(certificates.filter(|path| path.exists()).chain(programs_of("uv", &config.working_dir)));
        Sandbox { network: Network::Open, ..sandbox }
    });
    let words = ["python3", "-I", "-c", INSTALLER].into_iter().map(String::from);
    let working_dir = tempfile::tempdir_in(&config.scratch_dir).map_err(|error| error.to_string())?;
    let config = RunnerConfig {
        command: words.chain(requirements.iter().cloned()).collect(),
        mode: AgentMode::PerEpisode,
        working_dir: working_dir.path().to_owned(),
        pass_env: names.filter(is_passed).collect(),
        env: BTreeMap::new(),
        secrets: BTreeMap::new(),
        sandbox,
        ..config.clone()
    };
    let launcher = Launcher::start(&config).map_err(|error| error.to_string())?;
    let installed = run(&launcher, &config, folder).await;
    launcher.stop().await;
    installed
}

async fn run(launcher: &Launcher, config: &RunnerConfig, folder: &Path) -> Result<(), String> {
    let recipe = launcher.recipe(config).map_err(|error| error.to_string())?;
    let mut process = launcher.launch(&recipe, Vec::new()).await.map_err(|cause| cause.to_string())?;
    let is_late = tokio::time::timeout(INSTALLATION_TIME_MAX, process.exit.ended()).await.is_err();
    let status = process.finish().await;
    let installed = match process.excess() {
        Some(excess) => Err(format!("the installer exceeded a limit: {excess}")),
        None if is_late => Err(format!("the installer took more than {} s", INSTALLATION_TIME_MAX.as_secs())),
        None if process.succeeded() => {
            std::fs::rename(process.scratch().join("packages"), folder).map_err(|error| error.to_string())
        }
        None => Err(format!("the installer ended with {status}{}", process.stderr_tail(&config.secrets_with("")))),
    };
    process.discard().await;
    installed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requirements_are_only_names_with_versions() {
        let text =
            "# pinned\r\nopenai==3.1.0  # via agents\n\npydantic-ai-slim[openai] >=1,<2 ; python_version >= '3.10'\n";
        let expected = ["openai==3.1.0", "pydantic-ai-slim[openai] >=1,<2 ; python_version >= '3.10'"];
        assert_eq!(requirements(text).unwrap(), expected);
        for line in ["-e .", ".", "-r other.txt", "--index-url x", "a --no-binary a", "a @ file:///a", "a/b", "a-1.whl"]
        {
            let error = requirements(&format!("six\n{line}\n")).unwrap_err();
            assert!(error.starts_with("line 2: expected a package"), "{line}: {error}");
        }
    }
}
