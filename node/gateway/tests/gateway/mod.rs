//! The HTTP service with a scripted node.

mod agentjet;
mod arguments;
mod chat;
mod claude_code;
mod completions;
mod cycle;
mod ends;
mod exports;
mod images;
mod limits;
mod long_episodes;
mod long_inputs;
mod messages;
mod one_to_many;
mod refusals;
mod repeats;
mod responses;
mod roles;
mod streaming;
mod structured;
mod support;
mod templates;
mod thinking;
mod tool_calls;
mod transcripts;
