//! `conformance`: unmodified SDKs against a mesh of two nodes, one of which serves a real model to the other's callers.
//! `make conformance` installs what it needs. See tests/conformance/README.md.
#![expect(clippy::print_stdout, reason = "the table is what it is run for")]

mod package;
mod table;

use anyhow::ensure;
use clap::Parser;
use package::{Mesh, Package};
use starling_tests::{Role, TestMesh, until};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// The model's name in the mesh.
const MODEL: &str = "smollm2";
const SERVED_LIMIT: Duration = Duration::from_secs(120);

/// SDKs against a running mesh
#[derive(Debug, Parser)]
struct Args {
    /// The model's file
    #[arg(long, value_name = "GGUF")]
    model: PathBuf,
    /// Where `scripts/conformance.sh` installed each package, in a folder of its name
    #[arg(long, value_name = "DIR")]
    installed: PathBuf,
    /// Folders of `tests/conformance`
    #[arg(required = true)]
    packages: Vec<String>,
}

// Nodes die with the thread that started them, so the whole program runs on this one.
#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let packages: Vec<Package> =
        args.packages.iter().map(|name| Package::find(name, &args.installed)).collect::<anyhow::Result<_>>()?;
    let mut mesh = TestMesh::new("conformance")?;
    let served = served(&mut mesh, &args).await?;
    let mut outcomes = Vec::new();
    for package in &packages {
        outcomes.push(package.run(&served, mesh.root()).await?);
        mesh.ensure_all_run()?;
    }
    mesh.stop_all().await?;
    let passed = table::print(&outcomes);
    if passed {
        mesh.passed();
    } else {
        println!("Logs of the nodes and packages are kept in {}", mesh.root().display());
        mesh.keep();
    }
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// A server with the model, and a node without it, through which the SDKs call.
async fn served(mesh: &mut TestMesh, args: &Args) -> anyhow::Result<Mesh> {
    ensure!(args.model.is_file(), "--model: {} does not exist", args.model.display());
    let server = mesh.add("server", Role::ServerWith { model: format!("{MODEL}={}", args.model.display()) }).await?;
    let gateway = mesh.add("gateway", Role::Witness).await?;
    until("the model is served", SERVED_LIMIT, async || {
        let status = mesh[server].admin("/status").await.map_err(|e| format!("{e:#}"))?;
        let (_, models) =
            mesh[gateway].call(reqwest::Method::GET, "/v1/models", None, "").await.map_err(|e| format!("{e:#}"))?;
        let known = models["data"].as_array().is_some_and(|list| list.iter().any(|m| m["id"] == MODEL));
        if known && status["serving"][0]["model"] == MODEL { Ok(()) } else { Err(status["doing"].to_string()) }
    })
    .await?;
    Ok(Mesh {
        http: mesh[gateway].http().to_owned(),
        model: MODEL,
        status: format!("{}/starling/v1/status", mesh[server].http()),
        status_key: mesh[server].admin_token()?,
    })
}
