//! Tasks that are too long to come with a claim.

use crate::support::{Run, episode, id};
use starling_agents::{AgentMode, EpisodeStart};

#[tokio::test]
async fn a_long_task_reaches_the_program_in_every_mode() {
    let body = format!(r#"head -n 1 | tr -cd x | wc -c > $DIR/count; echo '{{"episode": "{}", "reward": 1}}'"#, id(1));
    for mode in [AgentMode::PerEpisode, AgentMode::Worker] {
        let long = |n| EpisodeStart { task_line: String::new(), has_long_task: true, ..episode(n) };
        let run = Run::start(mode, &format!("{body}; cat"), [], |_| {});
        run.host.books().long_tasks.insert(id(1), 8 << 20);
        run.host.books().queue.extend([long(1), long(2)]);
        run.host.until("an end and an abort", |b| b.ended.contains_key(&id(1)) && b.aborted.contains_key(&id(2))).await;
        // The name `text` has one more.
        assert_eq!(run.note("count").trim(), ((8 << 20) + 1).to_string(), "{mode:?}");
        assert!(run.host.books().aborted[&id(2)].contains("the task did not arrive: the leader is gone"));
    }
}
