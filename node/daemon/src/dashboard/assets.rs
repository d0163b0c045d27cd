//! The page's files, which the binary carries.

use axum::extract::Path;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

/// Scripts and styles are the node's own, and so is all that they ask for. No page of others shows this one in a frame.
const POLICY: &str = "default-src 'self'; img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; object-src 'none'";

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

macro_rules! files {
    ($($name:literal: $kind:expr,)*) => {
        /// Name, content type, content.
        const FILES: &[(&str, &str, &str)] = &[$(($name, $kind, include_str!(concat!("web/", $name))),)*];
    };
}

files! {
    "chart.js": SCRIPT,
    "dialog.js": SCRIPT,
    "dom.js": SCRIPT,
    "facts.js": SCRIPT,
    "format.js": SCRIPT,
    "history.js": SCRIPT,
    "icon.svg": "image/svg+xml",
    "index.html": "text/html; charset=utf-8",
    "main.js": SCRIPT,
    "pages/agents.js": SCRIPT,
    "pages/comparison.js": SCRIPT,
    "pages/episode.js": SCRIPT,
    "pages/episode_filters.js": SCRIPT,
    "pages/episode_search.js": SCRIPT,
    "pages/episodes.js": SCRIPT,
    "pages/feedback.js": SCRIPT,
    "pages/group.js": SCRIPT,
    "pages/job.js": SCRIPT,
    "pages/jobs.js": SCRIPT,
    "pages/learning.js": SCRIPT,
    "pages/machine.js": SCRIPT,
    "pages/mesh.js": SCRIPT,
    "pages/model.js": SCRIPT,
    "pages/now.js": SCRIPT,
    "pages/servers.js": SCRIPT,
    "pages/settings.js": SCRIPT,
    "pages/volunteers.js": SCRIPT,
    "parts.js": SCRIPT,
    "runs.js": SCRIPT,
    "session.js": SCRIPT,
    "style.css": STYLE,
    "table.js": SCRIPT,
    "tasks.js": SCRIPT,
    "vendor/uPlot.LICENSE.txt": "text/plain; charset=utf-8",
    "vendor/uPlot.iife.min.js": SCRIPT,
    "vendor/uPlot.min.css": STYLE,
    "watch.js": SCRIPT,
}

/// The page, with links that are relative to its address, so that a proxy may serve it below any path.
pub(super) async fn index(uri: Uri) -> Response {
    let page = include_str!("web/index.html");
    let page = if uri.path().ends_with('/') { page.to_owned() } else { page.replace("\"./", "\"dashboard/") };
    answer("text/html; charset=utf-8", page)
}

pub(super) async fn file(Path(name): Path<String>) -> Response {
    match FILES.iter().find(|(known, ..)| *known == name) {
        Some((_, kind, content)) => answer(kind, *content),
        None => (StatusCode::NOT_FOUND, "there is no such file; the dashboard is at /dashboard\n").into_response(),
    }
}

fn answer(kind: &'static str, content: impl IntoResponse) -> Response {
    ([(header::CONTENT_TYPE, kind), (header::CONTENT_SECURITY_POLICY, POLICY)], content).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_file_assumes_the_path_of_the_dashboard() {
        for (name, _, content) in FILES {
            assert!(!content.contains("\"/dashboard") && !content.contains("`/dashboard"), "{name}");
        }
    }

    #[test]
    fn every_file_that_the_page_names_is_carried() {
        for (name, kind, content) in FILES {
            let folder = name.rsplit_once('/').map_or("", |(folder, _)| folder);
            if *kind != SCRIPT || folder == "vendor" {
                continue;
            }
            for asked in content.split('"').filter(|text| text.starts_with('.') && text.ends_with(".js")) {
                let asked = match asked.strip_prefix("../") {
                    Some(above) => above.to_owned(),
                    None => format!("{folder}{}{}", if folder.is_empty() { "" } else { "/" }, &asked[2..]),
                };
                assert!(FILES.iter().any(|(known, ..)| *known == asked), "{name} imports {asked}");
            }
        }
    }
}
