//! Training from Python: the wheel's package starts its own nodes and runs their episodes.
//!
//! `scripts/test.sh` runs `tools.py`, `scores.py` and the failover in `formulas.py`.

use anyhow::{Context, ensure};
use starling_tests::{patience, python, repository, starling_binary};
use std::process::Stdio;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);

/// Runs the `classes` of tests in a file, or all of them.
async fn unittest(file: &str, classes: &[&str]) -> anyhow::Result<()> {
    unittest_in(python()?, file, classes).await
}

async fn unittest_in(python: impl AsRef<std::ffi::OsStr>, file: &str, classes: &[&str]) -> anyhow::Result<()> {
    let program = starling_binary()?;
    let folder = program.parent().context("a program lies in a folder")?;
    let mut tests = tokio::process::Command::new(python);
    tests
        .arg(repository().join("tests/python").join(file))
        .arg("-v")
        .args(classes)
        .stdin(Stdio::null())
        .kill_on_drop(true);
    tests.env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH")?));
    // The output is passed on, so that it also names a test that hangs.
    let status = tokio::time::timeout(patience(LIMIT), tests.status()).await.context("the tests did not end")??;
    ensure!(status.success(), "{file}: {status}");
    Ok(())
}

#[tokio::test]
async fn a_python_script_trains_attaches_and_exports() -> anyhow::Result<()> {
    unittest("training_api.py", &[]).await
}

#[tokio::test]
async fn a_first_script_hears_of_its_hardware_and_its_job_remembers_its_requests() -> anyhow::Result<()> {
    unittest("first_run.py", &[]).await
}

#[tokio::test]
async fn jobs_are_resumed_and_forked_with_their_state() -> anyhow::Result<()> {
    unittest("resuming.py", &["Exactness", "OneServer", "Team"]).await
}

#[tokio::test]
async fn updates_are_measured_and_steer_the_learning_rate() -> anyhow::Result<()> {
    unittest("steering.py", &[]).await
}

#[tokio::test]
async fn environments_train_and_every_episode_has_its_end() -> anyhow::Result<()> {
    unittest("episodes.py", &[]).await
}

#[tokio::test]
async fn a_script_outlasts_hung_agents_rare_errors_and_stopped_nodes() -> anyhow::Result<()> {
    unittest("long_runs.py", &[]).await
}

#[tokio::test]
async fn rows_models_and_exports_are_the_ones_that_were_named() -> anyhow::Result<()> {
    unittest("sources.py", &[]).await
}

#[tokio::test]
async fn jobs_copies_teachers_and_exports_keep_the_adapters_of_a_4_bit_base() -> anyhow::Result<()> {
    match starling_fixtures::llama_cpp() {
        Some(_) => unittest("int4_jobs.py", &[]).await,
        None => Ok(()),
    }
}

#[tokio::test]
async fn models_and_datasets_come_from_a_hub() -> anyhow::Result<()> {
    unittest("journey.py", &["HubNames", "VolunteersBase"]).await
}

#[tokio::test]
async fn transcripts_and_teachers_train_and_the_best_version_is_kept() -> anyhow::Result<()> {
    unittest("journey.py", &["Transcripts", "Teachers", "Pins"]).await
}

#[tokio::test]
async fn supervised_losses_and_imported_adapters_are_those_of_transformers() -> anyhow::Result<()> {
    match starling_fixtures::engine_python() {
        Some(_) => unittest("journey.py", &["References"]).await,
        None => Ok(()),
    }
}

#[tokio::test]
async fn a_vision_language_model_trains_on_the_images_that_it_was_shown() -> anyhow::Result<()> {
    match starling_fixtures::engine_python() {
        Some(python) => unittest_in(python, "images.py", &["Tiny"]).await,
        None => Ok(()),
    }
}

#[tokio::test]
async fn a_study_resumes_keeps_its_budget_and_confirms_its_winner() -> anyhow::Result<()> {
    unittest("studies.py", &["Studies"]).await
}

#[tokio::test]
async fn every_command_of_the_skill_runs() -> anyhow::Result<()> {
    unittest("studies.py", &["Skill"]).await
}

#[tokio::test]
async fn a_stream_ends_at_once_when_its_model_is_dropped() -> anyhow::Result<()> {
    unittest("streams.py", &["Streams"]).await
}

#[tokio::test]
async fn a_login_service_starts_and_a_blocked_log_holds_up_no_job() -> anyhow::Result<()> {
    if std::process::Command::new("systemd-analyze").arg("--version").output().is_err() {
        starling_fixtures::skip("systemd-analyze is not installed");
        return unittest("guest.py", &["Log"]).await;
    }
    unittest("guest.py", &["Service", "Log"]).await
}

#[tokio::test]
async fn llama_cpp_gets_a_smaller_cache_after_an_abort() -> anyhow::Result<()> {
    match starling_fixtures::llama_cpp() {
        Some(_) => unittest("guest.py", &["LlamaCpp.test_a_worker_that_aborts_gets_a_smaller_cache"]).await,
        None => Ok(()),
    }
}

#[tokio::test]
async fn every_pair_of_features_trains_and_exports_or_is_refused() -> anyhow::Result<()> {
    match starling_fixtures::llama_cpp().and(starling_fixtures::engine_python()) {
        Some(python) => unittest_in(python, "pairs.py", &["Builtin"]).await,
        None => Ok(()),
    }
}

#[tokio::test]
async fn a_job_trains_with_its_own_loss_and_advantages() -> anyhow::Result<()> {
    unittest("formulas.py", &["Tracing", "Training"]).await
}

#[tokio::test]
async fn pools_get_their_staleness_and_trials_need_no_gradient() -> anyhow::Result<()> {
    unittest("pools.py", &["Defaults"]).await
}

#[tokio::test]
async fn lines_of_pytorch_and_numpy_are_traced() -> anyhow::Result<()> {
    match starling_fixtures::engine_python() {
        Some(python) => unittest_in(python, "formulas.py", &["Pasted"]).await,
        None => Ok(()),
    }
}
