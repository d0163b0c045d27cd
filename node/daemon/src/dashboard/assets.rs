//! The page's files, which the binary carries.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};

/// Scripts and styles are the node's own, and so is all that they ask for. No page of others shows this one in a frame.
const POLICY: &str =
    "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; object-src 'none'";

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
    "pages/episode.js": SCRIPT,
    "pages/episodes.js": SCRIPT,
    "pages/job.js": SCRIPT,
    "pages/jobs.js": SCRIPT,
    "pages/learning.js": SCRIPT,
    "pages/machine.js": SCRIPT,
    "pages/mesh.js": SCRIPT,
    "pages/model.js": SCRIPT,
    "pages/now.js": SCRIPT,
    "parts.js": SCRIPT,
    "session.js": SCRIPT,
    "style.css": STYLE,
    "table.js": SCRIPT,
    "vendor/uPlot.LICENSE.txt": "text/plain; charset=utf-8",
    "vendor/uPlot.iife.min.js": SCRIPT,
    "vendor/uPlot.min.css": STYLE,
    "watch.js": SCRIPT,
}

pub(super) async fn index() -> Response {
    answer("index.html")
}

pub(super) async fn file(Path(name): Path<String>) -> Response {
    answer(&name)
}

fn answer(name: &str) -> Response {
    let Some((_, kind, content)) = FILES.iter().find(|(known, ..)| *known == name) else {
        return (StatusCode::NOT_FOUND, "there is no such file; the dashboard is at /dashboard\n").into_response();
    };
    ([(header::CONTENT_TYPE, *kind), (header::CONTENT_SECURITY_POLICY, POLICY)], *content).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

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
