//! Isolates a program from the rest of the machine with bubblewrap: it has namespaces of its own, and sees only the
//! files that it needs.
//!
//! Inside are the system's programs and libraries, the working directory and the folders of [`Sandbox::read`], all
//! read-only, and the scratch folder as `/tmp`. The node's own folder and other secrets in them are covered.

use crate::bubblewrap;
use crate::config::{ConfigError, RunnerConfig};
use crate::interpreter::{holds_packages, programs_of};
use crate::secret_files::SecretFiles;
use starling_machine::{Capability, Os};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

/// Network access of a program in a sandbox.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Network {
    /// The model's API and the program's own servers, on a loopback device of its own.
    #[default]
    Model,
    /// No access, not even to the model: for judges and environments.
    Off,
    /// The same access as the node.
    Open,
}

/// Settings of a sandbox.
#[derive(Clone, Debug, Default)]
pub struct Sandbox {
    /// Network access. Default: the model's API only.
    pub network: Network,
    /// Files and folders that the program may read, besides the system's, the working directory and the installation of
    /// its interpreter.
    pub read: Vec<PathBuf>,
    /// Folders that the program must not see even inside a visible folder: the node's own.
    pub hidden: Vec<PathBuf>,
    /// Finds the other files and folders that the program must not see.
    pub secret_files: Arc<SecretFiles>,
    /// The model's API; [`Network::Model`] needs it.
    pub model: Option<ModelApi>,
}

/// Addresses by which a sandboxed program reaches the model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelApi {
    /// The address in an episode's base URL. The program finds it, with its port, on a loopback device of its own.
    pub named: SocketAddr,
    /// The service that answers there. The program may call all of its routes.
    pub answers: SocketAddr,
}

/// Folder with the secrets, inside the sandbox.
pub(crate) const SECRETS: &str = "/run/secrets";
/// The virtual environment of a deployed program, inside the sandbox.
pub(crate) const PACKAGES: &str = "/run/packages";
/// The scratch folder's path inside the sandbox.
pub(crate) const SCRATCH: &str = "/tmp";
/// Size of `/dev/shm`, of which Python's `multiprocessing` needs a little. If bubblewrap cannot set it, the kernel's
/// usual half of the memory is the limit, as outside.
const SHARED_MEMORY_LEN_BYTES: u64 = 64 << 20;
/// Files of `/etc` that programs read to find libraries, names, times and certificates. No accounts' secrets, no host
/// keys.
const ETC: [&str; 21] = [
    "ld.so.cache",
    "ld.so.conf",
    "ld.so.conf.d",
    "alternatives",
    "ssl",
    "ca-certificates",
    "pki",
    "passwd",
    "group",
    "nsswitch.conf",
    "hosts",
    "localtime",
    "timezone",
    "locale.alias",
    "mime.types",
    "os-release",
    "protocols",
    "services",
    "fonts",
    "terminfo",
    "gai.conf",
];
/// The private keys among the certificates of [`ETC`], which a node that runs as root could read.
const PRIVATE_KEYS: [&str; 2] = ["/etc/ssl/private", "/etc/pki/tls/private"];

