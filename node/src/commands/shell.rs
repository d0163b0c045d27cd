//! `starling completions` and `starling man`: both are written from the command line's own definition.

use crate::cli::Cli;
use anyhow::Context;
use clap::{Args, CommandFactory};
use clap_mangen::Man;
use starling_api::print;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

/// `completions`.
#[derive(Debug, Args)]
pub struct CompletionsArgs {
    /// The shell to print completions for.
    pub shell: clap_complete::Shell,
}

/// `man`.
#[derive(Debug, Args)]
pub struct ManArgs {
    /// The output directory.
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
}

/// `completions`. A closed pipe is not an error.
///
/// # Errors
/// When standard output fails.
pub fn completions(args: &CompletionsArgs) -> anyhow::Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "starling", &mut script);
    let mut out = std::io::stdout().lock();
    match out.write_all(&script).and_then(|()| out.flush()) {
        Err(e) if e.kind() == ErrorKind::BrokenPipe => Ok(()),
        written => written.context("standard output"),
    }
}

/// `man`: a page for the program and for each of its commands.
///
/// # Errors
/// When a page cannot be written.
pub fn man(args: &ManArgs) -> anyhow::Result<()> {
    std::fs::create_dir_all(&args.out).with_context(|| format!("--out {}", args.out.display()))?;
    // `help` has no page: it prints those of the others.
    let mut program = Cli::command().disable_help_subcommand(true);
    program.build();
    let pages = write_pages(&program, &args.out)?;
    print(false, &(), || format!("{pages} pages in {}", args.out.display()))
}

/// Writes the pages of `command` and of the commands below it, and returns their number.
fn write_pages(command: &clap::Command, folder: &Path) -> anyhow::Result<usize> {
    let page = Man::new(command.clone())
        .date(chrono::Local::now().format("%Y-%m-%d").to_string())
        .source(concat!("Starling ", env!("CARGO_PKG_VERSION")))
        .manual("Starling");
    let mut text = Vec::new();
    page.render(&mut text)?;
    // What stands below a command's help is examples.
    let text = String::from_utf8(text)?.replace(".SH EXTRA\n", ".SH EXAMPLES\n");
    let path = folder.join(page.get_filename());
    std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    let below = command.get_subcommands().filter(|c| !c.is_hide_set());
    below.map(|c| write_pages(c, folder)).sum::<anyhow::Result<usize>>().map(|pages| pages + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_daemon::config::args::RunArgs;

    const HEAD: &str = "# Commands\n\nThis page has the `--help` of every command, and `make reference` generates it.\n\
        `--data` and `--json` work after any command.\n";
    const SHARED_OPTIONS: &str = "\nIt also takes the options of [`starling node run`](#starling-node-run).\n";

    /// Hides `arg` if it is an option of `node run`, so that the page lists it only there.
    fn hide_shared(arg: clap::Arg) -> clap::Arg {
        let run = RunArgs::augment_args(clap::Command::new("run"));
        let is_shared = run.get_arguments().any(|option| option.get_id() == arg.get_id());
        if is_shared { arg.hide(true) } else { arg }
    }

    fn section(command: &clap::Command, path: &str) -> String {
        let plain =
            command.clone().bin_name(path).term_width(100).disable_help_flag(true).disable_help_subcommand(true);
        let (plain, note) = match path {
            "starling join" | "starling doctor" => (plain.mut_args(hide_shared), SHARED_OPTIONS),
            // Each of its commands has a section below.
            _ if path != "starling" && command.has_subcommands() => (plain.help_template("{about}"), ""),
            _ => (plain, ""),
        };
        let help = plain.mut_args(|arg| arg.hide_env_values(true)).render_long_help().to_string();
        let help: Vec<_> = help.trim_end().lines().map(str::trim_end).collect();
        let level = if path.matches(' ').count() < 2 { "##" } else { "###" };
        let below = command.get_subcommands().filter(|below| !below.is_hide_set());
        let below: String = below.map(|below| section(below, &format!("{path} {}", below.get_name()))).collect();
        format!("\n{level} {path}\n\n```text\n{}\n```\n{note}{below}", help.join("\n"))
    }

    #[test]
    fn the_command_reference_is_current() {
        let page = HEAD.to_owned() + &section(&Cli::command(), "starling");
        let file = Path::new("../docs/reference/commands.md");
        if std::env::var_os("UPDATE_REFERENCE").is_some() {
            std::fs::write(file, &page).unwrap();
        }
        assert!(std::fs::read_to_string(file).unwrap() == page, "run `make reference`");
    }
}
