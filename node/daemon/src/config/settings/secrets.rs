//! The secrets that a node gets through its options.

use crate::config::args::RunArgs;
use crate::http::settings::HttpSettings;
use starling_agents::Secrets;
use starling_protocol::text_file;
use std::path::Path;

/// What no bundle and no file in a sandbox may contain. The option itself reports a file that cannot be read.
pub(super) fn of_options(args: &RunArgs, http: &HttpSettings) -> Secrets {
    let mut secrets = Secrets::default();
    let keys = http.keys.iter().map(|key| &key.key).chain(&http.metrics_keys).map(|key| ("--http-keys", key));
    let token = http.token.iter().map(|token| ("--http-token", token));
    for (option, value) in keys.chain(token).chain(args.notify.notify_url.iter().map(|url| ("--notify-url", url))) {
        secrets.add(option, value.as_bytes());
    }
    let named = [("--service-key", &args.agents.service_key), ("--agent-secret", &args.agents.agent_secret)];
    let named = named.into_iter().flat_map(|(option, texts)| {
        texts.iter().filter_map(move |text| Some((option, Path::new(text.split_once('=')?.1))))
    });
    for (option, file) in named.chain(args.http.tls_key.as_deref().map(|file| ("--tls-key", file))) {
        // A pipe would be empty for the option's own reader afterwards.
        let Some(bytes) = file.is_file().then(|| std::fs::read(file).ok()).flatten() else { continue };
        secrets.add(option, &bytes);
        // A key is also copied into other files, without its own file's byte order mark.
        if let Some(text) = text_file::read(bytes.clone()).ok().filter(|text| text.as_bytes() != bytes) {
            secrets.add(option, text.trim_start_matches('\u{feff}').as_bytes());
        }
    }
    secrets
}
