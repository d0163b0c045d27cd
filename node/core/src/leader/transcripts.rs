//! The samples of a supervised job, from the tokenized transcripts of its set.

use super::Leader;
use super::tasks::span_of;
use crate::task_sets::TaskReadError;
use starling_engine::Sample;
use starling_protocol::ledger::TaskPlace;
use starling_protocol::transcript::TokenizedTranscript;

/// Reads the transcripts at `places`. The samples of one count as an episode, so that no minibatch splits it.
pub(super) fn read(
    leader: &Leader,
    places: Vec<TaskPlace>,
) -> impl Future<Output = Result<Vec<Sample>, TaskReadError>> + Send + use<> {
    let spans =
        leader.with_ledger(|ledger| places.iter().map(|place| span_of(ledger, *place)).collect::<Option<Vec<_>>>());
    let (reader, models, model) = (leader.tasks.clone(), leader.context.services.models.clone(), leader.model.clone());
    async move {
        let mut samples = Vec::new();
        for (episode, span) in (0..).zip(spans.flatten().ok_or(TaskReadError::OtherBytes)?) {
            let line = reader.bytes(&span, || models.sources_of(&model)).await?;
            let transcript: TokenizedTranscript =
                serde_json::from_slice(&line).map_err(|_json| TaskReadError::OtherBytes)?;
            samples.extend(transcript.sequences.into_iter().map(|sequence| Sample {
                loss_mask: sequence.loss_mask(),
                behaviour_logprobs: vec![0.0; sequence.tokens.len()],
                tokens: sequence.tokens,
                episode: Some(episode),
                ..Sample::default()
            }));
        }
        Ok(samples)
    }
}