impl Sandbox {
    /// bubblewrap's command line up to the program, without the parts that differ between episodes.
    pub(crate) fn arguments(&self, config: &RunnerConfig, working_dir: &Path) -> Result<Arguments, ConfigError> {
        Capability::Sandbox.check().map_err(|absent| ConfigError {
            field: "sandbox",
            expected: "Linux",
            got: format!("{}: {absent}", Os::CURRENT),
        })?;
        let home = std::env::var_os("HOME").map(PathBuf::from).and_then(|home| home.canonicalize().ok());
        if working_dir.parent().is_none() || home.as_deref() == Some(working_dir) {
            return Err(ConfigError {
                field: "working_dir",
                expected: "the agent's own directory, because all of it is visible in the sandbox",
                got: working_dir.display().to_string(),
            });
        }
        let mut line = CommandLine::default();
        line.words([
            "--unshare-user",
            "--unshare-pid",
            "--unshare-ipc",
            "--unshare-uts",
            "--unshare-cgroup-try",
            "--die-with-parent",
        ]);
        line.words(["--hostname", "agent", "--proc", "/proc", "--dev", "/dev"]);
        if bubblewrap::takes_size() {
            line.words(["--size", &SHARED_MEMORY_LEN_BYTES.to_string()]);
        }
        line.words(["--tmpfs", "/dev/shm", "--remount-ro", "/dev"]);
        match self.network {
            Network::Open => line.visible(Path::new("/etc/resolv.conf")),
            Network::Model | Network::Off => line.words(["--unshare-net"]),
        }
        line.system();
        // The scratch folder is mounted before the visible folders: some may lie in /tmp too, and it would cover them.
        let before_scratch = std::mem::take(&mut line.words);
        // This machine's PATH decides which installation is visible, not a program that came over the mesh, nor
        // the first line of its script.
        let is_foreign = config.deployed && config.command[0].contains('/');
        let mut own = if is_foreign { BTreeSet::new() } else { programs_of(&config.command[0], working_dir) };
        if let Some(packages) = &config.packages {
            own.extend(programs_of("python3", working_dir));
            line.words([OsStr::new("--ro-bind"), packages.as_os_str(), OsStr::new(PACKAGES)]);
        }
        let folders = own.iter().chain(&self.read).map(PathBuf::as_path).chain([working_dir]);
        for folder in folders.filter(|f| !f.starts_with("/usr")) {
            line.visible(folder);
        }
        for (name, file) in &config.secrets {
            line.words([OsStr::new("--ro-bind"), file.as_os_str(), Path::new(SECRETS).join(name).as_os_str()]);
        }
        // A bundle has no secrets, and its files do not change.
        let searched = own.iter().chain(&self.read).map(PathBuf::as_path).filter(|path| !holds_packages(path));
        let searched = searched.filter(|path| !path.starts_with("/usr") || self.read.iter().any(|read| read == path));
        let searched = searched.chain((!config.deployed).then_some(working_dir));
        let searched = searched.filter_map(|path| path.canonicalize().ok()).filter(|path| path.is_dir()).collect();
        Ok(Arguments {
            before_scratch,
            after_scratch: line,
            searched,
            working_dir: working_dir.to_owned(),
            sandbox: self.clone(),
        })
    }

    /// Runs `true` in the sandbox.
    ///
    /// # Errors
    /// When this machine cannot give the sandbox: bubblewrap's own message, with the remedy if it is known.
    pub(crate) fn try_out(arguments: &Arguments, scratch_dir: &Path) -> Result<(), ConfigError> {
        let refused = |got: String| ConfigError {
            field: "sandbox",
            expected: "a machine on which `bwrap` (Debian: bubblewrap) works",
            got,
        };
        let scratch = tempfile::tempdir_in(scratch_dir).map_err(|err| refused(err.to_string()))?;
        let tried = arguments.command(scratch.path()).arg("true").output();
        match tried {
            Ok(output) if output.status.success() => Ok(()),
            Ok(output) => Err(refused(bubblewrap::explained(String::from_utf8_lossy(&output.stderr).trim()))),
            Err(err) => Err(refused(bubblewrap::explained(&format!("bwrap: {err}")))),
        }
    }
}

/// bubblewrap's command line, with a gap for the scratch folder.
#[derive(Debug)]
pub(crate) struct Arguments {
    before_scratch: Vec<OsString>,
    after_scratch: CommandLine,
    /// The visible folders in which there may be secrets.
    searched: BTreeSet<PathBuf>,
    working_dir: PathBuf,
    sandbox: Sandbox,
}

impl Arguments {
    /// A command for a sandbox with `scratch` as its `/tmp`; the caller adds further words and the program.
    pub(crate) fn command(&self, scratch: &Path) -> Command {
        let mut command = Command::new("bwrap");
        command.args(&self.before_scratch).arg("--bind").arg(scratch).arg(SCRATCH).args(&self.after_scratch.words);
        for (place, is_folder) in self.secrets() {
            if is_folder {
                command.arg("--tmpfs").arg(&place);
                // A bundle lies in the node's own folder.
                if self.lies_in(&place) {
                    command.arg("--ro-bind").arg(&self.working_dir).arg(&self.working_dir);
                }
                command.arg("--remount-ro").arg(&place);
            } else {
                // The file reads as empty, so a program that loads `.env` or copies its folder still works.
                command.args(["--dev-bind", "/dev/null"]).arg(&place);
            }
        }
        // Only the scratch folder is writable: files in memory outside of it would count against no limit.
        command.args(["--remount-ro", "/", "--chdir"]).arg(&self.working_dir);
        command
    }

