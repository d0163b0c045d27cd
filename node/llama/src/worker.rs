//! The child process, which is the `starling` program itself. It ends with its standard input, or at the first failure.

use crate::bindings::Api;
use crate::messages::{Call, Reply, receive, send};
use crate::model::{Model, best_gpu};
use rayon::prelude::*;
use serde::Serialize;
use starling_batching::{Output, PassOutcome};
use starling_machine::this_process;
use std::error::Error;
use std::io;
use std::process::ExitCode;

pub(crate) const COMMAND: &str = "run-llama-cpp";
/// Fewer rows of logits are not worth waking another thread, which would compete with llama.cpp's spinning ones.
const ROWS_PER_THREAD: usize = 8;

/// Runs the worker if this program was started as one.
#[must_use]
pub fn asked_for() -> Option<ExitCode> {
    std::env::args_os().nth(1).filter(|word| word == COMMAND)?;
    let Err(why) = serve() else { return Some(ExitCode::SUCCESS) };
    drop(send(&mut io::stdout(), &Reply::Err(why.to_string())));
    Some(ExitCode::FAILURE)
}

fn reply(value: &impl Serialize) -> Result<(), Box<dyn Error>> {
    Ok(send(&mut io::stdout(), &Reply::Ok(postcard::to_stdvec(value)?))?)
}

fn serve() -> Result<(), Box<dyn Error>> {
    let mut input = io::stdin().lock();
    let Call::Open { directory, uses_gpu, threads, nice } = receive(&mut input)? else {
        return Err("expected the directory of the library first".into());
    };
    this_process::set_nice(nice);
    this_process::search_libraries_in(&directory);
    rayon::ThreadPoolBuilder::new().num_threads(threads).build_global()?;
    let api = Api::load(&directory)?;
    let (device, gpu) = uses_gpu.then(|| best_gpu(&api)).flatten().unzip();
    reply(&gpu)?;
    let mut loaded: Option<Model<'_>> = None;
    while let Ok(call) = receive(&mut input) {
        match (call, &mut loaded) {
            (Call::Load { file, sizes, is_f32 }, loaded) => {
                // The old weights leave the memory first.
                *loaded = None;
                reply(&loaded.insert(Model::load(&api, device, &file, sizes, threads, is_f32)?).cache_tokens)?;
            }
            (Call::Adapt(file), Some(model)) => reply(&model.adapt(file.as_deref())?)?,
            (Call::Pass { edits, chunks }, Some(model)) => {
                edits.into_iter().try_for_each(|edit| model.edit(edit))?;
                let rows = model.decode(&chunks)?;
                let outputs: Vec<_> = chunks.into_iter().flat_map(|chunk| chunk.outputs).collect();
                let evaluate = |(output, logits): (Output, &[f32])| output.evaluate(logits);
                let all =
                    |rows| outputs.into_par_iter().zip(rows).with_min_len(ROWS_PER_THREAD).map(evaluate).collect();
                reply(&rows.map(all).map_or(PassOutcome::CacheFull, PassOutcome::Computed))?;
            }
            (Call::Open { .. }, _) | (_, None) => return Err("expected a model to load".into()),
        }
    }
    Ok(())
}
