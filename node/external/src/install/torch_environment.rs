//! A Python in which PyTorch can sample and train: one with the packages of the wheel's extra `torch`.

use super::SetupError;
use super::environment::{DESCRIBES_WITHIN, Description};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A Python that nobody has asked for must not hold up a node's start.
const HINT_DESCRIBES_WITHIN: Duration = Duration::from_secs(10);

type Version = [u32; 2];

/// Each package with its oldest version and the first one that is too new, as in `packaging/wheel/pyproject.toml`.
/// `model_dir/keys.rs` knows the keys of one version of transformers.
const PACKAGES: [(&str, Version, Version); 4] = [
    ("torch", [2, 13], [3, 0]),
    ("transformers", [5, 27], [5, 28]),
    ("peft", [0, 22], [1, 0]),
    ("accelerate", [1, 16], [2, 0]),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TorchEnvironment {
    pub program: PathBuf,
    /// As in [`super::Environment`].
    pub architectures: Vec<String>,
}

fn requirement((name, [major, minor], [end_major, end_minor]): (&str, Version, Version)) -> String {
    format!("\"{name}>={major}.{minor},<{end_major}.{end_minor}\"")
}

fn is_within(version: &str, (_, oldest, end): (&str, Version, Version)) -> bool {
    let numbers: Vec<u32> = version.split('.').take(2).map_while(|part| part.parse().ok()).collect();
    numbers.try_into().is_ok_and(|found| (oldest..end).contains(&found))
}

impl TorchEnvironment {
    /// It imports none of the packages. Blocks.
    ///
    /// # Errors
    /// `NotPython`, or `UnfitPackages` with the command that installs them.
    pub fn inspect(program: &Path, is_hint: bool) -> Result<Self, SetupError> {
        let (program, description) =
            Description::of(program, if is_hint { HINT_DESCRIBES_WITHIN } else { DESCRIBES_WITHIN })?;
        let (mut found, mut wanted) = (Vec::new(), Vec::new());
        for package @ (name, ..) in PACKAGES {
            let version = description.versions.get(name);
            if !version.is_some_and(|version| is_within(version, package)) {
                found.push(
                    version.map_or_else(|| format!("no {name}"), |version| format!("the unsupported {name} {version}")),
                );
                wanted.push(requirement(package));
            }
        }
        match wanted.is_empty() {
            true => Ok(Self { program, architectures: description.architectures }),
            false => Err(SetupError::UnfitPackages { program, found: found.join(", "), wanted: wanted.join(" ") }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ranges_are_those_of_the_wheel_and_take_the_pinned_versions() {
        let wheel = include_str!("../../../../packaging/wheel/pyproject.toml");
        assert!(wheel.contains(&format!("torch = [{}]", PACKAGES.map(requirement).join(", "))));
        for package in PACKAGES {
            assert!(super::super::pins().iter().any(|(name, pin)| *name == package.0 && is_within(pin, package)));
        }
        let torch =
            ["2.13.0+cpu", "2.16.0.dev1", "2.9.1", "3.0.0", "2", "nightly"].map(|it| is_within(it, PACKAGES[0]));
        assert_eq!(torch, [true, true, false, false, false, false]);
    }
}