    /// Whether the working directory is a part of `folder`.
    fn lies_in(&self, folder: &Path) -> bool {
        self.working_dir.starts_with(folder) && self.working_dir != folder
    }

    /// The places in the sandbox to cover now, outer ones first, and whether each is a folder.
    fn secrets(&self) -> Vec<(PathBuf, bool)> {
        let Sandbox { read, hidden, secret_files, .. } = &self.sandbox;
        let found = self.searched.iter().flat_map(|folder| secret_files.within(folder));
        // A file that the node's user names is meant for the program.
        let found = found.filter(|path| path.is_dir() || !read.contains(path));
        let all = found.chain(hidden.iter().cloned()).chain(PRIVATE_KEYS.map(PathBuf::from));
        let places =
            |secret: PathBuf| self.after_scratch.places(&secret).into_iter().map(move |at| (at, secret.is_dir()));
        let all: BTreeMap<_, _> = all.filter_map(|path| path.canonicalize().ok()).flat_map(places).collect();
        let is_covered = |place: &Path| {
            let is_shown_again = |above: &Path| self.lies_in(above) && place.starts_with(&self.working_dir);
            place.ancestors().skip(1).any(|above| all.contains_key(above) && !is_shown_again(above))
        };
        all.iter()
            .filter(|(place, _)| !is_covered(place))
            .map(|(place, is_folder)| (place.clone(), *is_folder))
            .collect()
    }
}

/// bubblewrap's command line while it is built.
#[derive(Debug, Default)]
struct CommandLine {
    words: Vec<OsString>,
    seen: Vec<PathBuf>,
}

impl CommandLine {
    fn words<T: AsRef<OsStr>>(&mut self, words: impl IntoIterator<Item = T>) {
        self.words.extend(words.into_iter().map(|word| word.as_ref().to_owned()));
    }

    /// `/usr`, with the links or folders beside it, and a little of `/etc`.
    fn system(&mut self) {
        self.visible(Path::new("/usr"));
        for name in ["bin", "sbin", "lib", "lib32", "lib64", "libx32"] {
            let path = Path::new("/").join(name);
            match fs::read_link(&path) {
                Ok(target) => {
                    self.words([OsStr::new("--symlink"), target.as_os_str(), path.as_os_str()]);
                    // Nothing may be mounted on the link: bubblewrap refuses that from 0.12 on.
                    self.seen.push(path);
                }
                Err(_not_a_link) => self.visible(&path),
            }
        }
        for name in ETC {
            self.visible(&Path::new("/etc").join(name));
        }
    }

    /// Makes `path` visible, read-only, at its own place; a path that does not exist is left out.
    fn visible(&mut self, path: &Path) {
        if path.exists() && !self.seen.iter().any(|seen| path.starts_with(seen)) {
            self.words([OsStr::new("--ro-bind"), path.as_os_str(), path.as_os_str()]);
            self.seen.push(path.to_owned());
        }
    }

    /// Paths at which the program sees `secret`, whose own path has no links: also through a visible folder that is
    /// named by a link.
    fn places(&self, secret: &Path) -> Vec<PathBuf> {
        let is_covered = |(i, seen): (usize, &PathBuf)| self.seen[i + 1..].iter().any(|later| seen.starts_with(later));
        let open = self.seen.iter().enumerate().filter(|place| !is_covered(*place));
        let inside = |(_, seen): (usize, &PathBuf)| {
            let rest = secret.strip_prefix(seen.canonicalize().ok()?).ok()?;
            Some(seen.components().chain(rest.components()).collect())
        };
        open.filter_map(inside).collect()
    }
}
